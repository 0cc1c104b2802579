//! Tests how stores execute merges. The tests send the steps that the scheduler would normally
//! send.

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use strata_mutator::by_tier;
use strata_proto::stratapb::MergeAttempt;
use strata_proto::stratapb::merge_command::Step;
use strata_raftstore::{
    Error, InvalidRequest, Liveness, Notice, PeerChange, PeerChangeKind, RequestBody, StoreEvent,
};
use strata_sim::{
    AttemptResult, CallOptions, Cluster, Crash, FaultKind, Faults, NetworkConditions, Workload,
};

use crate::common::merge_steps::{
    Pair, SOURCE_KEY, TARGET_KEY, attempt_of, record, report_merged, request_of, split_request,
    status,
};
use crate::common::merge_traps::{self as traps, CatchUp};
use crate::common::peers::change_peers;
use crate::common::{SECOND, move_leader, ms, random_keys, seeds_or};

#[test]
fn merged_region_serves_both_ranges() {
    let mut pair = Pair::new(1);
    let before = [pair.source, pair.target].map(|id| pair.cluster.current_region(id));
    pair.expect_on(&[1, 2, 3]).unwrap();
    let split = split_request(&mut pair.cluster, pair.target, b"k7");
    assert!(matches!(
        pair.call(pair.target, split),
        AttemptResult::Refused(Error::NotLeader { .. })
    ));
    pair.cluster.put(TARGET_KEY, "locked");
    let began = pair.cluster.now();
    pair.step(Step::Freeze);
    assert!(pair.cluster.run_until(SECOND, |c| c.merged_regions() == 1));
    assert!(pair.cluster.now() - began < ms(300));
    pair.wait_until_gone(&[1, 2, 3]).unwrap();
    let merged = pair.cluster.current_region(pair.target);
    assert_eq!(
        (&merged.start_key, &merged.end_key),
        (&before[0].start_key, &before[1].end_key)
    );
    assert_eq!(
        merged.region_epoch.unwrap().version,
        pair.attempt.target_version + 1
    );
    assert_eq!(pair.cluster.get(SOURCE_KEY), Some("old".into()));
    assert_eq!(pair.cluster.get(TARGET_KEY), Some("locked".into()));
    pair.finish().unwrap();
}

#[test]
fn malformed_merge_steps_and_external_seal_requests_are_refused() {
    let mut pair = Pair::new(2);
    pair.expect_on(&[1, 2, 3]).unwrap();
    let (good, empty) = (pair.attempt, MergeAttempt::default());
    let with_system = MergeAttempt {
        target_id: 1,
        ..good
    };
    for (step, attempt) in [
        (Step::Seal, good),
        (Step::Unspecified, good),
        (Step::Absorb, good),
        (Step::Freeze, empty),
        (Step::Freeze, with_system),
    ] {
        for region_id in [pair.source, pair.target] {
            let result = pair.call(region_id, request_of(step, attempt).1);
            assert!(
                matches!(
                    result,
                    AttemptResult::Refused(Error::Invalid(InvalidRequest::Merge { .. }))
                ),
                "{step:?}: {result:?}"
            );
        }
    }
    // A source accepts `Thaw` even if it was never frozen, and then refuses a `Freeze` that arrives
    // late.
    pair.step(Step::Thaw);
    assert!(!pair.try_step(Step::Freeze));
    pair.wait_until_abandoned().unwrap();
    pair.finish().unwrap();
}

#[test]
fn source_thaws_if_a_replica_or_the_leader_is_cut_off() {
    traps::replica_is_cut_off(0).unwrap();
    traps::leader_is_cut_off(0).unwrap();
}

#[test]
fn read_that_is_delayed_past_the_freeze_is_refused() {
    traps::read_is_delayed(0).unwrap();
}

#[test]
fn crash_rule_frozen_before_confirm_lets_a_store_replay_absorb() {
    assert!((0..20).any(|seed| traps::power_is_cut_after_confirming(seed).unwrap()));
}

#[test]
fn source_is_sealed_only_if_every_target_replica_expects_the_merge() {
    traps::target_is_not_ready(0).unwrap();
}

#[test]
fn seal_survives_a_leader_change_and_late_steps() {
    traps::leader_changes_during_the_seal(0).unwrap();
}

#[test]
fn crash_rule_source_goes_with_target_holds_when_a_store_misses_absorb() {
    for split_key in [None, Some("k3"), Some("k5"), Some("k7")] {
        let installs = |seed, how| traps::store_misses_absorb(seed, split_key, how).unwrap();
        assert!(!installs(0, CatchUp::Log) && installs(0, CatchUp::Snapshot));
        let races = Vec::from_iter((0..8).map(|seed| installs(seed, CatchUp::Both)));
        assert!(races.contains(&true) && races.contains(&false), "{races:?}");
    }
}

#[test]
fn crash_rule_source_goes_with_target_holds_when_the_install_is_interrupted() {
    for split_key in [None, Some("k3")] {
        let run = |seed| traps::store_misses_absorb(seed, split_key, CatchUp::InterruptedSnapshot);
        let survived = Vec::from_iter((0..=5).map(|seed| run(seed).unwrap()));
        assert!(survived.contains(&false), "{survived:?}");
    }
}

/// Notifies the source's leader of which stores are alive. This is normally learned from pulses
/// (periodic messages between stores), but the stores in these tests send no pulses.
fn set_alive(cluster: &mut Cluster, stores: &[u64]) {
    let liveness = Liveness {
        boots: stores.iter().map(|id| (*id, 1)).collect(),
        ..Liveness::default()
    };
    let now = cluster.store(1).clock.now(cluster.now());
    let core = cluster.store_mut(1).core.as_mut().unwrap();
    assert!(
        core.handle(
            now,
            StoreEvent::Notice(Notice::Liveness(Box::new(liveness)))
        )
        .is_empty()
    );
}

#[test]
fn freeze_succeeds_despite_steady_writes_and_a_slow_follower() {
    let mut pair = Pair::new(3);
    pair.expect_on(&[1, 2, 3]).unwrap();
    set_alive(&mut pair.cluster, &[2, 3]);
    pair.cluster.network.slow_down(3, 1, (ms(50), ms(50)));
    let mut workload = Workload::new(vec![vec!["k2".into()]], random_keys());
    workload.pause = (ms(0), ms(1));
    pair.cluster.add_client(workload);
    pair.cluster.run_for(ms(200));
    pair.step(Step::Freeze);
    pair.wait_until_gone(&[1, 2, 3]).unwrap();
    pair.finish().unwrap();
}

/// A queued freeze blocks writes. The leader must therefore not keep a freeze queued while it waits
/// for a follower that cannot catch up.
#[test]
fn freeze_is_refused_at_once_if_a_lagging_follower_has_failed() {
    let mut pair = Pair::new(4);
    pair.expect_on(&[1, 2, 3]).unwrap();
    pair.cluster.crash_store(3, Crash::Power);
    set_alive(&mut pair.cluster, &[2]);
    pair.cluster.put(SOURCE_KEY, "new");
    let result = pair.call(pair.source, request_of(Step::Freeze, pair.attempt).1);
    assert!(
        matches!(
            result,
            AttemptResult::Refused(Error::Invalid(InvalidRequest::Merge { .. }))
        ),
        "{result:?}"
    );
    pair.cluster.start_store(3);
    pair.cluster.run_for(2 * SECOND);
    pair.step(Step::Freeze);
    pair.wait_until_gone(&[1, 2, 3]).unwrap();
    pair.finish().unwrap();
}

#[test]
fn replica_learns_of_a_pending_merge_from_a_snapshot() {
    traps::store_misses_expect(0).unwrap();
}

#[test]
fn late_seal_does_not_revive_the_source() {
    traps::seal_is_applied_late(0).unwrap();
}

#[test]
fn leftover_replica_is_not_absorbed_again() {
    traps::merge_is_repeated(0).unwrap();
}

#[test]
fn leftover_source_replica_is_kept_until_the_local_target_absorbs_it() {
    traps::leftovers_have_a_leader(0).unwrap();
}

#[test]
fn tombstone_of_a_source_with_one_member_notifies_a_removed_peer() {
    let mut pair = Pair::new(1);
    let source = pair.source;
    move_leader(&mut pair.cluster, TARGET_KEY, 1);
    // Store 3 misses its removal from the source, and can later learn of it only from store 1.
    let cut = pair.lose(move |e| e.message.region_id == source && e.to == 3);
    pair.lose(|e| (e.from, e.to) == (2, 3));
    for region_id in [source, pair.target] {
        for store in [3, 2] {
            let peer = pair.cluster.store(store).entry(region_id).unwrap().peer;
            let kind = PeerChangeKind::Remove;
            let changes = vec![PeerChange { kind, peer }];
            assert!(change_peers(&mut pair.cluster, 1, region_id, changes));
        }
    }
    pair.renew_attempt();
    pair.expect_on(&[1]).unwrap();
    pair.step(Step::Freeze);
    pair.wait_until_gone(&[1]).unwrap();
    let tombstone = record(&pair.cluster, 1, source).region.unwrap();
    assert_eq!(tombstone.peers.len(), 1);
    assert!(pair.cluster.store(3).entry(source).is_some());
    pair.cluster.network.remove_filter(cut);
    pair.wait_until_gone(&[3]).unwrap();
    pair.finish().unwrap();
}

#[test]
fn split_of_a_lagging_source_is_not_mistaken_for_a_merge() {
    traps::source_lags_behind_its_split(0).unwrap();
}

#[test]
fn retry_across_a_merge_is_not_executed_twice() {
    traps::operation_is_retried(0).unwrap();
}

#[test]
fn merged_region_version_exceeds_the_higher_of_the_two_versions() {
    traps::source_has_the_higher_version(0).unwrap();
}

#[test]
fn merged_region_takes_the_later_clock() {
    traps::clocks_differ(0).unwrap();
}

fn send(cluster: &mut Cluster, (region_id, body): (u64, RequestBody)) {
    if let Some(leader) = cluster.leader_of(region_id) {
        cluster.call(leader, region_id, body, &CallOptions::default());
    }
}

/// Returns the next merge step for a target region. If `begins` is false, the step only completes
/// or undoes a merge in progress: it never starts a merge or freezes a source.
fn next_step(cluster: &Cluster, target_id: u64, begins: bool) -> Option<(Step, MergeAttempt)> {
    let target = cluster.current_region(target_id);
    let Some(attempt) = status(cluster, cluster.leader_of(target_id)?, target_id).expects else {
        let mut regions = cluster.regions()[1..].iter();
        let source = regions.find(|region| region.end_key == target.start_key)?;
        let attempt = attempt_of(&cluster.current_region(source.id), &target);
        return (begins && target.start_key.starts_with(b"k")).then_some((Step::Expect, attempt));
    };
    let leader = cluster.leader_of(attempt.source_id)?;
    let [now, then] = [
        cluster.current_region(attempt.source_id).region_epoch,
        attempt.source_epoch,
    ]
    .map(|epoch| epoch.map(|epoch| epoch.conf_ver + epoch.version));
    let step = match status(cluster, leader, attempt.source_id).is_sealed {
        true => Step::Absorb,
        false if now > then => Step::Release,
        false if begins => Step::Freeze,
        false => Step::Thaw,
    };
    Some((step, attempt))
}

/// Cuts the power of one or all stores at every stage of a merge.
#[test]
fn merge_completes_after_a_power_cut_at_any_time() {
    for (seed, delay_ms) in (0..).zip([0, 2, 4, 8, 30, 60, 90, 110, 130, 150, 170, 200]) {
        for stores in [&[1][..], &[2], &[3], &[1, 2, 3]] {
            let mut pair = Pair::new(seed);
            pair.step(Step::Expect);
            let cluster = &mut pair.cluster;
            send(cluster, request_of(Step::Freeze, pair.attempt));
            cluster.run_for(ms(delay_ms));
            for store in stores {
                cluster.crash_store(*store, Crash::Power);
                cluster.start_store(*store);
            }
            while cluster.merged_regions() == 0 {
                assert!(cluster.now() < 60 * SECOND, "{:?}", cluster.why_merging());
                if let Some((step, attempt)) = next_step(cluster, pair.target, true) {
                    send(cluster, request_of(step, attempt));
                }
                cluster.run_for(ms(50));
            }
            pair.finish().unwrap();
        }
    }
}

/// Regions split and merge under random faults while clerks use them. Old merge steps are delivered
/// again. As soon as a source has been merged, its peers are notified of the merge.
#[test]
fn random_splits_and_merges_lose_nothing() {
    use FaultKind::*;
    let mut merged = 0;
    for seed in seeds_or(0..by_tier(4, 12)) {
        println!("seed {seed}");
        let mut cluster = Pair::new(seed).cluster;
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let groups = Vec::from_iter((0..10).map(|n| vec![format!("k{n}a").into()]));
        (0..3).for_each(|_| {
            _ = cluster.add_clerk(Some(Workload::new(groups.clone(), random_keys())))
        });
        if seed % 3 == 0 {
            cluster
                .network
                .set_conditions(NetworkConditions::unreliable());
        }
        let kinds = [
            PowerCut,
            Kill,
            Pause,
            Transfer,
            SlowLink,
            LateWorkers,
            RegionTrouble,
            MovePeers,
        ];
        cluster.start_faults(Faults::new(
            &kinds[..7 + seed as usize % 2],
            (ms(300), 2 * SECOND),
        ));
        let (mut sent, mut rounds) = (Vec::<(Step, MergeAttempt)>::new(), 0);
        while rounds < 400 || cluster.why_merging().is_some() {
            rounds += 1;
            assert!(
                rounds < 2000,
                "{:?} {:?}",
                cluster.why_merging(),
                cluster.checker.violations()
            );
            if rounds == 400 {
                cluster.heal();
            }
            let ids = Vec::from_iter(cluster.regions()[1..].iter().map(|region| region.id));
            for id in &ids {
                if let Some((step, attempt)) = next_step(&cluster, *id, rounds < 400)
                    && (step != Step::Expect || rng.random_bool(0.1))
                {
                    sent.push((step, attempt));
                    send(&mut cluster, request_of(step, attempt));
                }
            }
            let sources = sent.iter().map(|(_, attempt)| attempt.source_id);
            for id in std::collections::BTreeSet::from_iter(sources.filter(|id| !ids.contains(id)))
            {
                report_merged(&mut cluster, id);
            }
            if rounds < 380 && rng.random_bool(0.15) {
                let key = format!("k{}", rng.random_range(0..10));
                let region_id = cluster.region_of(key.as_bytes()).id;
                let split = split_request(&mut cluster, region_id, key.as_bytes());
                send(&mut cluster, (region_id, split));
            }
            if rounds < 380 && !sent.is_empty() && rng.random_bool(0.3) {
                let (step, attempt) = sent[rng.random_range(0..sent.len())];
                send(&mut cluster, request_of(step, attempt));
            }
            cluster.run_for(ms(40));
        }
        merged += cluster.merged_regions();
        cluster.finish_clean();
    }
    println!("{merged} merges");
    assert!(merged >= by_tier(4, 12), "only {merged} merges");
}
