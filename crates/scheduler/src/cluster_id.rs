//! The cluster ID that clients see.
//!
//! Nodes identify their cluster by a hash of its bootstrap flags, which a recreated cluster shares with the old one.
//! Clients of a new cluster get a random ID instead. It is part of the first store list, so it is written once,
//! and every store persists it with the list. A list without it keeps the hashed ID permanently.
//!
//! Until it has a list, a store shows the hashed ID if `is_new_cluster` is cleared, and otherwise none. The ID is
//! drawn only if no store has cleared that flag:
//! * A store sets it at bootstrap, and clears it when it meets a store that lacks it, as earlier versions do.
//! * Each report carries it. So a leader knows it for all stores when it puts a level in use, and its decisions
//!   carry both to later leaders.
//! * Once [`CLIENT_CLUSTER_ID_LEVEL`] is in use, all stores refuse earlier versions.

use strata_proto::stratapb::ClusterDecisions;
use strata_raftstore::CLIENT_CLUSTER_ID_LEVEL;

use crate::leader_state::LeaderState;

/// The ID that a store with these decisions shows to clients; `None`: it is not decided yet.
#[must_use]
pub fn client_cluster_id(known: &ClusterDecisions, hashed_id: u64) -> Option<u64> {
    match &known.stores {
        Some(list) if list.client_cluster_id != 0 => Some(list.client_cluster_id),
        None if known.is_new_cluster => None,
        _ => Some(hashed_id),
    }
}

impl LeaderState {
    /// Whether the first store list gets a random ID.
    pub(crate) fn may_draw_cluster_id(&self, known: &ClusterDecisions) -> bool {
        known.in_use >= CLIENT_CLUSTER_ID_LEVEL && known.is_new_cluster && !self.has_old_store
    }
}
