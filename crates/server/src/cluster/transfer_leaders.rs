//! Transfers the leaders of this store to other stores before it stops, so that clients wait for
//! milliseconds and not for an election.
//!
//! Ask       Asks each other store whether it serves. A store that is down or stops gets no leader, so
//!           nothing moves when the whole cluster stops.
//! Transfer  Transfers many regions at once; for each, tries its voters on those stores until one leads.
//!
//! A region that could not be transferred is served here until the store ends. Then its other replicas
//! elect a leader.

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

/// Pause before the other stores are asked. If the whole cluster is being stopped, they report that by then.
const ASK_DELAY: Duration = Duration::from_millis(50);
/// Time for a store to say whether it serves, unless a long shutdown time allows more.
const ASK_TIME: Duration = Duration::from_millis(500);
/// Leader transfers under way at a time.
const TRANSFERS_AT_ONCE: usize = 64;
/// Passes over the remaining leaders. With a single target, a region gets only one attempt in each.
const PASSES: usize = 2;

/// Transfers as many leaders as possible until `end`. The `unfit` stores get none, unless there is no other
/// store: they would then win the elections anyway.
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
    sleep(ASK_DELAY).await;
    let time = ASK_TIME.max(end.saturating_duration_since(Instant::now()) / 6);
    let serving = timeout_at(end, serving_stores(cluster, time)).await;
    let serving = serving.unwrap_or_default();
    let fit = &serving - unfit;
    let targets = if fit.is_empty() { serving } else { fit };
    for _ in 0..PASSES {
        transfer_leaders_to(cluster, store, &targets, |_| true, end, logger).await;
    }
}

/// Transfers the leaders of the `selected` regions to `targets`; returns the stores that lead one of them
/// now.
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
                .buffer_unordered(TRANSFERS_AT_ONCE);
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

/// The other stores that serve.
async fn serving_stores(cluster: &Cluster, time: Duration) -> BTreeSet<u64> {
    let others = cluster.others();
    stream::iter(others)
        .map(|id| async move { serves(cluster, id, time).await.then_some(id) })
        .buffer_unordered(TRANSFERS_AT_ONCE)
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
        // An earlier version, which lives and cannot say more.
        Ok(Err(status)) => status.code() == Code::Unimplemented,
        Err(_) => false,
    }
}

/// The store that leads the region now, if it is another.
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
