//! Streams of timestamps, answered by the leader of region 1 alone.
//!
//! Each request gets exactly one response, in order, with its own count. Requests that wait together form one
//! [`TimestampRound`], which decides. A stream ends as soon as leadership is lost, because clients wait for a
//! response without a timeout.

use std::pin::Pin;
use std::sync::Arc;

use futures::StreamExt;
use slog::{Logger, debug};
use strata_proto::pdpb::{Timestamp, TsoRequest, TsoResponse};
use strata_raftstore::RequestBody;
use strata_scheduler::{OracleError, TimestampRound, TimestampStep};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::leader::{SchedulerLeader, WRITE_TIME};
use super::locate::{Locator, not_leading};
use super::response;
use crate::rpc::store_call::{call, system_request};

/// Answers of one stream.
pub(crate) type TsoStream = Pin<Box<dyn Stream<Item = Result<TsoResponse, Status>> + Send>>;
type ResponseSender = mpsc::Sender<Result<TsoResponse, Status>>;

/// Requests that share one check of the lease.
const REQUESTS_TOGETHER: usize = 256;
/// Answers that wait for a slow client before its requests are no longer read.
const RESPONSES_WAITING: usize = 64;

/// Serves one stream until it ends or leadership is lost.
pub(super) fn serve(
    locator: Arc<Locator>,
    leadership: Arc<SchedulerLeader>,
    requests: Streaming<TsoRequest>,
    ends_at: Option<Instant>,
    logger: Logger,
) -> TsoStream {
    let held = leadership.clone();
    stream(
        |responses| async move { answer_all(&held, requests, &responses).await },
        async move { lead_lost(&locator, &leadership).await },
        ends_at,
        logger,
    )
}

/// Forwards the answers of the leader until it ends the stream or this node stops.
pub(super) fn pass_on(
    locator: &Locator,
    mut from_leader: Streaming<TsoResponse>,
    ends_at: Option<Instant>,
    logger: Logger,
) -> TsoStream {
    let mut stopping = locator.stopping();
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
        async move {
            // The sender is gone: the node has stopped.
            let _ = stopping.wait_for(|stopping| *stopping).await;
        },
        ends_at,
        logger,
    )
}

/// A stream that `response` fills until it returns (`None`: all requests are answered), `lost` completes or
/// the time is up.
fn stream<F>(
    response: impl FnOnce(ResponseSender) -> F,
    lost: impl Future<Output = ()> + Send + 'static,
    ends_at: Option<Instant>,
    logger: Logger,
) -> TsoStream
where
    F: Future<Output = Option<Status>> + Send + 'static,
{
    let (responses, stream) = mpsc::channel(RESPONSES_WAITING);
    let answering = response(responses.clone());
    tokio::spawn(async move {
        let status = tokio::select! {
            status = answering => status,
            () = lost => Some(not_leading(None)),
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

/// Returns at the caller's deadline; never if there is none.
async fn time_up(ends_at: Option<Instant>) {
    match ends_at {
        Some(ends_at) => sleep_until(ends_at).await,
        None => std::future::pending().await,
    }
}

/// Returns when the term of this leadership is over.
async fn lead_lost(locator: &Locator, leadership: &SchedulerLeader) {
    let mut changes = locator.leading_changes();
    loop {
        let same = changes
            .borrow_and_update()
            .as_ref()
            .is_some_and(|held| held.term == leadership.term);
        if !same || changes.changed().await.is_err() {
            return;
        }
    }
}

/// Responds until the client ends the stream (`None`) or something fails.
async fn answer_all(
    leadership: &SchedulerLeader,
    requests: impl Stream<Item = Result<TsoRequest, Status>> + Unpin,
    responses: &ResponseSender,
) -> Option<Status> {
    let cluster_id = leadership.cluster.client_cluster_id();
    let mut together = requests.ready_chunks(REQUESTS_TOGETHER);
    while let Some(requests) = together.next().await {
        let mut round = TimestampRound::default();
        for request in requests {
            let request = match request {
                Ok(request) => request,
                Err(status) => return Some(status),
            };
            if let Err(status) = response::check_header(request.header.as_ref(), cluster_id) {
                return Some(status);
            }
            let timestamp = match grant(leadership, &mut round, request.count).await {
                Ok(timestamp) => timestamp,
                Err(OracleError::NotLeading) => return Some(not_leading(None)),
                Err(error) => return Some(Status::invalid_argument(error.to_string())),
            };
            let response = TsoResponse {
                header: response::header(cluster_id),
                count: request.count,
                timestamp: Some(timestamp),
            };
            if responses.send(Ok(response)).await.is_err() {
                return None;
            }
        }
    }
    None
}

/// Executes the steps of one request.
pub(super) async fn grant(
    leadership: &SchedulerLeader,
    round: &mut TimestampRound,
    count: u32,
) -> Result<Timestamp, OracleError> {
    let (store, oracle) = (&leadership.store, &leadership.oracle);
    let mut turn = None;
    loop {
        let step = round.step(&mut oracle.lock(), count, leadership.clocks())?;
        let (body, time) = match step {
            TimestampStep::Respond(timestamp) => return Ok(timestamp),
            // Another stream may be writing a mark that covers this request, too.
            TimestampStep::Call(RequestBody::SystemWrite(_)) if turn.is_none() => {
                turn = Some(leadership.reserving.lock().await);
                continue;
            }
            TimestampStep::Call(body @ RequestBody::SystemWrite(_)) => (body, WRITE_TIME),
            TimestampStep::Call(body) => (body, leadership.config.forward_time),
        };
        let response = call(store, system_request(store, body, time)).await.ok();
        let term = leadership.present_term();
        round.on_response(&mut oracle.lock(), response, term)?;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use strata_proto::pdpb::RequestHeader;
    use strata_proto::raft_serverpb::RaftMessage;
    use strata_raftstore::{Dependencies, Store, StoreOptions, Transport};
    use strata_scheduler::{SYSTEM_REGION_ID, SchedulerMachine, SystemState};
    use strata_storage::MemEngine;
    use strata_storage::bootstrap::{ClusterSpec, write_bootstrap};
    use strata_storage::snapshot::{MemFiles, SnapshotManager};

    use super::super::reporter::ReportQueue;
    use super::*;
    use crate::cluster::Cluster;
    use crate::config::Config;
    use crate::rpc::store_call::read_system;

    struct Nowhere;

    impl Transport for Nowhere {
        fn send(&self, _: u64, _: Vec<RaftMessage>) {}
        fn send_snapshot(&self, _: u64, _: RaftMessage) {}
    }

    /// A store that leads region 1, and a leadership that began so many terms ago.
    async fn leading(terms_ago: u64) -> (Store, SchedulerLeader) {
        let logger = Logger::root(slog::Discard, slog::o!());
        let spec = ClusterSpec::new(&[1], "test", 6, 1).unwrap();
        let engines = MemEngine::new_pair();
        write_bootstrap(&engines, &spec.ident(1, 7), &spec.layout()).unwrap();
        let snapshots = SnapshotManager::open(MemFiles::new(), u64::MAX).unwrap();
        let dependencies = Dependencies {
            transport: Arc::new(Nowhere),
            reports: ReportQueue::new(Arc::default()),
            system: Arc::new(SchedulerMachine::new(spec.layout())),
            logger: logger.clone(),
            runtime: tokio::runtime::Handle::current(),
        };
        let options = StoreOptions {
            park_time: Duration::from_secs(60),
            ..StoreOptions::default()
        };
        let store = Store::start(1, options, engines, snapshots, dependencies).unwrap();
        let handle = store.handle();
        while handle.leader_of(SYSTEM_REGION_ID).is_none() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let view = read_system(&handle, Duration::from_secs(60)).await.unwrap();
        let mut config = Config::default();
        config.scheduler.forward_time = Duration::from_secs(10);
        config.scheduler.timestamp_window = Duration::from_secs(60);
        let addresses = BTreeMap::from([(1, "a:1".to_owned())]);
        let cluster = Arc::new(Cluster::new(9, 1, 7, 0, addresses, &config));
        let term = handle.region_state(SYSTEM_REGION_ID).unwrap().term - terms_ago;
        let system = SystemState::load(&*view, &spec.layout()).unwrap();
        let leadership = SchedulerLeader::new(
            term,
            handle,
            cluster,
            (
                config.scheduler,
                strata_txn::GcOptions {
                    life_time: std::time::Duration::MAX,
                },
            ),
            logger,
            system,
        );
        (store, leadership)
    }

    async fn stop(store: Store) {
        tokio::task::spawn_blocking(move || store.shutdown())
            .await
            .unwrap();
    }

    /// A stream lives longer than a lease: each request needs one that is known to hold after it came.
    #[tokio::test]
    async fn the_lease_is_checked_for_requests_that_come_later() {
        let request = || {
            Ok(TsoRequest {
                header: Some(RequestHeader {
                    cluster_id: 9,
                    ..RequestHeader::default()
                }),
                count: 1,
                ..TsoRequest::default()
            })
        };
        let (store, leadership) = leading(0).await;
        let (requests, stream) = mpsc::channel(4);
        let (responses, mut answered) = mpsc::channel(4);
        let answering = answer_all(&leadership, ReceiverStream::new(stream), &responses);
        let metrics = leadership.store.metrics();
        let reads = || metrics.reads_lease.get() + metrics.reads_index.get();
        let asking = async {
            for _ in 0..3 {
                let before = reads();
                requests.send(request()).await.unwrap();
                answered.recv().await.unwrap().unwrap();
                assert!(reads() > before, "a timestamp without a read of region 1");
            }
            drop(requests);
        };
        let (failure, ()) = tokio::join!(answering, asking);
        assert!(failure.is_none(), "{failure:?}");
        stop(store).await;
    }

    #[tokio::test]
    async fn a_lead_of_an_earlier_term_gives_out_nothing() {
        let (store, leadership) = leading(1).await;
        let granted = grant(&leadership, &mut TimestampRound::default(), 1).await;
        assert_eq!(granted, Err(OracleError::NotLeading));
        stop(store).await;
    }
}
