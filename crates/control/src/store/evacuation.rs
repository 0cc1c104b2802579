//! Transfers this store's leaders to other stores before it stops, so that clients wait for
//! milliseconds instead of an election.
//!
//! 1. Check the health of the other stores. A store that is down or stopping gets no leaders, so
//!    nothing moves when the whole cluster stops.
//! 2. Transfer many regions concurrently. For each, try its voters on the healthy stores until one
//!    becomes leader.
//!
//! A region that could not be transferred is served here until the store stops. Its other replicas
//! then elect a leader.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt;
use futures::stream;
use slog::{Logger, debug, info};
use strata_raftstore::{RegionSummary, Request, RequestBody, RequestHeader, StoreHandle};
use strata_scheduler::spread_leaders;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::cluster::Cluster;
use crate::rpc::store_call::call;

/// Delay before checking the health of the other stores. If the whole cluster is being stopped,
/// they have begun to shut down by then, and so receive no leaders.
const HEALTH_CHECK_DELAY: Duration = Duration::from_millis(50);
/// Minimum timeout of a health check. A long `server.shutdown-time` extends it.
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of concurrent leader transfers.
const CONCURRENT_TRANSFERS: usize = 64;
/// Number of passes over the remaining leaders. A pass tries each target of a region only once.
const PASSES: usize = 2;

/// Transfers as many leaders as possible until `end`. The `unfit` stores get no leaders unless no
/// other store is available, in which case they would win the elections anyway.
pub(crate) async fn transfer_leaders(
    cluster: &Cluster,
    store: &StoreHandle,
    unfit: &BTreeSet<u64>,
    end: Instant,
    logger: &Logger,
) {
    if led_regions(cluster.store_id, store).is_empty() || cluster.others().is_empty() {
        return;
    }
    sleep(HEALTH_CHECK_DELAY).await;
    let time = HEALTH_CHECK_TIMEOUT.max(end.saturating_duration_since(Instant::now()) / 6);
    let serving = timeout_at(end, serving_stores(cluster, time)).await;
    let serving = serving.unwrap_or_default();
    let fit = &serving - unfit;
    let targets = if fit.is_empty() { serving } else { fit };
    for _ in 0..PASSES {
        transfer_leaders_to(cluster, store, &targets, |_| true, end, logger).await;
    }
}

/// Transfers the leaders of the `selected` regions to `targets`. Returns the stores that took over
/// at least one region.
pub(crate) async fn transfer_leaders_to(
    cluster: &Cluster,
    store: &StoreHandle,
    targets: &BTreeSet<u64>,
    selected: impl Fn(&RegionSummary) -> bool,
    end: Instant,
    logger: &Logger,
) -> BTreeSet<u64> {
    let own = cluster.store_id;
    let mut led = led_regions(own, store);
    led.retain(&selected);
    let count = led.len();
    let mut new_leaders = BTreeSet::new();
    if count == 0 || targets.is_empty() {
        return new_leaders;
    }
    let mut moved = 0;
    let transfers = async {
        let mut transfers =
            stream::iter(spread_leaders(led.iter().map(|led| &led.region), targets))
                .map(|(region_id, targets)| transfer_leader(store, region_id, targets, end, logger))
                .buffer_unordered(CONCURRENT_TRANSFERS);
        while let Some(target) = transfers.next().await {
            moved += usize::from(target.is_some());
            new_leaders.extend(target);
        }
    };
    match timeout_at(end, transfers).await {
        Ok(()) => info!(logger, "transferred leadership"; "regions" => moved, "of" => count),
        Err(_) => info!(logger, "timed out transferring leadership of some regions"; "of" => count),
    }
    new_leaders
}

fn led_regions(own: u64, store: &StoreHandle) -> Vec<RegionSummary> {
    let mut regions = store.regions();
    regions.retain(|region| region.leader.is_some_and(|leader| leader.store_id == own));
    regions
}

/// Returns the other stores that are serving.
async fn serving_stores(cluster: &Cluster, time: Duration) -> BTreeSet<u64> {
    let others = cluster.others();
    stream::iter(others)
        .map(|id| async move { serves(cluster, id, time).await.then_some(id) })
        .buffer_unordered(CONCURRENT_TRANSFERS)
        .filter_map(std::future::ready)
        .collect()
        .await
}

async fn serves(cluster: &Cluster, store_id: u64, time: Duration) -> bool {
    let Some(channel) = cluster.channel(store_id) else {
        return false;
    };
    let mut client = HealthClient::new(channel);
    match timeout(time, client.check(HealthCheckRequest::default())).await {
        Ok(Ok(response)) => response.into_inner().status() == ServingStatus::Serving,
        // The store runs an earlier version without the health service. It responded, so count it
        // as serving.
        Ok(Err(status)) => status.code() == Code::Unimplemented,
        Err(_) => false,
    }
}

/// Tries each target in turn, and returns the store that took over the leadership, if any.
async fn transfer_leader(
    store: &StoreHandle,
    region_id: u64,
    targets: Vec<u64>,
    end: Instant,
    logger: &Logger,
) -> Option<u64> {
    for to_store_id in targets {
        let time = end.saturating_duration_since(Instant::now());
        let request = Request {
            header: RequestHeader {
                region_id,
                deadline: store.now() + time,
                ..Default::default()
            },
            body: RequestBody::TransferLeader { to_store_id },
        };
        match call(store, request).await {
            Ok(_) => return Some(to_store_id),
            Err(error) => {
                debug!(logger, "failed to transfer leadership of a region"; "region" => region_id,
                    "peer_store" => to_store_id, "reason" => %error);
            }
        }
    }
    None
}
