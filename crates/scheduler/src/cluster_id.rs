//! The cluster ID that clients see.
//!
//! Nodes identify their cluster by a hash of its bootstrap flags, which a recreated cluster shares with the old one.
//! Clients of a new cluster get a random ID instead. It is part of the first store list, so it is written once,
//! and every store persists it with the list. A list without it keeps the hashed ID permanently.
//!
//! Until it has a list, a store shows the hashed ID if `is_new_cluster` is cleared, and no ID
//! otherwise. A random ID is generated only if no store has cleared that flag:
//! * A store sets the flag at bootstrap. It clears the flag when it meets a store without it, such
//!   as one that runs an earlier version.
//! * Every report carries the flag, so a leader has seen all stores' flags when it enables a level.
//!   Its decisions pass both the level and the flag on to later leaders.
//! * Once [`CLIENT_CLUSTER_ID_LEVEL`] is in use, all stores refuse earlier versions.

use strata_proto::stratapb::ClusterDecisions;
use strata_raftstore::CLIENT_CLUSTER_ID_LEVEL;

use crate::leader_state::LeaderState;

/// Returns the ID that a store with these decisions shows to clients, or `None` if it is undecided.
#[must_use]
pub fn client_cluster_id(known: &ClusterDecisions, hashed_id: u64) -> Option<u64> {
    match &known.stores {
        Some(list) if list.client_cluster_id != 0 => Some(list.client_cluster_id),
        None if known.is_new_cluster => None,
        _ => Some(hashed_id),
    }
}

impl LeaderState {
    /// Returns whether the first store list gets a random ID.
    pub(crate) fn may_generate_cluster_id(&self, known: &ClusterDecisions) -> bool {
        known.in_use >= CLIENT_CLUSTER_ID_LEVEL && known.is_new_cluster && !self.has_old_store
    }
}
