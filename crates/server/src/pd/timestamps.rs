//! Timestamp streams, which only the leader of region 1 serves.
//!
//! Each request gets exactly one response, in order and with the requested number of timestamps.
//! Requests that are pending at the same time share one [`TimestampRound`], which decides how to
//! serve them. A stream is closed as soon as this store loses the leadership, because its client
//! would otherwise wait for a response forever.

use std::sync::Arc;

use futures::StreamExt;
use slog::{Logger, debug};
use strata_control::{CallError, Control, Leader, response};
use strata_proto::pdpb::{TsoRequest, TsoResponse};
use strata_scheduler::{OracleError, TimestampRound};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::BoxStream;
use tonic::{Status, Streaming};

use super::header::check_header;
use crate::rpc::forwarding::status;

/// The responses of one stream.
pub(crate) type TsoStream = BoxStream<TsoResponse>;
type ResponseSender = mpsc::Sender<Result<TsoResponse, Status>>;

/// Maximum number of requests that share one check of the leadership.
const REQUESTS_PER_ROUND: usize = 256;
/// Number of responses that are buffered for a slow client. When the buffer is full, the node stops
/// reading that client's requests.
const RESPONSES_WAITING: usize = 64;

/// Serves one stream until it ends or leadership is lost.
pub(super) fn serve(
    control: Arc<Control>,
    leader: Arc<Leader>,
    requests: Streaming<TsoRequest>,
    ends_at: Option<Instant>,
    logger: Logger,
) -> TsoStream {
    let (term, cluster_id) = (leader.term, control.cluster().client_cluster_id());
    stream(
        |responses| async move {
            respond_to_all(&leader, cluster_id, requests, &responses)
                .await
                .err()
        },
        async move { control.wait_for_other_term(Some(term)).await },
        ends_at,
        logger,
    )
}

/// Forwards the leader's responses until it closes the stream or `lost` completes.
pub(super) fn forward(
    mut from_leader: Streaming<TsoResponse>,
    lost: impl Future<Output = ()> + Send + 'static,
    ends_at: Option<Instant>,
    logger: Logger,
) -> TsoStream {
    stream(
        |responses| async move {
            loop {
                match from_leader.message().await {
                    Ok(Some(response)) => responses.send(Ok(response)).await.ok()?,
                    Ok(None) => return None,
                    Err(status) => return Some(status),
                }
            }
        },
        lost,
        ends_at,
        logger,
    )
}

/// Returns a stream of the responses that `respond` sends. The stream ends when `respond` returns,
/// when `lost` completes, or when the deadline passes. `respond` returns an error status, or `None`
/// on success.
fn stream<F>(
    respond: impl FnOnce(ResponseSender) -> F,
    lost: impl Future<Output = ()> + Send + 'static,
    ends_at: Option<Instant>,
    logger: Logger,
) -> TsoStream
where
    F: Future<Output = Option<Status>> + Send + 'static,
{
    let (responses, stream) = mpsc::channel(RESPONSES_WAITING);
    let responding = respond(responses.clone());
    tokio::spawn(async move {
        let status = tokio::select! {
            status = responding => status,
            () = lost => Some(not_leading()),
            () = time_up(ends_at) => Some(Status::unavailable("no timestamp in time; try again")),
            () = responses.closed() => None,
        };
        if let Some(status) = status {
            debug!(logger, "timestamp stream ended"; "reason" => status.message());
            let _ = responses.send(Err(status)).await;
        }
    });
    Box::pin(ReceiverStream::new(stream))
}

/// Waits until the caller's deadline, or forever if there is none.
async fn time_up(ends_at: Option<Instant>) {
    match ends_at {
        Some(ends_at) => sleep_until(ends_at).await,
        None => std::future::pending().await,
    }
}

pub(super) fn not_leading() -> Status {
    status(CallError::NotLeader(None))
}

/// Responds to each request on the stream, until the client ends the stream or something fails.
async fn respond_to_all(
    leader: &Leader,
    cluster_id: u64,
    requests: impl Stream<Item = Result<TsoRequest, Status>> + Unpin,
    responses: &ResponseSender,
) -> Result<(), Status> {
    let mut batches = requests.ready_chunks(REQUESTS_PER_ROUND);
    while let Some(requests) = batches.next().await {
        let mut round = TimestampRound::default();
        for request in requests {
            let request = request?;
            check_header(request.header, cluster_id)?;
            let timestamp = match leader.timestamps(&mut round, request.count).await {
                Ok(timestamp) => timestamp,
                Err(OracleError::NotLeading) => return Err(not_leading()),
                Err(error) => return Err(Status::invalid_argument(error.to_string())),
            };
            let response = TsoResponse {
                header: response::header(cluster_id),
                count: request.count,
                timestamp: Some(timestamp),
            };
            if responses.send(Ok(response)).await.is_err() {
                return Ok(());
            }
        }
    }
    Ok(())
}
