//! Sends calls to the leader of region 1. Each call uses an RPC that all StrataKV versions support.

use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use strata_control::{Call, CallError, Lookup, Reply, query_response};
use strata_proto::pdpb::pd_client::PdClient;
use strata_proto::pdpb::{
    GetRegionByIdRequest, GetRegionRequest, GetRegionResponse, RegionResponse,
};
use strata_proto::stratapb::VerifyStoreRequest;
use strata_proto::stratapb::store_transport_client::StoreTransportClient;
use strata_proto::stratapb::strata_client::StrataClient;
use strata_raftstore::{ACCESS_LEVEL, MEMBERSHIP_LEVEL, MERGE_LEVEL};
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::rpc::forwarding::{call_error, forwarding};

/// Maximum size of a PD response that a node forwards from the leader, in bytes.
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// Maximum number of concurrent lookups for one QueryRegion request.
const CONCURRENT_LOOKUPS: usize = 16;
/// Timeout of each lookup in a QueryRegion request. If the region has no leader, the scheduler
/// waits this long for an election.
const LOOKUP_TIME: Duration = Duration::from_millis(200);
/// How long a store may take to verify one file.
const VERIFY_FILE_TIME: Duration = Duration::from_secs(300);

/// Sends a call to a store. `cluster_id` is the ID that clients see.
pub(super) async fn send(
    channel: Channel,
    (store_id, cluster_id): (u64, u64),
    call: Call,
    time: Duration,
) -> Result<Reply, CallError> {
    let needs_membership = matches!(
        call,
        Call::Join(_)
            | Call::ChangeCluster(_)
            | Call::Scheduling(_)
            | Call::MovePeer(_)
            | Call::Restore(_)
    );
    let is_merge = matches!(call, Call::MergeRegion(_));
    let is_access = matches!(call, Call::ChangeAccess(_) | Call::GetAccess(_));
    let failed = |status: Status| match status.code() {
        Code::Unimplemented if is_merge => CallError::Invalid(format!(
            "merges need cluster level {MERGE_LEVEL}: upgrade store {store_id}"
        )),
        Code::Unimplemented if is_access => CallError::Invalid(format!(
            "users and keyspaces need cluster level {ACCESS_LEVEL}: upgrade store {store_id}"
        )),
        Code::Unimplemented if needs_membership => CallError::Invalid(format!(
            "this needs cluster level {MEMBERSHIP_LEVEL}: upgrade store {store_id}"
        )),
        _ => call_error(status),
    };
    let pd = || PdClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let stores = || StoreTransportClient::new(channel.clone());
    let tools = || StrataClient::new(channel.clone());
    macro_rules! send {
        ($($call:ident => $client:ident.$method:ident,)+) => {
            match call {
                $(Call::$call(message) => {
                    let response = $client().$method(forwarding(message, time)).await;
                    Reply::$call(response.map_err(failed)?.into_inner())
                })+
                // Earlier versions do not serve the QueryRegion stream, so look up each region with
                // a separate call.
                Call::QueryRegion(request) => {
                    let found = stream::iter(Vec::from_iter(Lookup::all_of(&request)))
                        .map(|lookup| look_up(pd(), lookup))
                        .buffered(CONCURRENT_LOOKUPS)
                        .try_collect();
                    let found = found.await.map_err(failed)?;
                    Reply::QueryRegion(query_response(cluster_id, &request, found))
                }
            }
        };
    }
    Ok(send! {
        Report => stores.report_regions,
        Coordinate => stores.coordinate,
        Join => stores.join,
        ReplaceStore => stores.replace_store,
        Status => tools.status,
        ForgetStore => tools.forget_store,
        ChangeCluster => tools.change_cluster,
        SetApiV1 => tools.set_api_v1,
        Scheduling => tools.scheduling,
        MovePeer => tools.move_peer,
        MergeRegion => tools.merge_region,
        Restore => tools.restore,
        ReportBackup => tools.report_backup,
        Erasures => tools.erasures,
        ChangeAccess => tools.change_access,
        GetAccess => tools.get_access,
        SyncAccess => stores.sync_access,
        VerifyRegion => tools.verify_region,
        ChecksumReplica => stores.checksum_replica,
        Usage => tools.usage,
        MeasureUsage => stores.measure_usage,
        AllocId => pd.alloc_id,
        GetStore => pd.get_store,
        GetAllStores => pd.get_all_stores,
        GetRegion => pd.get_region,
        GetPrevRegion => pd.get_prev_region,
        GetRegionById => pd.get_region_by_id,
        ScanRegions => pd.scan_regions,
        SplitRegions => pd.split_regions,
        SplitAndScatterRegions => pd.split_and_scatter_regions,
        ScatterRegion => pd.scatter_region,
        GetOperator => pd.get_operator,
        GetGcSafePoint => pd.get_gc_safe_point,
        UpdateGcSafePoint => pd.update_gc_safe_point,
        UpdateServiceGcSafePoint => pd.update_service_gc_safe_point,
        GetGcState => pd.get_gc_state,
        AdvanceSafePoint => pd.advance_txn_safe_point,
    })
}

/// Asks a store to verify its files, and returns the damage that it has found.
pub(super) async fn verify(channel: Channel, store_id: u64) -> Result<Option<String>, CallError> {
    let silent = |_| CallError::Unreachable("no response".to_owned());
    let mut client = StrataClient::new(channel);
    let opened = client.verify_store(VerifyStoreRequest { store_id });
    let opened = timeout(VERIFY_FILE_TIME, opened).await.map_err(silent)?;
    let mut stream = opened.map_err(call_error)?.into_inner();
    loop {
        let next = timeout(VERIFY_FILE_TIME, stream.message()).await;
        match next.map_err(silent)?.map_err(call_error)? {
            Some(last) if last.is_done => {
                return Ok(Some(last.damage).filter(|damage| !damage.is_empty()));
            }
            Some(_) => {}
            None => return Err(CallError::Unreachable("the store stopped".to_owned())),
        }
    }
}

async fn look_up(
    mut client: PdClient<Channel>,
    lookup: Lookup,
) -> Result<Option<RegionResponse>, Status> {
    let by_key = |region_key| {
        let message = GetRegionRequest {
            region_key,
            ..Default::default()
        };
        forwarding(message, LOOKUP_TIME)
    };
    let response = match lookup {
        Lookup::Key(key) => client.get_region(by_key(key)).await?,
        Lookup::Before(key) => client.get_prev_region(by_key(key)).await?,
        Lookup::Id(region_id) => {
            let message = GetRegionByIdRequest {
                region_id,
                ..Default::default()
            };
            let request = forwarding(message, LOOKUP_TIME);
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
