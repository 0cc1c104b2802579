//! Tests of the findings for clusters with one problem each.

mod repairs;

use super::*;
use strata_control::membership::{Cause, Refusal};
use strata_control::{Link, Problem};
use strata_proto::stratapb::{BusyRegion, CertificateReport, LaggingReplica, NodeFigures};

/// Returns the group that consists of one replica.
fn replica(region_id: u64, voters: Vec<u64>, leader: Option<u64>) -> ReplicaGroup {
    ReplicaGroup {
        voters,
        leader: leader.unwrap_or(0),
        regions: 1,
        region_ids: vec![region_id],
    }
}

/// Returns node `store_id` of a cluster whose six regions each have replicas on stores 1 to 3.
fn node(store_id: u64, leader: Option<u64>) -> NodeView {
    let replica = |region_id| replica(region_id, vec![1, 2, 3], leader);
    NodeView {
        store_id,
        address: format!("host-{store_id}:2379"),
        summary: Some(NodeSummary {
            groups: merge_groups((1..=6).map(replica)),
            build: "0.1.0 aa".into(),
            figures: Some(NodeFigures {
                disk_bytes: 100 << 30,
                disk_free_bytes: 50 << 30,
                disk_reserve_bytes: 1 << 30,
                memory_bytes: 100 << 20,
                memory_limit_bytes: 8 << 30,
                open_files: 100,
                open_files_max: 1024,
                sync_seconds: 0.002,
                leaders: 2,
                ..NodeFigures::default()
            }),
            ..NodeSummary::default()
        }),
        ..NodeView::default()
    }
}

fn verdict(condition: Condition) -> Verdict {
    let problem = Problem {
        condition,
        reason: "REASON".to_owned(),
        age: Default::default(),
    };
    Verdict {
        problems: vec![problem],
        ..Verdict::default()
    }
}

fn silent(store_id: u64) -> NodeView {
    NodeView {
        verdict: verdict(Condition::Silent),
        summary: None,
        ..node(store_id, None)
    }
}

fn findings(nodes: &[NodeView], cut_links: &[CutLink]) -> Vec<Finding> {
    super::findings(
        nodes,
        &Standing {
            replicas: 3,
            ..Standing::default()
        },
        cut_links,
        &KeyNames::new(None).with(1, "orders"),
    )
}

fn messages(nodes: &[NodeView]) -> Vec<String> {
    findings(nodes, &[])
        .iter()
        .map(Finding::to_string)
        .collect()
}

/// Returns the findings after `change` is applied to the measurements of node 2.
fn with(change: impl FnOnce(&mut NodeFigures)) -> Vec<Finding> {
    let mut nodes = [node(1, Some(1)), node(2, Some(1)), node(3, Some(1))];
    change(nodes[1].summary.as_mut().unwrap().figures.as_mut().unwrap());
    findings(&nodes, &[])
}

#[test]
fn healthy_cluster_has_no_findings() {
    assert!(messages(&[node(1, Some(2)), node(2, Some(2)), node(3, Some(2))]).is_empty());
    assert!(messages(&[]).is_empty());
}

#[test]
fn timestamps_ahead_of_the_clock_are_reported_only_beyond_the_failover_margin() {
    let ahead = |ms| with(|figures| figures.timestamps_ahead_ms = ms);
    assert_eq!(ahead(120_000), []);
    assert_eq!(ahead(120_001)[0].kind, Kind::TimestampsAhead);
    assert_eq!(
        ahead(86_400_000)[0].cause,
        "timestamps are 24 h ahead of the wall clock of node 2, so they advance at half speed"
    );
}

#[test]
fn one_unresponsive_node_reduces_fault_tolerance() {
    assert_eq!(
        messages(&[node(1, Some(1)), node(2, Some(1)), silent(3)]),
        ["fault tolerance is reduced: REASON; \
             5 regions become unavailable if another node fails; start the node, or check its \
             log and network; only if it is permanently lost, add a new node and run `strata store drain 3`"]
    );
}

#[test]
fn node_with_the_flags_of_another_cluster_is_not_to_be_started() {
    let foreign = |id| {
        let mut node = silent(id);
        node.verdict.link = Link::Rejected(Refusal {
            cause: Cause::OtherFlags(true),
            reason: String::new(),
        });
        node
    };
    let remedies = |second| {
        let found = findings(&[node(1, Some(1)), second, foreign(3)], &[]);
        assert!(!found.iter().any(|one| one.help.contains("start the")));
        Vec::from_iter(found[0].remedy.choices().map(|it| it.kind.clone()))
    };
    use RemedyKind::*;
    assert_eq!(remedies(node(2, Some(1))), [RestoreDirectory, Replace]);
    let restorations = [RestoreDirectory, RestoreDirectory, Salvage];
    assert_eq!(remedies(foreign(2)), restorations);
}

#[test]
fn two_unresponsive_nodes_leave_no_majority() {
    let nodes = [node(1, Some(2)), silent(2), silent(3)];
    assert_eq!(
        messages(&nodes)[0],
        "no key can be read or written: 5 regions have no majority without \
         node 2 or 3; start the unresponsive nodes, or check their logs and network; only if they are permanently lost, see `strata backup salvage --help`"
    );
    let found = findings(&nodes, &[]);
    assert_eq!(found.len(), 3, "{found:?}");
    assert_eq!(found[0].regions, [1, 2, 3, 4, 5, 6]);
}

#[test]
fn isolated_node_does_not_report_an_outage() {
    let mut nodes = [node(1, None), silent(2), silent(3)];
    for (node, condition) in
        nodes
            .iter_mut()
            .zip([Condition::CutOff, Condition::Unknown, Condition::Unknown])
    {
        node.verdict = verdict(condition);
    }
    nodes[0]
        .verdict
        .problems
        .extend(verdict(Condition::Blocked).problems);
    let [found] = findings(&nodes, &[]).try_into().unwrap();
    assert_eq!(found.kind, Kind::CutOff);
}

/// The simulator checks `Diagnosis::is_healthy`, whereas `strata status` reads the findings.
#[test]
fn findings_and_verdicts_agree_on_what_is_healthy() {
    use Condition::*;
    for condition in [
        Unknown,
        Lagging,
        Blocked,
        DiskFull,
        DiskSlow,
        ApplyStuck,
        DiskHangs,
        Damaged,
        Stopping,
        ShardStuck,
        CutOff,
        Reverted,
        Unreachable,
        Silent,
    ] {
        let mut nodes = [node(1, Some(1)), node(2, Some(1)), node(3, Some(1))];
        nodes[1].verdict = verdict(condition);
        let is_healthy = findings(&nodes, &[])
            .iter()
            .all(|found| found.kind.is_tolerable());
        assert_eq!(is_healthy, condition.is_tolerable(), "{condition:?}");
    }
}

#[test]
fn cut_link_is_named_once() {
    let mut nodes = [node(1, Some(2)), node(2, Some(2)), node(3, Some(2))];
    for place in [0, 2] {
        nodes[place].verdict = verdict(Condition::CutLink);
    }
    let [found] = findings(&nodes, &[CutLink { one: 1, other: 3 }])
        .try_into()
        .unwrap();
    assert_eq!(
        found.cause,
        "the link between node 1 at host-1:2379 and node 3 at host-3:2379 is cut"
    );
    assert!(!found.kind.is_tolerable());
}

/// Each region of this cluster has a single replica.
#[test]
fn regions_with_only_unresponsive_voters_are_reported() {
    let alone = |store_id: u64| vec![replica(store_id * 10, vec![store_id], Some(store_id))];
    let mut nodes = [node(1, None), silent(2)];
    nodes[0].summary.as_mut().unwrap().groups = alone(1);
    nodes[1].groups = alone(2);
    let found = findings(&nodes, &[]);
    assert_eq!(found[0].kind, Kind::NoMajority);
    assert_eq!(found[0].regions, [20]);
    assert_eq!(found[0].cause, "1 region has no majority without node 2");
    assert_eq!(found[0].notice, "some keys cannot be read or written");
}

#[test]
fn region_is_reported_as_leaderless_until_an_election() {
    let found = findings(&[node(1, None), node(2, None), silent(3)], &[]);
    assert_eq!(found[0].kind, Kind::NoLeader);
    // A region stops being reported as leaderless as soon as any node knows its new leader.
    let found = findings(&[node(1, None), node(2, Some(2)), silent(3)], &[]);
    assert_eq!(found.len(), 1);
    assert_eq!(found[0].kind, Kind::NodeSilent);
}

#[test]
fn each_measurement_is_reported_only_beyond_its_threshold() {
    type Change = fn(&mut NodeFigures);
    let rows: [(Kind, &str, Change, Change); 5] = [
        (
            Kind::WritesStall,
            "for 50 %",
            |f| f.stalled = 0.5,
            |f| f.stalled = 0.1,
        ),
        (
            Kind::MemoryShort,
            "7.5 GiB of 8.0 GiB",
            |f| f.memory_bytes = 15 << 29,
            |f| f.memory_bytes = 7 << 30,
        ),
        (
            Kind::FilesShort,
            "1000 open files",
            |f| f.open_files = 1000,
            |f| f.open_files = 900,
        ),
        (
            Kind::ClockOff,
            "3 s behind most",
            |f| f.clock_ahead_seconds = -3.0,
            |f| f.clock_ahead_seconds = 1.9,
        ),
        (
            Kind::LeadersChange,
            "50 elections",
            |f| f.elections_lately = 50,
            |f| f.elections_lately = 30,
        ),
    ];
    for (kind, words, wrong, right) in rows {
        let found = with(wrong);
        assert_eq!(found.len(), 1, "{found:?}");
        assert_eq!(found[0].kind, kind);
        assert!(found[0].cause.contains(words), "{}", found[0]);
        let found = with(right);
        assert!(found.is_empty(), "{found:?}");
    }
}

#[test]
fn lagging_replica_mixed_builds_and_unready_node_are_reported() {
    let mut nodes = [node(1, Some(1)), node(2, Some(1)), node(3, Some(1))];
    nodes[2].verdict = verdict(Condition::Lagging);
    let first = nodes[0].summary.as_mut().unwrap();
    first.lagging = vec![LaggingReplica {
        region_id: 5,
        store_id: 3,
        entries: 40,
        needs_snapshot: true,
        snapshots_sent: 4,
    }];
    first.build = "0.1.0 bb".into();
    nodes[1].summary.as_mut().unwrap().fault = "this node is stopping".into();
    let found = findings(&nodes, &[]);
    let kinds: Vec<_> = found.iter().map(|finding| finding.kind).collect();
    assert_eq!(
        kinds,
        [Kind::NodeUnready, Kind::ReplicaLags, Kind::BuildsDiffer]
    );
    assert!(found[1].cause.ends_with("region 5 has sent 4 snapshots"));
    assert!(
        found[2]
            .cause
            .contains("nodes 2 and 3: 0.1.0 aa; node 1: 0.1.0 bb")
    );
}

#[test]
fn truncated_summary_keeps_leaderless_regions() {
    let groups = merge_groups((1..50_000).map(|id: u64| {
        let voters = vec![1, id % 1000 + 2, id % 999 + 2000];
        replica(id, voters, (id != 40_000).then_some(1))
    }));
    assert_eq!(groups.len(), GROUPS_MAX);
    assert_eq!(groups[0].region_ids, [40_000]);
}

#[test]
fn damaged_node_has_one_finding_that_names_the_file_and_the_repair() {
    let only_finding = |fault: &str, repair: &str| {
        let mut nodes = [node(1, Some(1)), node(2, Some(1)), node(3, Some(1))];
        nodes[1].verdict = verdict(Condition::Damaged);
        let summary = nodes[1].summary.as_mut().unwrap();
        summary.damage = "checksum mismatch in kv/000012.sst".to_owned();
        (summary.fault, summary.repair) = (fault.to_owned(), repair.to_owned());
        let [found] = findings(&nodes, &[]).try_into().unwrap();
        assert_eq!((found.kind, found.store_id), (Kind::DataDamaged, Some(2)));
        assert!(found.cause.contains("kv/000012.sst"), "{found}");
        found
    };
    let withdrawn = only_finding("damaged", "it is being rebuilt");
    assert!(withdrawn.cause.contains("has stopped serving"));
    assert_eq!(withdrawn.help, "it is being rebuilt");
    let serving = only_finding("", "");
    assert!(serving.cause.contains("serves only what it can read"));
    assert_eq!(serving.help, Kind::DataDamaged.words().1);
}

#[test]
fn incomplete_restore_makes_the_cluster_unhealthy() {
    let [without, during] = [None, Some(0xab)].map(|archive_id| {
        let mut nodes = [node(1, Some(1)), node(2, Some(1)), node(3, Some(1))];
        let scheduling = &mut nodes[1].summary.as_mut().unwrap().scheduling;
        scheduling.get_or_insert_default().restore_archive_id = archive_id;
        findings(&nodes, &[])
    });
    assert_eq!((without.len(), during.len()), (0, 1));
    assert_eq!(
        during[0].cause,
        "the restore of archive 00000000000000ab is incomplete"
    );
    assert!(!during[0].kind.is_tolerable());
}

/// The alert rules must use the same symptom and advice texts as the findings.
#[test]
fn prometheus_alerts_match_the_findings() {
    let file = "../../monitoring/alerts.yml";
    let rules = std::fs::read_to_string(file).unwrap();
    for &kind in Kind::ALL {
        let (notice, help) = kind.words();
        let severity = if kind.stops_clients() {
            "critical"
        } else {
            "warning"
        };
        let rule = format!(
            "          kind: {}\n          severity: {severity}\n        annotations:\n          \
             summary: \"{notice}\"\n          description: \"{help}\"\n",
            kind.name()
        );
        assert!(rules.contains(&rule), "this is missing:\n{rule}");
    }
}

#[test]
fn finding_kinds_are_sorted_and_serialized_by_name() {
    assert!(Kind::ALL.is_sorted());
    for &kind in Kind::ALL {
        let word = serde_json::to_value(kind).unwrap();
        assert_eq!(word, kind.name());
    }
}

#[test]
fn hot_range_finding_explains_why_splitting_does_not_help() {
    let messages = |busiest_share, key: &[u8], calls: f64| {
        let mut nodes = [node(1, Some(1)), node(2, Some(1)), node(3, Some(1))];
        for (node, calls) in nodes.iter_mut().zip([calls, 900.0, 50.0]) {
            let figures = node.summary.as_mut().unwrap().figures.as_mut().unwrap();
            figures.calls_per_second = calls;
        }
        nodes[1].summary.as_mut().unwrap().busy_region = Some(BusyRegion {
            region_id: 7,
            share: 0.83,
            requests_per_second: 12_000.4,
            needs_plain_keys: key == b"usertable:1",
            busiest_key: key.to_vec().into(),
            busiest_share,
        });
        let found = findings(&nodes, &[]);
        for finding in &found {
            let about = (finding.kind, finding.store_id, &finding.regions[..]);
            assert_eq!(about, (Kind::HotRange, Some(2), &[7][..]));
        }
        found
            .into_iter()
            .map(|finding| finding.cause)
            .collect::<String>()
    };
    assert_eq!(
        messages(0.97, b"user:1", 50.0),
        "region 7 receives 83 % of the requests on node 2, 12000 per second, and \
         splitting does not help: 97 % of that is for the key user:1"
    );
    // The finding must name the key's keyspace even though no summary has a usage report with the
    // keyspaces' names, as happens while region 1 has no leader.
    for (key, name) in [(b"x\0\0\0hot", "DEFAULT"), (b"x\0\0\x01hot", "orders")] {
        let cause = messages(0.97, &strata_keys::memcomparable::encode(key), 50.0);
        assert!(
            cause.ends_with(&format!("the key (keyspace {name}, txn) hot")),
            "{cause}"
        );
    }
    assert!(messages(0.01, b"usertable:1", 50.0).contains("`strata region split`"));
    let ascending = messages(0.01, b"", 50.0);
    assert!(ascending.ends_with("its hot keys keep changing, as sequential keys do"));
    assert_eq!(
        messages(0.97, b"user:1", 1000.0),
        "",
        "other nodes are as busy"
    );
}

#[test]
fn transactional_api_v1_changes_the_advice_for_a_full_disk_and_a_hot_range() {
    let mut nodes = [node(1, Some(1)), node(2, Some(1)), node(3, Some(1))];
    let summary = nodes[1].summary.as_mut().unwrap();
    summary.figures.as_mut().unwrap().calls_per_second = 900.0;
    summary.set_api_v1(Version1Use::Transactional);
    summary.busy_region = Some(BusyRegion {
        share: 0.9,
        needs_plain_keys: true,
        ..BusyRegion::default()
    });
    nodes[1].verdict = verdict(Condition::DiskFull);
    let messages = messages(&nodes).concat();
    assert!(
        messages.contains("only `strata txn delete-range` deletes"),
        "{messages}"
    );
    assert!(
        messages.contains("it cannot be split") && !messages.contains("strata region split"),
        "{messages}"
    );
}

#[test]
fn advice_for_unresponsive_nodes_mentions_a_defective_certificate() {
    for (defect, advice) in [
        ("", "start the node"),
        ("wrong host", "fix the certificate of node 1"),
    ] {
        let mut nodes = [node(1, Some(1)), node(2, Some(1)), silent(3)];
        nodes[0].summary.as_mut().unwrap().certificate = Some(CertificateReport {
            defect: defect.into(),
            rejected_renewal: "wrong key".into(),
            expiry_warning: "expires soon".into(),
        });
        let found = findings(&nodes, &[]);
        let kinds: Vec<_> = found.iter().map(|finding| finding.kind).collect();
        assert_eq!(
            kinds,
            [
                Kind::CertificateUnusable,
                Kind::NodeSilent,
                Kind::CertificateExpiring
            ]
        );
        assert!(found[0].cause.contains(defect) && found[0].cause.contains("wrong key"));
        assert!(found[1].help.starts_with(advice), "{found:?}");
    }
}

#[test]
fn topology_gives_advice_without_making_the_cluster_unhealthy() {
    use strata_proto::stratapb::link_quality::Problem::{Lossy, Saturated, Slow};
    use strata_proto::stratapb::{
        CriticalDomain, FailureDomains, LinkQuality, RoundTrip, Survival, Topology,
    };

    let link = |(from_store_id, to_store_id, problem)| LinkQuality {
        from_store_id,
        to_store_id,
        distance_us: 300_000,
        problem: i32::from(problem),
    };
    let critical = vec![CriticalDomain {
        name: "a".into(),
        regions: 6,
        stops_scheduler: true,
    }];
    let topology = Topology {
        leader_zones: vec!["a".into(), "b".into()],
        misplaced_leaders: 2,
        survival: Some(Survival {
            nodes: 1,
            zones: Some(FailureDomains { count: 2, critical }),
            hosts: Some(FailureDomains::default()),
        }),
        round_trips: vec![RoundTrip {
            zone: "a".into(),
            other_zone: "b".into(),
            distance_us: 2140,
        }],
        bad_links: [
            (1, 2, Saturated),
            (2, 1, Saturated),
            (1, 3, Slow),
            (3, 2, Lossy),
        ]
        .map(link)
        .into(),
    };
    assert_eq!(
        describe_topology(&topology),
        [
            "survives: any 1 node; any 1 host; not zone a (6 regions and the scheduler)",
            "round trips: a to b 2.1 ms",
            "leader zone: a, then b"
        ]
    );
    let mut nodes = [1, 2, 3].map(|id| node(id, Some(1)));
    nodes[0]
        .summary
        .as_mut()
        .unwrap()
        .scheduling
        .get_or_insert_default()
        .topology = Some(topology);
    nodes[2].verdict = verdict(Condition::SlowLink);
    let found = findings(&nodes, &[]);
    assert!(found.iter().all(|finding| finding.kind.is_tolerable()));
    assert_eq!(
        Vec::from_iter(found.iter().map(|finding| finding.cause.as_str())),
        [
            "the link between nodes 1 and 2 is saturated with their own traffic",
            "REASON",
            "the cluster does not survive the loss of zone a (6 regions and the scheduler)",
            "2 regions have a leader outside zone a"
        ]
    );
}

#[test]
fn kinds_that_reduce_fault_tolerance_say_so() {
    for kind in Kind::ALL {
        let says_so = kind.words().0.contains("fault tolerance");
        assert_eq!(kind.reduces_tolerance(), says_so, "{kind:?}");
    }
}
