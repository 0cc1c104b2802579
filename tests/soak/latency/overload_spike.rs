//! Stalls the disks briefly and repeatedly while many clients write. The nodes must hold the writes
//! until the disks recover. They must not refuse the writes as busy, because the published Rust
//! client reports each such refusal as an error.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use strata_tests::{Cluster, ClusterOptions, SyncShim, eventually_sync};
use tikv_client::{Config, RawClient};

const CLIENTS: usize = 1500;
/// Minimum duration of a stall.
const STALL_DURATION: Duration = Duration::from_millis(800);
const ROUNDS: usize = 4;
/// Deadline of a write, long enough for a slow machine.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn brief_disk_stalls_cause_no_write_errors() {
    let dir = tempfile::tempdir().unwrap();
    let stall = dir.path().join("stall");
    let mut environment = SyncShim::build().stalling_environment(&stall);
    environment.push(("STRATA_STORE_MAX_WRITE_WAIT".into(), "1m".into()));
    let cluster = Cluster::start_with(
        ClusterOptions {
            environment,
            ..ClusterOptions::default()
        }
        .stable(),
    )
    .await;
    let config = Config::default().with_timeout(WRITE_TIMEOUT);
    let client = RawClient::new_with_config(cluster.endpoints(), config);
    let client = client.await.unwrap();
    let (stop, done) = (Arc::<AtomicBool>::default(), Arc::<AtomicU64>::default());
    let puts: Vec<_> = (0..CLIENTS)
        .map(|number| {
            let (client, stop, done) = (client.clone(), stop.clone(), done.clone());
            tokio::spawn(async move {
                let mut slowest = Duration::ZERO;
                while !stop.load(Ordering::Relaxed) {
                    let begun = Instant::now();
                    client.put(format!("spike{number}"), "v").await.unwrap();
                    slowest = slowest.max(begun.elapsed());
                    done.fetch_add(1, Ordering::Relaxed);
                }
                slowest
            })
        })
        .collect();
    for _ in 0..ROUNDS {
        // The first stall starts immediately, so that it hits a region whose write throughput has
        // not been measured yet.
        std::fs::write(&stall, "").unwrap();
        tokio::time::sleep(STALL_DURATION).await;
        std::fs::remove_file(&stall).unwrap();
        let count = || done.load(Ordering::Relaxed);
        let goal = count() + 2 * CLIENTS as u64;
        eventually_sync("the backlog to clear", || {
            (count() >= goal).then_some(()).ok_or(count())
        })
        .await;
    }
    stop.store(true, Ordering::Relaxed);
    let mut slowest = Duration::ZERO;
    for put in puts {
        slowest = slowest.max(put.await.unwrap());
    }
    println!("{done:?} puts, none refused, the slowest took {slowest:?}");
    assert!(slowest >= STALL_DURATION / 2, "the disks did not stall");
}
