//! Exchanges summaries with every other node.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use strata_diagnosis::observer::SHARE_INTERVAL;
use strata_proto::rpc;
use strata_proto::stratapb::store_transport_client::StoreTransportClient;
use strata_proto::stratapb::{NodeSummary, ShareReply};
use strata_server::{Handlers, add_handlers};
use tonic::{Request, Response, Status};

use super::Overview;

/// Timeout for sending a summary to a node.
const SHARE_TIME: Duration = Duration::from_secs(3);

impl Overview {
    /// Adds the handler that receives the summaries of other nodes.
    pub(crate) fn register(self: &Arc<Self>, handlers: &mut Handlers) {
        add_handlers!(handlers.unary(self), rpc::stores::Share => receive);
    }

    async fn receive(
        &self,
        request: Request<NodeSummary>,
        _: Duration,
    ) -> tonic::Result<Response<ShareReply>> {
        let summary = request.into_inner();
        if let Err(reason) = strata_diagnosis::summary::check(&self.connections.cluster, &summary) {
            self.on_refused_summary(summary);
            return Err(Status::invalid_argument(reason));
        }
        self.on_summary(summary);
        Ok(Response::new(ShareReply {}))
    }
}

/// Sends this node's summary to all other nodes periodically, and also whenever
/// a problem on this node begins or ends.
pub(crate) async fn share(overview: Arc<Overview>) {
    loop {
        tokio::select! {
            () = tokio::time::sleep(SHARE_INTERVAL) => {}
            () = overview.has_news.notified() => {}
        }
        let summary = overview.own.lock().clone();
        if summary.store_id == 0 {
            continue;
        }
        let others = overview.connections.cluster.others().into_iter();
        join_all(others.map(|store_id| send(&overview, store_id, summary.clone()))).await;
    }
}

async fn send(overview: &Overview, store_id: u64, summary: NodeSummary) {
    let Some(channel) = overview.connections.channel_for_queries(store_id) else {
        return;
    };
    let mut request = Request::new(summary);
    request.set_timeout(SHARE_TIME);
    let mut client = StoreTransportClient::new(channel);
    // The next summary replaces a lost one.
    let _ = tokio::time::timeout(SHARE_TIME, client.share(request)).await;
}
