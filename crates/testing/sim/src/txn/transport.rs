//! The environment of the production transactional client, and the server's side of its calls.
//!
//! Unlike a raw client's lookups, these reach the control plane of the node that the client chose.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryFutureExt, stream};
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;
use strata_client::internal::backend::{Request as Command, Response as Output};
use strata_client::internal::simulation::{
    Lost, Reply, Request, Requests, Response, Responses, Simulator, scheduler,
};
use strata_client::{Options, Scheduler};
use strata_control::{Origin, SystemCall, calls, response};
use strata_proto::errorpb;
use strata_proto::pdpb::{GetMembersResponse, Member, TsoResponse};
use strata_proto::stratapb::{ChangesRequest, ChangesResponse, SurveyRequest};
use strata_proto::tikvpb::{BatchCommandsResponse, batch_commands_response};
use strata_raftstore::{Error, SYSTEM_REGION_ID};
use strata_scheduler::TimestampRound;
use strata_txn::{Call, Refusal, Refused, context_of};

use super::backend::ATTEMPT_TIMEOUT;
use super::host::{Node, serve};
use crate::clients::lookups::{address, store_at};
use crate::clients::wire;
use crate::cluster::Cluster;
use crate::control::Node as ControlNode;
use crate::tasks::Port;
use crate::tasks::rpc::{self, Callee, Endpoint};

/// The reason that a client receives if a store lacks space.
pub(super) const DISK_FULL: &str = "the disk is full";
/// Maximum time that a node spends on a call to the scheduler, as on a real server.
const FORWARD_TIME: Duration = Duration::from_millis(500);
/// The cluster ID in member lists. Only a real server checks it.
const CLUSTER_ID: u64 = 1;

/// One client process's access to the cluster.
#[derive(Clone)]
pub(super) struct Transport {
    pub port: Port,
    /// How stores treat all commands of the process, because TiKV's Go client streams even lock
    /// requests. With `Unary`, no stream opens.
    pub form: Call,
}

impl Transport {
    /// Creates a production client, with the stores as its endpoints in a random order.
    pub(super) fn into_scheduler(
        self,
        cluster: &Cluster,
        options: Options,
        rng: &mut ChaCha8Rng,
    ) -> Scheduler {
        let mut stores = cluster.store_ids();
        stores.shuffle(rng);
        // A liveness probe starts new clients, and its time limit is not meant to cover their search
        // for a working node. The idle clients of such a run have to fail over.
        if cluster.healed {
            let leader = cluster.leader_of(SYSTEM_REGION_ID);
            stores.sort_by_key(|store| Some(*store) != leader);
        }
        let endpoints = Vec::from_iter(stores.into_iter().map(address));
        scheduler(Arc::new(self), &endpoints, options).expect("valid endpoints")
    }

    /// Runs `handler` on a store, with the deadline on that store's clock. `None` stands for the
    /// status `Unavailable`, which a client treats like a broken connection.
    fn send<N, T, F>(
        &self,
        store: u64,
        time: Duration,
        handler: impl FnOnce(Arc<N>, Duration) -> F + Send + 'static,
    ) -> Reply<T>
    where
        N: Endpoint,
        T: Send + 'static,
        F: Future<Output = Option<T>> + Send + 'static,
    {
        let port = self.port.clone();
        let handler = move |node: Arc<N>, deadline: Duration| -> BoxFuture<'static, Option<T>> {
            Box::pin(handler(node, deadline))
        };
        Box::pin(async move {
            let deadline = port.now() + time;
            match rpc::call(&port, Callee::Store(store), time, handler).await {
                Ok(response) => response.ok_or(Lost::Broken),
                Err(rpc::Lost::Unreachable) => Err(Lost::NeverSent),
                Err(rpc::Lost::Unknown) if port.now() < deadline => Err(Lost::Broken),
                // The client must notice a silent node by its own timeout.
                Err(rpc::Lost::Unknown) => std::future::pending().await,
            }
        })
    }

    fn call_scheduler<C>(&self, store: u64, call: C, time: Duration) -> Reply<C::Response>
    where
        C: SystemCall + 'static,
        C::Response: Send + 'static,
    {
        let call: calls::Call = call.into();
        let reply = self.send(
            store,
            time,
            move |node: Arc<ControlNode>, deadline| async move {
                let time = node.port.time_until(deadline).min(FORWARD_TIME);
                node.control.serve(call, Origin::Direct, time).await.ok()
            },
        );
        reply.map_ok(C::response).boxed()
    }

    /// Requests timestamps from a store. They come from the scheduler that the store has [last run
    /// as region 1's leader](ControlNode::last_leader), even if that term has ended.
    fn timestamps(&self, store: u64, count: u32) -> Reply<Response> {
        let handler = move |node: Arc<ControlNode>, _| async move {
            let leader = node.last_leader.lock().clone()?;
            let mut round = TimestampRound::default();
            let timestamp = leader.timestamps(&mut round, count).await.ok()?;
            Some(Response::Timestamps(TsoResponse {
                header: None,
                count,
                timestamp: Some(timestamp),
            }))
        };
        self.send(store, ATTEMPT_TIMEOUT, handler)
    }

    fn changes(&self, store: u64, request: ChangesRequest, time: Duration) -> Reply<Response> {
        self.send(store, time, move |node: Arc<Node>, deadline| async move {
            // Stores reach an administrator's timestamp in another way, so the calls alternate.
            let is_admin = request.to_ts.count_ones().is_multiple_of(2);
            let result = node.service.changes(request, is_admin, deadline).await;
            let mut response = ChangesResponse::default();
            match result.map_err(|refusal| region_error(refusal, store, false)) {
                Ok(page) => response = page,
                Err(Ok(error)) => response.region_error = Some(error),
                Err(Err(text)) => response.error = text,
            }
            Some(Response::Changes(response))
        })
    }

    fn survey(&self, store: u64, mut request: SurveyRequest, time: Duration) -> Reply<Response> {
        self.send(store, time, move |node: Arc<Node>, deadline| async move {
            if !node
                .holds_surveys
                .load(std::sync::atomic::Ordering::Relaxed)
            {
                request.hold_ms = 0;
            }
            let page = node.service.survey(request, deadline).await.ok()?;
            Some(Response::Survey(page))
        })
    }

    fn execute(
        &self,
        store: u64,
        command: Command,
        time: Duration,
        is_streamed: bool,
    ) -> Reply<Output> {
        let refuse = Refused::later(&command);
        let handler = serve(self.form, true, command);
        let reply = self.send(store, time, move |node: Arc<Node>, deadline| {
            handler(node, deadline).map(Some)
        });
        let convert = move |refusal| region_error(refusal, store, is_streamed);
        let respond = move |refusal| refuse(refusal).into_response(convert);
        reply
            .map_ok(move |result| result.unwrap_or_else(respond))
            .boxed()
    }

    fn execute_streamed(
        &self,
        store: u64,
        id: u64,
        command: Option<Command>,
    ) -> Reply<BatchCommandsResponse> {
        let command = command.expect("the client sends a command");
        let context = context_of(&command).expect("the client sets a context");
        let time = Duration::from_millis(context.max_execution_duration_ms);
        let message = move |output| BatchCommandsResponse {
            request_ids: vec![id],
            responses: vec![batch_commands_response::Response { cmd: Some(output) }],
        };
        self.execute(store, command, time, true)
            .map_ok(message)
            .boxed()
    }

    fn serve_stream(self, store: u64, requests: Requests) -> Responses {
        requests
            .flat_map(|message| stream::iter(message.request_ids.into_iter().zip(message.requests)))
            .map(move |(id, request)| self.execute_streamed(store, id, request.cmd))
            // The client limits the number of requests in flight.
            .buffer_unordered(usize::MAX)
            .boxed()
    }
}

async fn members(node: Arc<ControlNode>, deadline: Duration) -> Option<Response> {
    let time = node.port.time_until(deadline);
    let leader = node.control.confirmed_leader(time).await;
    let member = |id| Member {
        client_urls: vec![address(id)],
        ..Member::default()
    };
    let known = node.control.members_for_clients();
    Some(Response::Members(GetMembersResponse {
        header: response::header(CLUSTER_ID),
        members: known.into_iter().map(|(id, _)| member(id)).collect(),
        leader: leader.map(member),
        ..GetMembersResponse::default()
    }))
}

/// Converts a refusal to a region error, or to the text of an abort.
fn region_error(refusal: Refusal, store: u64, is_streamed: bool) -> Result<errorpb::Error, String> {
    let mut converted = errorpb::Error::default();
    match refusal {
        Refusal::Abort(text) => return Err(text),
        Refusal::Store(error) => match *error {
            Error::RaftEntryTooLarge { .. } | Error::ResponseTooLarge { .. } => {
                converted.raft_entry_too_large = Some(Default::default());
            }
            Error::DiskFull { .. } => {
                converted.disk_full.get_or_insert_default().reason = DISK_FULL.to_owned();
            }
            error => return Ok(wire::region_error(error, store, is_streamed)),
        },
        Refusal::Unavailable(text) => {
            converted.message = text;
            converted.read_index_not_ready = Some(Default::default());
        }
        Refusal::OverQuota(text) => {
            converted.message = text;
            converted.raft_entry_too_large = Some(Default::default());
        }
        Refusal::StaleRead => converted.data_is_not_ready = Some(Default::default()),
    }
    Ok(converted)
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

    fn call(&self, node: &str, request: Request, time: Duration) -> Reply<Response> {
        let store = store_at(node);
        let with_leader = move |found| response::with_leader(found, store);
        match request {
            Request::Members(_) => self.send(store, time, members),
            Request::Region(request) => {
                let reply = self.call_scheduler(store, calls::GetRegion(request), time);
                reply.map_ok(with_leader).map_ok(Response::Region).boxed()
            }
            Request::PreviousRegion(request) => {
                let reply = self.call_scheduler(store, calls::GetPrevRegion(request), time);
                reply
                    .map_ok(with_leader)
                    .map_ok(Response::PreviousRegion)
                    .boxed()
            }
            Request::Store(request) => {
                let reply = self.call_scheduler(store, calls::GetStore(request), time);
                Box::pin(async move {
                    let mut found = reply.await?;
                    if let Some(store) = &mut found.store {
                        store.address = address(store.id);
                    }
                    Ok(Response::Store(found))
                })
            }
            Request::Command(command) => {
                let reply = self.execute(store, command, time, false);
                reply.map_ok(Response::Command).boxed()
            }
            Request::Timestamps(count) => self.timestamps(store, count),
            Request::Changes(request) => self.changes(store, request, time),
            Request::Survey(request) => self.survey(store, request, time),
            Request::Erasures(request) => {
                let reply = self.call_scheduler(store, calls::Erasures(request), time);
                reply.map_ok(Response::Erasures).boxed()
            }
            Request::History(request) => {
                let reply = self.call_scheduler(store, calls::History(request), time);
                reply.map_ok(Response::History).boxed()
            }
            Request::Eras(request) => {
                let reply = self.call_scheduler(store, calls::Eras(request), time);
                reply.map_ok(Response::Eras).boxed()
            }
            other => panic!("{other:?} is not a call of a transactional client"),
        }
    }

    fn open_stream(&self, node: &str, requests: Requests) -> Reply<Responses> {
        let store = store_at(node);
        let transport = self.clone();
        Box::pin(async move {
            let is_up = move |cluster: &mut Cluster| cluster.txn().nodes.contains_key(&store);
            if transport.form == Call::Unary || !transport.port.ask(is_up).await {
                return Err(Lost::NeverSent);
            }
            Ok(transport.serve_stream(store, requests))
        })
    }

    fn is_busy(&self) -> bool {
        false
    }
}
