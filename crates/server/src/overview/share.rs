//! Exchanges summaries with every other node.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use strata_control::Cluster;
use strata_proto::stratapb::NodeSummary;
use strata_proto::stratapb::store_transport_client::StoreTransportClient;
use tokio::sync::watch;
use tonic::{Code, Request};

use super::Overview;
use super::state::SHARE_INTERVAL;

/// Timeout for sending a summary to a node.
const SHARE_TIME: Duration = Duration::from_secs(3);
/// Maximum size of a received summary. This is ten times the size of the summaries that nodes send.
const SUMMARY_BYTES_MAX: usize = 256 << 10;

/// Sends this node's summary to all other nodes until this node stops. The summary is sent
/// periodically, and also whenever a problem on this node begins or ends.
pub(super) async fn share(overview: Arc<Overview>, mut stopping: watch::Receiver<bool>) {
    loop {
        tokio::select! {
            () = tokio::time::sleep(SHARE_INTERVAL) => {}
            () = overview.has_news.notified() => {}
            _ = stopping.changed() => return,
        }
        let summary = overview.own.lock().clone();
        if summary.store_id == 0 {
            continue;
        }
        let others = overview.connections.cluster.others().into_iter();
        let sending = join_all(others.map(|store_id| send(&overview, store_id, summary.clone())));
        tokio::select! {
            _ = sending => {}
            _ = stopping.changed() => return,
        }
    }
}

async fn send(overview: &Overview, store_id: u64, summary: NodeSummary) {
    let Some(channel) = overview.connections.channel_for_queries(store_id) else {
        return;
    };
    let mut request = Request::new(summary);
    request.set_timeout(SHARE_TIME);
    let mut client = StoreTransportClient::new(channel);
    let response = tokio::time::timeout(SHARE_TIME, client.share(request)).await;
    if matches!(response, Ok(Err(status)) if status.code() == Code::Unimplemented) {
        overview.state.lock().on_outdated(store_id);
    }
}

pub(super) fn check(cluster: &Cluster, summary: &NodeSummary) -> Result<(), String> {
    let bytes = prost::Message::encoded_len(summary);
    let id = summary.store_id;
    if summary.cluster_id != cluster.cluster_id || !cluster.is_member(id) {
        return Err(format!(
            "store {id} of cluster {:016x} does not belong to this cluster",
            summary.cluster_id
        ));
    }
    if id == cluster.store_id {
        return Err(format!("store {id} is the local store"));
    }
    let mut connected = cluster.connected().into_iter();
    if summary.boot != 0
        && connected.any(|other| other.store_id == id && other.boot != summary.boot)
    {
        return Err(format!("another process of store {id} is connected"));
    }
    if cluster.may_be_stranger(id, summary.boot) {
        return Err(format!("a copy of store {id} was refused"));
    }
    match bytes > SUMMARY_BYTES_MAX {
        true => Err(format!(
            "a summary of {bytes} bytes exceeds the limit of {SUMMARY_BYTES_MAX}"
        )),
        false => Ok(()),
    }
}
