//! Transactional keys that expire, and counters.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::future::join_all;
use strata_client::txn::{Add, Write, Written};
use strata_mutator::by_tier;
use strata_sim::swarm::Plan;

use crate::common::feed::{OWN, calm};
use crate::common::seeds_or;

#[test]
fn keys_expire_once_and_sums_are_exact_under_all_faults() {
    let mut reached = BTreeMap::<_, u64>::new();
    for seed in seeds_or(0..by_tier(8, 60)) {
        let mut cluster = Plan::draw_with_expiry(seed).run_unchecked();
        cluster.finish_clean();
        for (name, count) in cluster.expiry_counts() {
            *reached.entry(name).or_default() += count;
        }
    }
    println!("{reached:?}");
    for name in [
        "expiries",
        "reads before the deletion",
        "renewals",
        "refused renewals",
        "limited requests",
        "transfers",
        "violated bounds",
    ] {
        assert!(reached.contains_key(name), "no {name}: {reached:?}");
    }
}

#[test]
fn many_buyers_sell_exactly_the_stock_without_retrying() {
    let mut cluster = calm(0, 0, |txn, feed| {
        (txn.life_time_ms, feed.interval_ms) = (3_600_000, 1_000)
    });
    let clients = [(); 3].map(|()| cluster.feed_client().0);
    let results = cluster.run_client(async move {
        let add = |by| {
            [Write::Add(
                Bytes::from(OWN),
                Add {
                    min: Some(0),
                    ..Add::by(by)
                },
            )]
        };
        clients[0].write(&[], &add(40)).await.unwrap();
        let buy = add(-1);
        join_all((0..64).map(|number| clients[number % 3].write(&[], &buy))).await
    });
    let mut sums = Vec::from_iter(
        results
            .into_iter()
            .flat_map(|written| match written.unwrap() {
                Written::Committed { sums, .. } => sums,
                Written::Failed(_) => Vec::new(),
            }),
    );
    sums.sort_unstable();
    assert_eq!(sums, Vec::from_iter(0..40));
}
