//! Findings about the clients and the strangers that connect to a node.

use std::collections::BTreeSet;

use super::{Finding, Kind, NodeView, combined, finding};

/// Maximum number of refusals that the finding names.
const STRANGERS_NAMED_MAX: usize = 8;

/// Returns the finding for a node that reports a shortage of connections.
pub(crate) fn connections_short(store_id: u64, shortage: &str) -> Finding {
    let cause = format!("on node {store_id}, {shortage}");
    finding(Kind::ConnectionsShort, Some(store_id), cause)
}

/// Adds the findings for nodes that are running out of connections, for refused processes of a
/// copied cluster, for certificates with several common names, whose user is ambiguous, and for a
/// cluster that is open to strangers.
pub(super) fn add(nodes: &[NodeView], found: &mut Vec<Finding>) {
    let (mut subjects, mut strangers) = (BTreeSet::new(), BTreeSet::new());
    for node in nodes {
        let Some(summary) = &node.summary else {
            continue;
        };
        if !summary.connection_shortage.is_empty() {
            found.push(connections_short(
                node.store_id,
                &summary.connection_shortage,
            ));
        }
        strangers.extend(summary.strangers.iter().map(String::as_str));
        subjects.extend(summary.ambiguous_names.iter().map(String::as_str));
    }
    let causes = strangers
        .into_iter()
        .take(STRANGERS_NAMED_MAX)
        .map(|cause| cause.replace(char::is_control, " "));
    found.extend(combined(Kind::CopyRefused, causes));
    let is_open = |node: &&NodeView| node.summary.as_ref().is_some_and(|it| it.is_open);
    if let Some(node) = nodes.iter().find(is_open) {
        let id = node.store_id;
        let cause = format!("access control is off, and node {id} listens beyond loopback");
        found.push(finding(Kind::ClusterOpen, None, cause));
    }
    if !subjects.is_empty() {
        let subjects = Vec::from_iter(subjects).join(", ");
        let cause = format!("the first of several common names is the user of {subjects}");
        found.push(finding(Kind::CertificateAmbiguous, None, cause));
    }
}
