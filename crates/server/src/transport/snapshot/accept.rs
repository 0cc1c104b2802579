//! Accepts snapshot streams, and passes each stream with a valid handshake to the snapshot
//! receiver.

use std::sync::Arc;

use strata_proto::stratapb::{
    SnapshotFrame, SnapshotReply, snapshot_frame::Frame, snapshot_reply::Reply,
};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::{SnapshotReplyStream, SnapshotStreams};
use crate::transport::RaftTransport;

/// Serves `SendSnapshot`.
#[derive(Clone)]
pub(crate) struct SnapshotServer {
    pub(crate) transport: Arc<RaftTransport>,
    pub(crate) snapshots: Arc<dyn SnapshotStreams>,
}

impl SnapshotServer {
    /// Accepts the stream of one snapshot. Checks the handshake, responds to it, and passes the
    /// remaining frames to the receiver.
    pub(crate) async fn send_snapshot(
        &self,
        request: Request<Streaming<SnapshotFrame>>,
    ) -> Result<Response<SnapshotReplyStream>, Status> {
        let mut frames = request.into_inner();
        let first = timeout(self.transport.config.handshake_time, frames.message())
            .await
            .map_err(|_| Status::deadline_exceeded("the stream sent no handshake"))??;
        let Some(Frame::Hello(hello)) = first.and_then(|frame| frame.frame) else {
            return Err(Status::invalid_argument(
                "the first frame must be a handshake",
            ));
        };
        let reply = self.transport.accept(&hello).await;
        if !reply.refusal.is_empty() {
            return Err(Status::failed_precondition(reply.refusal));
        }
        let (replies, stream) = mpsc::channel(1);
        let reply = SnapshotReply {
            reply: Some(Reply::Hello(reply)),
        };
        let _ = replies.send(Ok(reply)).await;
        let snapshots = self.snapshots.clone();
        tokio::spawn(snapshots.receive(hello.store_id, Box::pin(frames), replies));
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }
}
