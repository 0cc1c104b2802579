//! Timestamp streams, which only the leader of region 1 serves.
//!
//! Each request gets exactly one response, in order and with the requested count. Requests that are
//! pending together share one [`TimestampRound`], which decides how to serve them. A stream is
//! closed as soon as leadership is lost, because clients wait for a response without a timeout.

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

/// The responses of one stream.
pub(crate) type TsoStream = Pin<Box<dyn Stream<Item = Result<TsoResponse, Status>> + Send>>;
type ResponseSender = mpsc::Sender<Result<TsoResponse, Status>>;

/// Maximum number of requests that share one lease check.
const REQUESTS_PER_ROUND: usize = 256;
/// Number of responses buffered for a slow client before reading its requests is paused.
const RESPONSES_WAITING: usize = 64;

/// Serves one stream until it ends or leadership is lost.
pub(super) fn serve(
    locator: Arc<Locator>,
    scheduler: Arc<SchedulerLeader>,
    requests: Streaming<TsoRequest>,
    ends_at: Option<Instant>,
    logger: Logger,
) -> TsoStream {
    let held = scheduler.clone();
    stream(
        |responses| async move { respond_to_all(&held, requests, &responses).await },
        async move { leadership_lost(&locator, &scheduler).await },
        ends_at,
        logger,
    )
}

/// Forwards the leader's responses until it closes the stream or this node stops.
pub(super) fn forward(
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
            // An error means that the sender was dropped because the node has stopped.
            let _ = stopping.wait_for(|stopping| *stopping).await;
        },
        ends_at,
        logger,
    )
}

/// Returns a stream that `respond` fills. The stream ends when `respond` returns (`None` on
/// success), `lost` completes, or the deadline passes.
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

/// Waits until the caller's deadline, or forever if there is none.
async fn time_up(ends_at: Option<Instant>) {
    match ends_at {
        Some(ends_at) => sleep_until(ends_at).await,
        None => std::future::pending().await,
    }
}

/// Waits until this leader's term has ended.
async fn leadership_lost(locator: &Locator, scheduler: &SchedulerLeader) {
    let mut changes = locator.leading_changes();
    loop {
        let same = changes
            .borrow_and_update()
            .as_ref()
            .is_some_and(|held| held.term == scheduler.term);
        if !same || changes.changed().await.is_err() {
            return;
        }
    }
}

/// Responds until the client ends the stream (`None`) or something fails.
async fn respond_to_all(
    scheduler: &SchedulerLeader,
    requests: impl Stream<Item = Result<TsoRequest, Status>> + Unpin,
    responses: &ResponseSender,
) -> Option<Status> {
    let cluster_id = scheduler.cluster.client_cluster_id();
    let mut batches = requests.ready_chunks(REQUESTS_PER_ROUND);
    while let Some(requests) = batches.next().await {
        let mut round = TimestampRound::default();
        for request in requests {
            let request = match request {
                Ok(request) => request,
                Err(status) => return Some(status),
            };
            if let Err(status) = response::check_header(request.header.as_ref(), cluster_id) {
                return Some(status);
            }
            let timestamp = match grant(scheduler, &mut round, request.count).await {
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

/// Allocates `count` timestamps for one request, running the store calls that `round` needs.
pub(super) async fn grant(
    scheduler: &SchedulerLeader,
    round: &mut TimestampRound,
    count: u32,
) -> Result<Timestamp, OracleError> {
    let (store, oracle) = (&scheduler.store, &scheduler.oracle);
    let mut turn = None;
    loop {
        let step = round.step(&mut oracle.lock(), count, scheduler.clocks())?;
        let (body, time) = match step {
            TimestampStep::Respond(timestamp) => return Ok(timestamp),
            // Take the lock and then check again, because another stream may be reserving
            // timestamps that cover this request too.
            TimestampStep::Call(RequestBody::SystemWrite(_)) if turn.is_none() => {
                turn = Some(scheduler.reserving.lock().await);
                continue;
            }
            TimestampStep::Call(body @ RequestBody::SystemWrite(_)) => (body, WRITE_TIME),
            TimestampStep::Call(body) => (body, scheduler.config.forward_time),
        };
        let response = call(store, system_request(store, body, time)).await.ok();
        let term = scheduler.current_term();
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

    /// Starts a store that leads region 1, with a `SchedulerLeader` from `terms_ago` terms earlier.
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
        let scheduler = SchedulerLeader::new(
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
        (store, scheduler)
    }

    async fn stop(store: Store) {
        tokio::task::spawn_blocking(move || store.shutdown())
            .await
            .unwrap();
    }

    /// A stream outlives a lease, so the lease must be checked after each request arrives.
    #[tokio::test]
    async fn lease_is_checked_for_every_request_of_a_stream() {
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
        let (store, scheduler) = leading(0).await;
        let (requests, stream) = mpsc::channel(4);
        let (responses, mut received) = mpsc::channel(4);
        let responding = respond_to_all(&scheduler, ReceiverStream::new(stream), &responses);
        let metrics = scheduler.store.metrics();
        let reads = || metrics.reads_lease.get() + metrics.reads_index.get();
        let requesting = async {
            for _ in 0..3 {
                let before = reads();
                requests.send(request()).await.unwrap();
                received.recv().await.unwrap().unwrap();
                assert!(reads() > before, "a timestamp without a read of region 1");
            }
            drop(requests);
        };
        let (failure, ()) = tokio::join!(responding, requesting);
        assert!(failure.is_none(), "{failure:?}");
        stop(store).await;
    }

    #[tokio::test]
    async fn leader_of_an_earlier_term_grants_no_timestamps() {
        let (store, scheduler) = leading(1).await;
        let granted = grant(&scheduler, &mut TimestampRound::default(), 1).await;
        assert_eq!(granted, Err(OracleError::NotLeading));
        stop(store).await;
    }
}
