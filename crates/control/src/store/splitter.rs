//! Runs the [`Split`]s of regions that this store leads. They are requested by the store itself,
//! the command line, TiKV's SplitRegion and PD's SplitRegions.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use slog::{Logger, debug, info};
use strata_proto::metapb::Region;
use strata_proto::stratapb::Version1Use;
use strata_raftstore::{Error, RequestHeader};
use strata_scheduler::{IdBlock, Split, SplitStep};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::pd::{Locator, ReportQueue};
use crate::rpc::store_call::call;

/// Maximum number of split keys in one call from a TiKV client.
pub(crate) const KEYS_MAX: usize = 10_000;

/// Executes region splits, with IDs allocated from region 1.
pub(crate) struct Splitter {
    locator: Arc<Locator>,
    ids: Mutex<IdBlock>,
}

impl Splitter {
    pub(crate) fn new(locator: Arc<Locator>) -> Arc<Self> {
        Arc::new(Splitter {
            locator,
            ids: Mutex::default(),
        })
    }

    /// Splits a region, and returns all parts in key order. See [`Split::new`].
    ///
    /// # Errors
    /// Any error from the store, or `ServerIsBusy` if region 1 does not respond.
    pub(crate) async fn split(
        &self,
        header: RequestHeader,
        keys: Vec<Bytes>,
        limit: usize,
    ) -> Result<Vec<Region>, Error> {
        self.drive(Split::new(header, keys, limit)).await
    }

    async fn drive(&self, mut split: Split) -> Result<Vec<Region>, Error> {
        let (store, decisions) = (&self.locator.store, self.locator.cluster.decisions());
        loop {
            let state = store.region_state(split.header().region_id);
            let region = state.map(|state| state.region).unwrap_or_default();
            let v1 = decisions.known().v1();
            let step = split.step(store.now(), &region, v1, &mut self.ids.lock());
            match step {
                SplitStep::Request(request) => split.on_response(call(store, request).await),
                SplitStep::AllocateIds(count) => {
                    let time = split.header().deadline.saturating_sub(store.now());
                    let first = self
                        .locator
                        .allocate_ids(count, Instant::now() + time)
                        .await;
                    split.on_ids(first.ok(), &mut self.ids.lock());
                }
                SplitStep::RequestRawKeys(pause) => {
                    decisions.request_v1(Version1Use::Raw);
                    sleep(pause).await;
                }
                SplitStep::Done(result) => return result,
            }
        }
    }

    /// Splits regions that are too large or too busy, one at a time, until the node stops.
    pub(crate) async fn run(
        self: Arc<Self>,
        queue: Arc<ReportQueue>,
        logger: Logger,
        mut stopping: watch::Receiver<bool>,
    ) {
        while !*stopping.borrow() {
            let v1 = self.locator.cluster.decisions().known().v1();
            let next = queue.splits.lock().next_split(self.locator.store.now(), v1);
            let Some((split, cause)) = next else {
                tokio::select! {
                    () = queue.split_proposed.notified() => continue,
                    _ = stopping.wait_for(|stopping| *stopping) => return,
                }
            };
            let region_id = split.header().region_id;
            match self.drive(split).await {
                Ok(parts) => {
                    info!(logger, "a region was split";
                        "region" => region_id, "parts" => parts.len(), "cause" => %cause);
                    queue.splits.lock().on_split(cause);
                }
                Err(error) => debug!(logger, "a region was not split";
                    "region" => region_id, "cause" => %cause, "reason" => %error),
            }
        }
    }
}
