//! Serves QueryRegion, a stream of lookups with many keys and IDs per request. Go clients use it to
//! find regions.
//!
//! Each request gets one response, in order. Clients wait without a timeout, so the response is
//! sent immediately, even if a region currently has no leader.
//!
//! If another store leads the scheduler, each region is looked up there with a unary call, which
//! all versions support.

use std::cell::RefCell;
use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use strata_proto::metapb::Region;
use strata_proto::pdpb::pd_client::PdClient;
use strata_proto::pdpb::*;
use strata_scheduler::RegionDirectory;
use tokio::time::Instant;
use tokio_stream::Stream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::leader::SchedulerLeader;
use super::locate::{Locator, forwarding};
use super::response;

/// The responses of one stream.
pub(crate) type QueryRegionStream =
    Pin<Box<dyn Stream<Item = Result<QueryRegionResponse, Status>> + Send>>;

/// Maximum number of lookups per request, which is ten times what a Go client sends.
const LOOKUPS_MAX: usize = 100_000;
/// Maximum number of concurrent calls to the leader for one request.
const CONCURRENT_CALLS: usize = 16;
/// Timeout of each call to the leader, which waits this long for a region to elect a leader.
const CALL_TIME: Duration = Duration::from_millis(200);

/// The way in which a lookup identifies a region.
#[derive(Clone, Debug)]
enum Lookup {
    /// The region with this ID.
    Id(u64),
    /// The region that contains this key.
    Key(Bytes),
    /// The region before the one that contains this key.
    Before(Bytes),
}

impl Lookup {
    fn find<'a>(&self, directory: &'a RegionDirectory) -> Option<&'a Region> {
        match self {
            Lookup::Id(id) => directory.by_id(*id),
            Lookup::Key(key) => directory.find(key),
            Lookup::Before(key) => directory.previous(key),
        }
    }
}

/// Serves one stream until the client ends it, a request fails or the node stops.
pub(super) fn serve(
    locator: Arc<Locator>,
    requests: Streaming<QueryRegionRequest>,
) -> QueryRegionStream {
    let mut stopping = locator.stopping();
    let responses = stream::try_unfold((locator, requests), |(locator, mut requests)| async move {
        let Some(request) = requests.message().await? else {
            return Ok(None);
        };
        let response = respond(&locator, request).await?;
        Ok(Some((response, (locator, requests))))
    });
    Box::pin(responses.take_until(async move {
        // An error means that the sender was dropped because the node has stopped.
        let _ = stopping.wait_for(|stopping| *stopping).await;
    }))
}

async fn respond(
    locator: &Locator,
    request: QueryRegionRequest,
) -> Result<QueryRegionResponse, Status> {
    let deadline = Instant::now() + locator.config.forward_time;
    let cluster_id = locator.cluster.wait_for_client_cluster_id(deadline).await?;
    response::check_header(request.header.as_ref(), cluster_id)?;
    let (keys, previous) = (request.keys.len(), request.prev_keys.len());
    let count = keys + previous + request.ids.len();
    if count > LOOKUPS_MAX {
        return Err(Status::resource_exhausted(format!(
            "{count} region lookups exceed the limit of {LOOKUPS_MAX} per request"
        )));
    }
    let lookups: Vec<_> = request
        .keys
        .into_iter()
        .map(Lookup::Key)
        .chain(request.prev_keys.into_iter().map(Lookup::Before))
        .chain(request.ids.into_iter().map(Lookup::Id))
        .collect();
    let found = locator
        .with_leader(
            deadline,
            false,
            |scheduler| std::future::ready(Ok(resolve_locally(&scheduler, &lookups))),
            |_, channel, _| resolve_remotely(channel, lookups.clone()),
        )
        .await?;
    assert_eq!(found.len(), lookups.len(), "one slot for each lookup");
    Ok(response(cluster_id, found, keys, previous))
}

/// Builds the response. `found` is in request order: `keys` lookups by key, then `previous` lookups
/// of the preceding region, then the lookups by ID.
fn response(
    cluster_id: u64,
    found: Vec<Option<RegionResponse>>,
    keys: usize,
    previous: usize,
) -> QueryRegionResponse {
    // A client expects one entry per key, even if no region was found.
    let id_of = |found: &RegionResponse| found.region.as_ref().map_or(0, |region| region.id);
    let mut ids = found.iter().map(|found| found.as_ref().map_or(0, id_of));
    let key_id_map = ids.by_ref().take(keys).collect();
    let prev_key_id_map = ids.take(previous).collect();
    let regions_by_id: HashMap<_, _> = found
        .into_iter()
        .flatten()
        .map(|found| (id_of(&found), found))
        .collect();
    QueryRegionResponse {
        header: response::header(cluster_id),
        key_id_map,
        prev_key_id_map,
        regions_by_id,
    }
}

/// Resolves the lookups locally, against one consistent view of the directory.
fn resolve_locally(scheduler: &SchedulerLeader, lookups: &[Lookup]) -> Vec<Option<RegionResponse>> {
    let exists = RefCell::new(Vec::with_capacity(lookups.len()));
    let found = scheduler.look_up_now(&|directory| {
        let mut exists = exists.borrow_mut();
        exists.clear();
        lookups
            .iter()
            .filter_map(|lookup| {
                let region = lookup.find(directory).cloned();
                exists.push(region.is_some());
                region
            })
            .collect()
    });
    let mut found = found.into_iter().map(|(region, leader)| {
        let report = scheduler.region_report(region.id).unwrap_or_default();
        RegionResponse {
            region: Some(region),
            leader,
            down_peers: report.down_peers,
            pending_peers: report.pending_peers,
        }
    });
    exists
        .into_inner()
        .into_iter()
        .map(|exists| exists.then(|| found.next()).flatten())
        .collect()
}

/// Looks up each region on the store that leads the scheduler.
async fn resolve_remotely(
    channel: Channel,
    lookups: Vec<Lookup>,
) -> Result<Vec<Option<RegionResponse>>, Status> {
    let client = PdClient::new(channel);
    stream::iter(lookups)
        .map(|lookup| resolve_one(client.clone(), lookup))
        .buffered(CONCURRENT_CALLS)
        .try_collect()
        .await
}

async fn resolve_one(
    mut client: PdClient<Channel>,
    lookup: Lookup,
) -> Result<Option<RegionResponse>, Status> {
    let by_key = |region_key| {
        let message = GetRegionRequest {
            region_key,
            ..Default::default()
        };
        forwarding(message, CALL_TIME)
    };
    let response = match lookup {
        Lookup::Key(key) => client.get_region(by_key(key)).await?,
        Lookup::Before(key) => client.get_prev_region(by_key(key)).await?,
        Lookup::Id(region_id) => {
            let message = GetRegionByIdRequest {
                region_id,
                ..Default::default()
            };
            let request = forwarding(message, CALL_TIME);
            client.get_region_by_id(request).await?
        }
    };
    let GetRegionResponse {
        region,
        leader,
        down_peers,
        pending_peers,
        ..
    } = response.into_inner();
    Ok(region.is_some().then_some(RegionResponse {
        region,
        leader,
        down_peers,
        pending_peers,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(id: u64) -> Option<RegionResponse> {
        let region = Region {
            id,
            ..Default::default()
        };
        Some(RegionResponse {
            region: Some(region),
            ..Default::default()
        })
    }

    #[test]
    fn response_maps_each_key_to_a_deduplicated_region() {
        let responses = vec![found(2), None, found(2), None, found(3), found(4), None];
        let result = response(9, responses, 3, 2);
        assert_eq!(result.key_id_map, [2, 0, 2]);
        assert_eq!(result.prev_key_id_map, [0, 3]);
        let mut ids: Vec<_> = result.regions_by_id.keys().copied().collect();
        ids.sort_unstable();
        assert_eq!(ids, [2, 3, 4]);
    }
}
