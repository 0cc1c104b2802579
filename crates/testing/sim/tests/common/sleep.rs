//! Scenarios with sleeping regions. They run both with and without planted faults.

use std::time::Duration;

use strata_raftstore::{SYSTEM_REGION_ID, StoreMetrics};
use strata_sim::{CallOptions, ClientOperation, Cluster, ClusterOptions, Crash};

use super::{SECOND, leader_at, ms, started_with};

/// Starts three stores, with a scheduler that moves nothing. Waits until all regions are asleep.
pub fn asleep(regions: u32, seed: u64) -> Cluster {
    asleep_reading(regions, seed, false)
}

/// Like [`asleep`], with or without leases.
pub fn asleep_reading(regions: u32, seed: u64, lease_reads: bool) -> Cluster {
    let mut options = ClusterOptions::new(3, seed);
    options.store.lease_reads = lease_reads;
    options.regions = regions;
    // Disable the periodic sweep that wakes all leaders, because it would hide a lost wake-up.
    options.store.sweep_interval = 10_000_000 * SECOND;
    asleep_with(options)
}

/// Like [`asleep`], with these options.
pub fn asleep_with(mut options: ClusterOptions) -> Cluster {
    options.scheduler = true;
    let mut cluster = started_with(options);
    assert!(falls_asleep(&mut cluster), "{} awake", awake(&cluster));
    cluster
}

/// Returns the number of peers that are awake, not counting those of the system region.
pub fn awake(cluster: &Cluster) -> usize {
    let ids = cluster.store_ids().into_iter();
    let cores = ids.filter_map(|id| cluster.store(id).core.as_ref());
    let peers = cores
        .flat_map(|core| core.shards())
        .flat_map(|shard| shard.peers());
    let awake = peers.filter(|peer| peer.region_id() != SYSTEM_REGION_ID && !peer.is_asleep());
    awake.count()
}

/// Returns the number of regions without a leader.
pub fn leaderless(cluster: &Cluster) -> usize {
    let regions = cluster.regions().iter();
    let leaderless = regions.filter(|region| cluster.leader_of(region.id).is_none());
    leaderless.count()
}

/// Returns whether all regions have leaders and sleep within 30 s.
pub fn falls_asleep(cluster: &mut Cluster) -> bool {
    (0..30).any(|_| {
        cluster.run_for(SECOND);
        awake(cluster) == 0 && leaderless(cluster) == 0
    })
}

/// Sums a counter over the running stores.
pub fn total(cluster: &Cluster, counter: impl Fn(&StoreMetrics) -> u64) -> u64 {
    let ids = cluster.store_ids().into_iter();
    let cores = ids.filter_map(|id| cluster.store(id).core.as_ref());
    cores.map(|core| counter(core.metrics())).sum()
}

/// Sends a put, trying `store` first. Returns whether the put is acknowledged within `limit`.
pub fn puts_within(cluster: &mut Cluster, store: u64, key: &str, limit: Duration) -> bool {
    let put = ClientOperation::Put(key.to_owned().into(), "new".into());
    cluster.execute_at(store, put, limit).is_some()
}

/// A sleeping leader is isolated, and a new leader accepts a write. Returns true if the old leader
/// refuses a read afterwards and no checker reports a violation.
pub fn isolated_leader_serves_no_stale_read(seed: u64) -> bool {
    let mut cluster = asleep_reading(6, seed, true);
    cluster.put("a", "old");
    assert!(falls_asleep(&mut cluster));
    let old = leader_at(&mut cluster, "a");
    // Pause the old leader too, so that it does not notice that it is isolated.
    cluster.network.isolate(old, &[1, 2, 3]);
    cluster.pause_store(old, 5 * SECOND);
    let resumes = cluster.now() + 5 * SECOND;
    cluster.run_for(3 * SECOND);
    assert!(puts_within(&mut cluster, old % 3 + 1, "a", SECOND));
    cluster.run_for(resumes - cluster.now());
    let region_id = cluster.region_of(b"a").id;
    assert!(cluster.store(old).entry(region_id).unwrap().leads());
    super::get_at(&mut cluster, old, "a", false).is_err() && cluster.finish().is_ok()
}

/// All stores lose power while their regions sleep. Returns whether all regions then elect leaders
/// without being woken by a client request.
pub fn regions_elect_after_a_power_cut(seed: u64) -> bool {
    let mut cluster = asleep(6, seed);
    (1..=3).for_each(|id| cluster.crash_store(id, Crash::Power));
    (1..=3).for_each(|id| cluster.start_store(id));
    assert_eq!(leaderless(&cluster), 7);
    falls_asleep(&mut cluster)
}

/// The link between a follower and its leader is cut briefly. Only the follower notices that the
/// pulses (liveness messages) have stopped. Returns whether the follower finds the same leader
/// again.
pub fn follower_finds_its_leader_after_a_short_cut(seed: u64) -> bool {
    let mut cluster = asleep(6, seed);
    let (region_id, leader) = (cluster.region_of(b"a").id, leader_at(&mut cluster, "a"));
    let view = |cluster: &Cluster, id| cluster.store(id).entry(region_id).unwrap().view.clone();
    let (follower, term) = (leader % 3 + 1, view(&cluster, leader).term());
    assert!(puts_within(&mut cluster, leader, "a", SECOND));
    cluster.run_for(SECOND);
    // Cut both directions, because otherwise the follower's wake-up message would wake the leader.
    cluster.network.cut_both(leader, follower);
    let is_lost = |cluster: &Cluster| view(cluster, follower).leader() == 0;
    assert!(cluster.run_until(ms(1500), is_lost), "seed {seed}");
    cluster.network.heal();
    falls_asleep(&mut cluster) && !is_lost(&cluster) && view(&cluster, leader).term() == term
}

/// A leader's store restarts so quickly that the other stores notice no gap in its pulses (liveness
/// messages). In the crash, the leader loses a log entry that its followers have, so it cannot be
/// elected again. Returns whether all regions elect leaders.
pub fn regions_elect_after_a_quick_restart(seed: u64) -> bool {
    let mut cluster = asleep(6, seed);
    let leader = leader_at(&mut cluster, "a");
    let (region_id, disk) = (cluster.region_of(b"a").id, cluster.store(leader).disk.sync);
    cluster.store_mut(leader).disk.sync = (SECOND, SECOND);
    let put = super::put_body("a", "lost");
    cluster.call(leader, region_id, put, &CallOptions::default());
    cluster.run_for(ms(20));
    cluster.crash_store(leader, Crash::Power);
    cluster.store_mut(leader).disk.sync = disk;
    cluster.start_store(leader);
    let last = |store| cluster.last_index(store, region_id);
    if last(leader) >= last(leader % 3 + 1) {
        // The unsynced entry has survived the power cut, so try another seed.
        assert!(seed < 20_000, "no power cut lost the entry");
        return regions_elect_after_a_quick_restart(seed + 1_000);
    }
    falls_asleep(&mut cluster)
}

/// The leader's store can send messages, but cannot receive any. No client sends a request to the
/// region. Returns whether another store becomes the leader anyway.
pub fn region_elects_after_a_one_way_cut(seed: u64) -> bool {
    let mut cluster = asleep(6, seed);
    let (region_id, deaf) = (cluster.region_of(b"a").id, leader_at(&mut cluster, "a"));
    assert!(falls_asleep(&mut cluster));
    for other in (1..=3).filter(|other| *other != deaf) {
        cluster.network.cut(other, deaf);
    }
    cluster.run_until(10 * SECOND, |cluster| {
        cluster.leader_of(region_id).is_some_and(|id| id != deaf)
    })
}
