//! `GET /why`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Unknown;
use crate::findings::{Finding, Kind, VerdictReport};

/// A node's diagnosis of its cluster.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct WhyPage {
    /// The node's store.
    pub store_id: u64,
    /// Whether the node has enough information for a diagnosis.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub known: Option<bool>,
    /// Number of nodes in the cluster.
    pub nodes: usize,
    /// Number of nodes that respond.
    pub answering: usize,
    /// Whether all findings are tolerable.
    pub healthy: bool,
    /// The findings. The first is the one to act on first.
    pub findings: Vec<FindingEntry>,
    /// The verdicts by store ID.
    pub verdicts: BTreeMap<u64, VerdictReport>,
    /// The fields of newer versions.
    #[serde(flatten)]
    pub unknown: Unknown,
}

impl WhyPage {
    /// If the page reports a refused node, returns the cause. Other nodes are often not ready only
    /// because they wait for that node.
    #[must_use]
    pub fn refusal(&self) -> Option<&str> {
        let is_refusal = |one: &&FindingEntry| one.known_kind() == Some(Kind::NodeRefused);
        Some(&self.findings.iter().find(is_refusal)?.cause)
    }
}

/// The kind of a finding in a page. A newer release may send a kind that this one does not know.
#[derive(Clone, Serialize, Deserialize)]
#[serde(untagged)]
pub enum AnyKind {
    /// A kind that this version knows.
    Known(Kind),
    /// The name of any other kind.
    Unknown(String),
}

impl AnyKind {
    fn known(&self) -> Option<Kind> {
        match self {
            AnyKind::Known(kind) => Some(*kind),
            AnyKind::Unknown(_) => None,
        }
    }
}

impl Default for AnyKind {
    fn default() -> Self {
        AnyKind::Unknown(String::new())
    }
}

/// A [`Finding`] in a page, which a newer release may have written.
pub type FindingEntry = Finding<AnyKind>;

impl FindingEntry {
    /// Returns the kind, if this version knows it.
    #[must_use]
    pub fn known_kind(&self) -> Option<Kind> {
        self.kind.known()
    }

    /// Returns the finding, if this version knows its kind.
    #[must_use]
    pub fn known(&self) -> Option<Finding> {
        let caused_by = self.caused_by.as_ref().and_then(AnyKind::known);
        Some(self.clone().with_kinds(self.known_kind()?, caused_by))
    }
}

impl From<Finding> for FindingEntry {
    fn from(finding: Finding) -> Self {
        let (kind, caused_by) = (finding.kind, finding.caused_by);
        finding.with_kinds(AnyKind::Known(kind), caused_by.map(AnyKind::Known))
    }
}
