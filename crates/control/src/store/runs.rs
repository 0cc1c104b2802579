//! Advances this store's run and persists those that it witnesses, until the store turns out to be
//! reverted. `membership::witness` explains runs.

use std::time::Duration;

use slog::{error, warn};
use strata_raftstore::{Containment, Notice};

use crate::context::Context;
use crate::host::StoreInput;

/// How soon another store's new run, or this store's verdict, is persisted.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between the steps of a busy store, and between syncs of the witnessed steps. The
/// witnesses' disks are therefore up to twice this time behind.
const STEP_INTERVAL: Duration = Duration::from_millis(500);

/// Runs until the store is reverted. An idle cluster takes no steps, and so writes nothing.
pub(crate) async fn record_runs(context: &Context) {
    let (host, cluster) = (&context.host, &context.cluster);
    let (mut due, mut covered_syncs) = (host.now() + STEP_INTERVAL, 0);
    let evidence = loop {
        if let Some(evidence) = cluster.reverted() {
            break evidence;
        }
        let is_first = cluster.latest_run().is_none();
        if cluster.records_runs() && (is_first || host.now() >= due) {
            let syncs = host.log_syncs().count;
            let has_news = syncs != covered_syncs || !cluster.has_advanced();
            let advances = is_first || has_news && !context.health.reachable().is_empty();
            if advances {
                covered_syncs = syncs;
            }
            save_runs(context, advances).await;
            due = host.now() + STEP_INTERVAL;
        } else if cluster.has_unsaved_run() {
            save_runs(context, false).await;
        }
        host.sleep(CHECK_INTERVAL).await;
    };
    host.send(StoreInput::Notice(Notice::Containment(
        Containment::Withdrawn,
    )));
    save_runs(context, false).await;
    error!(context.logger, "this store has lost state that it acknowledged, and no longer votes";
        "reason" => evidence);
}

/// Persists the runs on a thread that may wait for the disk. A failure needs no handling: nothing
/// is announced, and the engine's next write ends the process.
pub(crate) async fn save_runs(context: &Context, advances: bool) {
    let (cluster, logger) = (context.cluster.clone(), context.logger.clone());
    let save = move || {
        if let Err(reason) = cluster.save_runs(advances) {
            warn!(logger, "cannot record the stores' runs"; "reason" => reason);
        }
    };
    context.host.run_blocking(Box::new(save)).await;
}
