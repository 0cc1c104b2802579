//! The production backend. It has the same environment, region cache and connection code as raw
//! calls.
//!
//! One task owns the timestamp stream. Callers that arrive while a request is in flight do not
//! share that request. They queue up, and the next request serves them all. Each caller therefore
//! gets a timestamp that was allocated after its call began.

use super::backend::{
    Backend, BoxFuture, Failure, Position, Request, Response, take_region_error, with_commands,
};
use crate::attempt::{Core, Kind, StoreResponse};
use crate::budget::RetryBudget;
use crate::call::Call;
use crate::environment::{Calling, Environment, simulate};
use crate::rpc::timed;
use crate::streams::Sent;
use crate::{Admin, Error, Route, Scheduler, Timestamps, channels};
use std::sync::Arc;
use std::time::Duration;
use strata_proto::errorpb;
use strata_proto::stratapb::{
    ChangesRequest, ChangesResponse, ErasRequest, ErasResponse, ErasureList, HistoryRequest,
    HistoryResponse, SurveyRequest, SurveyResponse,
};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// Maximum number of timestamps in one request. This is also the capacity of the queue of callers;
/// further callers wait until the queue has space.
const TIMESTAMPS_MAX: usize = 4096;

type Waiter = oneshot::Sender<Result<u64, Failure>>;

pub(crate) struct Grpc {
    core: Core,
    admin: Admin,
    waiters: mpsc::Sender<Waiter>,
    /// Absent in the simulator.
    runtime: Option<Handle>,
    origin: Instant,
}

impl Grpc {
    pub(crate) fn start(scheduler: Scheduler) -> Self {
        let (waiters, queue) = mpsc::channel(TIMESTAMPS_MAX);
        let environment = scheduler.environment().clone();
        let runtime = environment.simulator().is_none().then(Handle::current);
        environment.spawn(
            runtime.as_ref(),
            serve_timestamps(Timestamps::new(&scheduler), queue),
        );
        Self {
            admin: Admin::new(scheduler.clone()),
            core: Core::new(scheduler),
            waiters,
            runtime,
            origin: environment.now(),
        }
    }

    fn environment(&self) -> &Environment {
        self.core.scheduler.environment()
    }

    fn budget(&self, timeout: Duration) -> RetryBudget {
        self.core.scheduler.budget().limited_to(timeout)
    }

    fn timed_out(&self, what: &str, timeout: Duration) -> Failure {
        Failure::Retry(self.core.scheduler.timeout_reason(what, timeout))
    }

    /// Waits up to `timeout` for a call to the scheduler. `what` names its result in the error.
    async fn within<T>(
        &self,
        timeout: Duration,
        what: &str,
        call: impl Future<Output = crate::Result<T>>,
    ) -> Result<T, Failure> {
        match self.environment().timeout(timeout, call).await {
            Some(result) => result.map_err(failure),
            None => Err(self.timed_out(what, timeout)),
        }
    }

    async fn try_survey(
        &self,
        store_id: u64,
        request: SurveyRequest,
        timeout: Duration,
    ) -> Option<SurveyResponse> {
        let Core {
            cache, scheduler, ..
        } = &self.core;
        let address = match cache.address(store_id) {
            Some(address) => address,
            None => {
                // A held survey would keep the memory of this future while it waits.
                let store = Box::pin(scheduler.store_within(store_id, &mut self.budget(timeout)))
                    .await
                    .ok()?;
                cache.set_address(store_id, &channels::normalize(&store.address).ok()?)
            }
        };
        let (connection, _token) = match request.hold_ms {
            0 => (scheduler.channels().to(&address).ok()?, Arc::default()),
            _ => scheduler.channels().for_held_call(&address)?,
        };
        let response = self
            .environment()
            .survey(connection, request, timeout)
            .await
            .ok()?
            .into_inner();
        (response.region_error.is_none() && response.error.is_empty()).then_some(response)
    }

    /// Sends a request on the store's stream if possible, and otherwise as a unary call.
    fn dispatch(&self, target: Call, mut request: Request) -> Calling<Response> {
        if let Request::DeleteRange(range) = &mut request {
            range.context.get_or_insert_default().strata_stamp = target.context.strata_stamp;
        }
        match self.core.streams.send_to(&target, request, target.time) {
            Sent::No(request) => match self.environment().simulator() {
                Some(simulator) => {
                    simulate!(simulator, &target.address, Command(request), target.time)
                }
                None => call(target, request),
            },
            Sent::OnStream(sent) => Box::pin(async { sent.await.map(tonic::Response::new) }),
        }
    }
}

/// Allocates timestamps in batches until the client is dropped.
async fn serve_timestamps(mut timestamps: Timestamps, mut queue: mpsc::Receiver<Waiter>) {
    let mut waiters = Vec::new();
    while queue.recv_many(&mut waiters, TIMESTAMPS_MAX).await > 0 {
        let count = waiters.len() as u64;
        let highest = timestamps.take(count as u32).await.map_err(failure);
        for (waiter, below) in waiters.drain(..).zip((0..count).rev()) {
            let version = highest.clone().map(|highest| highest.version());
            let _ = waiter.send(version.map(|version| version.saturating_sub(below)));
        }
    }
}

fn failure(error: Error) -> Failure {
    match error {
        Error::Exhausted { last, .. } => Failure::Retry(last),
        Error::Unknown { last } => Failure::Unknown(last),
        Error::EntryTooLarge { .. } | Error::AnswerTooLarge { .. } => Failure::TooLarge,
        Error::Refused { message } => Failure::Fatal(message),
        error => Failure::Fatal(error.to_string()),
    }
}

impl StoreResponse for Response {
    fn take_region_error(&mut self) -> Option<errorpb::Error> {
        take_region_error(self)
    }

    fn refusal(&self) -> &str {
        ""
    }
}

macro_rules! define_call {
    ($($variant:ident $request:ident $response:ident $method:ident),*) => {
        /// Makes the unary call for a request.
        fn call(
            Call { mut client, time, .. }: Call,
            request: Request,
        ) -> Calling<Response> {
            match request {
                $(Request::$variant(request) => Box::pin(async move {
                    let response = client.$method(timed(request, time)).await?;
                    Ok(response.map(Response::$variant))
                }),)*
                _ => Box::pin(async { Err(tonic::Status::unimplemented("not a transactional call")) }),
            }
        }
    };
}
with_commands!(define_call);

impl Backend for Grpc {
    fn timestamp(&self, timeout: Duration) -> BoxFuture<'_, Result<u64, Failure>> {
        Box::pin(async move {
            let (waiter, reply) = oneshot::channel();
            let served = async {
                self.waiters.send(waiter).await.ok()?;
                reply.await.ok()
            };
            match self.environment().timeout(timeout, served).await {
                Some(Some(result)) => result,
                Some(None) => Err(Failure::Fatal("the client's runtime has shut down".into())),
                None => Err(self.timed_out("timestamp", timeout)),
            }
        })
    }

    fn locate(
        &self,
        position: Position,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Arc<Route>, Failure>> {
        if let Position::At(key) = &position
            && let Some(route) = self.core.cache.route(key)
        {
            return Box::pin(std::future::ready(Ok(route)));
        }
        Box::pin(async move {
            let mut budget = self.budget(timeout);
            let route = match &position {
                Position::At(key) => self.core.route(key, &mut budget).await,
                Position::Before(key) => self.core.route_below(key, &mut budget).await,
            };
            route.map_err(failure)
        })
    }

    fn send(
        &self,
        route: Arc<Route>,
        request: Request,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Response, Failure>> {
        let kind = match request {
            Request::Get(_) | Request::BatchGet(_) | Request::Scan(_) | Request::ScanLock(_) => {
                Kind::Read
            }
            // Unlike the commands of a transaction, a late range deletion would destroy newer keys.
            Request::DeleteRange(ref range) if !range.notify_only => Kind::StampedWrite,
            _ => Kind::RepeatableWrite,
        };
        Box::pin(async move {
            let mut budget = self.budget(timeout);
            let send = |target| self.dispatch(target, request);
            let response = self.core.attempt(&route, kind, &mut budget, send).await;
            // If there is no response, take the error from `budget`, which has recorded whether the
            // request may have been executed.
            let response = response.map_err(failure)?;
            response.ok_or_else(|| failure(budget.timeout_error()))
        })
    }

    fn changes(
        &self,
        route: Arc<Route>,
        request: ChangesRequest,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<ChangesResponse, Failure>> {
        Box::pin(async move {
            let mut budget = self.budget(timeout);
            let send = |call: Call| {
                call.environment
                    .changes(call.connection, request, call.time)
            };
            let response = self
                .core
                .attempt(&route, Kind::Read, &mut budget, send)
                .await;
            response
                .map_err(failure)?
                .ok_or_else(|| failure(budget.timeout_error()))
        })
    }

    fn survey(
        &self,
        store_id: u64,
        request: SurveyRequest,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<SurveyResponse, Failure>> {
        Box::pin(async move {
            let response = self
                .environment()
                .timeout(timeout, self.try_survey(store_id, request, timeout))
                .await;
            response.flatten().ok_or_else(|| {
                self.core.cache.forget_address(store_id);
                Failure::Retry(format!("no survey from store {store_id}"))
            })
        })
    }

    fn erasures(
        &self,
        after_number: u64,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<ErasureList, Failure>> {
        let call = self.admin.erasures(after_number);
        Box::pin(self.within(timeout, "list of erasures", call))
    }

    fn history(
        &self,
        request: HistoryRequest,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<HistoryResponse, Failure>> {
        Box::pin(self.within(timeout, "response", self.admin.history(request)))
    }

    fn eras(
        &self,
        request: ErasRequest,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<ErasResponse, Failure>> {
        Box::pin(self.within(timeout, "list of eras", self.admin.eras(request)))
    }

    fn cluster_id(&self) -> u64 {
        self.core.scheduler.cluster_id()
    }

    fn now(&self) -> Duration {
        self.environment().now() - self.origin
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()> {
        match self.environment().simulator() {
            Some(simulator) => simulator.sleep_until(simulator.now() + duration),
            None => Box::pin(tokio::time::sleep(duration)),
        }
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.environment().spawn(self.runtime.as_ref(), task);
    }
}
