//! Conditional writes and locks.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use futures::future::{join_all, select};
use strata_client::txn::{Check, Conditional};
use strata_keys::memcomparable::encode;
use strata_mutator::by_tier;
use strata_sim::swarm::Plan;

use crate::common::feed::{OWN, calm};
use crate::common::{SECOND, seeds_or};

#[test]
fn checks_and_locks_hold_under_all_faults() {
    let mut reached = BTreeMap::<_, u64>::new();
    for seed in seeds_or(0..by_tier(6, 16)) {
        let mut cluster = Plan::draw_with_conditions(seed).run_unchecked();
        cluster.finish_clean();
        for (name, count) in cluster.condition_counts() {
            *reached.entry(name).or_default() += count;
        }
    }
    println!("{reached:?}");
    for name in [
        "checked versions",
        "checked absences",
        "failed checks",
        "unknown outcomes",
        "fenced writes",
        "refused tokens",
        "held locks",
        "expired locks",
        "renewals",
        "refused renewals",
        "releases",
    ] {
        assert!(reached.contains_key(name), "no {name}: {reached:?}");
    }
}

#[test]
fn fenced_writes_do_not_starve_the_renewals_of_their_holder() {
    const RENEWALS: u64 = 20;
    for seed in seeds_or(0..by_tier(2, 20)) {
        let mut cluster = calm(seed, 0, |txn, feed| {
            (txn.life_time_ms, feed.interval_ms) = (3_600_000, 1_000)
        });
        // Across regions, each write also holds a lock on the key.
        if seed % 2 == 1 {
            let boundary = encode(format!("{OWN}k").as_bytes());
            cluster.split_region(cluster.region_of(&boundary).id, vec![boundary.into()]);
            cluster.run_for(SECOND);
        }
        let (client, backend) = cluster.feed_client();
        let (slowest, writes) = cluster.run_client(async move {
            let (key, ttl) = (OWN.as_bytes(), 30 * SECOND);
            let (token, writes) = (
                client.acquire_lock(key, "holder", ttl).await.unwrap(),
                AtomicU64::new(0),
            );
            let (client, count, mut slowest) = (&client, &writes, Duration::ZERO);
            let writers = join_all((0..16).map(|number| async move {
                let (checks, puts) = (
                    [Check::Lock {
                        key: key.into(),
                        token,
                    }],
                    [(format!("{OWN}k{number}").into(), None)],
                );
                loop {
                    if let Ok(Conditional::Committed(_)) = client.write_if(&checks, &puts).await {
                        count.fetch_add(1, Relaxed);
                    }
                }
            }));
            let renewals = async {
                for _ in 0..RENEWALS {
                    backend.sleep(SECOND / 5).await;
                    let began = backend.now();
                    client.renew_lock(key, token, ttl).await.unwrap();
                    slowest = slowest.max(backend.now() - began);
                }
            };
            drop(select(writers, Box::pin(renewals)).await);
            (slowest, writes.into_inner())
        });
        println!("seed {seed}: the slowest renewal took {slowest:?}, beside {writes} writes");
        // `strata lock` allows 1.5 s with the shortest TTL.
        assert!(slowest < SECOND / 2);
        assert!(writes > 2 * RENEWALS, "the writers did not compete");
    }
}
