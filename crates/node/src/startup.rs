//! Watches a node's startup, whose disk operations can be slow and cannot be cancelled.

use std::time::Duration;

use slog::{Logger, warn};
use tokio::sync::watch;
use tokio::time::sleep;

/// How often a step that has not finished is logged.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// How long startup may continue after a request to stop.
const STOP_TIME: Duration = Duration::from_secs(3);

/// Logs slow steps, and ends the process soon after `shutdown` completes. The caller names each
/// step through the returned sender, and drops it when startup has ended.
pub(super) fn supervise(
    shutdown: impl Future<Output = ()> + Send + 'static,
    logger: Logger,
) -> watch::Sender<&'static str> {
    let (sender, step) = watch::channel("opening the data directory, or joining the cluster");
    tokio::spawn(async move {
        let mut changes = step.clone();
        let report = async {
            loop {
                tokio::select! {
                    changed = changes.changed() => if changed.is_err() { return },
                    () = sleep(REPORT_INTERVAL) => {
                        warn!(logger, "still starting"; "step" => *step.borrow());
                    }
                }
            }
        };
        let stop = async {
            shutdown.await;
            warn!(logger, "stopping during startup"; "step" => *step.borrow());
            sleep(STOP_TIME).await;
        };
        tokio::select! {
            biased;
            () = report => {}
            // Startup tolerates a crash at any point. `exit` would wait for RocksDB's threads.
            // SAFETY: `_exit` has no preconditions.
            () = stop => unsafe { nix::libc::_exit(0) },
        }
    });
    sender
}
