//! Findings about corrupt and missing data files.

use super::{Finding, Kind, NodeView, finding};

/// Adds a finding for each node that reports damage, and removes that node's "not serving" finding.
pub(super) fn add(nodes: &[NodeView], found: &mut Vec<Finding>) {
    for node in nodes {
        let summary = node.summary.as_ref().ok();
        let Some(summary) = summary.filter(|summary| !summary.damage.is_empty()) else {
            continue;
        };
        let id = node.store_id;
        found.retain(|other| (other.kind, other.store_id) != (Kind::NodeUnready, Some(id)));
        let effect = match summary.fault.is_empty() {
            true => "serves only what it can read",
            false => "has stopped serving",
        };
        let damage = &summary.damage;
        let cause = format!("node {id} has a corrupt or missing file, and {effect} ({damage})");
        let mut damaged = finding(Kind::DataDamaged, Some(id), cause);
        if !summary.repair.is_empty() {
            damaged.help.clone_from(&summary.repair);
        }
        found.push(damaged);
    }
}
