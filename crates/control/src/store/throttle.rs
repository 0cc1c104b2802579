//! Throttles writes when the engines' flushes and compactions fall behind.

use std::sync::Arc;

use strata_raftstore::{StoreHandle, WriteRate};
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use crate::metrics::ServerMetrics;

/// Periodically measures the engines' write pressure and sets the store's write rate limit, until
/// the node stops.
pub(crate) async fn throttle_writes(
    store: StoreHandle,
    metrics: Arc<ServerMetrics>,
    mut stopping: watch::Receiver<bool>,
) {
    let (mut controller, mut current) = (WriteRate::default(), None);
    loop {
        let measured = store.clone();
        // Reading the pressure takes the RocksDB mutex, so it may block.
        let Ok(engines) = spawn_blocking(move || measured.pressure()).await else {
            return;
        };
        let rate = controller.update(engines.kv.percent.max(engines.raft.percent));
        if rate != current {
            current = rate;
            store.set_write_rate(rate);
            metrics.write_rate_limit.set(rate.unwrap_or(0) as f64);
        }
        tokio::select! {
            () = tokio::time::sleep(WriteRate::INTERVAL) => {}
            _ = stopping.changed() => return,
        }
    }
}
