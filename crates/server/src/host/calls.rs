//! Sends calls to the leader of region 1. Each call uses the RPC of its row. On the wire, a stream
//! with one request and one response looks like a unary call, so it is sent as one.

use std::time::Duration;

use strata_control::{Call, CallError, Reply};
use strata_proto::rpc::{Method, Rpc};
use strata_proto::stratapb::VerifyStoreRequest;
use strata_proto::stratapb::strata_client::StrataClient;
use strata_proto::unary::{AnyMessage, Received, UnaryCodec};
use tokio::time::timeout;
use tonic::Status;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;

use crate::rpc::forwarding::{call_error, forwarding};

/// Maximum size of a response that a node forwards from the leader, in bytes.
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// How long a store may take to verify one file.
const VERIFY_FILE_TIME: Duration = Duration::from_secs(300);

/// Sends a call to a store.
pub(super) async fn send(channel: Channel, call: Call, time: Duration) -> Result<Reply, CallError> {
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
    reply.map_err(call_error)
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
