//! Region splits: automatic splits by load, splits under faults, and the effect of a split on the
//! API v1 mode (whether its keys are raw or transactional).
//!
//! The scenarios with faults come from TinyKV project 3B.

use crate::common::{SECOND, appends, ms, started_with};
use crate::runners::{run_region_changes, use_short_logs};
use bytes::Bytes;
use strata_proto::stratapb::Version1Use;
use strata_sim::{Cluster, ClusterOptions, FaultKind, Mix, Workload};

/// Requests per second above which a region is split.
const SPLIT_LOAD: u64 = 200;

fn started_with_load_splits(seed: u64) -> Cluster {
    started_with(ClusterOptions {
        split_load: SPLIT_LOAD,
        ..ClusterOptions::new(3, seed).with_scheduling()
    })
}

fn keys(prefix: &str) -> Vec<Bytes> {
    (0..100).map(|n| format!("{prefix}{n:02}").into()).collect()
}

/// Adds clients that send about a thousand gets per second, spread over a hundred keys.
fn add_readers(cluster: &mut Cluster, prefix: &str) {
    let groups = keys(prefix).into_iter().map(|key| vec![key]).collect();
    let mix = Mix {
        get: 1,
        ..Mix::none()
    };
    let workload = Workload::new(groups, mix);
    (0..3).for_each(|_| _ = cluster.add_client(workload.clone()));
}

fn assert_undecided(cluster: &Cluster) {
    for id in cluster.store_ids() {
        assert_eq!(cluster.version1_use(id), Version1Use::Undecided);
    }
}

#[test]
fn busy_region_is_split_and_the_new_leaders_are_balanced() {
    let mut cluster = started_with_load_splits(1);
    add_readers(&mut cluster, "k");
    assert!(cluster.run_until(15 * SECOND, |cluster| cluster.counters().splits > 0));
    assert_ne!(cluster.region_of(b"k00").id, cluster.region_of(b"k99").id);
    cluster.stop_clients();
    let leaders = |cluster: &Cluster, id| {
        let regions = cluster.regions()[1..].iter();
        regions
            .filter(|region| cluster.leader_of(region.id) == Some(id))
            .count()
    };
    assert!(cluster.regions().len() >= 9, "{:?}", cluster.regions());
    assert!(cluster.run_until(15 * SECOND, |cluster| {
        let counts = [1, 2, 3].map(|id| leaders(cluster, id));
        counts.iter().sum::<usize>() == cluster.regions().len() - 1
            && counts
                .iter()
                .all(|one| counts.iter().all(|other| *one <= other + 1))
    }));
    assert_undecided(&cluster);
    cluster.finish_clean();
}

#[test]
fn bulk_load_does_not_trigger_a_load_split() {
    let mut cluster = started_with_load_splits(2);
    let mix = Mix {
        batch_put: 1,
        ..Mix::none()
    };
    let mut workload = Workload::new(vec![keys("k")], mix);
    (workload.whole_batches, workload.pause) = (true, (ms(20), ms(40)));
    cluster.add_client(workload);
    cluster.run_for(20 * SECOND);
    assert!(cluster.acknowledged() * 100 > 10 * 20 * SPLIT_LOAD);
    assert_eq!(cluster.counters().splits, 0);
}

#[test]
fn load_split_never_sets_the_api_v1_mode() {
    let mut cluster = started_with_load_splits(3);
    add_readers(&mut cluster, "long/prefix/");
    cluster.run_for(20 * SECOND);
    assert_eq!(cluster.counters().splits, 0);
    assert_undecided(&cluster);

    // Split another region manually at a raw key, which sets the API v1 mode to raw. Once the mode
    // is set, the busy region can be split by load.
    cluster.split_region(cluster.region_of(b"user").id, vec!["user".into()]);
    let is_split = |cluster: &Cluster| {
        cluster.region_of(b"long/prefix/00").id != cluster.region_of(b"long/prefix/99").id
    };
    assert!(cluster.run_until(20 * SECOND, is_split));
    cluster.finish_clean();
}

const SPLITS: &[FaultKind] = &[FaultKind::Split];

const SPLITS_AND_MOVES: &[FaultKind] = &[FaultKind::Split, FaultKind::MovePeers];

/// One region is split in two. No key is lost, and both regions keep serving while a minority of
/// the stores is cut off.
#[test]
fn one_split_keeps_all_keys_available() {
    let mut cluster = started_with(ClusterOptions {
        scheduler: true,
        ..ClusterOptions::new(5, 310)
    });
    assert!(cluster.run_until(5 * SECOND, |cluster| cluster.why_not_upgraded().is_none()));
    for n in 0..100 {
        cluster.put(&format!("k{n:02}"), &n.to_string());
    }
    let old = cluster.region_of(b"k50").clone();
    cluster.split_region(old.id, vec![Bytes::from_static(b"k50")]);
    let split = cluster.run_until(5 * SECOND, |cluster| {
        cluster.region_of(b"k49").id != cluster.region_of(b"k50").id
    });
    assert!(split, "region {} is not split", old.id);
    let (left, right) = (
        cluster.region_of(b"k49").clone(),
        cluster.region_of(b"k50").clone(),
    );
    assert_eq!(
        (left.end_key.clone(), right.id),
        (right.start_key.clone(), old.id)
    );
    assert_eq!(
        (left.start_key, right.end_key),
        (old.start_key, old.end_key)
    );
    cluster.network.partition(&[&[1, 2, 3], &[4, 5]]);
    for n in 0..100 {
        let key = format!("k{n:02}");
        assert_eq!(cluster.get(&key), Some(n.to_string().into()), "{key}");
        cluster.put(&key, "new");
    }
    cluster.finish_clean();
}

/// Regions split automatically while clients write and stores lose power.
#[test]
fn size_based_splits_recover_from_crashes() {
    run_region_changes(317, &[FaultKind::PowerCut], |scenario| {
        // Use only single-key operations, because a region may be split at any key.
        scenario.mix = appends();
        scenario.store.region_split_bytes = 1_000;
        scenario.crashes = true;
    });
}

#[test]
fn splits_recover_from_crashes_with_one_client() {
    run_region_changes(311, SPLITS, |scenario| {
        scenario.clients = 1;
        scenario.crashes = true;
    });
}

#[test]
fn splits_recover_from_crashes_with_many_clients() {
    run_region_changes(312, SPLITS, |scenario| {
        scenario.clients = 20;
        scenario.crashes = true;
    });
}

#[test]
fn splits_lose_no_writes_on_an_unreliable_network() {
    run_region_changes(313, SPLITS, |scenario| scenario.unreliable = true);
}

#[test]
fn splits_recover_from_crashes_on_an_unreliable_network() {
    run_region_changes(314, SPLITS, |scenario| {
        scenario.unreliable = true;
        scenario.crashes = true;
    });
}

#[test]
fn splits_conf_changes_and_snapshots_recover_on_an_unreliable_network() {
    run_region_changes(315, SPLITS_AND_MOVES, |scenario| {
        use_short_logs(scenario);
        scenario.unreliable = true;
        scenario.crashes = true;
    });
}

#[test]
fn splits_conf_changes_and_snapshots_recover_from_concurrent_partitions_and_unreliable_links() {
    run_region_changes(316, SPLITS_AND_MOVES, |scenario| {
        use_short_logs(scenario);
        scenario.unreliable = true;
        scenario.crashes = true;
        scenario.partitions = true;
    });
}
