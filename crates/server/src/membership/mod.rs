//! How a node becomes a store of a running cluster, and how it finds out that it is not one.
//!
//! Ask     The new node draws an incarnation and calls `Join` on a member (`join`).
//! Probe   That member connects to the advertised address and must read the incarnation there (`admit`).
//! Record  The leader of region 1 adds the store to the list, as joining.
//! Start   The node syncs its identity and the list, and starts without replicas. Its first report makes it up.
//!
//! A node that is interrupted before it has an identity asks again, and takes over the joining record.

mod admit;
mod join;
pub(crate) mod superseded;

use strata_proto::metapb::{NodeState, Store};
use strata_proto::stratapb::ClusterDecisions;
use strata_raftstore::KNOWN_LEVEL;
use strata_scheduler::{find_record, set_level};

use crate::config::options::NodeOptions;
use crate::pd::TIKV_VERSION;

pub(crate) use admit::{admit, name_old_store};
pub(crate) use join::{Joined, Joiner, announce};

/// What a store list says of a data directory.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    Listed,
    /// The list is missing, older than the store's join, or of another cluster.
    Unlisted,
    /// Another data directory has served under its id.
    Superseded,
}

pub(crate) fn standing(told: &ClusterDecisions, store_id: u64, incarnation: u64) -> Standing {
    match told
        .stores
        .as_ref()
        .and_then(|list| find_record(list, store_id))
    {
        Some((_, record)) if [0, incarnation].contains(&record.incarnation) => Standing::Listed,
        Some((store, _)) if store.node_state() != NodeState::Preparing => Standing::Superseded,
        _ => Standing::Unlisted,
    }
}

/// True if two store lists cannot be of the same cluster.
pub(crate) fn contradict(known: &ClusterDecisions, told: &ClusterDecisions) -> bool {
    let lists = known.stores.as_ref().zip(told.stores.as_ref());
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
                standing(told, store.id, record.incarnation) == Standing::Superseded
            })
        })
}

/// This node as it describes itself to the scheduler.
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
