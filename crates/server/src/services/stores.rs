//! The calls that stores make to each other. Those that the control plane serves unchanged need no
//! handler here.

use std::sync::Arc;
use std::time::Duration;

use strata_control::{Control, Origin, calls};
use strata_proto::rpc;
use strata_proto::stratapb::*;
use tonic::{Request, Response, Status, Streaming};

use crate::add_handlers;
use crate::config::options::check_address;
use crate::rpc::forwarding::{serve, status};
use crate::rpc::handlers::{Handlers, RpcResult};
use crate::transport::{SnapshotReplyStream, SnapshotServer};

/// Serves `StoreTransport`.
#[derive(Clone)]
pub(crate) struct TransportService {
    pub(crate) snapshots: SnapshotServer,
    pub(crate) control: Arc<Control>,
}

impl TransportService {
    pub(crate) fn register(self: Arc<Self>, handlers: &mut Handlers) {
        add_handlers!(handlers.unary(&self),
            rpc::stores::ReportRegions => report_regions,
            rpc::stores::Coordinate => coordinate,
            rpc::stores::Join => join,
        );
        add_handlers!(handlers.streaming(&self),
            rpc::stores::SendSnapshot => send_snapshot,
        );
    }

    async fn send_snapshot(
        &self,
        request: Request<Streaming<SnapshotFrame>>,
        _: Duration,
    ) -> RpcResult<SnapshotReplyStream> {
        self.snapshots.send_snapshot(request).await
    }

    async fn report_regions(
        &self,
        request: Request<RegionReports>,
        time: Duration,
    ) -> RpcResult<RegionReportsReply> {
        // Only stores send reports, so treat every report as a forwarded call, even if it lacks the
        // forwarding header.
        let call = calls::Report(request.into_inner());
        let response = self.control.call(call, Origin::Forwarded, time).await;
        response.map(Response::new).map_err(status)
    }

    async fn coordinate(
        &self,
        request: Request<CoordinateRequest>,
        time: Duration,
    ) -> RpcResult<CoordinateResponse> {
        let call = calls::Coordinate(request.into_inner());
        let response = self.control.call(call, Origin::Forwarded, time).await;
        response.map(Response::new).map_err(status)
    }

    async fn join(&self, request: Request<JoinRequest>, time: Duration) -> RpcResult<JoinResponse> {
        let message = request.get_ref();
        if !message.is_restart {
            let address = message.store.as_ref().map_or("", |store| &store.address);
            check_address("the advertised address ", address)
                .map_err(|error| Status::invalid_argument(error.to_string()))?;
        }
        serve(&self.control, request, calls::Join, time).await
    }
}
