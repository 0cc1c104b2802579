//! Tests of the cluster page, rendered from made-up summaries.

use strata_control::{Diagnosis, Problem};
use strata_diagnosis::Evidence;
use strata_proto::stratapb::ReplicaGroup;

use super::*;
use std::collections::BTreeMap;

/// Returns the state of a cluster of `count` nodes, 80 seconds after startup.
fn state(count: u64, address: &str, change: impl Fn(u64, &mut NodeSummary)) -> State {
    let mut state = State::new(strata_diagnosis::Observer::new(1, Duration::ZERO, &[]));
    let addresses: BTreeMap<u64, String> = (1..=count)
        .map(|id| (id, format!("{address}-{id}")))
        .collect();
    // Nodes share their summaries every five seconds.
    for second in (5..=80).step_by(5) {
        let now = Duration::from_secs(second);
        for store_id in 1..=count {
            let mut summary = NodeSummary {
                store_id,
                figures: Some(NodeFigures::default()),
                ..NodeSummary::default()
            };
            change(store_id, &mut summary);
            state.on_summary(now, second * 1000, summary);
        }
        state.evaluate(
            now,
            second * 1000,
            &Evidence {
                addresses: addresses.clone(),
                ..Evidence::default()
            },
        );
        state.tick(now);
    }
    state
}

fn rendered(state: &State) -> String {
    render(state, Duration::from_secs(80), 80_000)
}

#[test]
fn headline_says_whether_all_keys_are_available() {
    let mut healthy = state(3, "host", |_, _| ());
    let page = rendered(&healthy);
    assert!(page.contains("All keys are available.</h1>"), "{page}");
    let young = State::new(strata_diagnosis::Observer::new(1, Duration::ZERO, &[]));
    assert!(rendered(&young).contains("not known yet"));
    let mut diagnosis = Diagnosis::default();
    let full = diagnosis.stores.entry(2).or_default();
    full.measurements.reserve_bytes = 1 << 20;
    full.problems.push(Problem {
        condition: Condition::DiskFull,
        reason: String::new(),
        age: Duration::ZERO,
    });
    let addresses = (1..=3).map(|id| (id, format!("host-{id}"))).collect();
    healthy.evaluate(
        Duration::from_secs(80),
        80_000,
        &Evidence {
            addresses,
            diagnosis,
            ..Evidence::default()
        },
    );
    let page = rendered(&healthy);
    assert!(page.contains(">disk full</td>"), "{page}");
    assert!(page.contains("Writes are rejected unless most"), "{page}");
    assert!(page.contains("the disk of node 2 has 0 B free"), "{page}");
}

#[test]
fn outage_keeps_every_section_and_shows_no_outdated_figure() {
    let state = state(3, "host", |_, summary| {
        summary.figures.as_mut().unwrap().calls_per_second = 14.6;
        summary.gc = Some(Default::default());
        summary.usage = Some(Default::default());
        summary.scheduling = Some(Default::default());
        summary.transactions = Some(Default::default());
    });
    let pages = [rendered(&state), render(&state, Duration::from_secs(95), 0)];
    let count = |text| pages.each_ref().map(|page| page.matches(text).count());
    assert_eq!(count(">14.6</td>"), [3, 0]);
    assert_eq!(count("<h2"), [9, 9]);
    assert_eq!(count("upgraded"), [0, 0]);
}

#[test]
fn graphs_nodes_and_events_precede_the_collapsed_sections() {
    let page = rendered(&state(3, "host", |_, _| ()));
    let parts = [
        "<h1",
        "<svg",
        "\"nodes/1",
        "Recent events",
        "class=\"part\"",
    ];
    let places = parts.map(|part| page.find(part).unwrap());
    assert!(places.is_sorted(), "{page}");
    assert!(!page.contains(" open>"), "{page}");
}

#[test]
fn page_shows_running_operators_and_stuck_repairs() {
    use strata_proto::stratapb::{OperatorStatus, SchedulingSummary};
    let page = rendered(&state(3, "host", |id, summary| {
        summary.scheduling = (id == 2).then(|| SchedulingSummary {
            operators: vec![OperatorStatus {
                region_id: 77,
                ..Default::default()
            }],
            running: 20,
            regions_left: 31,
            stuck: "region 9 <needs> a store".into(),
            ..Default::default()
        });
    }));
    for text in [
        "drain is stuck.</h1>",
        "running: 20. Regions left to change: 31.",
        " open><summary><h2>Scheduling",
        "\"regions/77",
        "9 &lt;needs&gt; a",
    ] {
        assert!(page.contains(text), "{text}: {page}");
    }
}

#[test]
fn page_shows_backups_survival_and_round_trips() {
    use strata_proto::stratapb::{BackupLag, BackupReport, RoundTrip, Survival};
    let page = rendered(&state(1, "host", |_, summary| {
        summary.gc.get_or_insert_default().backups.push(BackupLag {
            lag_ms: 600_000,
            report: Some(BackupReport {
                repository_id: 0xab,
                location: "/<daily>".into(),
                restorable_ts: 1,
                ..BackupReport::default()
            }),
        });
        let scheduling = summary.scheduling.get_or_insert_default();
        let topology = scheduling.topology.get_or_insert_default();
        topology.survival = Some(Survival {
            nodes: 1,
            ..Survival::default()
        });
        topology.round_trips.push(RoundTrip {
            zone: "a".into(),
            other_zone: "b".into(),
            distance_us: 2140,
        });
    }));
    for line in [
        "backup 00000000000000ab to /&lt;daily&gt; is restorable up to 10 min ago",
        "survives: any 1 node",
        "round trips: a to b 2.1 ms",
    ] {
        assert!(page.contains(&format!("<li>{line}</li>")), "{line}: {page}");
    }
}

#[test]
fn page_shows_transactions_only_when_they_are_in_use() {
    use strata_proto::stratapb::{GcSummary, TxnFigures};
    let page = |transactions| {
        rendered(&state(3, "host", |id, summary| {
            summary.transactions = Option::filter(transactions, |_| id == 2);
            summary.gc = Some(GcSummary {
                held_by: "service <b>".into(),
                overdue_ms: Some(0),
                ..GcSummary::default()
            });
        }))
    };
    assert!(!page(None).contains("Transactions"));
    let page = page(Some(TxnFigures {
        conflicts_per_second: 12.0,
        lock_waiters: 5,
        ..TxnFigures::default()
    }));
    for text in [
        "\"Conflicts/s\">12.0<",
        "\"Waiting\">5<",
        "held back by service &lt;b&gt;",
    ] {
        assert!(page.contains(text), "{text}: {page}");
    }
}

#[test]
fn viewer_sees_the_findings_but_none_of_the_keys_in_a_summary() {
    use strata_proto::stratapb::*;
    let key = |place: &str| bytes::Bytes::from(format!("hush{place}/"));
    let mut state = state(1, "host", |_, summary| {
        summary.figures.as_mut().unwrap().calls_per_second = 1000.0;
        summary.set_api_v1(Version1Use::Transactional);
        summary.busy_region = Some(BusyRegion {
            share: 1.0,
            busiest_share: 1.0,
            busiest_key: key("busy"),
            ..Default::default()
        });
        summary.key_load = Some(KeyLoad {
            period: 1,
            ranges: vec![KeyRangeLoad {
                first_key: key("heat"),
                last_key: key("heat"),
                reads: 1000,
                ..Default::default()
            }],
        });
        summary.old_locks.push(OldLock {
            key: key("lock"),
            ..Default::default()
        });
        summary.oversized.push(OversizedRegion {
            prefix: key("large"),
            ..Default::default()
        });
        summary
            .slow
            .get_or_insert_default()
            .requests
            .push(SlowRequest {
                key: key("slow"),
                ..Default::default()
            });
        summary.actions.push(UserAction {
            number: 1,
            at_ms: 0,
            text: "began an undo of prefix hushundo".into(),
        });
        let gc = summary.gc.get_or_insert_default();
        gc.open_round = Some(OpenGcRound {
            age_ms: 60_000,
            key: key("round"),
            ..Default::default()
        });
        gc.backups.push(BackupLag {
            lag_ms: 60_000,
            report: Some(BackupReport {
                blocker: "a lock on hushbackup".into(),
                ..Default::default()
            }),
        });
        let usage = summary.usage.get_or_insert_default();
        usage.scopes.push(ScopeReport {
            scope: Some(UsageScope {
                keyspace_id: None,
                prefix: key("quota"),
            }),
            is_over_quota: true,
            ..Default::default()
        });
        usage.regions.push(RegionUsage {
            start_key: key("bound"),
            ..Default::default()
        });
    });
    state.busy_keys.refresh();
    let page = rendered(&state);
    for place in "busy heat lock large slow undo round backup quota bound".split(' ') {
        assert!(page.contains(&format!("hush{place}")), "{place}: {page}");
    }
    let page = render_for(&state, Duration::from_secs(80), 80_000, Sight::NoKeys);
    assert!(!page.contains("hush"), "{page}");
    for text in ["<summary>hot-range on node 1 (", "detected: lock-old ("] {
        assert!(page.contains(text), "{text}: {page}");
    }
}

#[test]
fn text_from_other_nodes_is_escaped() {
    let page = rendered(&state(2, "<script>alert(1)</script>", |id, summary| {
        summary.fault = "<b>\"&".into();
        summary.build = format!("<img src=x{id}>");
    }));
    assert!(
        page.contains("is not serving requests: &lt;b&gt;"),
        "{page}"
    );
    assert!(page.contains("&lt;img src=x1&gt;"), "{page}");
    assert!(page.contains("&lt;script&gt;alert(1)"), "{page}");
    for tag in ["<script>a", "<b>\"", "<img"] {
        assert!(!page.contains(tag), "{tag}: {page}");
    }
}

#[test]
fn keys_are_escaped_and_truncated() {
    let edge = |key: &[u8]| html! { bdi { (strata_keys::text::shown(key)) } }.into_string();
    assert_eq!(
        edge(b"<script>alert(1)</script>"),
        "<bdi>&lt;script&gt;alert(1)&lt;/script&gt;</bdi>"
    );
    assert_eq!(edge("a\u{202e}b".as_bytes()), "<bdi>a\\u{202e}b</bdi>");
    assert!(edge(&[b'k'; 4096]).len() < 100);
}

/// The cluster has 100 stores that share 50,000 regions.
#[test]
fn page_of_a_large_cluster_is_small() {
    let state = state(100, "host.example.org:2379", |id, summary| {
        summary.groups = (0..200)
            .map(|other| ReplicaGroup {
                voters: vec![id, other % 97 + 1, other % 89 + 1],
                leader: 0,
                regions: 7,
                region_ids: (1..=8).collect(),
            })
            .collect();
        let figures = summary.figures.as_mut().unwrap();
        figures.stalled = 0.5;
        figures.clock_ahead_seconds = 100.0;
    });
    let page = rendered(&state);
    assert!(page.len() < 300_000, "{} bytes", page.len());
    assert!(state.findings.len() > 200, "{}", state.findings.len());
    assert!(page.contains("host.example.org:2379-100"));
}
