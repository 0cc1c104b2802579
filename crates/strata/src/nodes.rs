//! Reads the state of each node from its HTTP pages, which work even if the scheduler is down.

use crate::args::Global;
use crate::connect;
use crate::exit::Failure;
use crate::http_get::{explained_page, json_page};
use serde_json::Value;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;
use strata_client::Security;
use strata_proto::stratapb::{Connectivity, CutLink, NodeSummary};
use strata_server::findings::{Finding, GroupReport, NodeView, ReplicaReport, groups};
use tokio::task::JoinSet;

/// Timeouts of the two query rounds. The first round queries the user's endpoints, and the second
/// queries the other nodes that those endpoints report.
const ROUND_TIMEOUTS: [Duration; 2] = [Duration::from_millis(1000), Duration::from_millis(700)];

/// The nodes of a cluster.
pub struct Nodes {
    /// The state of each node, sorted by store ID.
    pub reports: Vec<NodeView>,
    /// The diagnosis of each node that has sent one, sorted by store ID.
    pub diagnoses: Vec<Diagnosis>,
    /// An error for each of the user's endpoints that did not return a diagnosis.
    pub errors: Vec<String>,
    /// Whether some node runs an older version that does not list its replicas. If so, no diagnosis
    /// can be derived from `reports`.
    pub is_partial: bool,
}

/// One node's view of the cluster.
pub struct Diagnosis {
    pub store_id: u64,
    /// The address at which the node responded.
    pub address: String,
    /// The node's `/why` page.
    pub page: Value,
    /// The state of the node's network links to the other nodes, or `None` if it is unknown.
    pub connectivity: Option<Connectivity>,
}

impl Diagnosis {
    /// Returns the node's findings as JSON, most severe first.
    pub fn findings(&self) -> &[Value] {
        self.page["findings"].as_array().map_or(&[], Vec::as_slice)
    }

    fn lacks_majority(&self) -> bool {
        self.connectivity.as_ref().is_some_and(|own| own.is_cut_off)
    }
}

impl Nodes {
    /// Returns the diagnoses of the nodes that can reach a majority of the cluster. If no node can,
    /// returns all diagnoses.
    fn reliable(&self) -> impl Iterator<Item = &Diagnosis> {
        let has_majority = !self.diagnoses.iter().all(Diagnosis::lacks_majority);
        (self.diagnoses.iter()).filter(move |one| !(has_majority && one.lacks_majority()))
    }

    /// Returns the diagnosis of the node that knows the most about the cluster, even if that node
    /// is not in `endpoints`. If no node knows the state of its network links, all diagnoses are
    /// equally good. In that case, returns the diagnosis of the first node in `endpoints` that sent
    /// one.
    pub fn best(&self, endpoints: &[String]) -> Option<&Diagnosis> {
        let at = |address: &String| self.diagnoses.iter().find(|one| one.address == *address);
        if self.diagnoses.iter().all(|one| one.connectivity.is_none()) {
            let listed = endpoints.iter().find_map(at);
            return listed.or(self.diagnoses.first());
        }
        self.reliable().max_by_key(|one| {
            let (is_known, responding) = (&one.page["known"], &one.page["answering"]);
            let informed = (
                is_known.as_bool(),
                responding.as_u64(),
                one.findings().len(),
            );
            (informed, Reverse(one.store_id))
        })
    }

    /// Returns the worst finding across all nodes.
    ///
    /// `current` holds the findings that the caller has just derived from `reports`. These are more
    /// recent than the findings that the nodes sent. A node's finding about reachability is
    /// therefore ignored unless it also appears in `current`.
    pub fn worst(&self, current: &[Finding]) -> Option<Finding> {
        let is_confirmed = |finding: &Finding| {
            let about = (finding.kind, finding.store_id);
            current.iter().any(|now| (now.kind, now.store_id) == about)
        };
        let worst = self.reliable().filter_map(|one| {
            let is_overruled = |finding: &Finding| {
                one.connectivity.is_some()
                    && !self.is_partial
                    && finding.kind.is_about_reach()
                    && !is_confirmed(finding)
            };
            let parsed = one.findings().iter().cloned().map(serde_json::from_value);
            parsed.flatten().find(|finding| !is_overruled(finding))
        });
        worst.min_by_key(|finding| finding.kind)
    }

    /// Returns whether all nodes agree that store `store_id` is unresponsive. A node is counted
    /// only if it can reach a majority and knows the state of its network links. Returns `None` if
    /// no node is counted.
    pub fn is_silent(&self, store_id: u64) -> Option<bool> {
        let witnesses = self.reports.iter().filter_map(NodeView::connectivity);
        let witnesses = witnesses.filter(|own| !own.is_cut_off);
        witnesses.map(|own| own.silent.contains(&store_id)).min()
    }
}

/// The JSON body of an HTTP page, or the reason why the page could not be fetched.
type Page = Result<Value, String>;

/// Whether a query also lists the replicas of each node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Replicas {
    Listed,
    Omitted,
}

/// Queries the nodes given by the flags, and then the rest of their cluster. Takes less than two
/// seconds, plus name resolution. If no node responds, the result is empty.
///
/// # Errors
/// If the TLS flags are invalid.
pub async fn query(global: &Global, replicas: Replicas) -> Result<Nodes, Failure> {
    let security = connect::security(global)?;
    let mut pages_by_address: BTreeMap<String, (Page, Page)> = BTreeMap::new();
    let mut diagnoses: BTreeMap<u64, Diagnosis> = BTreeMap::new();
    let mut errors: BTreeMap<String, String> = BTreeMap::new();
    let mut members: BTreeMap<u64, String> = BTreeMap::new();
    let mut addresses = global.endpoints.clone();
    for time in ROUND_TIMEOUTS {
        // Ignore the error. A node whose name cannot be resolved is reported as unresponsive below.
        let _ = connect::wait_for_resolver(global, &addresses).await;
        let mut requests = JoinSet::new();
        for address in addresses {
            let security = security.clone();
            requests.spawn(async move {
                let pages = pages(&address, replicas, time, security.as_deref()).await;
                (address, pages)
            });
        }
        while let Some(response) = requests.join_next().await {
            let (address, pages) = response.map_err(|error| Failure::error(error.to_string()))?;
            let (status, replicas, why) = pages;
            members.extend(status.iter().flat_map(members_of));
            match why {
                Ok(page) => {
                    let store_id = page["store_id"].as_u64().unwrap_or_default();
                    diagnoses.entry(store_id).or_insert(Diagnosis {
                        store_id,
                        address: address.clone(),
                        page,
                        connectivity: status.as_ref().ok().and_then(connectivity_of),
                    });
                }
                Err(error) => drop(errors.insert(address.clone(), error)),
            }
            pages_by_address.insert(address, (status, replicas));
        }
        addresses = members
            .values()
            .filter(|address| !pages_by_address.contains_key(*address))
            .cloned()
            .collect();
    }
    // Exclude removed stores. A removed store may still be running, and the other stores refuse its
    // connections. The removed store would then wrongly report the other stores as lost.
    let is_removed = |store_id: u64| {
        let id = store_id.to_string();
        let mut statuses = pages_by_address
            .values()
            .filter_map(|(status, _)| status.as_ref().ok());
        statuses.any(|status| {
            if let Some(removed) = status["removed"].as_array() {
                return removed.contains(&store_id.into());
            }
            // Older versions do not list removed stores. They cannot add members either, so a store
            // that is missing from their member list must have been removed.
            let members = status["members"].as_object();
            let lacks =
                members.is_some_and(|members| !members.is_empty() && !members.contains_key(&id));
            lacks && status["store_id"].as_u64() != Some(store_id)
        })
    };
    members.retain(|store_id, _| !is_removed(*store_id));
    diagnoses.retain(|store_id, _| !is_removed(*store_id));
    let mut is_partial = false;
    let report = |(store_id, address): (u64, String)| {
        // Match by store ID, because the user may have reached the node at another address.
        let is_same = |status: &Value| status["store_id"].as_u64() == Some(store_id);
        let responded = pages_by_address
            .values()
            .find(|(status, _)| status.as_ref().is_ok_and(is_same));
        let summary = match (responded, pages_by_address.get(&address)) {
            (Some((Ok(status), Ok(replicas))), _) => {
                summary_of(status, replicas).map_err(|error| error.to_string())
            }
            (Some(_), _) => {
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
    let error_of = |address| Some(format!("{address}: {}", errors.get(address)?));
    Ok(Nodes {
        reports,
        diagnoses: diagnoses.into_values().collect(),
        errors: global.endpoints.iter().filter_map(error_of).collect(),
        is_partial,
    })
}

fn summary_of(status: &Value, replicas: &Value) -> serde_json::Result<NodeSummary> {
    let groups = match replicas.get("groups") {
        Some(grouped) => {
            let grouped: Vec<GroupReport> = serde_json::from_value(grouped.clone())?;
            grouped.into_iter().map(Into::into).collect()
        }
        // Older versions list every replica separately, so group the replicas here.
        None => groups(serde_json::from_value::<Vec<ReplicaReport>>(
            replicas.clone(),
        )?),
    };
    Ok(NodeSummary {
        groups,
        connectivity: connectivity_of(status),
        reverted: status["reverted"].as_str().unwrap_or_default().to_owned(),
        repair: status["repair"].as_str().unwrap_or_default().to_owned(),
        ..NodeSummary::default()
    })
}

fn connectivity_of(status: &Value) -> Option<Connectivity> {
    let own = &status["connectivity"];
    let links: Vec<(u64, u64)> = serde_json::from_value(own["cut_links"].clone()).ok()?;
    let links = links.into_iter().map(|(one, other)| CutLink { one, other });
    Some(Connectivity {
        silent: serde_json::from_value(own["silent"].clone()).ok()?,
        cut_links: links.collect(),
        is_cut_off: own["cut_off"].as_bool()?,
    })
}

/// Fetches a node's `/status`, `/debug/regions` and `/why` pages.
async fn pages(
    address: &str,
    replicas: Replicas,
    time: Duration,
    security: Option<&Security>,
) -> (Page, Page, Page) {
    let page = |path| json_page(address, path, time, security);
    let replicas = async {
        match replicas {
            Replicas::Listed => page("/debug/regions?grouped").await,
            Replicas::Omitted => Ok(Value::Array(Vec::new())),
        }
    };
    let why = explained_page(address, "/why", time, security);
    tokio::join!(page("/status"), replicas, why)
}

fn members_of(status: &Value) -> impl Iterator<Item = (u64, String)> {
    let own = status["store_id"].as_u64().zip(status["address"].as_str());
    let members = status["members"].as_object().into_iter().flatten();
    members
        .filter_map(|(id, address)| id.parse().ok().zip(address.as_str()))
        .chain(own)
        .map(|(id, address)| (id, address.to_owned()))
}
