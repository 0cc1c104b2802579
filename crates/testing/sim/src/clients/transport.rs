//! The environment of the production raw client: simulated time, tasks, unary calls and streams.
//!
//! Each request on a stream travels as a call of its own, with the same faults as a unary call. If
//! one of them loses its connection, the whole stream ends, which cancels the others.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures::channel::oneshot;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryFutureExt, stream};
use strata_client::internal::simulation::{
    Lost, Reply, Request, Requests, Response, Responses, Simulator, scheduler,
};
use strata_client::{Options, RawClient};
use strata_proto::kvrpcpb::Context;
use strata_proto::tikvpb::batch_commands_request::request::Cmd as Command;
use strata_proto::tikvpb::batch_commands_response::response::Cmd as CommandResponse;
use strata_proto::tikvpb::{BatchCommandsResponse, batch_commands_response};

use super::attempts::Outgoing;
use super::calls::AttemptResult;
use super::{ClientId, lookups, wire};
use crate::cluster::Cluster;
use crate::tasks::{Port, Process};

/// One client's access to the cluster.
#[derive(Clone)]
pub(super) struct Transport {
    pub client: ClientId,
    pub port: Port,
    /// Whether the client uses streams even for a single caller. The histories of enough callers to
    /// make it busy would take too long to check.
    pub is_busy: bool,
    /// If set, the next request to a region goes here instead, and its connection breaks.
    pub diversion: Arc<Mutex<Option<oneshot::Sender<Outgoing>>>>,
}

/// Cancels a call that is dropped before its timeout. After that, a store may not notice that the
/// client has stopped waiting.
struct Canceller {
    port: Port,
    call: Arc<OnceLock<u64>>,
    until: Duration,
}

impl Canceller {
    fn disarm(mut self) {
        self.until = Duration::ZERO;
    }
}

impl Drop for Canceller {
    fn drop(&mut self) {
        if let Some(&call) = self.call.get()
            && self.port.now() < self.until
        {
            self.port.submit(move |cluster| cluster.on_cancel(call));
        }
    }
}

impl Transport {
    pub(super) fn new(cluster: &Cluster, client: ClientId) -> Self {
        Transport {
            client,
            port: cluster.executor.port(Process::RawClient(client)),
            is_busy: false,
            diversion: Arc::default(),
        }
    }

    /// Connects a production client, which tries `stores` in order.
    pub(super) async fn connect(
        &self,
        stores: &[u64],
        options: Options,
    ) -> strata_client::Result<RawClient> {
        let endpoints = Vec::from_iter(stores.iter().copied().map(lookups::address));
        let scheduler = scheduler(Arc::new(self.clone()), &endpoints, options)?;
        scheduler.members().await?;
        Ok(RawClient::new(scheduler))
    }

    /// Sends one request, and waits for its result.
    pub(super) async fn attempt(&self, request: Outgoing) -> AttemptResult {
        let (reply, result) = oneshot::channel();
        let call = Arc::new(OnceLock::new());
        let canceller = Canceller {
            port: self.port.clone(),
            call: call.clone(),
            until: self.port.now() + request.timeout,
        };
        let client = self.client;
        self.port.submit(move |cluster| {
            call.get_or_init(|| request.send(cluster, client, reply));
        });
        let result = result.await.expect("every call ends with a result");
        canceller.disarm();
        result
    }

    /// Waits while a node is paused, and fails if it is down.
    async fn reach(&self, node: u64) -> Result<(), Lost> {
        let resumes = self.port.ask(move |cluster| {
            let store = cluster.store(node);
            store.is_up().then_some(store.paused_until)
        });
        let resumes = resumes.await.ok_or(Lost::NeverSent)?;
        self.port.sleep_until(resumes).await;
        Ok(())
    }

    async fn serve(
        self,
        store: u64,
        request: Request,
        timeout: Duration,
        is_streamed: bool,
    ) -> Result<Response, Lost> {
        let Some(respond) = wire::responder(&request) else {
            self.reach(store).await?;
            let lookup = move |cluster: &mut Cluster| lookups::serve(cluster, store, request);
            return Ok(self.port.ask(lookup).await);
        };
        let (header, payload) = wire::decode(request);
        let request = Outgoing {
            store,
            header,
            payload,
            timeout,
            is_streamed,
        };
        if let Some(diversion) = self.diversion.lock().expect("no panic").take() {
            drop(diversion.send(request));
            return Err(Lost::Broken);
        }
        match self.attempt(request).await {
            AttemptResult::Responded(response) => Ok(respond(Ok(response))),
            AttemptResult::Refused(error) | AttemptResult::Unknown(Some(error)) => {
                Ok(respond(Err(wire::region_error(error, store, is_streamed))))
            }
            AttemptResult::Unreachable => Err(Lost::NeverSent),
            AttemptResult::Unknown(None) => Err(Lost::Broken),
        }
    }

    fn serve_command(
        &self,
        store: u64,
        id: u64,
        command: Option<Command>,
    ) -> Reply<BatchCommandsResponse> {
        let time = |context: &Option<Context>| {
            let context = context.as_ref().expect("the client sets a context");
            Duration::from_millis(context.max_execution_duration_ms)
        };
        let (timeout, request) = match command {
            Some(Command::RawGet(get)) => (time(&get.context), Request::Get(get)),
            Some(Command::RawPut(put)) => (time(&put.context), Request::Put(put)),
            Some(Command::RawDelete(delete)) => (time(&delete.context), Request::Delete(delete)),
            _ => panic!("a raw client streams only gets, puts and deletes"),
        };
        let message = move |response| {
            let cmd = match response {
                Response::Get(get) => Some(CommandResponse::RawGet(get)),
                Response::Put(put) => Some(CommandResponse::RawPut(put)),
                Response::Delete(delete) => Some(CommandResponse::RawDelete(delete)),
                _ => None,
            };
            BatchCommandsResponse {
                request_ids: vec![id],
                responses: vec![batch_commands_response::Response { cmd }],
            }
        };
        let serving = self.clone().serve(store, request, timeout, true);
        serving.map_ok(message).boxed()
    }

    fn serve_stream(self, store: u64, requests: Requests) -> Responses {
        requests
            .flat_map(|message| stream::iter(message.request_ids.into_iter().zip(message.requests)))
            .map(move |(id, request)| self.serve_command(store, id, request.cmd))
            // The client limits the number of requests in flight.
            .buffer_unordered(usize::MAX)
            .boxed()
    }
}

impl Simulator for Transport {
    fn now(&self) -> Duration {
        self.port.now()
    }

    fn sleep_until(&self, at: Duration) -> BoxFuture<'_, ()> {
        Box::pin(self.port.sleep_until(at))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.port.spawn(task);
    }

    fn call(&self, address: &str, request: Request, time: Duration) -> Reply<Response> {
        let store = lookups::store_at(address);
        Box::pin(self.clone().serve(store, request, time, false))
    }

    fn open_stream(&self, address: &str, requests: Requests) -> Reply<Responses> {
        let store = lookups::store_at(address);
        let transport = self.clone();
        Box::pin(async move {
            transport.reach(store).await?;
            Ok(transport.serve_stream(store, requests))
        })
    }

    fn is_busy(&self) -> bool {
        self.is_busy
    }
}
