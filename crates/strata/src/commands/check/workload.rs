//! The clients of a check: they run random operations and record them in the history.

use super::Run;
use super::plan::Plan;
use bytes::Bytes;
use rand::RngExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use strata_checker::history::History;
use strata_client::RawClient;
use strata_workload::{Mix, Operation, Recorder, Worker};
use tokio::task::JoinSet;

/// The operations that a check runs, each with its share in percent.
const MIX: &Mix = &[
    (Operation::Get, 25),
    (Operation::Put, 20),
    (Operation::Delete, 6),
    (Operation::Append, 11),
    (Operation::Swap, 13),
    (Operation::BatchGet, 7),
    (Operation::BatchPut, 8),
    (Operation::Scan, 8),
    (Operation::DeleteRange, 2),
];
/// The fraction of puts, deletes and swaps that use a session. The fraction is high because writes
/// without a session are more likely to have an unknown outcome, and unknown outcomes slow the
/// checker down.
const SESSION_SHARE: f64 = 0.65;
/// Maximum pause of a client between two operations.
const PAUSE_MAX: Duration = Duration::from_millis(8);
/// Pause after a failed operation, to relieve an overloaded cluster.
const FAILED_PAUSE: Duration = Duration::from_millis(50);
/// Total timeout for the final reads.
const FINAL_READS_TIMEOUT: Duration = Duration::from_secs(10);
/// The exit code that a shell reports for a process killed by SIGINT.
const INTERRUPTED_EXIT_CODE: i32 = 130;

/// Runs the clients of a check, then reads every key once more. Returns the history and how long
/// the load ran. Ctrl-C ends the load early.
pub(super) async fn run(check: &Run) -> (History, Duration) {
    let recorder = Arc::new(Recorder::default());
    let groups = Vec::from_iter(check.plan.groups.iter().map(|group| group.keys.clone()));
    let stop = Arc::new(AtomicBool::new(false));
    let mut workers = JoinSet::new();
    for number in 1..=check.clients {
        let seed = check.seed.wrapping_add(number);
        let mut worker = Worker::new(number, check.client.clone(), recorder.clone(), seed);
        worker.session_share = SESSION_SHARE;
        workers.spawn(work(worker, groups.clone(), stop.clone()));
    }
    let _ = tokio::time::timeout(check.length, interrupted()).await;
    stop.store(true, Ordering::Relaxed);
    let length = recorder.elapsed().min(check.length);
    exit_on_interrupt();
    workers.join_all().await;
    let limit = Instant::now() + FINAL_READS_TIMEOUT;
    for key in &groups.concat() {
        // If a key's final read does not succeed in time, the history is checked without that read.
        while Instant::now() < limit && recorder.get(0, &check.client, key).await.is_err() {
            tokio::time::sleep(FAILED_PAUSE).await;
        }
    }
    (recorder.history(), length)
}

async fn work(mut worker: Worker, groups: Vec<Vec<Bytes>>, stop: Arc<AtomicBool>) {
    while !stop.load(Ordering::Relaxed) {
        let pause = match worker.step(MIX, &groups).await {
            Ok(_) => worker.random.random_range(Duration::ZERO..PAUSE_MAX),
            Err(_) => FAILED_PAUSE,
        };
        tokio::time::sleep(pause).await;
    }
}

/// Makes the next Ctrl-C exit the process immediately.
pub(super) fn exit_on_interrupt() {
    tokio::spawn(async {
        interrupted().await;
        std::process::exit(INTERRUPTED_EXIT_CODE);
    });
}

pub(super) async fn interrupted() {
    if tokio::signal::ctrl_c().await.is_err() {
        std::future::pending().await
    }
}

/// Deletes the keys of a check, retrying until it succeeds.
pub async fn remove_keys(client: &RawClient, plan: &Plan) {
    for group in plan.groups.iter() {
        let (start, end) = group.range();
        while client.delete_range(&start, &end).await.is_err() {
            tokio::time::sleep(FAILED_PAUSE).await;
        }
    }
}
