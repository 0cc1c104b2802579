//! Conditional writes and locks.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join_all, select};
use strata_client::internal::backend::{Position, Request, Response};
use strata_client::txn::{Check, Conditional};
use strata_keys::memcomparable::encode;
use strata_mutator::by_tier;
use strata_proto::kvrpcpb::{ApiVersion, Assertion, Context, Mutation, Op, PessimisticLockRequest};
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
        "acquisitions with a wait",
        "abandoned acquisitions",
        "deleted expired locks",
        "marked holds",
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

/// Counts the fenced writes that one client completes in five seconds, while a standby competes for
/// its lock. Four times a second, the standby sends a lock request, which `adjust` has modified,
/// and does not follow up on the response.
fn writes_beside(adjust: Option<fn(&mut PessimisticLockRequest)>) -> u64 {
    let mut cluster = calm(0, 0, |txn, feed| {
        (txn.life_time_ms, feed.interval_ms) = (3_600_000, 1_000)
    });
    let (client, backend) = cluster.feed_client();
    cluster.run_client(async move {
        let key = Bytes::from(OWN);
        let token = client.acquire_lock(&key, "holder", 30 * SECOND).await;
        let checks = [Check::Lock {
            key: key.clone(),
            token: token.unwrap(),
        }];
        let (puts, writes) = ([(format!("{OWN}k").into(), None)], AtomicU64::new(0));
        let writer = async {
            loop {
                client.write_if(&checks, &puts).await.unwrap();
                writes.fetch_add(1, Relaxed);
            }
        };
        let standby = async {
            for _ in 0..20 {
                let start_version = client.timestamp().await.unwrap().version();
                backend.sleep(SECOND / 4).await;
                let Some(adjust) = adjust else { continue };
                let route = backend
                    .locate(Position::At(key.clone()), SECOND)
                    .await
                    .unwrap();
                let mut request = PessimisticLockRequest {
                    context: Some(Context {
                        region_id: route.region.id,
                        region_epoch: route.region.region_epoch,
                        api_version: ApiVersion::V2.into(),
                        ..Context::default()
                    }),
                    mutations: vec![Mutation {
                        op: Op::PessimisticLock.into(),
                        key: key.clone(),
                        ..Mutation::default()
                    }],
                    primary_lock: key.clone(),
                    start_version,
                    for_update_ts: client.timestamp().await.unwrap().version(),
                    ..PessimisticLockRequest::default()
                };
                adjust(&mut request);
                let response = backend
                    .send(route, Request::PessimisticLock(request), SECOND)
                    .await;
                assert!(
                    matches!(&response, Ok(Response::PessimisticLock(of)) if !of.errors.is_empty()),
                    "{response:?}"
                );
            }
        };
        drop(select(Box::pin(writer), Box::pin(standby)).await);
        writes.into_inner()
    })
}

#[test]
fn refused_standby_does_not_slow_fenced_writes() {
    let alone = writes_beside(None);
    let refusals: [fn(&mut PessimisticLockRequest); 2] = [
        |insert| insert.mutations[0].set_assertion(Assertion::NotExist),
        |outdated| outdated.for_update_ts = outdated.start_version,
    ];
    for refusal in refusals {
        let writes = writes_beside(Some(refusal));
        println!("{writes} writes, and {alone} without a standby");
        assert!(alone > 100 && writes > alone * 9 / 10);
    }
}
