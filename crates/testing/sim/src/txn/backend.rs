//! Wraps the production [`Backend`]. It shows calls to the checkers, shortens and duplicates some,
//! and has a countdown that stops the client at a chosen call, as if it had crashed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::channel::oneshot;
use futures::future::{BoxFuture, join};
use parking_lot::Mutex;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use strata_client::internal::backend::{Backend, Failure, Position, Request, Response};
use strata_client::internal::simulation::txn_backend;
use strata_client::txn::ApiVersion;
use strata_client::{Options, Route};
use strata_proto::stratapb::{
    ChangesRequest, ChangesResponse, ErasRequest, ErasResponse, ErasureList, HistoryRequest,
    HistoryResponse, SurveyRequest, SurveyResponse,
};
use strata_txn::Call;

use super::host::serve;
use super::transport::Transport;
use super::{Journal, TikvBehaviors, TxnCounters, prefixed};
use crate::cluster::Cluster;
use crate::tasks::Port;
use crate::tasks::rpc::{Callee, call};
use crate::world::network::between;

/// Timeout of one request.
pub(super) const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(800);
/// Timeout of a request with a short deadline.
const SHORT_TIMEOUT: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(60));
/// Time from the end of a call to the arrival of its duplicate.
const DUPLICATE_DELAY: (Duration, Duration) = (Duration::ZERO, Duration::from_millis(1500));

/// The backend of one client process.
pub(super) struct SimBackend {
    pub port: Port,
    pub journal: Arc<Mutex<Journal>>,
    pub api: ApiVersion,
    /// All keys of the client's key space, sorted. Each key includes the prefix that the client
    /// adds before sending it to a store.
    pub keys: Vec<Bytes>,
    pub behaviors: TikvBehaviors,
    /// The keys that pessimistic transactions write without a lock, by start timestamp.
    pub unlocked: Mutex<BTreeSet<(u64, Bytes)>>,
    pub rng: Mutex<ChaCha8Rng>,
    /// Whether requests are unary or streamed. Half of the processes use a stream.
    form: Call,
    production: Box<dyn Backend>,
    /// The countdown until the client is stopped: the number of remaining calls, and a sender that
    /// is dropped when that number reaches zero.
    countdown: Mutex<Option<(u32, oneshot::Sender<()>)>>,
}

/// Selects the counter to increment when a client is stopped, depending on the kind of call.
type Stopped = fn(&mut TxnCounters) -> &mut u64;

impl SimBackend {
    pub(super) fn new(cluster: &Cluster, port: Port, api: ApiVersion, options: Options) -> Self {
        let txn = cluster.txn();
        let mut rng = ChaCha8Rng::seed_from_u64(options.seed);
        let form = if options.seed & 1 == 0 {
            Call::Unary
        } else {
            Call::Streamed
        };
        let transport = Transport {
            port: port.clone(),
            form,
        };
        let production = txn_backend(transport.into_scheduler(cluster, options, &mut rng));
        SimBackend {
            port,
            journal: txn.journal.clone(),
            api,
            keys: txn.keys.iter().map(|key| prefixed(api, key)).collect(),
            behaviors: txn.settings.tikv,
            unlocked: Mutex::default(),
            rng: Mutex::new(rng),
            form,
            production,
            countdown: Mutex::default(),
        }
    }

    /// Starts a countdown that expires after `calls` calls. The returned receiver completes while
    /// the last of these calls is in flight, or just after it has ended. In both cases, the
    /// receiver completes before the client sees the call's result.
    pub(super) fn start_countdown(&self, calls: u32) -> oneshot::Receiver<()> {
        let (countdown, expired) = oneshot::channel();
        *self.countdown.lock() = Some((calls, countdown));
        expired
    }

    async fn step<T>(&self, stopped: Stopped, call: impl Future<Output = T>) -> T {
        let countdown = self.countdown.lock().take_if(|(calls, countdown)| {
            *calls = calls.saturating_sub(1);
            *calls == 0 && !countdown.is_canceled()
        });
        let Some(countdown) = countdown else {
            return call.await;
        };
        let stop = async {
            *stopped(&mut self.journal.lock().counters) += 1;
            drop(countdown);
            // Yield, so that the task that waits for the countdown runs before this task continues.
            self.port.ask(|_| ()).await;
        };
        if self.rng.lock().random() {
            return join(call, stop).await.0;
        }
        let result = call.await;
        stop.await;
        result
    }

    fn draw(&self, permille: impl Fn(&Journal) -> u32) -> bool {
        let journal = self.journal.lock();
        !journal.is_stopping && self.rng.lock().random_ratio(permille(&journal), 1000)
    }

    /// Sends a request unchanged. If the countdown expires, the client is stopped during or after
    /// this call.
    pub(super) async fn deliver(
        &self,
        route: &Arc<Route>,
        request: Request,
        timeout: Duration,
    ) -> Result<Response, Failure> {
        let stopped: Stopped = match request {
            Request::PessimisticLock(_) => |counters| &mut counters.stopped_at_lock,
            Request::Prewrite(_) => |counters| &mut counters.stopped_at_prewrite,
            Request::Commit(_) => |counters| &mut counters.stopped_at_commit,
            Request::CheckTxnStatus(_)
            | Request::CheckSecondaryLocks(_)
            | Request::ResolveLock(_) => |counters| &mut counters.stopped_while_resolving,
            _ => |counters| &mut counters.stopped_elsewhere,
        };
        let attempt = self.attempt(route, request, timeout);
        let response = self.step(stopped, attempt).await?;
        self.journal.lock().counters.add_response(&response);
        Ok(response)
    }

    async fn attempt(
        &self,
        route: &Arc<Route>,
        request: Request,
        mut timeout: Duration,
    ) -> Result<Response, Failure> {
        if self.draw(|journal| journal.short_deadlines_permille) {
            timeout = timeout.min(between(&mut self.rng.lock(), SHORT_TIMEOUT));
        }
        let store = route.leader.store_id;
        let duplicate = self.draw(|journal| journal.duplicated_permille);
        let duplicate = duplicate.then(|| request.clone());
        let result = self.production.send(route.clone(), request, timeout).await;
        if let Some(request) = duplicate.filter(|_| may_be_repeated(&result)) {
            self.send_duplicate(store, request);
        }
        result
    }

    fn send_duplicate(&self, store: u64, request: Request) {
        self.journal.lock().counters.duplicated_requests += 1;
        let delay = between(&mut self.rng.lock(), DUPLICATE_DELAY);
        let (port, form) = (self.port.clone(), self.form);
        self.port.spawn(Box::pin(async move {
            port.sleep(delay).await;
            let _ = call(
                &port,
                Callee::Store(store),
                ATTEMPT_TIMEOUT,
                serve(form, true, request),
            )
            .await;
        }));
    }
}

/// Returns whether the network may deliver a request a second time, given the result of its first
/// delivery. A refused request is never duplicated, because the client may assume that a refused
/// request has had no effect.
fn may_be_repeated(result: &Result<Response, Failure>) -> bool {
    match result {
        Ok(Response::Prewrite(response)) => response.errors.is_empty(),
        Ok(Response::Commit(response)) => response.error.is_none(),
        Ok(_) | Err(Failure::Unknown(_)) => true,
        Err(_) => false,
    }
}

impl Backend for SimBackend {
    fn cluster_id(&self) -> u64 {
        self.production.cluster_id()
    }

    fn timestamp(&self, timeout: Duration) -> BoxFuture<'_, Result<u64, Failure>> {
        let call = self.production.timestamp(timeout);
        Box::pin(self.step(|counters| &mut counters.stopped_elsewhere, call))
    }

    fn locate(
        &self,
        position: Position,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Arc<Route>, Failure>> {
        self.production.locate(position, timeout)
    }

    fn send(
        &self,
        route: Arc<Route>,
        request: Request,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Response, Failure>> {
        self.journal.lock().live.on_request(&request);
        Box::pin(async move { self.send_as_tikv(&route, request, timeout).await })
    }

    fn changes(
        &self,
        route: Arc<Route>,
        request: ChangesRequest,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<ChangesResponse, Failure>> {
        self.production.changes(route, request, timeout)
    }

    fn survey(
        &self,
        store_id: u64,
        request: SurveyRequest,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<SurveyResponse, Failure>> {
        self.production.survey(store_id, request, timeout)
    }

    fn history(
        &self,
        request: HistoryRequest,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<HistoryResponse, Failure>> {
        self.production.history(request, timeout)
    }

    fn eras(
        &self,
        request: ErasRequest,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<ErasResponse, Failure>> {
        self.production.eras(request, timeout)
    }

    fn erasures(
        &self,
        after_number: u64,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<ErasureList, Failure>> {
        self.production.erasures(after_number, timeout)
    }

    fn now(&self) -> Duration {
        self.port.now()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()> {
        Box::pin(self.port.sleep(duration))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.port.spawn(task);
    }
}
