//! Tests of data directories from before the floor, and of members that run such a release.

use futures::FutureExt;

use super::*;

/// Creates the directory of an admitted member, as a release with this cluster level has left it.
fn old_directory(store_id: u64, level: u64) -> Engines<MemEngine> {
    let engines = directory(store_id, store_id * 10);
    write_decisions(&engines, &decided(level, &[])).unwrap();
    engines.mark_admitted().unwrap();
    engines
}

/// Lets store 2 accept the handshake of `one`, as a binary with this level.
fn meet_older(one: &Cluster, level: u64) -> HandshakeError {
    let reply = StoreReply {
        level,
        ..start(&old_directory(2, level)).on_hello(&one.hello(2, 0), &[], 0)
    };
    one.open_link(2, "2:1", &reply, &[]).unwrap_err()
}

#[test]
fn old_directory_is_upgraded_and_admitted_by_its_first_handshake() {
    for level in [0, 5, FLOOR_LEVEL - 1] {
        let engines = old_directory(1, level);
        let (one, two) = (start(&engines), start(&old_directory(2, level)));
        assert!(!one.is_admitted() && one.awaited().unwrap().contains("this version"));
        assert_eq!(start(&engines).decisions().level, level);
        connect(&one, &two).unwrap();
        assert!(one.is_admitted() && start(&engines).is_admitted());
        assert_eq!([one, two].map(|it| it.decisions().level), [FLOOR_LEVEL; 2]);
    }
}

#[test]
fn old_directory_without_other_members_is_upgraded_at_once() {
    let engines = old_directory(1, 5);
    write_decisions(&engines, &decided(5, &[2, 3])).unwrap();
    let one = start(&engines);
    assert!(one.is_admitted() && one.decisions().level == FLOOR_LEVEL);
}

#[test]
fn old_directory_does_not_wait_for_an_interrupted_join() {
    let engines = old_directory(1, 5);
    let known = ClusterDecisions {
        stores: listed(1, 0, &[FIRST[0], (4, 40, NodeState::Preparing)]).stores,
        ..decided(5, &[2, 3])
    };
    write_decisions(&engines, &known).unwrap();
    assert!(start(&engines).is_admitted());
}

#[test]
fn older_node_that_was_removed_does_not_stop_a_store() {
    let one = start(&old_directory(1, 5));
    let reply = StoreReply {
        store_id: 2,
        level: 5,
        decisions: Some(decided(5, &[2])),
        ..StoreReply::default()
    };
    one.open_link(2, "2:1", &reply, &[]).unwrap_err();
    assert!(one.await_older_member().now_or_never().is_none());
}

#[test]
fn store_that_meets_an_older_member_first_stops_without_a_write() {
    for level in [0, 5, FLOOR_LEVEL - 1] {
        let engines = old_directory(1, level);
        records::write_incarnation(&engines, 3, 30).unwrap();
        engines.kv.fail_next(Fault::Write);
        engines.raft.fail_next(Fault::Write);
        let one = start(&engines);
        let mut hello = start(&old_directory(3, level)).hello(1, 0);
        hello.level = level;
        assert!(
            one.on_hello(&hello, &[], 0)
                .refusal
                .contains("supports only")
        );
        assert!(matches!(
            meet_older(&one, level),
            HandshakeError::Unwanted(_)
        ));
        one.save_runs(true).unwrap();
        let refusal = one.await_older_member().now_or_never().unwrap();
        assert!(refusal.starts_with("store 2 at 2:1 runs a release before 0.8.0"));
        // The refusal has promised a way back, so a later handshake must not take it away.
        connect(&one, &start(&old_directory(3, level))).unwrap_err();
        assert!(!one.is_admitted());
        // Both faults are still pending, so nothing was written.
        engines.write(&WriteBatch::new()).unwrap_err();
        engines.write_runs(&RunRecord::default()).unwrap_err();
    }
}

#[test]
fn upgraded_store_refuses_an_older_member_and_continues() {
    let one = start(&old_directory(1, FLOOR_LEVEL - 1));
    connect(&one, &start(&old_directory(3, FLOOR_LEVEL - 1))).unwrap();
    meet_older(&one, FLOOR_LEVEL - 1);
    assert!(one.is_admitted() && one.await_older_member().now_or_never().is_none());
}

#[test]
fn old_directory_that_has_runs_continues_them() {
    let engines = old_directory(1, FLOOR_LEVEL);
    let first = start(&engines).latest_run().unwrap();
    write_decisions(&engines, &decided(FLOOR_LEVEL - 1, &[])).unwrap();
    let one = start(&engines);
    let next = one.latest_run().unwrap();
    assert_eq!(
        (next.boot, next.first_step),
        (one.boot(), first.last_step + 1)
    );
}
