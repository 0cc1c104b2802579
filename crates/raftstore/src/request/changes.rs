//! The interface for layers that compute their writes on the leader, as transactions do.
//!
//! Such a layer takes a [`RegionSnapshot`], computes [`Changes`] from it, and submits them for
//! replication. The layer must prevent other writes to the same keys in between. The store
//! may reorder pending changes, and guarantees the invariants below.
//!
//! Invariants:
//! * A snapshot includes every entry from earlier terms that will ever be committed, and every
//!   acknowledged write.
//! * Changes are proposed only in the term in which their snapshot was taken. They are applied only
//!   if the region's epoch `version` has not changed since the snapshot. Without these checks,
//!   another leader or another region could have written the same keys in the meantime.
//! * Proposed changes have no deadline. They receive a response when they are applied or refused.
//!   They fail if this peer loses leadership first. Other threads can see the loss of leadership
//!   before that failure is reported.

use std::sync::Arc;

use strata_proto::metapb::Region;
use strata_proto::stratapb::{
    ChangedFamily, ChangesCommand, DataCommand, EngineChange, data_command::Body,
};
use strata_storage::{Cf, ReadView, keys};

/// A snapshot on a region's leader. It is linearizable, unless a tentative one was requested.
#[derive(Clone, Debug)]
pub struct RegionSnapshot {
    /// A snapshot of the data engine. Only keys within the region may be read.
    pub view: Arc<dyn ReadView + Send + Sync>,
    /// The region's range and epoch in the snapshot.
    pub region: Arc<Region>,
    /// The term in which the snapshot was taken, and in which this store's peer leads.
    pub term: u64,
}

/// Engine writes that the leader has computed, and that every replica applies unchanged.
#[derive(Clone, Debug)]
pub struct Changes {
    /// The term of the snapshot from which the changes were computed. The request header carries
    /// the snapshot's epoch.
    pub term: u64,
    /// If false, the changes are accepted even if the disk is nearly full.
    pub needs_space: bool,
    pub(crate) command: DataCommand,
}

impl Changes {
    /// Wraps changes that were computed from a snapshot in the given term.
    #[must_use]
    pub fn new(term: u64, changes: Vec<EngineChange>, needs_space: bool) -> Self {
        let body = Some(Body::Changes(ChangesCommand { changes }));
        Changes {
            term,
            needs_space,
            command: DataCommand {
                session: None,
                body,
            },
        }
    }

    /// Returns the changes in order.
    #[must_use]
    pub fn changes(&self) -> &[EngineChange] {
        match &self.command.body {
            Some(Body::Changes(command)) => &command.changes,
            _ => &[],
        }
    }
}

/// Returns the column family that a change refers to.
#[must_use]
pub fn family_cf(family: ChangedFamily) -> Cf {
    match family {
        ChangedFamily::Default => Cf::Default,
        ChangedFamily::Lock => Cf::Lock,
        ChangedFamily::Write => Cf::Write,
        ChangedFamily::Default2 => Cf::Default2,
        ChangedFamily::Lock2 => Cf::Lock2,
        ChangedFamily::Write2 => Cf::Write2,
        ChangedFamily::Expiry => Cf::Expiry,
        ChangedFamily::Expiry2 => Cf::Expiry2,
    }
}

/// Returns whether all changes are well-formed and within the region.
pub(crate) fn fit_region(changes: &[EngineChange], region: &Region) -> bool {
    let (start, end) = keys::data_range(&region.start_key, &region.end_key);
    changes.iter().all(|change| {
        ChangedFamily::try_from(change.family).is_ok()
            && start <= change.key
            && change.key < end
            && change.end_key <= end
    })
}
