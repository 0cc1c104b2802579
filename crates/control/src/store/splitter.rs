//! Runs the [`Split`]s of regions that this store leads. A split can be requested by the store
//! itself, the command line, TiKV's SplitRegion or PD's SplitRegions.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use slog::{debug, info};
use strata_proto::metapb::Region;
use strata_proto::pdpb::{AllocIdRequest, RequestHeader};
use strata_proto::stratapb::Version1Use;
use strata_raftstore::{Error, SAMPLED_EVERY, SplitCause};
use strata_scheduler::{IdBlock, Split, SplitStep, keep_until_ms};

use super::api_v1::{are_all_prefixes_raw, set_api_v1};
use super::reports::StoreReports;
use crate::calls;
use crate::context::Context;
use crate::host::Observation;
use crate::locator::Locator;

/// How often the samples of accessed keys are processed. The split policy expects one batch of
/// samples per second.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Executes region splits, with IDs allocated from region 1.
pub(crate) struct Splitter {
    locator: Arc<Locator>,
    ids: Mutex<IdBlock>,
    /// Counts the splits in progress: each split holds a clone of this `Arc`.
    in_progress: Arc<()>,
}

impl Splitter {
    pub(crate) fn new(locator: Arc<Locator>) -> Self {
        Splitter {
            locator,
            ids: Mutex::default(),
            in_progress: Arc::default(),
        }
    }

    pub(crate) fn is_busy(&self) -> bool {
        Arc::strong_count(&self.in_progress) > 1
    }

    /// Like [`Splitter::drive`], but the new boundaries are protected from automatic merges only
    /// for a limited time, which depends on the `cause`.
    pub(crate) async fn drive_temporary(
        &self,
        split: Split,
        cause: SplitCause,
    ) -> Result<Vec<Region>, Error> {
        let Context { host, options, .. } = &*self.locator.context;
        let until_ms = keep_until_ms(cause, host.wall_ms(), options.scheduling.merge_delay);
        self.drive(split.kept_until(until_ms)).await
    }

    /// Runs a split to its end, and returns all parts in key order.
    pub(crate) async fn drive(&self, mut split: Split) -> Result<Vec<Region>, Error> {
        let (context, _in_progress) = (&*self.locator.context, self.in_progress.clone());
        loop {
            let local = context.local_region(split.header().region_id);
            let region = local.map(|local| local.region.clone()).unwrap_or_default();
            let v1 = context.cluster.decisions().v1();
            let step = split.step(context.now(), &region, v1, &mut self.ids.lock());
            match step {
                SplitStep::Request(request) => {
                    split.on_response(context.host.execute(request).await);
                }
                SplitStep::AllocateIds(count) => {
                    let first = self.allocate_ids(count, split.header().deadline).await;
                    split.on_ids(first, &mut self.ids.lock());
                }
                SplitStep::RequestRawKeys(pause) => {
                    // The next step reports a refusal or a timeout.
                    let decided =
                        set_api_v1(&self.locator, Version1Use::Raw, split.header().deadline);
                    if decided.await.is_err() {
                        context.host.sleep(pause).await;
                    }
                }
                SplitStep::Done(result) => return result,
            }
        }
    }

    /// Allocates `count` consecutive unused IDs from region 1, and returns the first.
    async fn allocate_ids(&self, count: u32, deadline: Duration) -> Option<u64> {
        let header = RequestHeader {
            cluster_id: self.locator.context.cluster.client_cluster_id(),
            ..Default::default()
        };
        let call = calls::AllocId(AllocIdRequest {
            header: Some(header),
            count,
        });
        let last = self.locator.call(call, deadline).await.ok()?.id;
        last.checked_add(1)?.checked_sub(count.into())
    }

    /// Returns the API v1 mode that automatic splits must respect. With access control, one
    /// application's raw data must not take transactions from another, so an undecided mode counts
    /// as transactional unless all applications have raw data.
    async fn mode_for_proposals(&self, reports: &StoreReports) -> Version1Use {
        let cluster = &self.locator.context.cluster;
        let v1 = cluster.decisions().v1();
        if v1 != Version1Use::Undecided || !cluster.access().enabled {
            return v1;
        }
        let would_decide = reports.splits.lock().has_plain_keys();
        if would_decide {
            match are_all_prefixes_raw(&self.locator).await {
                Some(true) => return v1,
                Some(false) => {}
                None => reports.splits.lock().postpone_plain_keys(),
            }
        }
        Version1Use::Transactional
    }

    /// Splits regions that are too large or too busy, one at a time.
    pub(crate) async fn run(&self, reports: &StoreReports) {
        let context = &self.locator.context;
        loop {
            let proposed = reports.split_proposed.listen();
            let v1 = self.mode_for_proposals(reports).await;
            let next = reports.splits.lock().next_split(context.now(), v1);
            let Some((split, cause)) = next else {
                proposed.await;
                continue;
            };
            let region_id = split.header().region_id;
            match self.drive_temporary(split, cause).await {
                Ok(parts) => {
                    info!(context.logger, "a region was split";
                        "region" => region_id, "parts" => parts.len(), "cause" => %cause);
                    reports.splits.lock().on_split(cause);
                }
                Err(error) => debug!(context.logger, "a region was not split";
                    "region" => region_id, "cause" => %cause, "reason" => %error),
            }
        }
    }
}

/// Passes the store's samples of accessed keys to load-based splitting, balancing and usage.
pub(crate) async fn sample_load(context: &Arc<Context>, reports: &Arc<StoreReports>) {
    loop {
        context.host.sleep(SAMPLE_INTERVAL).await;
        let (shared, reports, now) = (context.clone(), reports.clone(), context.now());
        // Process the samples on a blocking thread, because sorting them takes too long for a
        // thread that runs Raft.
        let process = move || {
            let samples = shared.host.take_key_samples();
            let keys = (samples.iter()).map(|sample| (sample.region_id, SAMPLED_EVERY));
            let limit = shared.options.split_load;
            reports.agent.lock().on_load(now, limit, keys);
            shared.meter.rates.lock().add(&samples);
            shared.host.observe(Observation::KeySamples(&samples));
            let led = |region_id| {
                let local = shared.local_region(region_id)?;
                local.leads().then(|| (*local.region).clone())
            };
            let v1 = shared.cluster.decisions().v1();
            reports.splits.lock().on_samples(&samples, limit, v1, led);
            reports.split_proposed.notify(usize::MAX);
        };
        context.host.run_blocking(Box::new(process)).await;
    }
}
