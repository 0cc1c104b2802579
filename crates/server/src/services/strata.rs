//! StrataKV's own services: streams between stores, reports, and calls for tools.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use strata_proto::pdpb::RegionHeartbeatRequest;
use strata_proto::stratapb::coordinate_request::Body;
use strata_proto::stratapb::store_transport_server::StoreTransport;
use strata_proto::stratapb::strata_client::StrataClient;
use strata_proto::stratapb::strata_server::Strata;
use strata_proto::stratapb::*;
use strata_proto::stratapb::{CoordinateRequest, CoordinateResponse};
use strata_raftstore::{
    Error, MAX_SPLIT_KEYS, MEMBERSHIP_LEVEL, Request as StoreRequest, RequestBody, RequestHeader,
};
use strata_scheduler::{SYSTEM_REGION_ID, level_of};
use tokio::sync::{broadcast, mpsc};
use tokio::time::Instant;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use crate::config::ServerConfig;
use crate::membership::{admit, explain_unimplemented};
use crate::overview::{self, Overview};
use crate::pd::splitter::Splitter;
use crate::pd::{Locator, ReportQueue, SchedulerLeader, forwarding, is_forwarded, marked};
use crate::rpc::deadline::request_time;
use crate::rpc::store_call::call;
use crate::transport::{SnapshotReplyStream, SnapshotServer};

/// Number of report batches buffered for a slow watcher.
const BATCHES_IN_STREAM: usize = 4;
/// Maximum number of reports in one message to a watcher.
const REPORTS_IN_MESSAGE: usize = 1000;

/// Serves `StoreTransport`.
#[derive(Clone)]
pub(crate) struct TransportService {
    pub(crate) snapshots: SnapshotServer,
    pub(crate) locator: Arc<Locator>,
    pub(crate) overview: Arc<Overview>,
    pub(crate) ident: StoreIdent,
    pub(crate) config: ServerConfig,
}

type Boxed<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send + 'static>>;

#[tonic::async_trait]
impl StoreTransport for TransportService {
    async fn send_snapshot(
        &self,
        request: Request<Streaming<SnapshotFrame>>,
    ) -> Result<Response<SnapshotReplyStream>, Status> {
        self.snapshots.send_snapshot(request).await
    }

    async fn report_regions(
        &self,
        request: Request<RegionReports>,
    ) -> Result<Response<RegionReportsReply>, Status> {
        let deadline = self.locator.deadline(request.metadata());
        let reports = request.into_inner();
        let cluster = &self.locator.cluster;
        let is_foreign = !cluster.is_member(reports.store_id)
            && !cluster.decisions().is_removed(reports.store_id);
        if reports.cluster_id != cluster.cluster_id || is_foreign {
            return Err(Status::invalid_argument(format!(
                "store {} of cluster {:016x} does not belong to this cluster",
                reports.store_id, reports.cluster_id
            )));
        }
        let level = reports.store.as_ref().map_or(0, level_of);
        // Accept reports from a drained store, because the responses tell it of its removal and of
        // the remaining members.
        let is_drained =
            level >= MEMBERSHIP_LEVEL && cluster.decisions().is_removed(reports.store_id);
        if let Some(refusal) = cluster
            .refusal(reports.store_id, level)
            .filter(|_| !is_drained)
        {
            return Err(Status::invalid_argument(refusal));
        }
        // Reports are never forwarded: the store that receives them must be the leader.
        let reply = self
            .locator
            .with_leader(
                deadline,
                true,
                |scheduler| {
                    let taken = scheduler.on_reports(reports.clone());
                    async { Ok(taken) }
                },
                |_, _, _| async { Err(Status::internal("forwarded a report")) },
            )
            .await?;
        Ok(Response::new(reply))
    }

    async fn coordinate(
        &self,
        request: Request<CoordinateRequest>,
    ) -> Result<Response<CoordinateResponse>, Status> {
        let deadline = Instant::now() + request_time(request.metadata(), &self.config);
        let CoordinateRequest { cluster_id, body } = request.into_inner();
        let cluster = &self.locator.cluster;
        let is_foreign =
            matches!(&body, Some(Body::GcReport(report)) if !cluster.is_member(report.store_id));
        let Some(body) = body.filter(|_| cluster_id == cluster.cluster_id && !is_foreign) else {
            return Err(Status::invalid_argument(
                "the request is empty, or its sender does not belong to this cluster",
            ));
        };
        self.locator
            .coordinate(body, deadline, true)
            .await
            .map(Response::new)
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        admit(&self.locator, &self.ident, request)
            .await
            .map(Response::new)
    }

    async fn share(&self, request: Request<NodeSummary>) -> Result<Response<ShareReply>, Status> {
        let summary = request.into_inner();
        overview::check(&self.locator.cluster, &summary).map_err(Status::invalid_argument)?;
        self.overview.on_summary(summary);
        Ok(Response::new(ShareReply {}))
    }
}

/// Serves `Strata`.
#[derive(Clone)]
pub(crate) struct ToolService {
    pub(crate) locator: Arc<Locator>,
    pub(crate) config: ServerConfig,
    pub(crate) splitter: Arc<Splitter>,
    pub(crate) reports: Arc<ReportQueue>,
}

impl ToolService {
    /// Gets the cluster's status from the leader of region 1.
    pub(crate) async fn status_of_cluster(
        &self,
        deadline: Instant,
        forwarded: bool,
    ) -> Result<StatusResponse, Status> {
        let cluster = &self.locator.cluster;
        let cluster_id = cluster.wait_for_client_cluster_id(deadline).await?;
        let own_id = cluster.store_id;
        self.locator
            .with_leader(
                deadline,
                forwarded,
                |scheduler| async move {
                    let decisions = scheduler.decisions();
                    Ok(StatusResponse {
                        cluster_id,
                        stores: scheduler.store_statuses(),
                        level: decisions.in_use,
                        api_v1: Some(decisions.v1),
                        scheduler_store_id: own_id,
                        restore: scheduler.restore_marker(),
                    })
                },
                |_, channel, time| async move {
                    let request = forwarding(StatusRequest {}, time);
                    let response = StrataClient::new(channel).status(request).await?;
                    Ok(response.into_inner())
                },
            )
            .await
    }

    /// Runs a call on the leader of region 1, using `local` if this store is the leader and
    /// `remote` otherwise. If the leader is too old to support the call, the error says which store
    /// to upgrade.
    async fn at_scheduler<Q, A, LF, RF>(
        &self,
        request: Request<Q>,
        deadline: Instant,
        local: impl Fn(Arc<SchedulerLeader>) -> LF + Send,
        remote: impl Fn(StrataClient<Channel>, Request<Q>) -> RF + Send + Sync,
    ) -> Result<Response<A>, Status>
    where
        Q: Copy + Sync,
        LF: Future<Output = Result<A, Status>> + Send,
        RF: Future<Output = Result<Response<A>, Status>> + Send,
    {
        let forward = |leader, channel, time| {
            let response = remote(
                StrataClient::new(channel),
                forwarding(*request.get_ref(), time),
            );
            async move {
                response
                    .await
                    .map(Response::into_inner)
                    .map_err(|status| explain_unimplemented(leader, status))
            }
        };
        let forwarded = is_forwarded(request.metadata());
        self.locator
            .with_leader(deadline, forwarded, local, forward)
            .await
            .map(Response::new)
    }

    /// Returns the store that leads a region.
    async fn leader_of(&self, region_id: u64, deadline: Instant) -> Result<u64, Status> {
        let own = self.locator.store.leader_of(region_id);
        if let Some(leader) = own {
            return Ok(leader.store_id);
        }
        let response = self
            .locator
            .with_leader(
                deadline,
                false,
                |scheduler| async move {
                    let found = scheduler
                        .look_up(deadline, |directory| {
                            directory.by_id(region_id).into_iter().cloned().collect()
                        })
                        .await;
                    Ok(found.into_iter().next().and_then(|(_, leader)| leader))
                },
                |_, channel, time| async move {
                    let message = strata_proto::pdpb::GetRegionByIdRequest {
                        region_id,
                        ..Default::default()
                    };
                    let response = strata_proto::pdpb::pd_client::PdClient::new(channel)
                        .get_region_by_id(forwarding(message, time))
                        .await?;
                    Ok(response.into_inner().leader)
                },
            )
            .await?;
        response.map(|leader| leader.store_id).ok_or_else(|| {
            Status::not_found(format!(
                "region {region_id} does not exist or has no leader"
            ))
        })
    }

    async fn transfer_here(
        &self,
        message: &TransferLeaderRequest,
        time: Duration,
    ) -> Result<(), Status> {
        let store = &self.locator.store;
        // Pin the region, so that balancing does not move the leader back. Do so before the
        // transfer, so that the scheduler learns of the pin before the new leader reports.
        let peers = store
            .region_state(message.region_id)
            .map(|state| state.region.peers);
        if peers
            .iter()
            .flatten()
            .any(|peer| peer.store_id == message.to_store_id)
        {
            self.reports.pin(store.now(), message.region_id);
        }
        let request = StoreRequest {
            header: RequestHeader {
                region_id: message.region_id,
                deadline: store.now() + time,
                ..Default::default()
            },
            body: RequestBody::TransferLeader {
                to_store_id: message.to_store_id,
            },
        };
        call(store, request).await.map(|_| ()).map_err(refuse)
    }
}

/// Converts a store error to the status of a tool's call.
fn refuse(error: Error) -> Status {
    let text = error.to_string();
    match error {
        Error::RegionNotFound { .. } => Status::not_found(text),
        Error::Invalid(_) => Status::invalid_argument(text),
        _ => Status::unavailable(text),
    }
}

#[tonic::async_trait]
impl Strata for ToolService {
    async fn watch_regions(
        &self,
        request: Request<WatchRegionsRequest>,
    ) -> Result<Response<Boxed<WatchRegionsResponse>>, Status> {
        let deadline = self.locator.deadline(request.metadata());
        let forwarded = is_forwarded(request.metadata());
        let locator = &self.locator;
        let stream = locator
            .with_leader(
                deadline,
                forwarded,
                |scheduler| {
                    let stream: Boxed<WatchRegionsResponse> = watch(locator.clone(), &scheduler);
                    async { Ok(stream) }
                },
                |_, channel: Channel, _| async move {
                    let request = marked(WatchRegionsRequest {});
                    let response = StrataClient::new(channel).watch_regions(request).await?;
                    let stream: Boxed<WatchRegionsResponse> = Box::pin(response.into_inner());
                    Ok(stream)
                },
            )
            .await?;
        Ok(Response::new(stream))
    }

    async fn transfer_leader(
        &self,
        request: Request<TransferLeaderRequest>,
    ) -> Result<Response<TransferLeaderResponse>, Status> {
        let time = request_time(request.metadata(), &self.config);
        let forwarded = is_forwarded(request.metadata());
        let message = request.into_inner();
        if message.region_id == SYSTEM_REGION_ID {
            return Err(Status::not_found(
                "region 1 holds the scheduler and cannot be moved",
            ));
        }
        let deadline = Instant::now() + time;
        let own_id = self.locator.cluster.store_id;
        let leader = if forwarded {
            own_id
        } else {
            self.leader_of(message.region_id, deadline).await?
        };
        if leader == own_id {
            self.transfer_here(&message, time).await?;
            return Ok(Response::new(TransferLeaderResponse {}));
        }
        let channel = self.locator.cluster.channel(leader).ok_or_else(|| {
            Status::unavailable(format!("the address of store {leader} is not known"))
        })?;
        let left = deadline.saturating_duration_since(Instant::now());
        StrataClient::new(channel)
            .transfer_leader(forwarding(message, left))
            .await
    }

    async fn split_region(
        &self,
        request: Request<SplitRegionRequest>,
    ) -> Result<Response<SplitRegionResponse>, Status> {
        let time = request_time(request.metadata(), &self.config);
        let forwarded = is_forwarded(request.metadata());
        let message = request.into_inner();
        let deadline = Instant::now() + time;
        let own_id = self.locator.cluster.store_id;
        let leader = match forwarded || message.region_id == SYSTEM_REGION_ID {
            // Any store rejects a split of region 1 with the reason, so there is no need to find
            // its leader.
            true => own_id,
            false => self.leader_of(message.region_id, deadline).await?,
        };
        if leader == own_id {
            let header = RequestHeader {
                region_id: message.region_id,
                deadline: self.locator.store.now() + time,
                ..RequestHeader::default()
            };
            let regions = self
                .splitter
                .split(header, message.split_keys, MAX_SPLIT_KEYS)
                .await;
            let regions = regions.map_err(refuse)?;
            return Ok(Response::new(SplitRegionResponse { regions }));
        }
        let channel = self.locator.cluster.channel(leader).ok_or_else(|| {
            Status::unavailable(format!("the address of store {leader} is not known"))
        })?;
        let left = deadline.saturating_duration_since(Instant::now());
        let request = forwarding(message, left);
        StrataClient::new(channel).split_region(request).await
    }

    async fn forget_store(
        &self,
        request: Request<ForgetStoreRequest>,
    ) -> Result<Response<ForgetStoreResponse>, Status> {
        let deadline = self.locator.deadline(request.metadata());
        let forwarded = is_forwarded(request.metadata());
        let message = request.into_inner();
        self.locator
            .with_leader(
                deadline,
                forwarded,
                |scheduler| async move { scheduler.forget(message.store_id, deadline).await },
                |_, channel, time| async move {
                    let mut client = StrataClient::new(channel);
                    let response = client.forget_store(forwarding(message, time)).await;
                    response.map(|_| ())
                },
            )
            .await?;
        Ok(Response::new(ForgetStoreResponse {}))
    }

    async fn change_cluster(
        &self,
        request: Request<ChangeClusterRequest>,
    ) -> Result<Response<ChangeClusterResponse>, Status> {
        let deadline = self.locator.members_deadline(request.metadata());
        let change = request
            .get_ref()
            .change
            .ok_or_else(|| Status::invalid_argument("this version does not support the change"))?;
        self.at_scheduler(
            request,
            deadline,
            |scheduler| async move {
                scheduler.change_cluster(change, deadline).await?;
                Ok(ChangeClusterResponse {})
            },
            |mut client, request| async move { client.change_cluster(request).await },
        )
        .await
    }

    async fn scheduling(
        &self,
        request: Request<SchedulingRequest>,
    ) -> Result<Response<SchedulingResponse>, Status> {
        let deadline = self.locator.deadline(request.metadata());
        self.at_scheduler(
            request,
            deadline,
            |scheduler| async move { scheduler.scheduling(&self.locator.settings()) },
            |mut client, request| async move { client.scheduling(request).await },
        )
        .await
    }

    async fn move_peer(
        &self,
        request: Request<MovePeerRequest>,
    ) -> Result<Response<MovePeerResponse>, Status> {
        let deadline = self.locator.members_deadline(request.metadata());
        let (message, settings) = (*request.get_ref(), self.locator.settings());
        self.at_scheduler(
            request,
            deadline,
            |scheduler| async move { scheduler.move_peer(message, &settings, deadline).await },
            |mut client, request| async move { client.move_peer(request).await },
        )
        .await
    }

    async fn set_api_v1(
        &self,
        request: Request<SetApiV1Request>,
    ) -> Result<Response<SetApiV1Response>, Status> {
        let deadline = Instant::now() + request_time(request.metadata(), &self.config);
        super::api_v1::set(
            self.locator.cluster.decisions(),
            request.get_ref().api_v1(),
            deadline,
        )
        .await?;
        Ok(Response::new(SetApiV1Response {}))
    }

    async fn restore(
        &self,
        request: Request<UpdateRestore>,
    ) -> Result<Response<UpdateRestoreResponse>, Status> {
        let (update, deadline) = (
            *request.get_ref(),
            self.locator.members_deadline(request.metadata()),
        );
        self.at_scheduler(
            request,
            deadline,
            |scheduler| async move { scheduler.update_restore(update).await },
            |mut client, request| async move { client.restore(request).await },
        )
        .await
    }

    async fn status(
        &self,
        request: Request<StatusRequest>,
    ) -> Result<Response<StatusResponse>, Status> {
        let deadline = self.locator.deadline(request.metadata());
        let forwarded = is_forwarded(request.metadata());
        let status = self.status_of_cluster(deadline, forwarded).await?;
        Ok(Response::new(status))
    }
}

/// Streams the current reports and then new ones, until this store loses the leadership.
fn watch(locator: Arc<Locator>, scheduler: &Arc<SchedulerLeader>) -> Boxed<WatchRegionsResponse> {
    let (messages, stream) = mpsc::channel(BATCHES_IN_STREAM);
    let (known, updates) = scheduler.watch();
    let term = scheduler.term;
    tokio::spawn(async move {
        let end = tokio::select! {
            status = feed(&messages, known, updates) => status,
            () = term_over(&locator, term) => Status::unavailable("the scheduler's leader changed"),
            () = messages.closed() => return,
        };
        let _ = messages.send(Err(end)).await;
    });
    Box::pin(ReceiverStream::new(stream))
}

async fn feed(
    messages: &mpsc::Sender<Result<WatchRegionsResponse, Status>>,
    known: Vec<RegionHeartbeatRequest>,
    mut updates: broadcast::Receiver<Arc<Vec<RegionHeartbeatRequest>>>,
) -> Status {
    let closed = || Status::cancelled("the watcher disconnected");
    for batch in known.chunks(REPORTS_IN_MESSAGE) {
        if send(messages, batch).await.is_err() {
            return closed();
        }
    }
    loop {
        let batch = match updates.recv().await {
            Ok(batch) => batch,
            Err(broadcast::error::RecvError::Closed) => {
                return Status::unavailable("the scheduler's leader changed");
            }
            Err(broadcast::error::RecvError::Lagged(_)) => {
                return Status::resource_exhausted("the watcher is too slow; watch again");
            }
        };
        for part in batch.chunks(REPORTS_IN_MESSAGE) {
            if send(messages, part).await.is_err() {
                return closed();
            }
        }
    }
}

async fn send(
    messages: &mpsc::Sender<Result<WatchRegionsResponse, Status>>,
    regions: &[RegionHeartbeatRequest],
) -> Result<(), ()> {
    let message = WatchRegionsResponse {
        regions: regions.to_vec(),
    };
    messages.send(Ok(message)).await.map_err(|_| ())
}

async fn term_over(locator: &Locator, term: u64) {
    let mut changes = locator.leading_changes();
    loop {
        let same = changes
            .borrow_and_update()
            .as_ref()
            .is_some_and(|held| held.term == term);
        if !same || changes.changed().await.is_err() {
            return;
        }
    }
}
