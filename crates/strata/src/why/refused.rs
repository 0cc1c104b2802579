//! Reports a node that has just died. The nodes' own diagnoses take several seconds to include it.
//!
//! A refused connection alone proves nothing, because only this machine may be unable to reach the
//! node. As in `strata status`, the other nodes' pulses decide.

use serde_json::{Value, json};
use strata_proto::stratapb::NodeSummary;
use strata_server::findings::{Freshness, Kind, NodeView, findings};

use crate::args::Global;
use crate::exit::Outcome;
use crate::nodes::Nodes;
use crate::{output, status};

/// Adds findings to the page `why` if it does not explain a refused connection.
pub(super) async fn add_findings(global: &Global, first: &Nodes, why: &mut Value) -> Outcome {
    let Some(listed) = why.get_mut("findings").and_then(Value::as_array_mut) else {
        return Ok(());
    };
    let is_unexplained = |node: &NodeView| {
        let explains = |finding: &Value| match kind(finding) {
            Some(Kind::NodeSilent) => finding["store_id"] == node.store_id,
            other => other == Some(Kind::NoMajority),
        };
        is_refused(node) && !listed.iter().any(explains)
    };
    if !first.reports.iter().any(is_unexplained) {
        return Ok(());
    }
    let mut nodes = status::query_nodes(global).await?;
    if nodes.is_partial {
        return Ok(());
    }
    for place in 0..nodes.reports.len() {
        let node = &nodes.reports[place];
        if node.summary.is_err() && nodes.is_silent(node.store_id) == Some(false) {
            output::note(&format!(
                "warning: node {} at {} is not responding to this machine",
                node.store_id, node.address
            ));
            nodes.reports[place].summary = Ok(NodeSummary::default());
        }
    }
    let before = listed.len();
    for new in findings(&nodes.reports, Freshness::Now) {
        let is_same =
            |old: &Value| kind(old) == Some(new.kind) && old["store_id"].as_u64() == new.store_id;
        if matches!(new.kind, Kind::NodeSilent | Kind::NoMajority) && !listed.iter().any(is_same) {
            // Keep the most severe finding first.
            let place = listed.iter().position(|old| kind(old) > Some(new.kind));
            listed.insert(place.unwrap_or(listed.len()), json!(new));
        }
    }
    if listed.len() > before {
        let responding = nodes.reports.iter().filter(|node| node.summary.is_ok());
        why["answering"] = json!(responding.count());
    }
    Ok(())
}

/// Returns whether the connection was refused, or reset by a dying process. A timeout does not count,
/// because querying again would delay every `why` behind a firewall by seconds.
fn is_refused(node: &NodeView) -> bool {
    node.summary
        .as_ref()
        .is_err_and(|reason| reason.to_lowercase().starts_with("connection"))
}

fn kind(finding: &Value) -> Option<Kind> {
    serde_json::from_value(finding["kind"].clone()).ok()
}
