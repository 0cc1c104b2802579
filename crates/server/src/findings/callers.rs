//! Findings about the clients that connect to a node.

use std::collections::BTreeSet;

use super::{Finding, Kind, NodeView, finding};

/// Adds the shortages of connections, and the certificates whose user depends on the name rule.
pub(super) fn add(nodes: &[NodeView], found: &mut Vec<Finding>) {
    let mut subjects = BTreeSet::new();
    for node in nodes {
        let Some(summary) = &node.summary else {
            continue;
        };
        if !summary.connection_shortage.is_empty() {
            let cause = format!("on node {}, {}", node.store_id, summary.connection_shortage);
            found.push(finding(Kind::ConnectionsShort, Some(node.store_id), cause));
        }
        subjects.extend(summary.ambiguous_names.iter().map(String::as_str));
    }
    if !subjects.is_empty() {
        let subjects = Vec::from_iter(subjects).join(", ");
        let cause = format!("the first of several common names is the user of {subjects}");
        found.push(finding(Kind::CertificateAmbiguous, None, cause));
    }
}
