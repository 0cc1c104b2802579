//! Removes a permanently lost store from the cluster (`strata store forget`).
//!
//! Unless it is removed, a lost store blocks every upgrade, because it cannot report a newer level.
//! The replicas of a removed store remain members of their regions until repair replaces them, so
//! the removal is allowed only if each region has a majority without the store.

use std::time::Duration;

use strata_proto::metapb::{NodeState, Region, Store, StoreState};
use strata_raftstore::voter_sets;

use super::LeaderState;
use crate::level::is_removed_store;
use crate::stores::set_state;
use crate::update::Update;

/// Maximum number of removed stores. The limit exists because every handshake between stores lists
/// all removed stores.
pub const REMOVED_STORES_MAX: usize = 256;

/// Why a store cannot be forgotten.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ForgetRefused {
    /// The store is unknown.
    #[error("store {0} does not exist: see `strata store list`")]
    Unknown(u64),
    /// The store has reported recently.
    #[error(
        "store {0} was active a moment ago; only a permanently lost store can be forgotten, \
         because it cannot rejoin"
    )]
    Alive(u64),
    /// The maximum number of stores has already been removed.
    #[error("{REMOVED_STORES_MAX} stores have already been removed, which is the limit")]
    TooMany,
    /// A region would have no majority without the store.
    #[error(
        "region {region_id} would be permanently unavailable without store {store_id}: start the \
         store, or one of the other removed stores"
    )]
    Needed {
        /// The region that needs the store.
        region_id: u64,
        /// The store to be forgotten.
        store_id: u64,
    },
    /// Another change to the store's record is in flight.
    #[error("its record is being written")]
    Busy,
}

impl LeaderState {
    /// Returns the number of stores other than `store_id` that are removed or about to be removed.
    pub(super) fn leaving_stores(&self, store_id: u64) -> usize {
        let others = self.stores().values().filter(|store| store.id != store_id);
        others
            .filter(|store| self.may_be_removed(store.id) || store.state() == StoreState::Offline)
            .count()
    }

    /// Returns the update that removes a lost store, or `None` if it is already removed. `address`
    /// is the store's address from the command line, which is used if the store has no record.
    /// `system` is region 1, passed separately because it is not in the directory.
    ///
    /// # Errors
    /// Returns [`ForgetRefused`] if the store cannot be removed now.
    pub fn forget_store(
        &mut self,
        now: Duration,
        store_id: u64,
        address: Option<String>,
        system: Option<&Region>,
    ) -> Result<Option<Update>, ForgetRefused> {
        let known = self.stores().get(&store_id).cloned();
        if known.as_ref().is_some_and(is_removed_store) {
            return Ok(None);
        }
        let listed = address.map(|address| Store {
            id: store_id,
            address,
            ..Store::default()
        });
        let store = known.or(listed);
        let store = store.ok_or(ForgetRefused::Unknown(store_id))?;
        if store_id == self.own_store || !self.reports().is_silent(now, store_id) {
            return Err(ForgetRefused::Alive(store_id));
        }
        if self.leaving_stores(store_id) >= REMOVED_STORES_MAX {
            return Err(ForgetRefused::TooMany);
        }
        let regions = self.directory().iter().chain(system);
        let is_gone = |id: u64| id == store_id || self.may_be_removed(id);
        if let Some(region_id) = needs(regions, is_gone, store_id) {
            return Err(ForgetRefused::Needed {
                region_id,
                store_id,
            });
        }
        if self.cluster.stores.has_list() {
            let mut list = self.cluster.stores.editable().ok_or(ForgetRefused::Busy)?;
            set_state(&mut list, store_id, NodeState::Removed);
            return Ok(self.cluster.stores.propose(list));
        }
        if !self.writing_stores.insert(store_id) {
            return Err(ForgetRefused::Busy);
        }
        // The store counts as removed from now on.
        self.leaving.insert(store_id);
        Ok(Some(Update::Store(Box::new(Store {
            state: StoreState::Tombstone.into(),
            ..store
        }))))
    }
}

/// Returns a region that would lose its majority if `store_id` were removed. Stores that are
/// already removed do not count towards the majority.
fn needs<'a>(
    mut regions: impl Iterator<Item = &'a Region>,
    is_gone: impl Fn(u64) -> bool,
    store_id: u64,
) -> Option<u64> {
    let found = regions.find(|region| {
        voter_sets(region).into_iter().any(|voters| {
            let (gone, there): (Vec<u64>, Vec<u64>) = voters.partition(|id| is_gone(*id));
            gone.contains(&store_id) && there.len() <= gone.len()
        })
    });
    found.map(|region| region.id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use strata_proto::metapb::Peer;

    fn region(id: u64, stores: &[u64]) -> Region {
        let peer = |store_id: &u64| Peer {
            id: id * 10 + store_id,
            store_id: *store_id,
            ..Peer::default()
        };
        Region {
            id,
            peers: stores.iter().map(peer).collect(),
            ..Region::default()
        }
    }

    #[test]
    fn store_is_needed_if_a_region_has_no_majority_without_it() {
        let regions = [region(2, &[1, 2, 3]), region(3, &[2, 3, 4])];
        let needs = |regions: &[Region], gone: &[u64], store_id| {
            needs(
                regions.iter(),
                |id| id == store_id || gone.contains(&id),
                store_id,
            )
        };
        assert_eq!(needs(&regions, &[], 3), None);
        assert_eq!(needs(&regions, &[2], 1), Some(2));
        assert_eq!(needs(&regions, &[2], 4), Some(3));
        assert_eq!(needs(&regions, &[2], 9), None, "it has no replica");
        assert_eq!(needs(&[region(2, &[1])], &[], 1), Some(2));
    }
}
