//! The changes that the leader of region 1 asks its driver to replicate.

use std::fmt;

use bytes::Bytes;
use strata_proto::metapb::{Region, Store};
use strata_proto::stratapb::{StoreList, Version1Use};

use crate::command::{
    allocate_ids, decide_v1_mode, put_store, replace_stores, report_regions, set_leader_zones,
};

/// A change to be replicated.
#[derive(Clone, Debug, PartialEq)]
pub enum Update {
    /// Regions whose range or peers changed.
    Regions(Vec<Region>),
    /// A store's record.
    Store(Box<Store>),
    /// The API v1 mode.
    V1Mode(Version1Use),
    /// The next store list.
    Stores(StoreList),
    /// The zones in which leaders should be.
    LeaderZones(Vec<String>),
    /// Allocates one peer ID for each element. An element is a region ID and an operator number,
    /// which together identify the operator that needs the peer ID.
    PeerIds(Vec<(u64, u64)>),
}

impl Update {
    /// Builds the command that replicates this update.
    #[must_use]
    pub fn command(&self) -> Bytes {
        match self {
            Update::Regions(regions) => report_regions(regions.clone()),
            Update::Store(store) => put_store((**store).clone()),
            Update::V1Mode(requested) => decide_v1_mode(*requested),
            Update::LeaderZones(zones) => set_leader_zones(zones.clone()),
            Update::Stores(list) => replace_stores(list.clone()),
            Update::PeerIds(operators) => allocate_ids(operators.len() as u32),
        }
    }
}

impl fmt::Display for Update {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Update::Regions(regions) => {
                let ids: Vec<u64> = regions.iter().map(|region| region.id).collect();
                write!(f, "regions {ids:?}")
            }
            Update::Store(store) => write!(f, "store {}", store.id),
            Update::V1Mode(_) => f.write_str("the API v1 mode"),
            Update::Stores(list) => write!(f, "version {} of the store list", list.version),
            Update::LeaderZones(_) => f.write_str("the leader zones"),
            Update::PeerIds(_) => f.write_str("peer ids"),
        }
    }
}
