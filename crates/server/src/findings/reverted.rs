//! Findings about nodes that run on an older copy of their data.
//!
//! Such a node responds, but does not vote or serve, and its replicas are outdated. All other
//! checks must therefore treat it as stopped.

use std::borrow::Cow;

use strata_proto::stratapb::NodeSummary;

use super::links::REFUSED;
use super::{Finding, Kind, NodeView, finding};

const REBUILDS: &str = "the node rebuilds its data once that is safe";
const RECOVERY: &str = "start any stopped nodes, or put the newest data directories back; if they are lost, stop all \
    nodes, run `strata backup salvage` on all directories, and restore the archive into a new cluster";

impl NodeView {
    /// Returns whether the node has lost state that it acknowledged.
    #[must_use]
    pub fn is_reverted(&self) -> bool {
        summary_if_reverted(self).is_some()
    }
}

fn summary_if_reverted(node: &NodeView) -> Option<&NodeSummary> {
    (node.summary.as_ref().ok()).filter(|summary| !summary.reverted.is_empty())
}

/// Returns the nodes as they would appear if the reverted ones were stopped.
pub(super) fn as_stopped(nodes: &[NodeView]) -> Cow<'_, [NodeView]> {
    let mut changed = Cow::Borrowed(nodes);
    for (place, node) in nodes.iter().enumerate() {
        if let Some(summary) = summary_if_reverted(node) {
            let node = &mut changed.to_mut()[place];
            (node.summary, node.groups) = (Err(REFUSED.to_owned()), summary.groups.clone());
        }
    }
    changed
}

/// Replaces the findings that describe reverted nodes as stopped.
pub(super) fn add(nodes: &[NodeView], found: &mut Vec<Finding>) {
    for node in nodes {
        let Some(NodeSummary {
            reverted, repair, ..
        }) = summary_if_reverted(node)
        else {
            continue;
        };
        let id = node.store_id;
        found.retain(|other| (other.kind, other.store_id) != (Kind::NodeSilent, Some(id)));
        if let Some(outage) = found
            .iter_mut()
            .find(|other| other.kind == Kind::NoMajority)
        {
            RECOVERY.clone_into(&mut outage.help);
        }
        let cause = format!(
            "node {id} runs on an older copy of its data, and no longer votes ({reverted})"
        );
        let help = if repair.is_empty() { REBUILDS } else { repair };
        found.push(Finding {
            help: help.to_owned(),
            ..finding(Kind::DataDamaged, Some(id), cause)
        });
    }
}
