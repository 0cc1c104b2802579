//! A cold copy of a cluster diverges from its original. Every simulated run also checks that no store
//! wrongly considers itself reverted.

use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use strata_proto::stratapb::change_cluster_request::Change;
use strata_proto::stratapb::{HistoryMark, HistoryRequest, HistoryResponse};
use strata_sim::{Cluster, ClusterOptions, Crash};

use crate::common::feed::calm;
use crate::common::{SECOND, ms, seeds_or, started_with};

/// Stops a cluster, and starts both it and a copy.
fn fork(build: impl Fn() -> Cluster) -> [Cluster; 2] {
    let [mut original, mut copy] = [build(), build()];
    for id in 1..=3 {
        original.crash_store(id, Crash::Kill);
        copy.crash_store(id, Crash::Kill);
    }
    (1..=3).for_each(|id| original.start_store(id));
    copy.start_as_copy();
    [original, copy]
}

fn write(cluster: &mut Cluster, value: &str) {
    cluster.put("a", value);
    cluster.run_for(3 * SECOND);
}

#[test]
fn copy_that_changes_its_members_changes_nothing_in_the_original() {
    for seed in seeds_or(0..4) {
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let [mut original, mut copy] = fork(|| {
            let mut cluster = started_with(ClusterOptions::new(3, seed).with_scheduling());
            assert!(cluster.run_until(60 * SECOND, |cluster| cluster.why_not_upgraded().is_none()));
            write(&mut cluster, "copied");
            cluster
        });
        write(&mut original, "original");
        write(&mut copy, "copy");
        let (joined, drained) = (copy.join_store(), random.random_range(1..=3));
        assert!(copy.run_until(60 * SECOND, |copy| copy.control_of(joined).is_some()));
        write(&mut copy, "joined");
        copy.change_cluster(Change::Drain(drained));
        assert!(
            copy.run_until(120 * SECOND, |copy| !copy
                .control_of(joined)
                .unwrap()
                .cluster()
                .is_member(drained)),
            "seed {seed}"
        );

        let members = |cluster: &Cluster| {
            [1, 2, 3].map(|id| cluster.control_of(id).unwrap().cluster().addresses())
        };
        let (before, mut refusals) = (members(&original), String::new());
        let mut pairs =
            Vec::from_iter((1..=4).flat_map(|stranger| (1..=3).map(move |own| (stranger, own))));
        pairs.shuffle(&mut random);
        for (stranger, own) in pairs {
            let stopped = Vec::from_iter((1..=3).filter(|id| *id != own && random.random()));
            stopped
                .iter()
                .for_each(|id| original.crash_store(*id, Crash::Power));
            if random.random() {
                original.crash_store(own, Crash::Power);
                original.start_store(own);
            }
            // A store that is alone for long enough accepts more.
            for _ in 0..2 {
                let refusal = copy.connect_across(stranger, &mut original, own).unwrap();
                assert!(!refusal.is_empty(), "seed {seed}: {own} accepts {stranger}");
                refusals += &refusal;
                original.connect_across(own, &mut copy, stranger).unwrap();
                original.run_for(ms(random.random_range(0..25_000)));
            }
            stopped.iter().for_each(|id| original.start_store(*id));
            assert_eq!(original.get("a").unwrap(), "original");
            assert_eq!(members(&original), before, "seed {seed}");
        }
        assert!(
            refusals.contains("no member confirms store 4"),
            "{refusals}"
        );
        original.finish_clean();
    }
}

fn history(cluster: &mut Cluster, mark: Option<HistoryMark>) -> HistoryResponse {
    cluster.run_for(5 * SECOND);
    let (_, backend) = cluster.feed_client();
    cluster.run_client(async move {
        backend
            .history(
                HistoryRequest {
                    mark,
                    keyspace_id: 0,
                },
                SECOND,
            )
            .await
            .ok()
            .unwrap()
    })
}

#[test]
fn position_of_a_watch_or_backup_is_valid_only_in_the_histories_that_include_it() {
    for seed in seeds_or(0..2) {
        let shared = std::cell::Cell::new(None);
        let mut clusters = fork(|| {
            let mut cluster = calm(seed, 0, |txn, feed| {
                (txn.life_time_ms, feed.interval_ms) = (600_000, 500)
            });
            shared.set(history(&mut cluster, None).mark);
            cluster
        });
        let [first, second] = clusters
            .each_mut()
            .map(|cluster| history(cluster, None).mark);
        let forked = clusters.each_mut().map(|cluster| {
            [shared.get(), first, second].map(|mark| history(cluster, mark).has_forked)
        });
        assert_eq!(
            forked,
            [[false, false, true], [false, true, false]],
            "seed {seed}"
        );
    }
}
