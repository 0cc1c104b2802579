//! Stores whose data engine is corrupt.

use std::time::Duration;

use strata_mutator::by_tier;
use strata_proto::stratapb::RawSpace;
use strata_raftstore::{Containment, Error, SYSTEM_REGION_ID};
use strata_sim::swarm::Plan;
use strata_sim::{
    AttemptResult, CallOptions, ClientOperation, Cluster, ClusterOptions, Crash, FaultKind, Strike,
    Workload,
};
use strata_storage::Engine as _;

use crate::common::{
    SECOND, get_at, leader_at, move_leader, ms, put_body, random_keys, seeds_or, short_logs,
    started, started_with, truncated,
};

/// The time within which service must continue after a fault.
const RECOVERY: Duration = Duration::from_secs(5);

/// Runs a scenario on a bootstrapped cluster that holds the keys "a" and "b", in one region.
fn scenario(stores: u64, run: impl Fn(&mut Cluster)) {
    scenario_with(|seed| ClusterOptions::new(stores, seed), run);
}

fn scenario_with(options: impl Fn(u64) -> ClusterOptions, run: impl Fn(&mut Cluster)) {
    for seed in seeds_or(0..3) {
        let mut cluster = started_with(ClusterOptions {
            scheduler: true,
            ..options(seed)
        });
        wait(&mut cluster, 60 * SECOND, |cluster| {
            cluster.why_not_upgraded().is_none() && cluster.requests_have_ended()
        });
        cluster.put("a", "1");
        cluster.put("b", "2");
        assert_eq!(cluster.region_of(b"a").id, cluster.region_of(b"b").id);
        cluster.run_for(2 * SECOND);
        run(&mut cluster);
        cluster.finish_clean();
    }
}

#[track_caller]
fn wait(cluster: &mut Cluster, limit: Duration, condition: impl Fn(&Cluster) -> bool) {
    let seed = cluster.options.seed;
    assert!(cluster.run_until(limit, condition), "seed {seed}");
}

#[track_caller]
fn assert_served(cluster: &mut Cluster, operation: ClientOperation) {
    let seed = cluster.options.seed;
    let response = cluster.execute(operation, RECOVERY);
    assert!(response.is_some(), "seed {seed}");
}

fn get(key: &'static str) -> ClientOperation {
    ClientOperation::Get(key.into())
}

fn append(key: &'static str) -> ClientOperation {
    ClientOperation::Append(key.into(), "+".into())
}

fn containment(cluster: &Cluster, id: u64) -> Containment {
    cluster.control_of(id).unwrap().containment()
}

fn leads_nothing(cluster: &Cluster, id: u64) -> bool {
    let mut regions = cluster.regions().iter();
    regions.all(|region| cluster.leader_of(region.id).is_some_and(|on| on != id))
}

fn is_halted(cluster: &Cluster, id: u64, region_id: u64) -> bool {
    let shards = cluster.store(id).core.as_ref().unwrap().shards();
    let mut peers = shards.iter().flat_map(|shard| shard.peers());
    peers.any(|peer| peer.region_id() == region_id && peer.is_halted())
}

/// Corrupts the key "a" on a store, and reads the key there so that the store detects the damage.
fn damage(cluster: &mut Cluster, id: u64) {
    cluster.corrupt_keys(id, b"a", b"b");
    let error = get_at(cluster, id, "a", true).unwrap_err();
    assert!(matches!(error, Error::Damaged(_)), "{error}");
}

fn restart(cluster: &mut Cluster, id: u64) {
    cluster.crash_store(id, Crash::Power);
    cluster.start_store(id);
}

/// Asserts that a damaged store stays running, stays in the `Withdrawn` state and leads no region
/// for 20 s.
#[track_caller]
fn assert_stays_out(cluster: &mut Cluster, id: u64) {
    let returns = cluster.run_until(20 * SECOND, |cluster| {
        let mut regions = cluster.regions().iter();
        containment(cluster, id) != Containment::Withdrawn
            || regions.any(|region| cluster.leader_of(region.id) == Some(id))
    });
    assert!(!returns, "seed {}", cluster.options.seed);
}

#[test]
fn damaged_leader_withdraws_and_stays_withdrawn_after_restarts() {
    let options = |seed| ClusterOptions::new(3, seed).with_scheduling();
    scenario_with(options, |cluster| {
        let id = leader_at(cluster, "a");
        cluster.corrupt(id);
        let began = cluster.now();
        assert_served(cluster, get("a"));
        let left = (began + RECOVERY).saturating_sub(cluster.now());
        wait(cluster, left, |cluster| leads_nothing(cluster, id));
        assert!(cluster.control_of(id).unwrap().unready_reason().is_some());
        let redirect = get_at(cluster, id, "b", true).unwrap_err();
        assert!(matches!(redirect, Error::NotLeader { .. }), "{redirect}");

        let mut workload = Workload::new(vec![vec!["a".into(), "b".into()]], random_keys());
        workload.pause = (ms(20), ms(100));
        cluster.add_clerk(Some(workload));
        assert_stays_out(cluster, id);
        // After all stores have lost power, every region must elect a new leader.
        (1..=3).for_each(|id| restart(cluster, id));
        cluster.run_for(ms(1));
        assert_stays_out(cluster, id);
        assert_served(cluster, get("a"));
    });
}

#[test]
fn damaged_store_resumes_serving_while_another_store_is_down() {
    scenario(3, |cluster| {
        move_leader(cluster, "a", 2);
        damage(cluster, 1);
        wait(cluster, RECOVERY, |cluster| leads_nothing(cluster, 1));
        assert_eq!(containment(cluster, 1), Containment::Withdrawn);
        // Store 3 misses a write. Once store 2 is down, the damaged store has the only up-to-date
        // log, so only it can become leader.
        cluster.crash_store(3, Crash::Kill);
        cluster.put("b", "3");
        cluster.crash_store(2, Crash::Kill);
        cluster.start_store(3);
        assert_served(cluster, get("b"));
        assert_eq!(containment(cluster, 1), Containment::Serving);
        assert_served(cluster, get("a"));

        cluster.start_store(2);
        wait(cluster, 10 * SECOND, |cluster| {
            containment(cluster, 1) == Containment::Withdrawn
        });
        assert_stays_out(cluster, 1);
    });
}

#[test]
fn cluster_keeps_serving_with_two_of_three_stores_damaged() {
    scenario(3, |cluster| {
        move_leader(cluster, "a", 1);
        damage(cluster, 1);
        damage(cluster, 2);
        assert_served(cluster, get("a"));
        wait(cluster, RECOVERY, |cluster| {
            let is_out = |id| leads_nothing(cluster, id);
            let serves = |id| containment(cluster, id) == Containment::Serving;
            is_out(1) && is_out(2) && serves(1) && serves(2)
        });
        // Wait until the Raft shards of stores 1 and 2 have seen the change to the `Serving` state.
        cluster.run_for(ms(100));
        assert_eq!(get_at(cluster, 2, "b", true).unwrap().unwrap(), "2");
        // Only store 3 can apply the append, because the key is corrupt on the other two stores.
        // Those stores still acknowledge log entries, so the append reaches a quorum.
        assert_served(cluster, append("a"));
        assert_served(cluster, append("b"));
        assert_eq!(cluster.get("a").unwrap(), "1+");
    });
}

#[test]
fn only_calls_on_corrupt_keys_fail_in_a_damaged_single_store_cluster() {
    scenario(1, |cluster| {
        damage(cluster, 1);
        for _ in 0..2 {
            cluster.run_for(RECOVERY);
            assert_eq!(cluster.control_of(1).unwrap().unready_reason(), None);
            let error = get_at(cluster, 1, "a", false).unwrap_err();
            assert!(matches!(error, Error::Unreadable(_)), "{error}");
            let (region_id, body) = (
                cluster.region_of(b"a").id,
                append("a").body(RawSpace::RawV1),
            );
            let call = cluster.call(1, region_id, body, &CallOptions::default());
            let result = cluster.wait_for(call);
            assert!(
                matches!(result, AttemptResult::Refused(Error::Unreadable(_))),
                "{result:?}"
            );
            assert_served(cluster, append("b"));
            restart(cluster, 1);
        }
        assert_eq!(cluster.get("b").unwrap(), "2++");
    });
}

/// This cluster has no control plane, so the halted peer must give up its leadership by itself.
#[test]
fn crash_rule_leader_halts_before_an_entry_that_it_cannot_apply() {
    for seed in seeds_or(0..3) {
        let mut cluster = started(3, seed);
        cluster.put("a", "1");
        let (id, region_id) = (leader_at(&mut cluster, "a"), cluster.region_of(b"a").id);
        let applied = |cluster: &Cluster| {
            let entry = cluster.store(id).entry(region_id).unwrap();
            entry.view.numbers().applied
        };
        let before = applied(&cluster);
        cluster.corrupt_keys(id, b"a", b"b");
        // The append fails on the corrupt key. If the put is in the same log entry as the append,
        // the put must be undone too.
        let calls = [append("a").body(RawSpace::RawV1), put_body("c", "3")];
        let calls = calls.map(|body| cluster.call(id, region_id, body, &CallOptions::default()));
        let [result, _] = calls.map(|call| cluster.wait_for(call));
        assert!(matches!(result, AttemptResult::Unknown(_)), "{result:?}");
        wait(&mut cluster, RECOVERY, |cluster| {
            cluster.leader_of(region_id).is_some_and(|on| on != id)
        });
        assert!(is_halted(&cluster, id, region_id) && applied(&cluster) <= before + 1);
        let leader = leader_at(&mut cluster, "a");
        cluster.run_for(SECOND);
        assert_eq!(
            get_at(&mut cluster, leader, "a", false).unwrap().unwrap(),
            "1+"
        );
        // The history does not record the direct calls above. Overwrite the value that they wrote,
        // so that the final checks do not read an unrecorded value.
        cluster.put("a", "2");
        cluster.finish_clean();
    }
}

fn with_short_logs(seed: u64) -> ClusterOptions {
    ClusterOptions {
        store: short_logs(5),
        ..ClusterOptions::new(3, seed)
    }
}

/// Writes to the key "b" until its region's leader has compacted the log beyond `last + 1`. A
/// replica whose log ends at `last` then needs a snapshot.
fn compact_past(cluster: &mut Cluster, last: u64) {
    let region_id = cluster.region_of(b"b").id;
    for _ in 0..500 {
        let leader = leader_at(cluster, "b");
        if truncated(cluster, leader, region_id) > last + 1 {
            return;
        }
        cluster.put("b", "more");
        cluster.run_for(ms(50));
    }
    panic!("the log is not compacted");
}

#[test]
fn halted_replica_installs_a_snapshot() {
    scenario_with(with_short_logs, |cluster| {
        move_leader(cluster, "a", 2);
        let region_id = cluster.region_of(b"a").id;
        cluster.corrupt_keys(1, b"a", b"b");
        assert_served(cluster, append("a"));
        wait(cluster, RECOVERY, |cluster| {
            is_halted(cluster, 1, region_id)
        });
        for other in [2, 3] {
            cluster.network.cut(other, 1);
        }
        compact_past(cluster, cluster.last_index(1, region_id));
        cluster.network.heal();
        wait(cluster, 20 * SECOND, |cluster| {
            cluster.why_unconverged().is_none()
        });
        assert!(!is_halted(cluster, 1, region_id));
    });
}

#[test]
fn halted_replica_stops_growing_its_log_when_its_disk_is_nearly_full() {
    scenario(3, |cluster| {
        move_leader(cluster, "a", 2);
        let region_id = cluster.region_of(b"a").id;
        cluster.corrupt_keys(1, b"a", b"b");
        assert_served(cluster, append("a"));
        wait(cluster, RECOVERY, |cluster| {
            is_halted(cluster, 1, region_id)
        });
        let growth = |cluster: &mut Cluster| {
            cluster.run_for(2 * SECOND);
            let before = cluster.last_index(1, region_id);
            (0..10)
                .for_each(|_| assert_served(cluster, ClientOperation::Put("b".into(), "3".into())));
            cluster.run_for(SECOND);
            cluster.last_index(1, region_id) - before
        };
        assert!(growth(cluster) >= 10);
        cluster.set_free_space(1, cluster.options.reserve_bytes / 4);
        assert_eq!(growth(cluster), 0);
    });
}

#[test]
fn leader_that_cannot_generate_a_snapshot_transfers_its_leadership() {
    scenario_with(with_short_logs, |cluster| {
        move_leader(cluster, "a", 1);
        let last = cluster.last_index(3, cluster.region_of(b"a").id);
        cluster.crash_store(3, Crash::Kill);
        compact_past(cluster, last);
        assert_eq!(leader_at(cluster, "a"), 1);
        cluster.corrupt_keys(1, b"a", b"b");
        cluster.start_store(3);
        wait(cluster, 20 * SECOND, |cluster| {
            cluster.why_unconverged().is_none()
        });
        assert!(cluster.store(1).engines.kv.damage().get().is_some());
        assert_served(cluster, get("a"));
    });
}

#[test]
fn scheduler_with_unreadable_state_is_replaced() {
    scenario(3, |cluster| {
        let id = cluster.leader_of(SYSTEM_REGION_ID).unwrap();
        cluster.corrupt_records(id, SYSTEM_REGION_ID);
        assert_served(
            cluster,
            ClientOperation::SystemPut("one".into(), "1".into()),
        );
        assert_served(cluster, ClientOperation::SystemGet("one".into()));
        wait(cluster, RECOVERY, |cluster| leads_nothing(cluster, id));
    });
}

/// Few seeds of the default swarms inject corruption, so this test adds corruption to every plan.
#[test]
fn corruption_combined_with_other_faults_causes_no_violation() {
    let mut failures = Vec::new();
    for seed in seeds_or(0..by_tier(3, 12)) {
        let mut plan = match seed % 3 {
            0 => Plan::draw_txn(seed),
            _ => Plan::draw(seed),
        };
        plan.strikes.extend((1..=3).map(|number| Strike {
            at_ms: plan.length_ms * number / 5,
            kind: FaultKind::Corrupt,
            salt: seed * 3 + number,
        }));
        plan.strikes.sort_by_key(|strike| strike.at_ms);
        failures.extend(
            plan.run()
                .err()
                .map(|failure| format!("seed {seed}: {failure}")),
        );
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
