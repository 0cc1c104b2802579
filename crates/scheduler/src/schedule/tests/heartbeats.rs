//! Tests of how region reports update the scheduler's state. The cases follow TinyKV's project 3C.

use strata_proto::pdpb::PeerStats;

use super::*;

/// Creates a cluster in which region 2 holds all keys, at epoch 5:5.
fn model() -> Model {
    let mut model = Model::new(3, 1, |_| vec![1, 2, 3]);
    model.run(1);
    assert!(receive(&mut model, at(5, 5)));
    model
}

fn report(region: Region) -> RegionHeartbeatRequest {
    RegionHeartbeatRequest {
        leader: Some(region.peers[0]),
        region: Some(region),
        term: 6,
        ..Default::default()
    }
}

fn at(conf_ver: u64, version: u64) -> RegionHeartbeatRequest {
    report(region(2, "", "", conf_ver, version))
}

fn without_store_3() -> RegionHeartbeatRequest {
    let mut report = at(6, 5);
    report.region.as_mut().unwrap().peers.pop();
    report
}

fn with_pending_peers() -> RegionHeartbeatRequest {
    RegionHeartbeatRequest {
        pending_peers: at(5, 5).region.unwrap().peers.split_off(1),
        ..at(5, 5)
    }
}

/// Sends a report and returns whether it was replicated.
fn receive(model: &mut Model, report: RegionHeartbeatRequest) -> bool {
    let updates = model.send(1, vec![report]).updates;
    let has_changed = !updates.is_empty();
    model.replicate(updates);
    has_changed
}

/// Sends the reports. Asserts that the last report is replicated if and only if `is_replicated` is
/// true, and that the scheduler's view of the region then equals `known`.
fn check(reports: &[RegionHeartbeatRequest], is_replicated: bool, known: &RegionHeartbeatRequest) {
    let mut model = model();
    let replicated: Vec<_> = reports
        .iter()
        .map(|report| receive(&mut model, report.clone()))
        .collect();
    assert_eq!(replicated.last(), Some(&is_replicated));
    let kept = model.leader_state.reports().region(2).unwrap();
    assert_eq!(
        RegionHeartbeatRequest {
            approximate_size: 0,
            ..kept.clone()
        },
        *known
    );
    model.new_term();
    assert_eq!(
        model.leader_state.directory().by_id(2),
        known.region.as_ref()
    );
}

fn ranges(model: &Model, start: &str, end: &str) -> Vec<u64> {
    model
        .leader_state
        .directory()
        .scan(start.as_bytes(), end.as_bytes())
        .map(|region| region.id)
        .collect()
}

fn split() -> Model {
    let mut model = model();
    receive(&mut model, report(region(3, "", "m", 5, 6)));
    receive(&mut model, report(region(2, "m", "", 5, 6)));
    model
}

#[test]
fn region_is_not_updated_by_the_same_report() {
    check(&[at(5, 5)], false, &at(5, 5));
}

#[test]
fn region_is_updated_by_a_newer_version() {
    check(&[at(5, 6)], true, &at(5, 6));
}

#[test]
fn region_is_updated_by_a_newer_version_and_conf_ver() {
    check(&[at(6, 6)], true, &at(6, 6));
}

#[test]
fn region_report_with_stale_version_is_ignored() {
    check(&[at(6, 4)], false, &at(5, 5));
}

#[test]
fn region_report_with_stale_conf_ver_is_ignored() {
    check(&[at(4, 6)], false, &at(5, 5));
}

#[test]
fn region_report_removes_missing_peers() {
    check(&[without_store_3()], true, &without_store_3());
}

#[test]
fn region_report_adds_back_removed_peers() {
    check(&[without_store_3(), at(7, 5)], true, &at(7, 5));
}

#[test]
fn region_report_adds_pending_peers_without_replicating_them() {
    check(&[with_pending_peers()], false, &with_pending_peers());
}

#[test]
fn region_report_removes_pending_peers() {
    check(&[with_pending_peers(), at(5, 5)], false, &at(5, 5));
}

#[test]
fn region_report_from_a_former_leader_is_ignored() {
    let elected = RegionHeartbeatRequest {
        leader: at(5, 5).region.unwrap().peers.pop(),
        term: 7,
        ..at(5, 5)
    };
    check(&[elected.clone(), at(5, 5)], false, &elected);
}

#[test]
fn region_report_changes_the_approximate_size_unless_it_reports_zero() {
    let mut model = model();
    for (approximate_size, known) in [(7, 7), (0, 7), (1, 1)] {
        receive(
            &mut model,
            RegionHeartbeatRequest {
                approximate_size,
                ..at(5, 5)
            },
        );
        assert_eq!(
            model
                .leader_state
                .reports()
                .region(2)
                .unwrap()
                .approximate_size,
            known
        );
    }
}

#[test]
fn heartbeat_from_one_part_of_a_split_leaves_no_gap() {
    let mut model = model();
    receive(&mut model, report(region(3, "g", "m", 5, 7)));
    assert_eq!(ranges(&model, "", ""), [2, 3, 2]);
}

#[test]
fn directory_follows_a_region_split_and_merge() {
    let mut model = split();
    receive(&mut model, at(5, 7));
    assert!(!receive(&mut model, report(region(3, "", "m", 5, 6))));
    assert_eq!(ranges(&model, "", ""), [2]);
}

#[test]
fn get_regions_returns_the_regions_that_overlap_a_range() {
    let model = split();
    assert_eq!(
        [
            ranges(&model, "a", "m"),
            ranges(&model, "a", "n"),
            ranges(&model, "m", "")
        ],
        [vec![3], vec![3, 2], vec![2]]
    );
}

#[test]
fn region_counts_follow_a_split() {
    let model = split();
    assert_eq!(
        (model.leaders(), model.status().replicas[&3]),
        (vec![2, 0, 0], 3)
    );
}

#[test]
fn get_stores_with_their_region_counts() {
    let mut model = model();
    receive(&mut model, without_store_3());
    assert_eq!(
        model.status().replicas,
        BTreeMap::from([(1, 2), (2, 2), (3, 1)])
    );
}

#[test]
fn get_region_includes_info_on_its_down_stores() {
    let mut model = model();
    model.now += 20 * SECOND;
    model.send(2, Vec::new());
    receive(&mut model, with_pending_peers());
    let down = PeerStats {
        peer: with_pending_peers().pending_peers.pop(),
        down_seconds: 20,
    };
    assert_eq!(
        model
            .leader_state
            .reports()
            .with_down_peers(model.now, 2)
            .unwrap()
            .down_peers,
        [down]
    );
}

#[test]
fn concurrent_reports_of_a_region_are_handled_in_order() {
    let mut model = model();
    let in_flight = model.send(1, vec![at(6, 5)]).updates;
    assert!(!receive(&mut model, at(8, 5)) && !receive(&mut model, at(7, 5)));
    model.replicate(in_flight);
    assert_eq!(
        model.leader_state.directory().by_id(2),
        at(8, 5).region.as_ref()
    );
}

#[test]
fn a_peer_is_stale_only_if_a_newer_membership_excludes_it() {
    let mut model = model();
    receive(&mut model, without_store_3());
    for (conf_ver, index, is_stale) in [(5, 2, true), (5, 1, false), (7, 2, false)] {
        let peer = Some(at(5, 5).region.unwrap().peers[index]);
        let inquiry = RegionHeartbeatRequest {
            leader: None,
            down_peers: vec![PeerStats {
                peer,
                down_seconds: 30,
            }],
            ..at(conf_ver, 5)
        };
        assert_eq!(
            model.send(3, vec![inquiry]).reply.stale_peers.len(),
            usize::from(is_stale)
        );
    }
}

#[test]
fn lookup_below_a_removed_boundary_returns_the_merged_region() {
    let mut model = Model::balanced(3);
    let ranges = Vec::from_iter(model.leader_state.directory().ranges().cloned());
    let previous = |model: &Model, key| Some(model.leader_state.previous_region(key)?.id);
    let (source, target) = (&ranges[0], &ranges[1]);
    assert_eq!(previous(&model, &target.start_key), Some(source.id));

    let mut report = model.regions[&target.id].clone();
    let merged = report.region.as_mut().unwrap();
    merged.start_key = source.start_key.clone();
    merged.region_epoch.as_mut().unwrap().version += 1;
    model.regions.remove(&source.id);
    model.regions.insert(target.id, report);
    model.run(15);
    assert_eq!(previous(&model, &target.start_key), Some(target.id));
    let inside = [&target.start_key[..], b"\0"].concat().into();
    assert_eq!(previous(&model, &inside), None);
}
