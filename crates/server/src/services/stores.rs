//! The calls that stores make to each other. Those that the control plane serves unchanged need no
//! handler here.

use std::sync::Arc;
use std::time::Duration;

use strata_control::{Control, Origin, calls};
use strata_proto::rpc;
use strata_proto::stratapb::*;
use tonic::{Request, Response, Status};

use crate::config::options::check_address;
use crate::rpc::forwarding::{serve, status};
use crate::rpc::handlers::{Handlers, RpcResult};
use crate::transport::SnapshotServer;

/// Adds the handlers of `StoreTransport`.
pub(crate) fn register(handlers: &mut Handlers, control: &Arc<Control>, snapshots: SnapshotServer) {
    handlers.unary(rpc::stores::ReportRegions, control, report_regions);
    handlers.unary(rpc::stores::Coordinate, control, coordinate);
    handlers.unary(rpc::stores::Join, control, join);
    handlers.streaming(
        rpc::stores::SendSnapshot,
        &Arc::new(snapshots),
        |snapshots, request, _| async move { snapshots.send_snapshot(request).await },
    );
}

async fn report_regions(
    control: Arc<Control>,
    request: Request<RegionReports>,
    time: Duration,
) -> RpcResult<RegionReportsReply> {
    // Only stores send reports, so treat every report as a forwarded call, even if it lacks the
    // forwarding header.
    let call = calls::Report(request.into_inner());
    let response = control.call(call, Origin::Forwarded, time).await;
    response.map(Response::new).map_err(status)
}

async fn coordinate(
    control: Arc<Control>,
    request: Request<CoordinateRequest>,
    time: Duration,
) -> RpcResult<CoordinateResponse> {
    let call = calls::Coordinate(request.into_inner());
    let response = control.call(call, Origin::Forwarded, time).await;
    response.map(Response::new).map_err(status)
}

async fn join(
    control: Arc<Control>,
    request: Request<JoinRequest>,
    time: Duration,
) -> RpcResult<JoinResponse> {
    let message = request.get_ref();
    if !message.is_restart {
        let address = message.store.as_ref().map_or("", |store| &store.address);
        check_address("the advertised address ", address)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
    }
    serve(&control, request, calls::Join, time).await
}
