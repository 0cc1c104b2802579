//! Sends calls to the leader of region 1. Each call uses the RPC of its row.

use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use strata_control::{Call, CallError, Lookup, Reply, query_response};
use strata_proto::pdpb::pd_client::PdClient;
use strata_proto::pdpb::{
    GetRegionByIdRequest, GetRegionRequest, GetRegionResponse, RegionResponse,
};
use strata_proto::refusal::NEEDS_LEVEL;
use strata_proto::rpc::{Level, Method, Rpc};
use strata_proto::stratapb::VerifyStoreRequest;
use strata_proto::stratapb::strata_client::StrataClient;
use strata_proto::unary::{AnyMessage, Received, UnaryCodec};
use tokio::time::timeout;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::rpc::forwarding::{call_error, forwarding};

/// Maximum size of a response that a node forwards from the leader, in bytes.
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
    // Earlier versions do not serve the QueryRegion stream, so look up each region with a separate
    // call.
    if let Call::QueryRegion(request) = &call {
        let pd = PdClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let found = stream::iter(Vec::from_iter(Lookup::all_of(request)))
            .map(|lookup| look_up(pd.clone(), lookup))
            .buffered(CONCURRENT_LOOKUPS)
            .try_collect();
        let found = found.await.map_err(call_error)?;
        return Ok(Reply::QueryRegion(query_response(
            cluster_id, request, found,
        )));
    }
    type Decode = fn(Received) -> Result<Reply, Status>;
    macro_rules! parts {
        ($($call:ident: $method:ty,)+) => {
            match call {
                $(Call::$call(message) => {
                    (<$method>::RPC, Box::new(message), |reply| reply.decode().map(Reply::$call))
                })+
            }
        };
    }
    let (rpc, message, decode): (&Rpc, AnyMessage, Decode) =
        strata_proto::with_control_calls!(parts);
    let mut client = Grpc::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let ready = client.ready().await;
    ready.map_err(|error| CallError::Unreachable(error.to_string()))?;
    let path = PathAndQuery::from_static(rpc.path);
    let response = client
        .unary(forwarding(message, time), path, UnaryCodec)
        .await;
    let reply = response.and_then(|response| decode(response.into_inner()));
    reply.map_err(|status| failure(rpc, store_id, status))
}

/// Converts the status of a failed call. If the store is too old for the call, says what to do.
fn failure(rpc: &Rpc, store_id: u64, status: Status) -> CallError {
    let advice =
        |level| NEEDS_LEVEL.about("this", format_args!("{level}: upgrade store {store_id}"));
    match (status.code(), rpc.level) {
        (Code::Unimplemented, Level::Needs(level)) => CallError::Invalid(advice(level)),
        (Code::Unimplemented, Level::Since(level)) => CallError::Unsupported(advice(level)),
        _ => call_error(status),
    }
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

#[cfg(test)]
mod tests {
    use strata_proto::rpc::tools;
    use strata_raftstore::{
        ACCESS_LEVEL, MEMBERSHIP_LEVEL, MERGE_LEVEL, RESTORE_LEVEL, USAGE_LEVEL,
    };

    use super::*;

    #[test]
    fn call_that_an_older_store_lacks_names_its_level() {
        let unknown = |rpc| failure(rpc, 3, Status::unimplemented(""));
        let advice = |level| format!("this needs cluster level {level}: upgrade store 3");
        for (rpc, level) in [
            (tools::MovePeer::RPC, MEMBERSHIP_LEVEL),
            (tools::Restore::RPC, RESTORE_LEVEL),
            (tools::MergeRegion::RPC, MERGE_LEVEL),
            (tools::GetAccess::RPC, ACCESS_LEVEL),
        ] {
            assert_eq!(unknown(rpc), CallError::Invalid(advice(level)));
        }
        assert_eq!(
            unknown(tools::Usage::RPC),
            CallError::Unsupported(advice(USAGE_LEVEL))
        );
    }
}
