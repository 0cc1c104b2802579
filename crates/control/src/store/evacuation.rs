//! Transfers this store's leaders to other stores before it stops. Clients then wait only a few
//! milliseconds, instead of waiting for an election.
//!
//! 1. Check the health of the other stores. A store that is down or stopping gets no leaders, so
//!    nothing moves when the whole cluster stops.
//! 2. Transfer many regions concurrently, busy ones first. For each, try its voters on the healthy
//!    stores until one becomes leader.
//!
//! A region that could not be transferred is served here until the store stops. Its other replicas
//! then elect a leader.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use slog::{debug, info};
use strata_planted_faults::planted;
use strata_raftstore::{LocalRegion, Request, RequestBody, RequestHeader, SYSTEM_REGION_ID};
use strata_scheduler::{is_near, spread_leaders};

use crate::context::Context;
use crate::health::Condition;
use crate::host::within;

/// Delay before checking the health of the other stores. If the whole cluster is being stopped, the
/// delay gives them time to begin their own shutdown, so they receive no leaders.
const HEALTH_CHECK_DELAY: Duration = Duration::from_millis(50);
/// Minimum timeout of a health check. A long `server.shutdown-time` extends it.
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_millis(500);
/// How often a health check looks for a new pulse.
const HEALTH_CHECK_POLL: Duration = Duration::from_millis(10);
/// Maximum number of concurrent leader transfers.
const CONCURRENT_TRANSFERS: usize = 64;
/// Number of passes over the remaining leaders. In one pass, each region tries each target store
/// only once.
const PASSES: usize = 2;

/// Transfers as many leaders as possible until `end`. Stores that lag or have an impaired disk get
/// leaders only if no better store is available. With no better store, they would win the elections
/// anyway once this store stops.
pub(crate) async fn evacuate(context: &Context, end: Duration) {
    let host = &*context.host;
    if led_regions(context).is_empty() || context.cluster.others().is_empty() {
        return;
    }
    host.sleep(HEALTH_CHECK_DELAY).await;
    let time = HEALTH_CHECK_TIMEOUT.max(host.time_until(end) / 6);
    let serving = within(host, end, serving_stores(context, time)).await;
    let serving = serving.unwrap_or_default();
    let mut fit = serving.clone();
    fit.retain(|id| context.health.impairment(*id) == Condition::Up && !context.health.lags(*id));
    let targets = if fit.is_empty() { serving } else { fit };
    for _ in 0..PASSES {
        transfer_leaders(context, &targets, |_| true, end).await;
    }
}

fn led_regions(context: &Context) -> Vec<Arc<LocalRegion>> {
    let regions = context.host.local_regions();
    let led = regions.iter().filter(|region| region.leads());
    led.cloned().collect()
}

/// Iterates over the stores of a region's voters.
pub(super) fn voters(local: &LocalRegion) -> impl Iterator<Item = u64> {
    local.region.settled_voters().map(|peer| peer.store_id)
}

/// Returns the other stores that are serving.
async fn serving_stores(context: &Context, time: Duration) -> BTreeSet<u64> {
    // The planted fault hands leaders to stores that are stopping too.
    let check = |id| async move {
        let is_serving = is_serving(context, id, time).await;
        (is_serving || planted!(EvacuatedToStoppingStore)).then_some(id)
    };
    stream::iter(context.cluster.others())
        .map(check)
        .buffer_unordered(CONCURRENT_TRANSFERS)
        .filter_map(std::future::ready)
        .collect()
        .await
}

/// Waits for a verdict on a store that is newer than this call, and returns whether it can lead.
async fn is_serving(Context { host, health, .. }: &Context, id: u64, time: Duration) -> bool {
    let began = host.now();
    loop {
        match health.has_echoed(id, began) {
            // The store has sent this process no pulse yet.
            None => return host.is_serving(id, time).await,
            Some(true) => return health.impairment(id) < Condition::Damaged,
            Some(false) if host.now() >= began + time || health.refuses(id) => return false,
            Some(false) => host.sleep(HEALTH_CHECK_POLL).await,
        }
    }
}

/// Transfers the leaders of the `selected` regions to `targets`, until `end` at the latest.
/// `selected` is checked again before each attempt. Returns whether the pass was cut short: time ran
/// out before all leaders had moved, although transfers were succeeding.
pub(super) async fn transfer_leaders(
    context: &Context,
    targets: &BTreeSet<u64>,
    selected: impl Fn(&LocalRegion) -> bool,
    end: Duration,
) -> bool {
    if context.now() >= end || targets.is_empty() {
        return false;
    }
    let mut led = led_regions(context);
    led.retain(|region| selected(region));
    let (count, mut moved, now) = (led.len(), 0, context.now());
    if count == 0 {
        return false;
    }
    if count > CONCURRENT_TRANSFERS {
        // Transfer the leadership of region 1 first, and then that of the busy regions. A recent
        // `clock_ms` indicates recent writes.
        led.sort_by_cached_key(|led| {
            let (is_read, written_ms) = (led.view.is_being_read(now), led.view.numbers().clock_ms);
            Reverse((led.region.id == SYSTEM_REGION_ID, is_read, written_ms))
        });
    }
    let selected = &selected;
    let distant = distant_stores(context, targets);
    let plan = spread_leaders(led.iter().map(|led| &*led.region), targets, |id| {
        distant.contains(&id)
    });
    let transfers = async {
        let mut transfers = stream::iter(plan)
            .take_while(|_| std::future::ready(context.now() < end))
            .map(|(region_id, targets)| {
                let is_selected =
                    move || (context.local_region(region_id)).is_some_and(|local| selected(&local));
                transfer_leader(context, region_id, targets, is_selected, end)
            })
            .buffer_unordered(CONCURRENT_TRANSFERS);
        while let Some(target) = transfers.next().await {
            moved += usize::from(target.is_some());
        }
    };
    let logger = &context.logger;
    match within(&*context.host, end, transfers).await {
        Some(()) => info!(logger, "transferred leadership"; "regions" => moved, "of" => count),
        None => info!(logger, "timed out transferring leadership of some regions"; "of" => count),
    }
    moved > CONCURRENT_TRANSFERS && context.now() >= end
}

/// Returns the targets that are further from this store than others. The scheduler has placed the
/// leaders here, so they should stay close.
fn distant_stores(context: &Context, targets: &BTreeSet<u64>) -> BTreeSet<u64> {
    let links = context
        .health
        .links()
        .into_iter()
        .filter(|link| targets.contains(&link.to_store_id));
    let distances = links.map(|link| {
        (
            Duration::from_micros(link.distance_us.into()),
            link.to_store_id,
        )
    });
    let (best, _) = distances.clone().min().unwrap_or_default();
    distances
        .filter_map(|(distance, id)| (!is_near(distance, best)).then_some(id))
        .collect()
}

/// Tries each target in turn, and returns the store that took over the leadership, if any.
async fn transfer_leader(
    context: &Context,
    region_id: u64,
    targets: Vec<u64>,
    is_selected: impl Fn() -> bool,
    deadline: Duration,
) -> Option<u64> {
    for to_store_id in targets {
        if !is_selected() {
            break;
        }
        let request = Request {
            header: RequestHeader {
                region_id,
                deadline,
                ..Default::default()
            },
            body: RequestBody::TransferLeader { to_store_id },
        };
        match context.host.execute(request).await {
            Ok(_) => return Some(to_store_id),
            Err(error) => {
                debug!(context.logger, "failed to transfer leadership of a region";
                    "region" => region_id, "peer_store" => to_store_id, "reason" => %error);
            }
        }
    }
    None
}
