//! What the operator must do about a finding, as data that a script or the simulator can follow.

use serde::{Deserialize, Serialize};

use crate::pages::Unknown;

/// The kind of action that a remedy asks for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RemedyKind {
    /// Start the node, or restart it if it is frozen.
    Start,
    /// Restart the running node.
    Restart,
    /// Start the node on the data directory with which it became a member.
    RestoreDirectory,
    /// Start the node again with the flags, settings or version that the other nodes have.
    Correct,
    /// Join a new store to the cluster, and drain the store that the remedy names.
    Replace,
    /// Drain the store. The other stores can take its replicas.
    Drain,
    /// Join one more node.
    AddNode,
    /// Free up disk space on the node.
    FreeSpace,
    /// Make the node's disk fast again, or replace it.
    RepairDisk,
    /// Repair the node's links, or those that the finding names.
    RepairNetwork,
    /// Correct the node's wall clock.
    SetClock,
    /// Resume scheduling.
    Resume,
    /// Stop the node, which is no longer a member.
    Stop,
    /// Build a new cluster from the surviving data directories, or from a backup.
    Salvage,
    /// Do nothing, because the cluster repairs itself.
    Wait,
    /// Follow the finding's `help`, which needs a person's judgement.
    #[default]
    Manual,
    /// A kind that only a newer version knows.
    #[serde(untagged)]
    Newer(String),
}

/// An action that an operator should take about a finding, with its commands and its alternatives.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Remedy {
    /// The kind of action.
    pub kind: RemedyKind,
    /// The store to act on, unless the action concerns the whole cluster or a process outside it.
    pub store_id: Option<u64>,
    /// The shell commands that take the action, in order. Empty if no command of `strata` can.
    pub commands: Vec<String>,
    /// The disk space to free up.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// What to do if this action is impossible, for example because the machine is permanently lost.
    /// No node can know that, so the operator takes the first of these that is possible.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub otherwise: Vec<Remedy>,
    /// The JSON fields that only a newer version knows. They are kept, so that they can be printed
    /// again.
    #[serde(flatten)]
    pub unknown: Unknown,
}

impl Remedy {
    pub(crate) fn new(kind: RemedyKind, store_id: Option<u64>) -> Self {
        Remedy {
            kind,
            store_id,
            ..Remedy::default()
        }
    }

    /// Returns the remedy of freeing `bytes` on a store. The amount is rounded up to whole MiB,
    /// with a margin for what is written before the operator acts.
    pub(crate) fn free_space(store_id: u64, bytes: u64) -> Self {
        Remedy {
            bytes: Some(((bytes >> 20) + 2).saturating_mul(1 << 20)),
            ..Remedy::new(RemedyKind::FreeSpace, Some(store_id))
        }
    }

    pub(crate) fn by(self, commands: impl IntoIterator<Item = String>) -> Self {
        Remedy {
            commands: Vec::from_iter(commands),
            ..self
        }
    }

    pub(crate) fn or(mut self, other: Remedy) -> Self {
        self.otherwise.push(other);
        self
    }

    /// Iterates over this action and its alternatives, in the order in which to try them.
    pub fn choices(&self) -> impl Iterator<Item = &Remedy> {
        std::iter::once(self).chain(&self.otherwise)
    }

    /// Returns the words that introduce the commands, such as "to start node 3".
    #[must_use]
    pub fn purpose(&self) -> String {
        let id = self.store_id.unwrap_or_default();
        match self.kind {
            RemedyKind::Start => format!("to start node {id}"),
            RemedyKind::RestoreDirectory => {
                format!("to restore node {id}, once its address is free")
            }
            RemedyKind::Correct => format!("to correct node {id}"),
            RemedyKind::Replace => format!("to replace node {id}"),
            RemedyKind::Drain => format!("to remove store {id}"),
            RemedyKind::AddNode => "to add a node".to_owned(),
            _ => "to do so".to_owned(),
        }
    }
}
