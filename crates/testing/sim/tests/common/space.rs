//! Scenarios with disks of limited size. They run both with and without a planted fault.

use std::time::Duration;

use strata_raftstore::SYSTEM_REGION_ID;
use strata_sim::{ClientOperation, Cluster, ClusterOptions};

use super::{SECOND, ms, started_with};

/// The size of a simulated replica. The scheduler assumes the same size for a small region.
const REPLICA: u64 = 1 << 20;
pub const RESERVE: u64 = 4 * REPLICA;
/// Keys in three different regions.
pub const KEYS: [&str; 3] = ["a", "s", "y"];

/// Returns options with scheduling enabled. Each store reserves `RESERVE` bytes of disk space,
/// which is the size of a few replicas.
pub fn options(stores: u64, seed: u64) -> ClusterOptions {
    ClusterOptions {
        reserve_bytes: RESERVE,
        ..ClusterOptions::new(stores, seed).with_scheduling()
    }
}

/// Starts a cluster, and waits until its stores exchange pulses (liveness messages) and its
/// scheduler is idle.
pub fn settled(options: ClusterOptions) -> Cluster {
    let mut cluster = started_with(options);
    assert!(cluster.run_until(20 * SECOND, |cluster| cluster.why_not_upgraded().is_none()));
    assert_eq!(cluster.finish_scheduling(), None);
    cluster
}

/// Returns how many replicas of user regions store `id` holds.
pub fn replicas_on(cluster: &Cluster, id: u64) -> u64 {
    let user = (cluster.regions().iter()).filter(|region| region.id != SYSTEM_REGION_ID);
    let held = user.filter(|region| cluster.store(id).entry(region.id).is_some());
    held.count() as u64
}

/// Writes each of the [`KEYS`], and returns whether all puts are acknowledged before `limit` has
/// passed.
pub fn writes_within(cluster: &mut Cluster, limit: Duration) -> bool {
    let end = cluster.now() + limit;
    KEYS.into_iter().all(|key| {
        let value = format!("{:?}", cluster.now());
        let put = ClientOperation::Put(key.into(), value.into());
        (cluster.execute(put, end.saturating_sub(cluster.now()))).is_some()
    })
}

/// A store joins with a disk that is too small for its share of the replicas. The store must
/// receive some replicas, but its free space must stay at or above twice the reserve.
pub fn small_store_joins(seed: u64) -> Result<(), String> {
    const DISK: u64 = 2 * RESERVE + 6 * REPLICA;
    let mut cluster = settled(ClusterOptions {
        regions: 24,
        ..options(3, seed)
    });
    let small = cluster.join_store();
    assert!(cluster.run_until(60 * SECOND, |cluster| cluster.store_ids().contains(&small)));
    let mut held = 0;
    for _ in 0..3000 {
        let before = std::mem::replace(&mut held, replicas_on(&cluster, small));
        let free = DISK.saturating_sub(held * REPLICA);
        if free < 2 * RESERVE || held < before {
            return Err(format!(
                "store {small} went from {before} to {held} replicas"
            ));
        }
        cluster.set_free_space(small, free);
        cluster.run_for(ms(10));
    }
    assert!(held >= 4, "seed {seed}: only {held} replicas");
    assert!(writes_within(&mut cluster, SECOND));
    cluster.finish_clean();
    Ok(())
}

/// Another program fills one of four disks, so that `free` bytes are left. Writes must continue,
/// and the store's replicas must move.
pub fn one_of_four_disks_fills(seed: u64, free: u64) -> Result<(), String> {
    let mut cluster = settled(options(4, seed));
    // The seed selects the store, so that some seeds fill the disk of the scheduler's leader.
    let full = (cluster.leader_of(SYSTEM_REGION_ID).unwrap() + seed - 1) % 4 + 1;
    assert!(replicas_on(&cluster, full) > 0);
    cluster.set_free_space(full, free);
    let start = cluster.now();
    cluster.run_for(SECOND);
    assert!(writes_within(&mut cluster, 4 * SECOND), "seed {seed}");
    while replicas_on(&cluster, full) > 0 {
        if cluster.now() > start + 60 * SECOND {
            return Err(format!("store {full} keeps its replicas"));
        }
        assert!(writes_within(&mut cluster, 2 * SECOND), "seed {seed}");
        cluster.run_for(ms(200));
    }
    cluster.finish_clean();
    Ok(())
}
