//! The simulated [`Backend`] of the production client. It provides a region cache, unreliable
//! calls, and a countdown that stops the client at a chosen call, as if it had crashed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::channel::oneshot;
use futures::future::{BoxFuture, join};
use parking_lot::Mutex;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use strata_client::Route;
use strata_client::txn::ApiVersion;
use strata_client::txn::backend::{Backend, Failure, Position, Request, Response};
use strata_control::calls;
use strata_proto::stratapb::{
    ChangesRequest, ChangesResponse, ErasureList, ErasuresRequest, HistoryRequest, HistoryResponse,
    SurveyRequest, SurveyResponse,
};
use strata_raftstore::Error;
use strata_txn::{Call, Refusal};

use super::host::{Node, serve};
use super::system::{self, covers};
use super::{Journal, TikvBehaviors, Transactions, TxnCounters, prefixed};
use crate::tasks::Port;
use crate::tasks::rpc::{Callee, Lost, call};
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
    routes: Mutex<Vec<Arc<Route>>>,
    /// The countdown until the client is stopped: the number of remaining calls, and a sender that
    /// is dropped when that number reaches zero.
    countdown: Mutex<Option<(u32, oneshot::Sender<()>)>>,
}

/// Selects the counter to increment when a client is stopped, depending on the kind of call.
type Stopped = fn(&mut TxnCounters) -> &mut u64;

impl SimBackend {
    pub(super) fn new(port: Port, txn: &Transactions, api: ApiVersion, seed: u64) -> Self {
        SimBackend {
            port,
            journal: txn.journal.clone(),
            api,
            keys: txn.keys.iter().map(|key| prefixed(api, key)).collect(),
            behaviors: txn.settings.tikv,
            unlocked: Mutex::default(),
            rng: Mutex::new(ChaCha8Rng::seed_from_u64(seed)),
            form: if seed & 1 == 0 {
                Call::Unary
            } else {
                Call::Streamed
            },
            routes: Mutex::default(),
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
        route: &Route,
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
        let attempt = self.attempt(route, request, timeout.min(ATTEMPT_TIMEOUT));
        let response = self.step(stopped, attempt).await?;
        self.journal.lock().counters.add_response(&response);
        Ok(response)
    }

    async fn attempt(
        &self,
        route: &Route,
        request: Request,
        mut timeout: Duration,
    ) -> Result<Response, Failure> {
        if self.draw(|journal| journal.short_deadlines_permille) {
            timeout = timeout.min(between(&mut self.rng.lock(), SHORT_TIMEOUT));
        }
        let store = route.leader.store_id;
        let duplicate = self.draw(|journal| journal.duplicated_permille);
        let duplicate = duplicate.then(|| request.clone());
        let result = match call(
            &self.port,
            Callee::Store(store),
            timeout,
            serve(self.form, true, request),
        )
        .await
        {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(Refusal::Store(error))) => Err(self.on_region_error(route, *error)),
            Ok(Err(refusal)) => Err(Failure::Retry(format!("{refusal:?}"))),
            Err(lost) => {
                self.forget(route);
                Err(match lost {
                    Lost::Unreachable => Failure::Retry(format!("store {store} is down")),
                    Lost::Unknown => Failure::Unknown(format!("no response from store {store}")),
                })
            }
        };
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

    fn forget(&self, route: &Route) {
        let mut routes = self.routes.lock();
        routes.retain(|cached| cached.region.id != route.region.id);
    }

    fn on_region_error(&self, route: &Route, error: Error) -> Failure {
        self.forget(route);
        if let Error::NotLeader {
            leader: Some(leader),
            ..
        } = error
        {
            let region = route.region.clone();
            self.routes.lock().push(Arc::new(Route { region, leader }));
        }
        match error {
            Error::Undetermined { .. } => Failure::Unknown(error.to_string()),
            Error::RaftEntryTooLarge { .. } | Error::ResponseTooLarge { .. } => Failure::TooLarge,
            _ => Failure::Retry(error.to_string()),
        }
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
    fn timestamp(&self, timeout: Duration) -> BoxFuture<'_, Result<u64, Failure>> {
        let call = system::timestamp(&self.port, timeout.min(ATTEMPT_TIMEOUT));
        Box::pin(async move {
            let result = self.step(|counters| &mut counters.stopped_elsewhere, call);
            result.await.map_err(Failure::Retry)
        })
    }

    fn locate(
        &self,
        position: Position,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Arc<Route>, Failure>> {
        Box::pin(async move {
            let is_wanted = |route: &&Arc<Route>| covers(&route.region, &position);
            let cached = self.routes.lock().iter().rfind(is_wanted).cloned();
            if let Some(route) = cached {
                return Ok(route);
            }
            let found = system::locate(&self.port, position, timeout.min(ATTEMPT_TIMEOUT)).await;
            let (region, leader) = found.ok_or(Failure::Retry("no route".to_owned()))?;
            let route = Arc::new(Route { region, leader });
            self.forget(&route);
            self.routes.lock().push(route.clone());
            Ok(route)
        })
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
        let handler = |node: Arc<Node>, deadline| -> BoxFuture<'static, _> {
            Box::pin(async move { node.service.changes(request, deadline).await })
        };
        Box::pin(async move {
            let callee = Callee::Store(route.leader.store_id);
            match call(&self.port, callee, timeout.min(ATTEMPT_TIMEOUT), handler).await {
                Ok(Ok(response)) => Ok(response),
                Ok(Err(Refusal::Store(error))) => Err(self.on_region_error(&route, *error)),
                Ok(Err(Refusal::Abort(text))) => Err(Failure::Fatal(text)),
                other => {
                    self.forget(&route);
                    Err(Failure::Retry(format!("{other:?}")))
                }
            }
        })
    }

    fn survey(
        &self,
        store_id: u64,
        request: SurveyRequest,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<SurveyResponse, Failure>> {
        let handler = |node: Arc<Node>, deadline| -> BoxFuture<'static, _> {
            Box::pin(async move { node.service.survey(request, deadline).await })
        };
        Box::pin(async move {
            match call(&self.port, Callee::Store(store_id), timeout, handler).await {
                Ok(Ok(response)) => Ok(response),
                other => Err(Failure::Retry(format!("{other:?}"))),
            }
        })
    }

    fn history(
        &self,
        request: HistoryRequest,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<HistoryResponse, Failure>> {
        let response = system::call_scheduler(
            &self.port,
            calls::History(request),
            timeout.min(ATTEMPT_TIMEOUT),
        );
        Box::pin(async {
            response
                .await
                .ok_or(Failure::Retry("no history".to_owned()))
        })
    }

    fn erasures(
        &self,
        after_number: u64,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<ErasureList, Failure>> {
        let request = calls::Erasures(ErasuresRequest { after_number });
        let list = system::call_scheduler(&self.port, request, timeout.min(ATTEMPT_TIMEOUT));
        Box::pin(async {
            list.await
                .ok_or(Failure::Retry("no list of erasures".to_owned()))
        })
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
