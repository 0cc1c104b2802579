//! The calls that stores make to each other.

use std::sync::Arc;

use strata_control::{Control, Origin, calls};
use strata_proto::stratapb::store_transport_server::StoreTransport;
use strata_proto::stratapb::*;
use tonic::{Request, Response, Status, Streaming};

use crate::config::ServerConfig;
use crate::config::options::check_address;
use crate::overview::{self, Overview};
use crate::rpc::deadline::{election_time, request_time, scheduler_time_within};
use crate::rpc::forwarding::{serve, status};
use crate::transport::{SnapshotReplyStream, SnapshotServer};

/// Serves `StoreTransport`.
#[derive(Clone)]
pub(crate) struct TransportService {
    pub(crate) snapshots: SnapshotServer,
    pub(crate) control: Arc<Control>,
    pub(crate) overview: Arc<Overview>,
    pub(crate) config: ServerConfig,
}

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
        let time = scheduler_time_within(request.metadata(), self.control.options().forward_time);
        // Only stores send reports, so treat every report as a forwarded call, even if it lacks the
        // forwarding header.
        let call = calls::Report(request.into_inner());
        let response = self.control.call(call, Origin::Forwarded, time).await;
        response.map(Response::new).map_err(status)
    }

    async fn coordinate(
        &self,
        request: Request<CoordinateRequest>,
    ) -> Result<Response<CoordinateResponse>, Status> {
        let time = request_time(request.metadata(), &self.config);
        let call = calls::Coordinate(request.into_inner());
        let response = self.control.call(call, Origin::Forwarded, time).await;
        response.map(Response::new).map_err(status)
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        let (message, time) = (request.get_ref(), election_time(request.metadata()));
        if !message.is_restart {
            let address = message.store.as_ref().map_or("", |store| &store.address);
            check_address("the advertised address ", address)
                .map_err(|error| Status::invalid_argument(error.to_string()))?;
        }
        serve(&self.control, request, calls::Join, time).await
    }

    async fn replace_store(
        &self,
        request: Request<ReplaceStoreRequest>,
    ) -> Result<Response<ReplaceStoreResponse>, Status> {
        let time = election_time(request.metadata());
        serve(&self.control, request, calls::ReplaceStore, time).await
    }

    async fn sync_access(
        &self,
        request: Request<SyncAccessRequest>,
    ) -> Result<Response<StoreAccess>, Status> {
        let time = request_time(request.metadata(), &self.config);
        serve(&self.control, request, calls::SyncAccess, time).await
    }

    async fn checksum_replica(
        &self,
        request: Request<ChecksumReplicaRequest>,
    ) -> Result<Response<ReplicaChecksum>, Status> {
        let time = election_time(request.metadata());
        serve(&self.control, request, calls::ChecksumReplica, time).await
    }

    async fn measure_usage(
        &self,
        request: Request<MeasureUsageRequest>,
    ) -> Result<Response<StoreUsage>, Status> {
        let time = request_time(request.metadata(), &self.config);
        serve(&self.control, request, calls::MeasureUsage, time).await
    }

    async fn share(&self, request: Request<NodeSummary>) -> Result<Response<ShareReply>, Status> {
        let summary = request.into_inner();
        overview::check(self.control.cluster(), &summary).map_err(Status::invalid_argument)?;
        self.control.on_summary(&summary);
        self.overview.on_summary(summary);
        Ok(Response::new(ShareReply {}))
    }
}
