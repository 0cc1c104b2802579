//! A cluster survives the losses that its status promises, whatever else is wrong with it.

use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use strata_mutator::by_tier;
use strata_raftstore::SYSTEM_REGION_ID;
use strata_sim::{Cluster, ClusterOptions, Crash, Link};

use crate::common::links::{connect, leading, topology};
use crate::common::space::{RESERVE, options, settled, writes_within};
use crate::common::{SECOND, ms, seeds_or};

const ZONES: &[&str] = &["a", "b", "c", "a", "b"];

/// Ways to impair a store, given a second one.
const FAULTS: [fn(&mut Cluster, u64, u64); 8] = [
    |cluster, id, _| cluster.set_free_space(id, RESERVE / 4),
    |cluster, id, _| cluster.set_free_space(id, RESERVE * 3 / 4),
    |cluster, id, other| cluster.network.cut_both(id, other),
    |cluster, id, other| cluster.network.cut(id, other),
    |cluster, id, _| cluster.store(id).set_apply_stuck(true),
    |cluster, id, _| cluster.store_mut(id).disk.sync = (600 * SECOND, 600 * SECOND),
    |cluster, id, _| cluster.pause_store(id, 600 * SECOND),
    |cluster, id, _| cluster.corrupt_records(id, 1),
];

/// Faults that slow a store down, so that it still counts.
const SLOWDOWNS: [fn(&mut Cluster, u64, u64); 2] = [
    |cluster, id, _| cluster.store_mut(id).disk.sync = (ms(300), ms(300)),
    |cluster, id, _| connect(cluster, id, Link::new(300)),
];

fn start(stores: u64, replicas: u32, seed: u64) -> Cluster {
    let mut options = ClusterOptions {
        replicas,
        zones: ZONES,
        ..options(stores, seed)
    };
    options.scheduling.as_mut().unwrap().bootstrap_replicas = replicas;
    settled(options)
}

/// Writes for the time within which the manual says that a fault is noticed.
fn await_verdicts(cluster: &mut Cluster) {
    let end = cluster.now() + 15 * SECOND;
    while cluster.now() < end {
        writes_within(cluster, SECOND);
        cluster.run_for(ms(500));
    }
}

/// Returns whether the cluster accepts writes and allocates timestamps soon after a loss.
fn resumes_service(cluster: &mut Cluster) -> bool {
    cluster.run_for(10 * SECOND);
    let timestamps = cluster.counters().timestamps;
    writes_within(cluster, 10 * SECOND)
        && cluster.run_until(10 * SECOND, |cluster| {
            !leading(cluster).contains(&0) && cluster.counters().timestamps > timestamps
        })
}

#[test]
fn each_impaired_voter_lowers_the_promise_by_one() {
    for (index, fault) in FAULTS.iter().enumerate() {
        let mut cluster = start(3, 3, 0);
        assert_eq!(topology(&cluster).survival.unwrap().nodes, 1);
        fault(&mut cluster, 3, 2);
        await_verdicts(&mut cluster);
        assert_eq!(topology(&cluster).survival.unwrap().nodes, 0, "{index}");
    }
}

#[test]
fn impaired_majority_is_not_reported_as_lost() {
    let mut cluster = start(3, 3, 0);
    (2..=3).for_each(|id| FAULTS[1](&mut cluster, id, 1));
    cluster.run_for(5 * SECOND);
    assert_eq!(topology(&cluster).survival.unwrap().nodes, 0);
}

#[test]
fn new_leader_stays_if_its_only_follower_is_distant_and_has_a_slow_disk() {
    for seed in seeds_or(0..by_tier(3, 30)) {
        let mut cluster = start(3, 3, seed);
        SLOWDOWNS.iter().for_each(|slow| slow(&mut cluster, 3, 0));
        await_verdicts(&mut cluster);
        assert_eq!(topology(&cluster).survival.unwrap().nodes, 1);
        let leader = cluster.leader_of(SYSTEM_REGION_ID).unwrap();
        assert_ne!(leader, 3, "seed {seed}");
        cluster.crash_store(leader, Crash::Power);
        assert!(resumes_service(&mut cluster), "seed {seed}");
        assert_eq!(cluster.checker.violations(), [], "seed {seed}");
    }
}

#[test]
fn service_continues_after_any_loss_that_the_status_allows() {
    let (seeds, mut losses) = (seeds_or(0..by_tier(12, 300)), 0);
    for seed in seeds.clone() {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let &(stores, replicas) = [(3, 3), (4, 3), (5, 3), (5, 5), (5, 5)]
            .choose(&mut rng)
            .unwrap();
        let mut cluster = start(stores, replicas, seed);
        let (mut ids, mut faults) = (cluster.store_ids(), Vec::new());
        for _ in 0..rng.random_range(1..=2) {
            ids.shuffle(&mut rng);
            let pair = [ids[0], ids[1]];
            let kinds = [&FAULTS[..], &SLOWDOWNS].concat();
            let index = rng.random_range(0..kinds.len());
            kinds[index](&mut cluster, pair[0], pair[1]);
            faults.push((index, pair));
        }
        await_verdicts(&mut cluster);
        cluster.run_for(ms(rng.random_range(0..10_000)));
        let Some(promise) = topology(&cluster).survival.filter(|it| it.nodes > 0) else {
            continue;
        };
        ids.shuffle(&mut rng);
        let mut lost = ids[..promise.nodes as usize].to_vec();
        let zone = ZONES.choose(&mut rng).unwrap();
        let critical = &promise.zones.as_ref().unwrap().critical;
        if rng.random() && critical.iter().all(|one| one.name != *zone) {
            lost = ids
                .into_iter()
                .filter(|id| ZONES[*id as usize - 1] == *zone)
                .collect();
        }
        for id in &lost {
            cluster.crash_store(*id, Crash::Power);
        }
        assert!(
            resumes_service(&mut cluster),
            "seed {seed}: {promise:?} with {faults:?}, but not without {lost:?}"
        );
        assert_eq!(cluster.checker.violations(), [], "seed {seed}");
        losses += 1;
    }
    assert!(
        losses >= 3 || seeds.count() < 12,
        "only {losses} promises were tried"
    );
}
