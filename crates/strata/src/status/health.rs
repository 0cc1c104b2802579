//! Decides whether a store is up.
//!
//! A store's last report to the scheduler is not conclusive, because it may be seconds old. A
//! direct query is not conclusive either, because a running node may be unreachable from this
//! machine. The pulses (heartbeats) that the nodes send each other have neither problem. However,
//! older versions send no pulses.

use std::collections::BTreeMap;
use std::time::Duration;

use strata_proto::metapb::StoreState;
use strata_proto::stratapb::{NodeSummary, StatusResponse, StoreStatus};
use strata_server::findings::{Finding, Freshness, Kind, NodeView, findings};
use tokio::time::Instant;

use super::store_id;
use crate::args::Global;
use crate::exit::Failure;
use crate::nodes::{self, Nodes, Replicas};

/// A store counts as silent if it has not reported for this long (two report intervals).
const SILENT_AFTER_MS: u64 = 11_000;
/// A store's report to the scheduler is recent if it is younger than this. By default, a store
/// reports every 5 s.
const REPORT_MS: u64 = 6_000;
/// How long the nodes need to notice a failure, with the default election timeout.
const NOTICE_TIME: Duration = Duration::from_millis(1400);

/// Queries the nodes. An unresponsive node that the other nodes still report as reachable may have
/// failed only a moment ago. If there is such a node, this function gives the other nodes time to
/// notice the failure, and then queries again.
pub async fn query_nodes(global: &Global) -> Result<Nodes, Failure> {
    let noticed_at = Instant::now() + NOTICE_TIME;
    let nodes = nodes::query(global, Replicas::Listed).await?;
    let is_doubtful =
        |node: &NodeView| node.summary.is_err() && nodes.is_silent(node.store_id) == Some(false);
    if !nodes.reports.iter().any(is_doubtful) {
        return Ok(nodes);
    }
    tokio::time::sleep_until(noticed_at).await;
    nodes::query(global, Replicas::Listed).await
}

pub(super) fn is_cut_off(found: &[Finding], store_id: u64) -> bool {
    (found.iter()).any(|finding| (finding.kind, finding.store_id) == (Kind::CutOff, Some(store_id)))
}

/// A store's condition, as derived from the nodes' HTTP pages.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Seen {
    Silent,
    CutOff,
    Reverted,
    /// The store is running, but its network link to another store is down. Its reports may
    /// therefore not reach the scheduler.
    OnCutLink,
}

/// The condition of stores, as derived from the nodes' HTTP pages. Contains only the stores whose
/// health cannot be determined from their reports to the scheduler.
#[derive(Default)]
pub struct Observed(BTreeMap<u64, Seen>);

impl Observed {
    /// Combines the nodes' HTTP pages with the scheduler's status. Also updates `nodes`: a node
    /// that the cluster sees as up is marked as responding, even if this machine cannot reach it.
    pub(super) fn new(nodes: &mut Nodes, status: &StatusResponse) -> Self {
        let mut seen = BTreeMap::new();
        let diagnoses = nodes.reports.iter().filter_map(NodeView::connectivity);
        for link in diagnoses.flat_map(|own| &own.cut_links) {
            seen.extend([link.one, link.other].map(|id| (id, Seen::OnCutLink)));
        }
        let has_reported = |id: u64| {
            let mut stores = status.stores.iter();
            let ago = stores.find(|store| store_id(store) == Some(id));
            (ago.and_then(|store| store.last_report_ago_ms)).is_some_and(|ago| ago < REPORT_MS)
        };
        for place in 0..nodes.reports.len() {
            let id = nodes.reports[place].store_id;
            if nodes.reports[place].summary.is_ok() {
                continue;
            }
            if nodes.is_silent(id) != Some(true) && (has_reported(id) || seen.contains_key(&id)) {
                nodes.reports[place].summary = Ok(NodeSummary::default());
            } else {
                seen.insert(id, Seen::Silent);
            }
        }
        let found = findings(&nodes.reports, Freshness::Now);
        let ids = nodes.reports.iter().map(|node| node.store_id);
        seen.extend(
            ids.filter(|id| is_cut_off(&found, *id))
                .map(|id| (id, Seen::CutOff)),
        );
        let reverted = nodes.reports.iter().filter(|node| node.is_reverted());
        seen.extend(reverted.map(|node| (node.store_id, Seen::Reverted)));
        Observed(seen)
    }

    /// Returns a short description of a store's health.
    pub(super) fn health(&self, status: &StoreStatus) -> &'static str {
        let state = status.store.as_ref().map(|store| store.state());
        let seen = store_id(status).and_then(|id| self.0.get(&id));
        let ago = status.last_report_ago_ms;
        match (state, seen) {
            (Some(StoreState::Tombstone), _) => "removed",
            (_, Some(Seen::CutOff)) => "cut off",
            (_, Some(Seen::Reverted)) => "reverted",
            // A missing report does not prove that the store was never seen, because a new
            // scheduler leader starts without reports. Therefore also check `status.level`, the
            // store's supported cluster level. It is 0 until the store's first report is recorded.
            (_, None | Some(Seen::Silent)) if ago.is_none() && status.level == 0 => "never seen",
            (_, Some(Seen::Silent)) => "silent",
            (_, None) if ago.is_none_or(|ago| ago >= SILENT_AFTER_MS) => "silent",
            (Some(StoreState::Offline), _) => "draining",
            _ => "up",
        }
    }
}
