//! Serves PD's protocol on every node.
//!
//! Any node forwards unary calls to the leader of region 1. Timestamp streams are forwarded only if
//! the client allows it with PD's forwarding header, because a client that can reach the leader
//! should connect to it directly. Region 1 never appears in a response.
//!
//! The calls are methods of one trait, so they share this file. The longer ones do their work in
//! sibling modules.

use std::sync::Arc;
use std::time::Duration;

use slog::Logger;
use strata_proto::pdpb::pd_client::PdClient;
use strata_proto::pdpb::pd_server::Pd;
use strata_proto::pdpb::*;
use tokio::time::{Instant, timeout_at};
use tokio_stream::StreamExt as _;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use super::batch_scan::{self, FoundRegions};
use super::leader::SchedulerLeader;
use super::locate::{Locator, confirm, forwarding, is_forwarded, marked, not_leading};
use super::lookup::{Substitution, region_response};
use super::query_region::{self, QueryRegionStream};
use super::response;
use super::timestamps::{self, TsoStream};
use super::{safe_points, scatter, split};
use crate::rpc::deadline::scheduler_time;

/// Maximum size of a response that a node forwards from the leader, in bytes.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// The header with which a client that cannot reach the leader allows forwarding. Its value, the
/// leader's address, is ignored: it may be outdated, and this node knows the leader.
const FORWARDED_HOST: &str = "pd-forwarded-host";

/// Serves `pdpb.PD`.
#[derive(Clone)]
pub(crate) struct PdService {
    locator: Arc<Locator>,
    logger: Logger,
}

/// Where a stream of timestamps is served.
enum TsoPlace {
    Here(Arc<SchedulerLeader>),
    At(Channel),
}

impl PdService {
    pub(crate) fn new(locator: Arc<Locator>, logger: Logger) -> Self {
        PdService { locator, logger }
    }

    /// Returns the cluster ID. Valid only after [`Self::check_header`].
    fn cluster_id(&self) -> u64 {
        self.locator.cluster.client_cluster_id()
    }

    /// Waits until this node knows its cluster ID, and refuses a call for another cluster.
    async fn check_header(
        &self,
        header: Option<&RequestHeader>,
        deadline: Instant,
    ) -> Result<(), Status> {
        let cluster = &self.locator.cluster;
        response::check_header(header, cluster.wait_for_client_cluster_id(deadline).await?)
    }

    /// Runs a call on the leader of region 1 within `time_max`, using `local` if this store is the
    /// leader and `remote` otherwise.
    async fn at_leader<Q, A, L, LF, R, RF>(
        &self,
        time_max: Duration,
        request: Request<Q>,
        header: impl Fn(&Q) -> Option<&RequestHeader>,
        local: L,
        remote: R,
    ) -> Result<Response<A>, Status>
    where
        Q: Clone + Send + Sync + 'static,
        L: Fn(Arc<SchedulerLeader>, Q, Instant) -> LF + Send + Sync,
        LF: Future<Output = Result<A, Status>> + Send,
        R: Fn(PdClient<Channel>, Request<Q>) -> RF + Send + Sync,
        RF: Future<Output = Result<Response<A>, Status>> + Send,
    {
        let time = scheduler_time(request.metadata())
            .map_or(time_max, |requested| requested.min(time_max));
        let deadline = Instant::now() + time;
        let forwarded = is_forwarded(request.metadata());
        let message = request.into_inner();
        self.check_header(header(&message), deadline).await?;
        self.check_not_removed()?;
        let forward = |_, channel: Channel, time: Duration| {
            let client = PdClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
            let response = remote(client, forwarding(message.clone(), time));
            async move { response.await.map(Response::into_inner) }
        };
        self.locator
            .with_leader(
                deadline,
                forwarded,
                |scheduler| local(scheduler, message.clone(), deadline),
                forward,
            )
            .await
            .map(Response::new)
    }

    /// Fails if this store was removed. On that error, clients call GetMembers and learn the
    /// addresses of the remaining nodes.
    fn check_not_removed(&self) -> Result<(), Status> {
        match self.locator.cluster.is_removed() {
            true => Err(Status::unavailable(
                "this node is not leader of the scheduler: its store was removed",
            )),
            false => Ok(()),
        }
    }

    /// Builds the response that lists all members and the leader, if any.
    fn members(&self, leader: Option<u64>) -> GetMembersResponse {
        let cluster = &self.locator.cluster;
        let members: Vec<_> = cluster
            .client_addresses()
            .iter()
            .map(|(id, address)| response::member(*id, cluster.url(address)))
            .collect();
        let leader = members
            .iter()
            .find(|member| Some(member.member_id) == leader)
            .cloned();
        GetMembersResponse {
            header: response::header(self.cluster_id()),
            etcd_leader: leader.clone(),
            leader,
            members,
            ..Default::default()
        }
    }

    /// Forwards a timestamp stream to the leader.
    async fn forward_tso(
        &self,
        channel: Channel,
        requests: Streaming<TsoRequest>,
        ends_at: Option<Instant>,
    ) -> Result<TsoStream, Status> {
        // An error on the client's stream also ends the forwarded stream.
        let mut request = marked(requests.map_while(Result::ok));
        if let Some(ends_at) = ends_at {
            request.set_timeout(ends_at.saturating_duration_since(Instant::now()));
        }
        let responses = PdClient::new(channel).tso(request).await?.into_inner();
        let logger = self.logger.clone();
        Ok(timestamps::forward(
            &self.locator,
            responses,
            ends_at,
            logger,
        ))
    }
}

#[tonic::async_trait]
impl Pd for PdService {
    async fn get_members(
        &self,
        request: Request<GetMembersRequest>,
    ) -> Result<Response<GetMembersResponse>, Status> {
        let deadline = self.locator.members_deadline(request.metadata());
        let header = request.into_inner().header;
        self.check_header(header.as_ref(), deadline).await?;
        let leader = self.locator.confirmed_leader(deadline).await;
        Ok(Response::new(self.members(leader)))
    }

    async fn tso(
        &self,
        request: Request<Streaming<TsoRequest>>,
    ) -> Result<Response<TsoStream>, Status> {
        self.check_not_removed()?;
        let deadline = self.locator.deadline(request.metadata());
        // The stream checks the header of each request.
        self.check_header(None, deadline).await?;
        let ends_at = scheduler_time(request.metadata()).map(|time| Instant::now() + time);
        let no_forwarding =
            is_forwarded(request.metadata()) || !request.metadata().contains_key(FORWARDED_HOST);
        let place = self
            .locator
            .with_leader(
                deadline,
                no_forwarding,
                |scheduler| async move { Ok(TsoPlace::Here(scheduler)) },
                |leader, channel, time| async move {
                    // A stream cannot be retried, so it is forwarded only to a confirmed leader.
                    confirm(leader, channel.clone(), time).await?;
                    Ok(TsoPlace::At(channel))
                },
            )
            .await?;
        let requests = request.into_inner();
        let stream = match place {
            TsoPlace::Here(scheduler) => timestamps::serve(
                self.locator.clone(),
                scheduler,
                requests,
                ends_at,
                self.logger.clone(),
            ),
            TsoPlace::At(channel) => {
                let opened = self.forward_tso(channel, requests, ends_at);
                timeout_at(deadline, opened)
                    .await
                    .map_err(|_| not_leading(None))??
            }
        };
        Ok(Response::new(stream))
    }

    async fn alloc_id(
        &self,
        request: Request<AllocIdRequest>,
    ) -> Result<Response<AllocIdResponse>, Status> {
        self.at_leader(
            self.locator.config.forward_time,
            request,
            |message| message.header.as_ref(),
            |scheduler, message, deadline| async move {
                let count = message.count.max(1);
                let first = scheduler.allocate_ids(count, deadline).await?;
                Ok(AllocIdResponse {
                    header: response::header(self.cluster_id()),
                    id: first + u64::from(count) - 1,
                    count,
                })
            },
            |mut client, request| async move { client.alloc_id(request).await },
        )
        .await
    }

    async fn get_store(
        &self,
        request: Request<GetStoreRequest>,
    ) -> Result<Response<GetStoreResponse>, Status> {
        self.at_leader(
            self.locator.config.forward_time,
            request,
            |message| message.header.as_ref(),
            |scheduler, message, _| async move {
                let (header, store) =
                    response::store(self.cluster_id(), scheduler.stores(), message.store_id);
                let leader_state = scheduler.leader_state.lock();
                let stats = (leader_state.reports().store(message.store_id))
                    .and_then(|report| report.stats);
                Ok(GetStoreResponse {
                    header,
                    store,
                    stats,
                })
            },
            |mut client, request| async move { client.get_store(request).await },
        )
        .await
    }

    async fn get_all_stores(
        &self,
        request: Request<GetAllStoresRequest>,
    ) -> Result<Response<GetAllStoresResponse>, Status> {
        self.at_leader(
            self.locator.config.forward_time,
            request,
            |message| message.header.as_ref(),
            |scheduler, message, _| async move {
                let gone = strata_proto::metapb::StoreState::Tombstone as i32;
                let mut stores = scheduler.stores();
                stores.retain(|store| !message.exclude_tombstone_stores || store.state != gone);
                Ok(GetAllStoresResponse {
                    header: response::header(self.cluster_id()),
                    stores,
                })
            },
            |mut client, request| async move { client.get_all_stores(request).await },
        )
        .await
    }

    async fn get_region(
        &self,
        request: Request<GetRegionRequest>,
    ) -> Result<Response<GetRegionResponse>, Status> {
        let substitution = Substitution::of(request.metadata(), self.locator.cluster.store_id);
        self.at_leader(
            self.locator.config.forward_time,
            request,
            |message| message.header.as_ref(),
            |scheduler, message, deadline| async move {
                region_response(self.cluster_id(), &scheduler, deadline, |directory| {
                    directory.find(&message.region_key).cloned()
                })
                .await
            },
            |mut client, request| async move { client.get_region(request).await },
        )
        .await
        .map(|response| response.map(|found| substitution.apply(found)))
    }

    async fn get_prev_region(
        &self,
        request: Request<GetRegionRequest>,
    ) -> Result<Response<GetRegionResponse>, Status> {
        let substitution = Substitution::of(request.metadata(), self.locator.cluster.store_id);
        self.at_leader(
            self.locator.config.forward_time,
            request,
            |message| message.header.as_ref(),
            |scheduler, message, deadline| async move {
                region_response(self.cluster_id(), &scheduler, deadline, |directory| {
                    directory.previous(&message.region_key).cloned()
                })
                .await
            },
            |mut client, request| async move { client.get_prev_region(request).await },
        )
        .await
        .map(|response| response.map(|found| substitution.apply(found)))
    }

    async fn get_region_by_id(
        &self,
        request: Request<GetRegionByIdRequest>,
    ) -> Result<Response<GetRegionResponse>, Status> {
        let substitution = Substitution::of(request.metadata(), self.locator.cluster.store_id);
        self.at_leader(
            self.locator.config.forward_time,
            request,
            |message| message.header.as_ref(),
            |scheduler, message, deadline| async move {
                region_response(self.cluster_id(), &scheduler, deadline, |directory| {
                    directory.by_id(message.region_id).cloned()
                })
                .await
            },
            |mut client, request| async move { client.get_region_by_id(request).await },
        )
        .await
        .map(|response| response.map(|found| substitution.apply(found)))
    }

    async fn scan_regions(
        &self,
        request: Request<ScanRegionsRequest>,
    ) -> Result<Response<ScanRegionsResponse>, Status> {
        self.at_leader(
            self.locator.config.forward_time,
            request,
            |message| message.header.as_ref(),
            |scheduler, message, deadline| async move {
                // A limit of zero or less means no limit.
                let limit = usize::try_from(message.limit)
                    .ok()
                    .filter(|limit| *limit > 0)
                    .unwrap_or(usize::MAX);
                let found = scheduler
                    .look_up(deadline, |directory| {
                        directory
                            .scan(&message.start_key, &message.end_key)
                            .take(limit)
                            .cloned()
                            .collect()
                    })
                    .await;
                Ok(response::regions(self.cluster_id(), found, |id| {
                    scheduler.region_report(id)
                }))
            },
            |mut client, request| async move { client.scan_regions(request).await },
        )
        .await
    }

    async fn split_regions(
        &self,
        request: Request<SplitRegionsRequest>,
    ) -> Result<Response<SplitRegionsResponse>, Status> {
        self.at_leader(
            split::CALL_TIME_MAX,
            request,
            |message| message.header.as_ref(),
            |scheduler, message, deadline| async move {
                split::split(
                    &scheduler,
                    message.split_keys,
                    message.retry_limit,
                    deadline,
                )
                .await
            },
            |mut client, request| async move { client.split_regions(request).await },
        )
        .await
    }

    async fn split_and_scatter_regions(
        &self,
        request: Request<SplitAndScatterRegionsRequest>,
    ) -> Result<Response<SplitAndScatterRegionsResponse>, Status> {
        self.at_leader(
            split::CALL_TIME_MAX,
            request,
            |message| message.header.as_ref(),
            |scheduler, message, deadline| async move {
                let (keys, retries) = (message.split_keys, message.retry_limit);
                let split = split::split(&scheduler, keys.clone(), retries, deadline).await?;
                // Scatter the regions at all keys, because an earlier attempt of this call may have
                // created some of them.
                let scattered = scatter::scatter(&scheduler, &split::ending_at(&scheduler, &keys))?;
                Ok(SplitAndScatterRegionsResponse {
                    header: split.header,
                    split_finished_percentage: split.finished_percentage,
                    scatter_finished_percentage: scattered.finished_percentage,
                    regions_id: split.regions_id,
                })
            },
            |mut client, request| async move { client.split_and_scatter_regions(request).await },
        )
        .await
    }

    async fn scatter_region(
        &self,
        request: Request<ScatterRegionRequest>,
    ) -> Result<Response<ScatterRegionResponse>, Status> {
        self.at_leader(
            self.locator.config.forward_time,
            request,
            |message| message.header.as_ref(),
            |scheduler, message, _| async move {
                match &message.regions_id[..] {
                    [] => scatter::scatter(&scheduler, &[message.region_id]),
                    ids => scatter::scatter(&scheduler, ids),
                }
            },
            |mut client, request| async move { client.scatter_region(request).await },
        )
        .await
    }

    async fn get_operator(
        &self,
        request: Request<GetOperatorRequest>,
    ) -> Result<Response<GetOperatorResponse>, Status> {
        self.at_leader(
            self.locator.config.forward_time,
            request,
            |message| message.header.as_ref(),
            |scheduler, message, _| async move {
                Ok(scatter::operator(&scheduler, message.region_id))
            },
            |mut client, request| async move { client.get_operator(request).await },
        )
        .await
    }

    async fn query_region(
        &self,
        request: Request<Streaming<QueryRegionRequest>>,
    ) -> Result<Response<QueryRegionStream>, Status> {
        self.check_not_removed()?;
        let stream = query_region::serve(self.locator.clone(), request.into_inner());
        Ok(Response::new(stream))
    }

    /// Implemented with `ScanRegions` calls, which all versions support.
    async fn batch_scan_regions(
        &self,
        request: Request<BatchScanRegionsRequest>,
    ) -> Result<Response<BatchScanRegionsResponse>, Status> {
        let deadline = self.locator.deadline(request.metadata());
        let message = request.into_inner();
        self.check_header(message.header.as_ref(), deadline).await?;
        let mut gathered = FoundRegions::new(message.limit, message.contain_all_key_range);
        for range in message.ranges {
            let Some(limit) = gathered.next_limit() else {
                break;
            };
            // Each range may cover all regions, so yield to other tasks between ranges.
            tokio::task::yield_now().await;
            if Instant::now() >= deadline {
                return Err(Status::resource_exhausted(
                    "the ranges contain too many regions to look up in time; request fewer ranges",
                ));
            }
            let mut scan = Request::new(ScanRegionsRequest {
                start_key: range.start_key.clone(),
                end_key: range.end_key.clone(),
                limit,
                ..Default::default()
            });
            scan.set_timeout(deadline.saturating_duration_since(Instant::now()));
            let found = self.scan_regions(scan).await?.into_inner().regions;
            gathered.add(&range, found);
        }
        Ok(Response::new(batch_scan::response(
            self.cluster_id(),
            gathered,
        )))
    }

    async fn get_gc_safe_point(
        &self,
        request: Request<GetGcSafePointRequest>,
    ) -> Result<Response<GetGcSafePointResponse>, Status> {
        self.at_leader(
            safe_points::CALL_TIME_MAX,
            request,
            |message| message.header.as_ref(),
            |scheduler, _, _| async move { safe_points::get(&scheduler).await },
            |mut client, request| async move { client.get_gc_safe_point(request).await },
        )
        .await
    }

    async fn update_gc_safe_point(
        &self,
        request: Request<UpdateGcSafePointRequest>,
    ) -> Result<Response<UpdateGcSafePointResponse>, Status> {
        self.at_leader(
            safe_points::CALL_TIME_MAX,
            request,
            |message| message.header.as_ref(),
            |scheduler, message, _| async move {
                safe_points::update(&scheduler, message.safe_point).await
            },
            |mut client, request| async move { client.update_gc_safe_point(request).await },
        )
        .await
    }

    async fn update_service_gc_safe_point(
        &self,
        request: Request<UpdateServiceGcSafePointRequest>,
    ) -> Result<Response<UpdateServiceGcSafePointResponse>, Status> {
        self.at_leader(
            safe_points::CALL_TIME_MAX,
            request,
            |message| message.header.as_ref(),
            |scheduler, message, _| async move {
                safe_points::update_service(&scheduler, message).await
            },
            |mut client, request| async move { client.update_service_gc_safe_point(request).await },
        )
        .await
    }

    async fn get_gc_state(
        &self,
        request: Request<GetGcStateRequest>,
    ) -> Result<Response<GetGcStateResponse>, Status> {
        self.at_leader(
            safe_points::CALL_TIME_MAX,
            request,
            |message| message.header.as_ref(),
            |scheduler, message, _| async move {
                safe_points::state(&scheduler, message.keyspace_scope).await
            },
            |mut client, request| async move { client.get_gc_state(request).await },
        )
        .await
    }

    async fn advance_txn_safe_point(
        &self,
        request: Request<AdvanceSafePointRequest>,
    ) -> Result<Response<AdvanceSafePointResponse>, Status> {
        self.at_leader(
            safe_points::CALL_TIME_MAX,
            request,
            |message| message.header.as_ref(),
            |scheduler, message, _| async move {
                safe_points::advance(&scheduler, message.target).await
            },
            |mut client, request| async move { client.advance_txn_safe_point(request).await },
        )
        .await
    }

    async fn advance_gc_safe_point(
        &self,
        request: Request<AdvanceSafePointRequest>,
    ) -> Result<Response<AdvanceSafePointResponse>, Status> {
        self.at_leader(
            safe_points::CALL_TIME_MAX,
            request,
            |message| message.header.as_ref(),
            |scheduler, message, _| async move {
                safe_points::advance(&scheduler, message.target).await
            },
            |mut client, request| async move { client.advance_gc_safe_point(request).await },
        )
        .await
    }

    async fn get_cluster_info(
        &self,
        request: Request<GetClusterInfoRequest>,
    ) -> Result<Response<GetClusterInfoResponse>, Status> {
        let deadline = self.locator.members_deadline(request.metadata());
        let header = request.into_inner().header;
        self.check_header(header.as_ref(), deadline).await?;
        Ok(Response::new(GetClusterInfoResponse {
            header: response::header(self.cluster_id()),
            service_modes: vec![ServiceMode::PdSvcMode.into()],
            tso_urls: Vec::new(),
        }))
    }
}
