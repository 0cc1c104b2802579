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
    /// Whether all findings are tolerable. Absent before version 0.5.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub healthy: Option<bool>,
    /// The findings, most severe first.
    pub findings: Vec<FindingEntry>,
    /// The verdicts by store ID. Absent before version 0.5.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub verdicts: Option<BTreeMap<u64, VerdictEntry>>,
    /// The fields of newer versions.
    #[serde(flatten)]
    pub unknown: Unknown,
}

/// A verdict of any version.
#[derive(Clone, Serialize, Deserialize)]
pub struct VerdictEntry {
    /// The fields that this version knows.
    #[serde(flatten)]
    pub report: VerdictReport,
    /// The fields of newer versions.
    #[serde(flatten)]
    pub unknown: Unknown,
}

/// The kind of a finding of any version.
#[derive(Clone, Serialize, Deserialize)]
#[serde(untagged)]
pub enum AnyKind {
    /// A kind that this version knows.
    Known(Kind),
    /// The name of any other kind.
    Unknown(String),
}

impl Default for AnyKind {
    fn default() -> Self {
        AnyKind::Unknown(String::new())
    }
}

/// A [`Finding`] of any version.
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
        match self.kind {
            AnyKind::Known(kind) => Some(kind),
            AnyKind::Unknown(_) => None,
        }
    }

    /// Returns the finding, if this version knows its kind.
    #[must_use]
    pub fn known(&self) -> Option<Finding> {
        Some(Finding {
            kind: self.known_kind()?,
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
            regions: finding.regions,
            since_ms: finding.since_ms,
            unknown: Unknown::new(),
        }
    }
}
