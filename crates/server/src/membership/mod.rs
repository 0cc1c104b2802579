//! How a node joins a running cluster as a store, and how it detects that it is not a member.
//!
//! 1. The new node generates an incarnation, a random ID for its data directory, and calls `Join`
//!    on a member (`join`).
//! 2. The member connects to the advertised address, and must read the same incarnation from it
//!    (`admit`).
//! 3. The leader of region 1 adds the store to the list, in the joining state.
//! 4. The node syncs its identity and the list, and starts without replicas. Its first report marks
//!    it as up.
//!
//! A node that is interrupted before step 4 calls `Join` again, and takes over its earlier record
//! in the store list.

#[path = "../../../control/src/membership/admit.rs"]
mod admit;
#[path = "../../../control/src/membership/join.rs"]
mod join;
pub(crate) mod superseded;

use strata_proto::metapb::{NodeState, Store};
use strata_proto::stratapb::ClusterDecisions;
use strata_raftstore::KNOWN_LEVEL;
use strata_scheduler::{find_record, set_level};

use crate::config::options::NodeOptions;
use crate::pd::TIKV_VERSION;

pub(crate) use admit::{admit, explain_unimplemented};
pub(crate) use join::{Joined, Joiner, announce};

/// The status of a data directory according to a store list.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    Listed,
    /// The list is missing, predates the store's join, or belongs to another cluster.
    Unlisted,
    /// Another data directory has served under the same store ID.
    Superseded,
}

pub(crate) fn standing(remote: &ClusterDecisions, store_id: u64, incarnation: u64) -> Standing {
    match remote
        .stores
        .as_ref()
        .and_then(|list| find_record(list, store_id))
    {
        Some((_, record)) if [0, incarnation].contains(&record.incarnation) => Standing::Listed,
        Some((store, _)) if store.node_state() != NodeState::Preparing => Standing::Superseded,
        _ => Standing::Unlisted,
    }
}

/// Returns whether the two store lists must belong to different clusters.
pub(crate) fn contradict(known: &ClusterDecisions, remote: &ClusterDecisions) -> bool {
    let lists = known.stores.as_ref().zip(remote.stores.as_ref());
    if lists.is_some_and(|(own, other)| own.client_cluster_id != other.client_cluster_id) {
        return true;
    }
    let records = known.stores.iter().flat_map(|list| &list.records);
    records
        .filter(|record| record.incarnation != 0)
        .any(|record| {
            let served = record
                .store
                .as_ref()
                .filter(|store| store.node_state() != NodeState::Preparing);
            served.is_some_and(|store| {
                standing(remote, store.id, record.incarnation) == Standing::Superseded
            })
        })
}

/// Returns the store record that this node reports to the scheduler.
pub(crate) fn own_store(options: &NodeOptions) -> Store {
    let address = options.advertised().to_owned();
    let mut store = Store {
        id: options.id,
        peer_address: address.clone(),
        status_address: address.clone(),
        address,
        labels: options.labels.clone(),
        version: TIKV_VERSION.to_owned(),
        ..Store::default()
    };
    set_level(&mut store, KNOWN_LEVEL);
    store
}
