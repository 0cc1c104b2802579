//! Runs a continuous backup.

use crate::eventually_sync;

use super::*;

pub fn follow(cluster: &Cluster, flags: &str) -> Running {
    start(
        cluster,
        &words(&format!("backup follow --interval 200ms {flags}")),
    )
}

/// Waits until a time is restorable that includes all writes so far, and returns it.
pub async fn backed_up(client: &TxnClient, repository: &str) -> String {
    let mut time = String::new();
    // The round that resolves the first time has the raw writes, and ends before the second.
    for _ in 0..2 {
        time = now(client).await;
        eventually_sync("a round", || {
            let done = strata(&["backup", "status", repository, "--format", "json"], b"");
            let status: Value = serde_json::from_str(&done.stdout).unwrap_or_default();
            (status["restorable_ts"].as_u64() >= time.parse().ok())
                .then_some(())
                .ok_or(done)
                .inspect_err(|_| std::thread::sleep(POLL_PAUSE))
        })
        .await;
    }
    time
}

#[track_caller]
pub fn assert_ends_with_error(done: &Finished, reason: &str) {
    assert!(
        done.code == 3 && done.stderr.lines().last().unwrap().contains(reason),
        "{done:?}"
    );
}
