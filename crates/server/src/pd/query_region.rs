//! Streams of lookups with many keys and ids in each request. Go clients find regions this way.
//!
//! One answer for each request, in order. Clients wait for it without a timeout, so it is sent at once,
//! even if a region has no leader at the moment.
//!
//! If another store leads the scheduler, each region is looked up there with a unary call, which every
//! version of a node serves.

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

/// Answers of one stream.
pub(crate) type QueryRegionStream =
    Pin<Box<dyn Stream<Item = Result<QueryRegionResponse, Status>> + Send>>;

/// Most lookups in a request: ten times as many as a Go client sends.
const LOOK_UPS_MAX: usize = 100_000;
/// Calls to the leader at once for one request.
const CALLS_TOGETHER: usize = 16;
/// Timeout of one of them. The leader waits this long for a region's next leader.
const CALL_TIME: Duration = Duration::from_millis(200);

/// What names a region.
#[derive(Clone, Debug)]
enum LookUp {
    /// Its id.
    Id(u64),
    /// A key that it holds.
    Key(Bytes),
    /// A key that its right neighbour holds.
    Before(Bytes),
}

impl LookUp {
    fn find<'a>(&self, directory: &'a RegionDirectory) -> Option<&'a Region> {
        match self {
            LookUp::Id(id) => directory.by_id(*id),
            LookUp::Key(key) => directory.find(key),
            LookUp::Before(key) => directory.previous(key),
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
        // An error is a sender that is gone: the node has stopped.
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
    let asked = keys + previous + request.ids.len();
    if asked > LOOK_UPS_MAX {
        return Err(Status::resource_exhausted(format!(
            "{asked} region lookups exceed the limit of {LOOK_UPS_MAX} per request"
        )));
    }
    let look_ups: Vec<_> = request
        .keys
        .into_iter()
        .map(LookUp::Key)
        .chain(request.prev_keys.into_iter().map(LookUp::Before))
        .chain(request.ids.into_iter().map(LookUp::Id))
        .collect();
    let found = locator
        .with_leader(
            deadline,
            false,
            |leadership| std::future::ready(Ok(known(&leadership, &look_ups))),
            |_, channel, _| ask(channel, look_ups.clone()),
        )
        .await?;
    assert_eq!(found.len(), look_ups.len(), "one slot for each lookup");
    Ok(response(cluster_id, found, keys, previous))
}

/// The answer for regions in the order of the request: first those of `keys` keys, then those
/// before `previous` keys, then those that were named by their ids.
fn response(
    cluster_id: u64,
    found: Vec<Option<RegionResponse>>,
    keys: usize,
    previous: usize,
) -> QueryRegionResponse {
    // A client reads one entry for each key, whatever was found.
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

/// Regions as this store knows them, in one view of the directory.
fn known(leadership: &SchedulerLeader, look_ups: &[LookUp]) -> Vec<Option<RegionResponse>> {
    let exists = RefCell::new(Vec::with_capacity(look_ups.len()));
    let found = leadership.look_up_now(&|directory| {
        let mut exists = exists.borrow_mut();
        exists.clear();
        look_ups
            .iter()
            .filter_map(|look_up| {
                let region = look_up.find(directory).cloned();
                exists.push(region.is_some());
                region
            })
            .collect()
    });
    let mut found = found.into_iter().map(|(region, leader)| {
        let report = leadership.region_report(region.id).unwrap_or_default();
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

/// Asks the store that leads the scheduler for each region.
async fn ask(
    channel: Channel,
    look_ups: Vec<LookUp>,
) -> Result<Vec<Option<RegionResponse>>, Status> {
    let client = PdClient::new(channel);
    stream::iter(look_ups)
        .map(|look_up| ask_for_one(client.clone(), look_up))
        .buffered(CALLS_TOGETHER)
        .try_collect()
        .await
}

async fn ask_for_one(
    mut client: PdClient<Channel>,
    look_up: LookUp,
) -> Result<Option<RegionResponse>, Status> {
    let by_key = |region_key| {
        let message = GetRegionRequest {
            region_key,
            ..Default::default()
        };
        forwarding(message, CALL_TIME)
    };
    let response = match look_up {
        LookUp::Key(key) => client.get_region(by_key(key)).await?,
        LookUp::Before(key) => client.get_prev_region(by_key(key)).await?,
        LookUp::Id(region_id) => {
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
    fn each_key_has_its_place_and_each_region_comes_once() {
        let responses = vec![found(2), None, found(2), None, found(3), found(4), None];
        let result = response(9, responses, 3, 2);
        assert_eq!(result.key_id_map, [2, 0, 2]);
        assert_eq!(result.prev_key_id_map, [0, 3]);
        let mut ids: Vec<_> = result.regions_by_id.keys().copied().collect();
        ids.sort_unstable();
        assert_eq!(ids, [2, 3, 4]);
    }
}
