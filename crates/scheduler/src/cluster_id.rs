//! The cluster ID that clients see.
//!
//! Nodes identify their cluster by a hash of its bootstrap flags, so a recreated cluster has the
//! same hashed ID as the old one. To tell the two apart, clients of a new cluster are given a
//! random ID instead. The random ID is written once, as part of the first store list, and every
//! store persists it with that list. If the first list has no random ID, clients see the hashed ID
//! permanently.
//!
//! Until a store has a store list, the ID that it shows to clients depends on its `is_new_cluster`
//! flag. If the flag is set, it shows no ID. Otherwise, it shows the hashed ID. An ID that clients
//! have seen must never change, so a random ID is generated only if no store has cleared the flag:
//! * A store sets the flag at bootstrap. It clears the flag when it connects with a store that
//!   lacks the flag, such as one whose data directory an early release has created.
//! * Every report carries the flag, and the first list waits until all stores have reported that they
//!   follow the cluster level. Later leaders learn both the level and the flag from the decisions.

use strata_proto::stratapb::{ClusterDecisions, StoreIdent};

/// Returns the cluster ID that a store shows to clients, based on the store's copy of the cluster
/// decisions. Returns `None` if the ID is not decided yet.
#[must_use]
pub fn client_cluster_id(known: &ClusterDecisions, ident: &StoreIdent) -> Option<u64> {
    // The store list is replicated, so an offline command cannot change the ID in it.
    let mask = ident.rename_mask;
    match &known.stores {
        Some(list) if list.client_cluster_id != 0 => Some(list.client_cluster_id ^ mask),
        None if known.is_new_cluster => None,
        _ => Some(ident.cluster_id),
    }
}
