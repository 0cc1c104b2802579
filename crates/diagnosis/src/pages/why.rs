//! `GET /why`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use strata_proto::stratapb::StoreVerdict;

use super::Unknown;
use crate::findings::{Finding, Kind, Remedy, VerdictReport};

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
    pub verdicts: BTreeMap<u64, VerdictEntry>,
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

/// A store's health verdict in a page, which a newer release may have written.
#[derive(Clone, Serialize, Deserialize)]
pub struct VerdictEntry {
    /// The fields that this version knows.
    #[serde(flatten)]
    pub report: VerdictReport,
    /// The fields of newer versions.
    #[serde(flatten)]
    pub unknown: Unknown,
}

impl From<StoreVerdict> for VerdictEntry {
    fn from(verdict: StoreVerdict) -> Self {
        VerdictEntry {
            report: verdict.into(),
            unknown: Unknown::new(),
        }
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
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FindingEntry {
    /// See [`Finding::kind`].
    pub kind: AnyKind,
    /// See [`Finding::store_id`].
    pub store_id: Option<u64>,
    /// See [`Finding::notice`].
    pub notice: String,
    /// See [`Finding::cause`].
    pub cause: String,
    /// See [`Finding::help`].
    pub help: String,
    /// See [`Finding::remedy`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remedy: Option<Remedy>,
    /// See [`Finding::caused_by`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub caused_by: Option<AnyKind>,
    /// See [`Finding::regions`].
    pub regions: Vec<u64>,
    /// See [`Finding::since_ms`].
    pub since_ms: Option<u64>,
    /// The fields of newer versions.
    #[serde(flatten)]
    pub unknown: Unknown,
}

impl FindingEntry {
    /// Returns the kind, if this version knows it.
    #[must_use]
    pub fn known_kind(&self) -> Option<Kind> {
        self.kind.known()
    }

    /// Returns the finding, if this version knows its kind.
    #[must_use]
    pub fn known(&self) -> Option<Finding> {
        let kind = self.known_kind()?;
        let usual = || Remedy::new(kind.usual_remedy(), self.store_id);
        Some(Finding {
            kind,
            remedy: self.remedy.clone().unwrap_or_else(usual),
            caused_by: self.caused_by.as_ref().and_then(AnyKind::known),
            store_id: self.store_id,
            notice: self.notice.clone(),
            cause: self.cause.clone(),
            help: self.help.clone(),
            regions: self.regions.clone(),
            since_ms: self.since_ms,
        })
    }
}

impl From<Finding> for FindingEntry {
    fn from(finding: Finding) -> Self {
        FindingEntry {
            kind: AnyKind::Known(finding.kind),
            store_id: finding.store_id,
            notice: finding.notice,
            cause: finding.cause,
            help: finding.help,
            remedy: Some(finding.remedy),
            caused_by: finding.caused_by.map(AnyKind::Known),
            regions: finding.regions,
            since_ms: finding.since_ms,
            unknown: Unknown::new(),
        }
    }
}
