//! The calls that stores make to each other. Those that the control plane serves unchanged need no
//! handler here.

use std::sync::Arc;
use std::time::Duration;

use strata_control::{Control, Origin, SystemCall, calls};
use strata_proto::rpc;
use strata_proto::stratapb::*;
use tonic::{Request, Response, Status};

use crate::config::options::check_address;
use crate::rpc::forwarding::{serve, status};
use crate::rpc::handlers::{Handlers, RpcResult};
use crate::transport::SnapshotServer;

/// Adds the handlers of `StoreTransport`.
pub(crate) fn register(handlers: &mut Handlers, control: &Arc<Control>, snapshots: SnapshotServer) {
    handlers.unary(
        rpc::stores::ReportRegions,
        control,
        |control, request, time| {
            serve_as_forwarded(control, calls::Report(request.into_inner()), time)
        },
    );
    handlers.unary(
        rpc::stores::Coordinate,
        control,
        |control, request, time| {
            serve_as_forwarded(control, calls::Coordinate(request.into_inner()), time)
        },
    );
    handlers.unary(rpc::stores::Join, control, join);
    handlers.streaming(
        rpc::stores::SendSnapshot,
        &Arc::new(snapshots),
        |snapshots, request, _| async move { snapshots.send_snapshot(request).await },
    );
}

/// Serves a call that only stores send. It counts as forwarded even if it lacks the forwarding
/// header.
async fn serve_as_forwarded<C: SystemCall>(
    control: Arc<Control>,
    call: C,
    time: Duration,
) -> RpcResult<C::Response> {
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
