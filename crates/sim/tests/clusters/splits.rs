//! When stores split their regions by themselves, and what that decides about API v1 keys.

use bytes::Bytes;
use strata_proto::stratapb::Version1Use;
use strata_sim::{Cluster, ClusterOptions, Mix, Workload};

use crate::common::{SECOND, ms, started_with};

/// Requests per second above which a region is split.
const SPLIT_LOAD: u64 = 200;

fn started(seed: u64) -> Cluster {
    started_with(ClusterOptions {
        split_load: SPLIT_LOAD,
        ..ClusterOptions::new(3, seed).with_scheduling()
    })
}

fn keys(prefix: &str) -> Vec<Bytes> {
    (0..100).map(|n| format!("{prefix}{n:02}").into()).collect()
}

/// About a thousand gets per second, spread over a hundred keys.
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
fn busy_region_is_split_and_the_leaders_of_its_parts_spread() {
    let mut cluster = started(1);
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
fn bulk_load_splits_no_region() {
    let mut cluster = started(2);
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
fn load_never_decides_that_keys_are_raw() {
    let mut cluster = started(3);
    add_readers(&mut cluster, "long/prefix/");
    cluster.run_for(20 * SECOND);
    assert_eq!(cluster.counters().splits, 0);
    assert_undecided(&cluster);

    // A split at a plain key in another region decides it.
    cluster.split_region(cluster.region_of(b"user").id, vec!["user".into()]);
    let is_split = |cluster: &Cluster| {
        cluster.region_of(b"long/prefix/00").id != cluster.region_of(b"long/prefix/99").id
    };
    assert!(cluster.run_until(20 * SECOND, is_split));
    cluster.finish_clean();
}
