//! Reads the state of each node from its HTTP pages, which work even if the scheduler is down.

use crate::args::Global;
use crate::connect;
use crate::exit::Failure;
use crate::http_get::json_page;
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;
use strata_client::Security;
use strata_proto::stratapb::NodeSummary;
use strata_server::findings::{Finding, NodeView, ReplicaReport, groups};
use tokio::task::JoinSet;

/// Timeouts of the two query rounds. The first round queries the user's endpoints, and the second
/// queries the other nodes that those endpoints report.
const ROUND_TIMEOUTS: [Duration; 2] = [Duration::from_millis(1000), Duration::from_millis(700)];

/// The nodes of a cluster.
pub struct Nodes {
    /// The state of each node, sorted by store ID.
    pub reports: Vec<NodeView>,
    /// The most severe problem that each node has found in its own metrics, by store ID.
    worst: BTreeMap<u64, Finding>,
    /// Whether some node runs an older version that does not list its replicas. If so, no diagnosis
    /// can be derived from `reports`.
    pub is_partial: bool,
}

impl Nodes {
    /// Returns the worst finding across all nodes.
    pub fn worst(&self) -> Option<&Finding> {
        self.worst.values().min_by_key(|finding| finding.kind)
    }
}

/// The JSON of a page, or the reason why it could not be fetched.
type Page = Result<Value, String>;

/// Queries the nodes given by the flags, and then the rest of their cluster. Takes less than two
/// seconds, plus name resolution. If no node responds, the result is empty.
///
/// # Errors
/// If the TLS flags are invalid.
pub async fn query(global: &Global) -> Result<Nodes, Failure> {
    let security = connect::security(global)?;
    let mut pages_by_address: BTreeMap<String, (Page, Page)> = BTreeMap::new();
    let mut worst: BTreeMap<u64, Finding> = BTreeMap::new();
    let mut members: BTreeMap<u64, String> = BTreeMap::new();
    let mut addresses = global.endpoints.clone();
    for time in ROUND_TIMEOUTS {
        // A node whose name cannot be resolved is reported as unresponsive below.
        let _ = connect::wait_for_resolver(global, &addresses).await;
        let mut requests = JoinSet::new();
        for address in addresses {
            let security = security.clone();
            requests.spawn(async move {
                let pages = pages(&address, time, security.as_deref()).await;
                (address, pages)
            });
        }
        while let Some(response) = requests.join_next().await {
            let (address, pages) = response.map_err(|error| Failure::error(error.to_string()))?;
            let (status, replicas, why) = pages;
            if let Ok(status) = &status {
                members.extend(members_of(status));
                // Older versions have no `/why` page.
                let first = why.ok().and_then(|why| first_finding(&why));
                worst.extend(status["store_id"].as_u64().zip(first));
            }
            pages_by_address.insert(address, (status, replicas));
        }
        addresses = members
            .values()
            .filter(|address| !pages_by_address.contains_key(*address))
            .cloned()
            .collect();
    }
    // Exclude removed stores. Such a store may still be running, and would report the other stores
    // as lost because they refuse its connections.
    let is_removed = |store_id: u64| {
        let id = store_id.to_string();
        let mut statuses = pages_by_address
            .values()
            .filter_map(|(status, _)| status.as_ref().ok());
        statuses.any(|status| {
            if let Some(removed) = status["removed"].as_array() {
                return removed.contains(&store_id.into());
            }
            // Older versions do not list removed stores. Their member list never grows, so a store
            // that is missing from it has been removed.
            let members = status["members"].as_object();
            let lacks =
                members.is_some_and(|members| !members.is_empty() && !members.contains_key(&id));
            lacks && status["store_id"].as_u64() != Some(store_id)
        })
    };
    members.retain(|store_id, _| !is_removed(*store_id));
    worst.retain(|store_id, _| !is_removed(*store_id));
    let mut is_partial = false;
    let report = |(store_id, address): (u64, String)| {
        // Match by store ID, because the user may have reached the node at another address.
        let is_same = |status: &Value| status["store_id"].as_u64() == Some(store_id);
        let responded = pages_by_address
            .values()
            .find(|(status, _)| status.as_ref().is_ok_and(is_same));
        let summary = match (responded, pages_by_address.get(&address)) {
            (Some((_, Ok(replicas))), _) => {
                let replicas = serde_json::from_value::<Vec<ReplicaReport>>(replicas.clone());
                replicas.map(summary_of).map_err(|error| error.to_string())
            }
            (Some((_, Err(_))), _) => {
                is_partial = true;
                Ok(NodeSummary::default())
            }
            (None, Some((Err(reason), _))) => Err(reason.clone()),
            (None, _) => Err("no answer".to_owned()),
        };
        NodeView {
            store_id,
            address,
            summary,
            groups: Vec::new(),
        }
    };
    let reports = members.into_iter().map(report).collect();
    Ok(Nodes {
        reports,
        worst,
        is_partial,
    })
}

fn summary_of(replicas: Vec<ReplicaReport>) -> NodeSummary {
    NodeSummary {
        groups: groups(replicas),
        ..NodeSummary::default()
    }
}

fn first_finding(why: &Value) -> Option<Finding> {
    serde_json::from_value(why["findings"].get(0)?.clone()).ok()
}

/// Fetches a node's `/status`, `/debug/regions` and `/why` pages.
async fn pages(address: &str, time: Duration, security: Option<&Security>) -> (Page, Page, Page) {
    let page = |path| json_page(address, path, time, security);
    tokio::join!(page("/status"), page("/debug/regions"), page("/why"))
}

fn members_of(status: &Value) -> impl Iterator<Item = (u64, String)> {
    let own = status["store_id"].as_u64().zip(status["address"].as_str());
    let members = status["members"].as_object().into_iter().flatten();
    members
        .filter_map(|(id, address)| id.parse().ok().zip(address.as_str()))
        .chain(own)
        .map(|(id, address)| (id, address.to_owned()))
}
