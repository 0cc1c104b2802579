//! Findings about the network: cut links, and nodes that are cut off from the majority.
//!
//! A node that is cut off sees all other nodes as unresponsive, although they may be serving. Its
//! view alone is therefore no reason to report the other nodes as down.

use std::collections::BTreeSet;

use strata_proto::stratapb::Connectivity;

use super::{Finding, Kind, NodeView, finding, listed};

/// The operating system's error for a port without a listener. It shows that the network works, but
/// the node's process is not running.
pub(super) const REFUSED: &str = "connection refused";
/// Maximum number of cut links that the finding names.
const LINKS_NAMED: usize = 4;

impl NodeView {
    /// Returns the node's own report on its links to other nodes. Returns `None` if the node is
    /// unresponsive or has sent no such report.
    #[must_use]
    pub fn connectivity(&self) -> Option<&Connectivity> {
        self.summary.as_ref().ok()?.connectivity.as_ref()
    }

    /// Returns whether the node responds, but cannot reach a majority of the nodes.
    #[must_use]
    pub fn lacks_majority(&self) -> bool {
        self.connectivity().is_some_and(|own| own.is_cut_off)
    }
}

/// Returns whether the unresponsive nodes could be running on the other side of a network
/// partition, and serving there as a majority.
fn is_majority_hidden(nodes: &[NodeView]) -> bool {
    let errors = nodes.iter().filter_map(|node| node.summary.as_ref().err());
    let hidden = errors.filter(|reason| !reason.to_lowercase().contains(REFUSED));
    hidden.count() > nodes.len() / 2 && nodes.iter().any(NodeView::lacks_majority)
}

/// Returns the nodes that are running but are cut off from the majority. Excludes a node that lacks
/// a majority only because the other nodes are down.
pub(super) fn cut_off(nodes: &[NodeView]) -> impl Iterator<Item = &NodeView> {
    let is_hidden = is_majority_hidden(nodes);
    let responds =
        |id: &u64| (nodes.iter()).any(|node| node.store_id == *id && node.summary.is_ok());
    let is_cut_off = move |own: &Connectivity| {
        own.is_cut_off && own.silent.iter().any(|id| is_hidden || responds(id))
    };
    (nodes.iter()).filter(move |node| node.connectivity().is_some_and(is_cut_off))
}

/// Adds the findings about links. If the unreachable nodes could still be serving as a majority,
/// this function also removes the existing findings that are based on reachability.
pub(super) fn add(nodes: &[NodeView], found: &mut Vec<Finding>) {
    if is_majority_hidden(nodes) {
        found.retain(|finding| !finding.kind.is_about_reach());
    }
    for node in cut_off(nodes) {
        let silent = node.connectivity().into_iter().flat_map(|own| &own.silent);
        let cause = format!(
            "node {} at {} is cut off from the majority: it cannot reach node {}",
            node.store_id,
            node.address,
            listed(&silent.copied().collect(), "or")
        );
        found.push(finding(Kind::CutOff, Some(node.store_id), cause));
    }
    let diagnoses = nodes.iter().filter_map(NodeView::connectivity);
    let links = diagnoses.flat_map(|own| &own.cut_links);
    let links: BTreeSet<_> = links.map(|link| (link.one, link.other)).collect();
    let address = |id| Some(&nodes.iter().find(|node| node.store_id == id)?.address);
    let mut named = links.iter().filter_map(|&(one, other)| {
        let (here, there) = (address(one)?, address(other)?);
        Some(format!(
            "the link between node {one} at {here} and node {other} at {there} is cut"
        ))
    });
    // One finding covers all links, because a failed switch can cut hundreds of them.
    let causes = Vec::from_iter(named.by_ref().take(LINKS_NAMED));
    let more = match named.count() {
        0 => String::new(),
        more => format!("; and {more} more"),
    };
    if !causes.is_empty() {
        found.push(finding(Kind::LinkCut, None, causes.join("; ") + &more));
    }
}
