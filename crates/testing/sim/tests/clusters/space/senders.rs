//! Tests in which a store must send snapshots that are larger than its free space.

use strata_proto::stratapb::SchedulingResponse;
use strata_proto::stratapb::change_cluster_request::Change;
use strata_sim::SteadyLoad;
use strata_storage::snapshot::FileStore;

use super::*;
use crate::common::space::KEYS;

const VALUE_BYTES: usize = 16 << 10;
const VALUES: usize = 12;
/// The size of each of the three regions that hold the [`KEYS`].
const REGION_BYTES: u64 = (VALUES * VALUE_BYTES) as u64;
/// The free space of a full store.
const FREE: u64 = REGION_BYTES / 12;
/// A limit on a store's snapshot memory that suffices for one region's snapshot, but not for two.
const MEMORY: u64 = REGION_BYTES * 3 / 2;

/// Runs a scenario under load, on three stores that hold three large regions.
fn loaded(memory_bytes: u64, run: impl Fn(&mut Cluster)) {
    for seed in seeds_or(0..2) {
        let mut options = options(3, seed);
        options.store = strata_raftstore::StoreOptions {
            report_interval: options.store.report_interval,
            snapshot_memory_bytes: memory_bytes,
            ..short_logs(50)
        };
        let mut cluster = settled(options);
        for (key, number) in KEYS
            .iter()
            .flat_map(|key| (0..VALUES).map(move |n| (key, n)))
        {
            let value = vec![number as u8; VALUE_BYTES];
            cluster.must(ClientOperation::Put(
                format!("{key}{number}").into(),
                value.into(),
            ));
        }
        let load = SteadyLoad::start(&mut cluster);
        cluster.run_for(SECOND);
        run(&mut cluster);
        load.stop(&mut cluster);
        cluster.finish_clean();
    }
}

fn fill(cluster: &mut Cluster, ids: &[u64]) {
    ids.iter().for_each(|id| cluster.set_free_space(*id, FREE));
    cluster.run_for(2 * SECOND);
    assert!(is_refused(cluster, "a"));
}

/// Runs until `is_done`. Meanwhile, the stores in `full` must not write snapshots to their disks,
/// nor exceed their memory by more than the buffer of one table.
#[track_caller]
fn hand_over(cluster: &mut Cluster, full: &[u64], is_done: impl Fn(&Cluster) -> bool) {
    let (seed, memory_bytes) = (
        cluster.options.seed,
        cluster.options.store.snapshot_memory_bytes,
    );
    let has_ended = cluster.run_until(180 * SECOND, |cluster| {
        for files in full.iter().map(|id| &cluster.store(*id).files) {
            assert!(files.free_bytes() > FREE / 2, "seed {seed}");
            assert!(
                files.memory_bytes() < memory_bytes + (96 << 10),
                "seed {seed}"
            );
        }
        is_done(cluster)
    });
    assert!(has_ended, "seed {seed}: {:?}", scheduling(cluster));
}

fn scheduling(cluster: &Cluster) -> SchedulingResponse {
    cluster.scheduling_status().unwrap_or_default()
}

fn has_data(cluster: &Cluster, id: u64) -> bool {
    let has = |key: &&str| stored(cluster, id, &format!("{key}0")).is_some();
    cluster.store_ids().contains(&id) && KEYS.iter().all(has)
}

#[test]
fn three_full_stores_move_their_data_to_added_stores() {
    loaded(MEMORY, |cluster| {
        fill(cluster, &[1, 2, 3]);
        (0..3).for_each(|_| _ = cluster.join_store());
        hand_over(cluster, &[1, 2, 3], |cluster| {
            assert_eq!(scheduling(cluster).snapshot_shortages, []);
            (1..=3).all(|id| replicas_on(cluster, id) == 0)
        });
        assert!(writes_within(cluster, 5 * SECOND));
        assert!((4..=6).all(|id| has_data(cluster, id)));
        cluster.run_for(5 * SECOND);
        for id in 1..=3 {
            assert_eq!(stored(cluster, id, "a0"), None);
            assert_eq!(cluster.store(id).files.memory_bytes(), 0);
        }
    });
}

#[test]
fn hand_over_continues_after_its_sender_crashes() {
    loaded(MEMORY, |cluster| {
        fill(cluster, &[1, 2, 3]);
        (0..3).for_each(|_| _ = cluster.join_store());
        let sender = |cluster: &Cluster| {
            (1..=3).find(|id| cluster.store(*id).files.memory_bytes() > REGION_BYTES)
        };
        hand_over(cluster, &[1, 2, 3], |cluster| sender(cluster).is_some());
        let crashed = sender(cluster).unwrap();
        cluster.crash_store(crashed, Crash::Power);
        cluster.start_store(crashed);
        hand_over(cluster, &[1, 2, 3], |cluster| {
            (1..=3).all(|id| replicas_on(cluster, id) == 0)
        });
        assert!(writes_within(cluster, 5 * SECOND));
    });
}

#[test]
fn full_store_is_drained() {
    loaded(MEMORY, |cluster| {
        fill(cluster, &[1, 2, 3]);
        cluster.change_cluster(Change::Paused(true));
        let new = cluster.join_store();
        assert!(cluster.run_until(60 * SECOND, |cluster| cluster.store_ids().contains(&new)));
        cluster.change_cluster(Change::Drain(3));
        cluster.run_for(SECOND);
        cluster.change_cluster(Change::Paused(false));
        hand_over(cluster, &[1, 2], |cluster| {
            has_data(cluster, new) && scheduling(cluster).regions_left == 0
        });
        (1..=2).for_each(|id| cluster.set_free_space(id, PLENTY));
    });
}

#[test]
fn full_stores_repair_the_replicas_of_a_dead_store() {
    loaded(MEMORY, |cluster| {
        fill(cluster, &[1, 2, 3]);
        cluster.crash_store(3, Crash::Power);
        cluster.run_for(5 * SECOND);
        let new = cluster.join_store();
        hand_over(cluster, &[1, 2], |cluster| {
            has_data(cluster, new) && scheduling(cluster).regions_left == 0
        });
        (1..=3).for_each(|id| cluster.set_free_space(id, PLENTY));
    });
}

/// Stops store 3, and writes to the region of the key `a` until store 3 can catch up only with a
/// snapshot. Then fills the disks of stores 1 and 2, and restarts store 3.
fn lag_behind_full_stores(cluster: &mut Cluster) {
    cluster.change_cluster(Change::Paused(true));
    cluster.run_for(SECOND);
    let region = cluster.region_of(b"a").id;
    let last = cluster.last_index(3, region);
    cluster.crash_store(3, Crash::Power);
    cluster.put("a-missed", "value");
    while (1..=2).any(|id| crate::common::truncated(cluster, id, region) <= last + 1) {
        cluster.put("a", &format!("{:?}", cluster.now()));
    }
    fill(cluster, &[1, 2]);
    cluster.start_store(3);
}

#[test]
fn follower_catches_up_from_a_full_leader() {
    loaded(MEMORY, |cluster| {
        lag_behind_full_stores(cluster);
        hand_over(cluster, &[1, 2], |cluster| {
            stored(cluster, 3, "a-missed").is_some()
        });
        (1..=2).for_each(|id| cluster.set_free_space(id, PLENTY));
        cluster.change_cluster(Change::Paused(false));
    });
}

#[test]
fn scheduler_says_which_store_needs_how_much_space_for_a_snapshot() {
    let add_store: fn(&mut Cluster) = |cluster| {
        fill(cluster, &[1, 2, 3]);
        cluster.join_store();
    };
    for cause in [add_store, lag_behind_full_stores] {
        loaded(REGION_BYTES / 2, |cluster| {
            cause(cluster);
            let shortages = |cluster: &Cluster| scheduling(cluster).snapshot_shortages;
            hand_over(cluster, &[1, 2], |cluster| !shortages(cluster).is_empty());
            // Wait until region 1's leader has moved. A new leader starts without any reports, so
            // the shortage would briefly vanish from its list.
            cluster.run_for(20 * SECOND);
            let shortage = shortages(cluster)[0];
            assert_eq!(
                cluster.leader_of(shortage.region_id),
                Some(shortage.store_id)
            );
            assert!((REGION_BYTES..2 * REGION_BYTES).contains(&shortage.needed_bytes));
            let is_listed = |cluster: &Cluster| {
                (shortages(cluster).iter()).any(|other| other.region_id == shortage.region_id)
            };
            assert!(!cluster.run_until(10 * SECOND, |cluster| !is_listed(cluster)));

            // Freeing exactly as much space as the shortage names must be enough to send the
            // snapshot.
            cluster.set_free_space(shortage.store_id, FREE + shortage.needed_bytes);
            let files = cluster.store(shortage.store_id).files.clone();
            assert!(cluster.run_until(60 * SECOND, |cluster| !is_listed(cluster)));
            assert!(files.free_bytes() < REGION_BYTES && files.free_bytes() > FREE);
            (1..=3).for_each(|id| cluster.set_free_space(id, PLENTY));
            cluster.change_cluster(Change::Paused(false));
            assert!(cluster.run_until(60 * SECOND, |cluster| shortages(cluster).is_empty()));
        });
    }
}
