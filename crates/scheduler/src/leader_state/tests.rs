//! Tests which updates the leader replicates after reports and after failed writes.

use super::*;
use crate::directory::tests::region;
use crate::level::set_level;
use crate::machine::tests::Records;

impl LeaderState {
    fn written(&mut self, update: Update, is_done: bool) -> UpdateOutcome {
        self.on_response(update, is_done.then(Response::default))
    }
}

const NOW: Duration = Duration::from_secs(5);

/// Creates the state for regions 2 and 3, split at `m`, on stores 1 to 3.
pub(crate) fn leader_state() -> LeaderState {
    let layout = [
        region(1, "", "", 1, 1),
        region(2, "", "m", 1, 1),
        region(3, "m", "", 1, 1),
    ];
    let system = SystemState::load(&Records::default(), &layout).unwrap();
    LeaderState::new(1, NOW, Duration::from_secs(10), system)
}

fn reports(store_id: u64, regions: Vec<Region>) -> RegionReports {
    let mut store = Store {
        id: store_id,
        address: format!("{store_id}:1"),
        ..Store::default()
    };
    set_level(&mut store, FLOOR_LEVEL);
    let report = |region: Region| RegionHeartbeatRequest {
        leader: region.peers.first().copied(),
        region: Some(region),
        term: 7,
        ..RegionHeartbeatRequest::default()
    };
    RegionReports {
        store_id,
        store: Some(store),
        followed_level: FLOOR_LEVEL,
        regions: regions.into_iter().map(report).collect(),
        ..RegionReports::default()
    }
}

fn receive(leader_state: &mut LeaderState, message: RegionReports) -> ReportOutcome {
    leader_state.on_reports(NOW, message, [1, 2, 3], &ClusterDecisions::default())
}

/// Creates a state in which all stores are recorded and have acknowledged `FLOOR_LEVEL`.
pub(crate) fn with_stores() -> LeaderState {
    let mut leader_state = leader_state();
    for store_id in 1..=3 {
        for update in receive(&mut leader_state, reports(store_id, Vec::new())).updates {
            assert_eq!(leader_state.written(update, true), UpdateOutcome::default());
        }
    }
    leader_state
}

fn parts() -> Vec<Region> {
    vec![region(9, "", "f", 1, 2), region(2, "f", "m", 1, 2)]
}

#[test]
fn lookups_see_a_split_only_after_it_is_replicated() {
    let mut leader_state = with_stores();
    let outcome = receive(&mut leader_state, reports(1, parts()));
    assert_eq!(outcome.updates, [Update::Regions(parts())]);
    assert_eq!(leader_state.reports().regions().count(), 2);
    assert_eq!(
        receive(&mut leader_state, reports(1, parts())).updates,
        [],
        "in flight"
    );
    assert_eq!(
        leader_state.directory().find(b"a").unwrap().id,
        2,
        "not replicated yet"
    );
    assert_eq!(
        leader_state.written(outcome.updates[0].clone(), false),
        UpdateOutcome::default()
    );
    let again = receive(&mut leader_state, reports(1, parts())).updates;
    assert_eq!(again, outcome.updates, "it failed");
    assert_eq!(
        leader_state.written(again[0].clone(), true),
        UpdateOutcome::default()
    );
    assert_eq!(leader_state.directory().find(b"a").unwrap().id, 9);
    assert_eq!(leader_state.directory().find(b"g").unwrap().id, 2);
    assert_eq!(
        receive(&mut leader_state, reports(1, parts())).updates,
        [],
        "known"
    );
}

#[test]
fn second_split_of_a_region_waits_for_the_first_to_be_replicated() {
    let mut leader_state = with_stores();
    let first = receive(&mut leader_state, reports(1, parts())).updates;
    let again = vec![region(10, "f", "h", 1, 3), region(2, "h", "m", 1, 3)];
    let second = receive(&mut leader_state, reports(1, again.clone())).updates;
    assert_eq!(
        second,
        [Update::Regions(again[..1].to_vec())],
        "2 is in flight"
    );
    assert_eq!(
        leader_state.written(second[0].clone(), true),
        UpdateOutcome::default()
    );
    let next = leader_state.written(first[0].clone(), true).next;
    assert_eq!(next, Some(Update::Regions(again[1..].to_vec())));
    assert_eq!(
        leader_state.written(next.unwrap(), true),
        UpdateOutcome::default()
    );
    assert_eq!(leader_state.directory().find(b"g").unwrap().id, 10);
    assert_eq!(leader_state.directory().find(b"k"), Some(&again[1]));
}

#[test]
fn first_request_decides_the_api_v1_mode() {
    let (raw, other) = (Version1Use::Raw, Version1Use::Transactional);
    let mut state = with_stores();
    assert_eq!(state.set_v1(raw), Ok(Some(Update::V1Mode(raw))));
    assert_eq!(state.set_v1(other), Err(ChangeRefused::Busy));
    // The failed write may still have been replicated, so the retry writes the same mode.
    state.written(Update::V1Mode(raw), false);
    assert_eq!(state.set_v1(other), Ok(Some(Update::V1Mode(raw))));
    state.written(Update::V1Mode(raw), true);
    assert!(matches!(
        state.set_v1(other),
        Err(ChangeRefused::Invalid(_))
    ));
    let outcome = receive(&mut state, reports(2, Vec::new()));
    assert_eq!(outcome.decisions.v1(), raw);
}

/// The write that removes the store fails with an unknown outcome.
#[test]
fn store_with_an_unconfirmed_removal_counts_as_removed_until_it_reports() {
    let mut leader_state = with_stores();
    let later = NOW * 100;
    let update = leader_state
        .forget_store(later, 2, None, None)
        .unwrap()
        .unwrap();
    assert_eq!(
        leader_state.written(update, false),
        UpdateOutcome::default()
    );
    let needed = leader_state.forget_store(later, 3, None, None);
    assert!(
        matches!(needed, Err(ForgetRefused::Needed { .. })),
        "{needed:?}"
    );
    let updates = receive(&mut leader_state, reports(2, Vec::new())).updates;
    let [Update::Store(record)] = &updates[..] else {
        panic!("{updates:?}");
    };
    assert!(record.id == 2 && !is_removed_store(record));
    assert_eq!(
        leader_state.written(updates[0].clone(), true),
        UpdateOutcome::default()
    );
    assert_eq!(
        receive(&mut leader_state, reports(2, Vec::new())).updates,
        []
    );
    assert!(
        leader_state
            .forget_store(later * 2, 3, None, None)
            .unwrap()
            .is_some()
    );
}

/// Either store could be removed alone, but together they hold a majority of the replicas of each
/// region.
#[test]
fn store_counts_as_removed_while_its_removal_is_in_flight() {
    let mut leader_state = with_stores();
    let later = NOW * 100;
    assert!(
        leader_state
            .forget_store(later, 2, None, None)
            .unwrap()
            .is_some()
    );
    let needed = leader_state.forget_store(later, 3, None, None);
    assert!(
        matches!(needed, Err(ForgetRefused::Needed { .. })),
        "{needed:?}"
    );
}

#[test]
fn leader_on_this_store_is_never_considered_down() {
    let mut leader_state = leader_state();
    let region = region(2, "", "m", 1, 1);
    let peer = |store_id| region.peers.iter().find(|peer| peer.store_id == store_id);
    leader_state.on_absences(NOW, &[1, 2].map(|id| (id, crate::Absence::KILLED)).into());
    assert_eq!(leader_state.leader(NOW, &region, peer(1)).as_ref(), peer(1));
    assert_eq!(leader_state.leader(NOW, &region, peer(2)), None);
    leader_state.on_absences(NOW, &[].into());
    assert_eq!(leader_state.leader(NOW, &region, peer(2)).as_ref(), peer(2));
}
