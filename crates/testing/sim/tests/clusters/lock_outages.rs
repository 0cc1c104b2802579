//! A list of services outlasts outages and corrected clocks, and still loses its dead members.

use std::time::Duration;

use strata_client::TxnClient;
use strata_client::internal::list_locks;
use strata_mutator::by_tier;
use strata_sim::{Cluster, Crash};

use crate::common::feed::{OWN, calm};
use crate::common::{SECOND, ms, seeds_or};

const TTL: Duration = Duration::from_secs(15);
const OUTAGE: Duration = Duration::from_secs(40);

struct Registry {
    cluster: Cluster,
    client: TxnClient,
}

impl Registry {
    fn register(&mut self, name: &'static str) -> u64 {
        let (client, key) = (self.client.clone(), format!("{OWN}{name}"));
        let acquire = async move { client.acquire_lock(key.as_bytes(), name, TTL).await };
        self.cluster.run_client(acquire).unwrap()
    }

    fn members(&mut self) -> Vec<String> {
        let client = self.client.clone();
        self.cluster.run_client(async move {
            let snapshot = client.snapshot(client.timestamp().await.unwrap());
            let holders = list_locks(&snapshot, OWN.as_bytes()).await.unwrap().holders;
            holders.into_iter().map(|(_, it)| it.owner).collect()
        })
    }
}

/// Registers two members, of which only one renews its lock after `disturb` has returned.
fn assert_outlasts(disturb: impl Fn(&mut Registry, u64)) {
    for seed in seeds_or(0..by_tier(3, 60)) {
        let mut cluster = calm(seed, 0, |txn, feed| {
            (txn.life_time_ms, feed.interval_ms) = (3_600_000, 1_000)
        });
        let client = cluster.feed_client().0;
        let mut registry = Registry { cluster, client };
        registry.cluster.run_for(10 * SECOND);
        registry.register("dead");
        let token = registry.register("live");
        registry.cluster.run_for(ms(seed * 1700 % 5000));
        disturb(&mut registry, seed);
        registry.cluster.run_for(9 * SECOND);
        assert_eq!(registry.members(), ["dead", "live"], "seed {seed}");
        for _ in 0..4 {
            assert_eq!(registry.register("live"), token, "seed {seed}");
            registry.cluster.run_for(TTL / 3);
        }
        assert_eq!(registry.members(), ["live"], "seed {seed}");
    }
}

fn stop(cluster: &mut Cluster, ids: &[u64]) {
    ids.iter()
        .for_each(|id| cluster.crash_store(*id, Crash::Kill));
    cluster.run_for(OUTAGE);
    ids.iter().for_each(|id| cluster.start_store(*id));
}

#[test]
fn locks_outlast_the_loss_of_a_majority() {
    assert_outlasts(|it, seed| stop(&mut it.cluster, &[1 + seed % 3, 1 + (seed + 1) % 3]));
}

#[test]
fn locks_outlast_a_restart_of_all_nodes() {
    assert_outlasts(|it, _| stop(&mut it.cluster, &[1, 2, 3]));
}

#[test]
fn locks_outlast_a_freeze_of_all_nodes() {
    assert_outlasts(|it, _| {
        (1..=3).for_each(|id| it.cluster.pause_store(id, OUTAGE));
        it.cluster.run_for(OUTAGE);
    });
}

#[test]
fn locks_outlast_a_step_of_all_clocks() {
    assert_outlasts(|it, _| {
        (1..=3).for_each(|id| it.cluster.store_mut(id).clock.set_wall_offset(600_000));
    });
}

#[test]
fn locks_outlast_full_disks() {
    assert_outlasts(|it, _| {
        (1..=3).for_each(|id| it.cluster.fill_disk(id));
        for _ in 0..8 {
            it.cluster.run_for(OUTAGE / 8);
            let (client, key) = (it.client.clone(), format!("{OWN}live"));
            let renew = async move { client.acquire_lock(key.as_bytes(), "live", TTL).await };
            assert!(it.cluster.run_client(renew).is_err());
        }
        (1..=3).for_each(|id| it.cluster.set_free_space(id, 1 << 40));
    });
}
