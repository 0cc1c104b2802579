//! Tests that a damaged store is replaced as soon as the replacement is safe, but never earlier.

use bytes::Bytes;
use strata_proto::metapb::NodeState;
use strata_proto::stratapb::StoreIdent;
use strata_proto::stratapb::change_cluster_request::Change;
use strata_sim::{Cluster, ClusterOptions, Crash, Workload};
use strata_storage::Engine;

use crate::common::{SECOND, appends, ms, seeds_or, started_with};

fn scenario(stores: u64, run: impl Fn(&mut Cluster)) {
    for seed in seeds_or(0..3) {
        let mut options = ClusterOptions::new(stores, seed).with_scheduling();
        options.replicas = stores as u32;
        if let Some(settings) = &mut options.scheduling {
            settings.bootstrap_replicas = stores as u32;
        }
        let mut cluster = started_with(options);
        wait(&mut cluster, |cluster| cluster.why_not_upgraded().is_none());
        let keys = vec![vec![Bytes::from("a")], vec![Bytes::from("c")]];
        let mut workload = Workload::new(keys, appends());
        workload.pause = (ms(50), ms(200));
        cluster.add_clerk(Some(workload));
        cluster.run_for(2 * SECOND);
        run(&mut cluster);
        assert!(cluster.finish_clean().acknowledged > 0);
    }
}

#[track_caller]
fn wait(cluster: &mut Cluster, condition: impl Fn(&Cluster) -> bool) {
    let is_reached = cluster.run_until(120 * SECOND, condition);
    let states = Vec::from_iter(cluster.store_ids().iter().map(|id| repair(cluster, *id)));
    assert!(is_reached, "seed {}: {states:?}", cluster.options.seed);
}

fn damage(cluster: &mut Cluster, id: u64) {
    (cluster.store(id).engines.kv.damage()).record("a flipped bit");
    cluster.rebuild_when_damaged(id);
}

fn repair(cluster: &Cluster, id: u64) -> String {
    let control = cluster.control_of(id);
    control.map_or(String::new(), |control| control.repair_state())
}

fn is_removed(cluster: &Cluster, id: u64) -> bool {
    cluster.store_state(id) == Some(NodeState::Removed)
}

fn has_peers(cluster: &Cluster, id: u64) -> bool {
    let regions = cluster.current_regions();
    let mut peers = regions.iter().flat_map(|region| &region.peers);
    peers.any(|peer| peer.store_id == id)
}

/// Waits until a store reports that its repair is waiting for `reason`, and checks that the store
/// is not removed in the next 15 s.
#[track_caller]
fn assert_waits(cluster: &mut Cluster, id: u64, reason: &str) {
    wait(cluster, |cluster| repair(cluster, id).contains(reason));
    assert!(!cluster.run_until(15 * SECOND, |cluster| is_removed(cluster, id)));
}

#[track_caller]
fn wait_rebuilt(cluster: &mut Cluster, id: u64) {
    wait(cluster, |cluster| {
        cluster.store(id).is_wiped() && !has_peers(cluster, id)
    });
}

#[test]
fn damaged_leader_of_the_scheduler_is_replaced_in_a_cluster_of_three() {
    scenario(3, |cluster| {
        let id = cluster.leader_of(1).unwrap();
        damage(cluster, id);
        wait(cluster, |cluster| repair(cluster, id).contains("verifying"));
        wait_rebuilt(cluster, id);
    });
}

#[test]
fn repair_waits_while_scheduling_is_paused_or_another_store_is_down() {
    scenario(3, |cluster| {
        cluster.change_cluster(Change::Paused(true));
        wait(cluster, Cluster::requests_have_ended);
        damage(cluster, 3);
        assert_waits(cluster, 3, "paused");
        cluster.crash_store(2, Crash::Power);
        cluster.change_cluster(Change::Paused(false));
        assert_waits(cluster, 3, "store 2 is down");
        cluster.start_store(2);
        wait_rebuilt(cluster, 3);
    });
}

#[test]
fn repair_waits_while_another_store_is_impaired() {
    scenario(3, |cluster| {
        cluster.set_free_space(2, 3 << 28);
        cluster.run_for(2 * SECOND);
        damage(cluster, 3);
        assert_waits(cluster, 3, "store 2 is stopping, or has a disk");
        cluster.set_free_space(2, 1 << 40);
        wait_rebuilt(cluster, 3);
    });
}

#[test]
fn repair_is_refused_if_the_verification_finds_damage_on_another_store() {
    scenario(3, |cluster| {
        cluster.corrupt_keys(2, b"unread", b"unreae");
        cluster.run_for(5 * SECOND);
        assert_eq!(cluster.store(2).engines.kv.damage().get(), None);
        cluster.rebuild_when_damaged(2);
        cluster.corrupt(3);
        cluster.rebuild_when_damaged(3);
        (cluster.store(3).engines.kv.damage()).record("a flipped bit");
        assert_waits(cluster, 3, "store 2 is damaged too");
        assert_waits(cluster, 2, "store 3 is damaged too");
    });
}

#[test]
fn two_damaged_stores_of_five_are_replaced_one_after_the_other() {
    scenario(5, |cluster| {
        [4, 5].into_iter().for_each(|id| damage(cluster, id));
        wait(cluster, |cluster| {
            let is_rebuilding = |id| is_removed(cluster, id) && has_peers(cluster, id);
            assert!(!(is_rebuilding(4) && is_rebuilding(5)));
            !has_peers(cluster, 4) && !has_peers(cluster, 5)
        });
    });
}

#[test]
fn store_that_crashes_before_it_learns_of_its_removal_is_still_replaced() {
    scenario(3, |cluster| {
        damage(cluster, 3);
        wait(cluster, |cluster| repair(cluster, 3).contains("verifying"));
        // Restart the scheduler's leader, so that the next leader has to repeat the verification.
        let leader = cluster.leader_of(1).unwrap();
        cluster.crash_store(leader, Crash::Power);
        cluster.start_store(leader);
        wait(cluster, |cluster| is_removed(cluster, 3));
        assert!(!cluster.store(3).is_wiped());
        cluster.crash_store(3, Crash::Power);
        cluster.run_for(SECOND);
        cluster.start_store(3);
        cluster.rebuild_when_damaged(3);
        wait_rebuilt(cluster, 3);
    });
}

#[test]
fn unopenable_store_is_replaced_only_if_no_running_process_uses_its_id() {
    scenario(3, |cluster| {
        cluster.rebuild_unopened(3);
        cluster.run_for(5 * SECOND);
        cluster.crash_store(3, Crash::Kill);
        cluster.run_for(ms(100));
        cluster.start_store(3);
        wait(cluster, Cluster::requests_have_ended);
        assert!(!is_removed(cluster, 3));
        cluster.crash_store(3, Crash::Power);
        cluster.rebuild_unopened(3);
        wait_rebuilt(cluster, 3);
    });
}

#[test]
fn request_with_a_wrong_token_cluster_or_incarnation_removes_no_store() {
    let forgeries: [fn(&mut StoreIdent); 3] = [
        |ident| ident.cluster_token_hash ^= 1,
        |ident| ident.cluster_id ^= 1,
        |ident| ident.incarnation ^= 1,
    ];
    scenario(3, |cluster| {
        cluster.crash_store(3, Crash::Power);
        for forge in forgeries {
            cluster.rebuild_unopened_as(3, forge);
            wait(cluster, Cluster::requests_have_ended);
            assert!(!is_removed(cluster, 3));
        }
        cluster.rebuild_unopened(3);
        wait_rebuilt(cluster, 3);
    });
}

#[test]
fn forgotten_store_does_not_rebuild_itself_as_a_new_store() {
    scenario(3, |cluster| {
        cluster.crash_store(3, Crash::Power);
        cluster.forget_store(3);
        wait(cluster, Cluster::requests_have_ended);
        cluster.rebuild_unopened(3);
        wait(cluster, Cluster::requests_have_ended);
        assert!(!cluster.store(3).is_wiped());
        cluster.wipe_store(3);
        cluster.join_store();
    });
}
