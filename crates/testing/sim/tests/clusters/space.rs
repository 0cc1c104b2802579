//! Tests in which one disk or several disks fill up.

mod senders;

use strata_raftstore::{Error, SYSTEM_REGION_ID};
use strata_sim::{AttemptResult, CallOptions, ClientOperation, Cluster, Crash, Workload};

use crate::common::space::{
    RESERVE, one_of_four_disks_fills, options, replicas_on, settled, small_store_joins,
    writes_within,
};
use crate::common::{SECOND, appends, leader_at, ms, put_body, seeds_or, short_logs, stored};

/// Amounts of free disk space. At `NEAR_RESERVE`, the scheduler moves replicas off the store. At
/// `BELOW_RESERVE`, the store counts as short of space. At `BELOW_FLOOR`, less than half of the
/// reserve is left, and the store's followers pause replication.
const NEAR_RESERVE: u64 = RESERVE * 5 / 4;
const BELOW_RESERVE: u64 = RESERVE * 3 / 4;
const BELOW_FLOOR: u64 = RESERVE / 4;
const PLENTY: u64 = 1 << 40;

fn three_stores(run: impl Fn(&mut Cluster)) {
    for seed in seeds_or(0..4) {
        let mut options = options(3, seed);
        options.store = strata_raftstore::StoreOptions {
            report_interval: options.store.report_interval,
            ..short_logs(50)
        };
        let mut cluster = settled(options);
        run(&mut cluster);
        cluster.finish_clean();
    }
}

/// Adds a client that keeps writing to the region of the key `a`.
fn add_writer(cluster: &mut Cluster) {
    let mut workload = Workload::new(vec![vec!["a".into()]], appends());
    workload.pause = (ms(5), ms(20));
    cluster.add_clerk(Some(workload));
}

/// Writes a key that a test can later remove with a range deletion. The history records range
/// deletions only for keys that belong to some client's workload. This function therefore first
/// adds an idle client whose workload has the key.
fn put_deletable(cluster: &mut Cluster, key: &'static str) {
    let mut workload = Workload::new(vec![vec![key.into()]], appends());
    workload.left = Some(0);
    cluster.add_client(workload);
    cluster.put(key, "old");
}

/// Returns whether the leader refuses a put for lack of space.
fn is_refused(cluster: &mut Cluster, key: &str) -> bool {
    let (leader, region) = (
        leader_at(cluster, key),
        cluster.region_of(key.as_bytes()).id,
    );
    let body = put_body(key, &format!("{:?}", cluster.now()));
    let call = cluster.call(leader, region, body, &CallOptions::default());
    let result = cluster.wait_for(call);
    matches!(result, AttemptResult::Refused(Error::DiskFull { .. }))
}

#[track_caller]
fn delete_range(cluster: &mut Cluster, start: &'static str, end: &'static str) {
    let (start, end) = (start.into(), end.into());
    let deleted = cluster.execute(ClientOperation::DeleteRange { start, end }, 5 * SECOND);
    assert!(deleted.is_some(), "seed {}", cluster.options.seed);
}

#[test]
fn small_store_receives_replicas_but_keeps_enough_free_space() {
    for seed in seeds_or(0..3) {
        assert_eq!(small_store_joins(seed), Ok(()), "seed {seed}");
    }
}

#[test]
fn store_without_space_sheds_its_replicas_while_writes_continue() {
    for seed in seeds_or(0..4) {
        for free in [NEAR_RESERVE, BELOW_RESERVE, BELOW_FLOOR] {
            assert_eq!(one_of_four_disks_fills(seed, free), Ok(()), "seed {seed}");
        }
    }
}

#[test]
fn store_low_on_space_keeps_replicating_if_its_replicas_cannot_move() {
    three_stores(|cluster| {
        let full = leader_at(cluster, "a");
        cluster.set_free_space(full, BELOW_RESERVE);
        for _ in 0..20 {
            assert!(writes_within(cluster, SECOND));
            cluster.run_for(ms(200));
        }
        assert_eq!(cluster.counters().disk_full_refusals, 0);
        assert_ne!(leader_at(cluster, "a"), full);
        cluster.run_for(SECOND);
        assert_eq!(stored(cluster, full, "a"), cluster.get("a"));
        assert_eq!(replicas_on(cluster, full), 6);
    });
}

#[test]
fn follower_pauses_on_a_nearly_full_disk_and_catches_up_once_it_has_space() {
    three_stores(|cluster| {
        add_writer(cluster);
        let (full, region) = (leader_at(cluster, "a"), cluster.region_of(b"a").id);
        cluster.set_free_space(full, BELOW_FLOOR);
        cluster.run_for(SECOND);
        assert!(writes_within(cluster, 4 * SECOND));
        let (paused_at, leader) = (cluster.last_index(full, region), leader_at(cluster, "a"));
        let system = cluster.last_index(full, SYSTEM_REGION_ID);
        cluster.must(ClientOperation::SystemPut("key".into(), "value".into()));
        cluster.run_for(10 * SECOND);
        assert_eq!(cluster.last_index(full, region), paused_at);
        assert!(cluster.last_index(full, SYSTEM_REGION_ID) > system);
        assert!(cluster.last_index(leader, region) > paused_at + 200);
        // No snapshot may be generated for the paused follower, because it would only waste space
        // on the leader's disk.
        let generated = |cluster: &Cluster, id| {
            let core = cluster.store(id).core.as_ref().unwrap();
            core.metrics().snapshots_generated.get()
        };
        assert_eq!((1..=3).map(|id| generated(cluster, id)).sum::<u64>(), 0);

        // After a restart the follower responds to the leader again, so the leader may send it a
        // snapshot. The follower must refuse that snapshot.
        cluster.crash_store(full, Crash::Power);
        cluster.start_store(full);
        cluster.run_for(5 * SECOND);
        assert!(cluster.last_index(full, region) <= paused_at);

        let committed = cluster.last_index(leader, region);
        cluster.set_free_space(full, PLENTY);
        assert!(cluster.run_until(5 * SECOND, |cluster| {
            cluster.last_index(full, region) >= committed
        }));
    });
}

#[test]
fn leader_with_a_full_disk_transfers_leadership_even_if_followers_have_slow_disks() {
    three_stores(|cluster| {
        add_writer(cluster);
        let full = leader_at(cluster, "a");
        let followers = (1..=3).filter(|id| *id != full);
        (followers.clone()).for_each(|id| cluster.store_mut(id).disk.sync = (ms(120), ms(130)));
        assert!(cluster.run_until(30 * SECOND, |cluster| {
            let verdicts = cluster.control_of(full).unwrap().diagnosis().stores;
            followers
                .clone()
                .all(|id| verdicts[&id].condition() == strata_control::Condition::DiskSlow)
        }));
        assert_eq!(leader_at(cluster, "a"), full);
        cluster.set_free_space(full, BELOW_FLOOR);
        cluster.run_for(SECOND);
        assert!(writes_within(cluster, 9 * SECOND));
        let region = cluster.region_of(b"a").id;
        let returns = |cluster: &Cluster| cluster.leader_of(region) == Some(full);
        assert!(!cluster.run_until(15 * SECOND, returns));
    });
}

#[test]
fn follower_with_a_full_disk_still_applies_a_range_deletion_in_an_idle_region() {
    three_stores(|cluster| {
        put_deletable(cluster, "s1");
        add_writer(cluster);
        cluster.run_for(SECOND);
        cluster.set_free_space(3, BELOW_FLOOR);
        cluster.run_for(3 * SECOND);
        assert!(stored(cluster, 3, "s1").is_some());
        assert_ne!(stored(cluster, 3, "a"), cluster.get("a"));
        delete_range(cluster, "s", "t");
        assert!(cluster.run_until(SECOND, |cluster| stored(cluster, 3, "s1").is_none()));
    });
}

#[test]
fn three_equal_disks_fill_together_and_a_range_deletion_frees_them() {
    const VALUES_MAX: u64 = 100;
    three_stores(|cluster| {
        let key = |number| format!("b{number:03}");
        let measure = |cluster: &mut Cluster| {
            for id in 1..=3 {
                let held = (0..VALUES_MAX).filter(|n| stored(cluster, id, &key(*n)).is_some());
                let used = held.count() as u64 * RESERVE / 32;
                cluster.set_free_space(id, (2 * RESERVE).saturating_sub(used));
            }
            cluster.run_for(ms(100));
        };
        let refused = (0..VALUES_MAX).find(|number| {
            measure(cluster);
            is_refused(cluster, &key(*number))
        });
        // Writes must start to be refused between the 33rd value, when free space drops below the
        // reserve, and the 49th, when it would drop below the floor (half of the reserve).
        assert!(
            refused.is_some_and(|n| (33..49).contains(&n)),
            "{refused:?}"
        );
        cluster.run_for(2 * SECOND);
        delete_range(cluster, "b", "c");
        (0..10).for_each(|_| measure(cluster));
        assert!((1..=3).all(|id| stored(cluster, id, &key(0)).is_none()));
        assert!(writes_within(cluster, SECOND));
    });
}

/// The store whose disk fills first misses the last writes. It cannot free space by applying the
/// range deletion, because the deletion comes after those writes in the log.
#[test]
fn replicas_move_to_a_new_store_from_the_store_whose_disk_filled_first() {
    three_stores(|cluster| {
        put_deletable(cluster, "b1");
        cluster.run_for(SECOND);
        cluster.set_free_space(3, BELOW_FLOOR);
        cluster.run_for(2 * SECOND);
        (0..3).for_each(|_| assert!(writes_within(cluster, 2 * SECOND)));
        (1..=2).for_each(|id| cluster.set_free_space(id, BELOW_RESERVE));
        cluster.run_for(SECOND);
        assert!(is_refused(cluster, "a"));
        delete_range(cluster, "b", "c");
        (1..=2).for_each(|id| cluster.set_free_space(id, PLENTY));
        assert!(writes_within(cluster, 2 * SECOND));
        cluster.join_store();
        let has_shed = cluster.run_until(120 * SECOND, |cluster| replicas_on(cluster, 3) == 0);
        assert!(has_shed, "{:?}", cluster.finish_scheduling());
        assert!(cluster.run_until(10 * SECOND, |cluster| stored(cluster, 3, "b1").is_none()));
    });
}

#[test]
fn leader_with_space_refuses_writes_if_its_followers_have_none() {
    three_stores(|cluster| {
        let leader = leader_at(cluster, "a");
        let followers = (1..=3).filter(|id| *id != leader);
        followers.for_each(|id| cluster.set_free_space(id, BELOW_RESERVE));
        cluster.run_for(SECOND);
        assert!(is_refused(cluster, "a"));
        cluster.set_free_space(leader % 3 + 1, PLENTY);
        assert!(writes_within(cluster, 2 * SECOND));
    });
}

/// When all disks fill, the followers may pause replication before the leader starts to refuse
/// writes. The followers must still accept the writes that the leader has already proposed.
/// Otherwise, no later entry could be committed.
#[test]
fn deletions_and_elections_succeed_even_if_all_disks_are_full() {
    three_stores(|cluster| {
        put_deletable(cluster, "b1");
        add_writer(cluster);
        cluster.run_for(SECOND);
        (1..=3).for_each(|id| cluster.set_free_space(id, BELOW_FLOOR));
        cluster.run_for(3 * SECOND);
        assert!(is_refused(cluster, "a"));
        let leader = leader_at(cluster, "a");
        cluster.crash_store(leader, Crash::Power);
        cluster.run_for(ms(100));
        cluster.start_store(leader);
        delete_range(cluster, "b", "c");
        assert_eq!(cluster.get("b1"), None);
    });
}
