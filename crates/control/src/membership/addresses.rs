//! The address book: the members of the cluster, and where they listen.

use std::collections::BTreeMap;

use strata_proto::metapb::NodeState;
use strata_proto::stratapb::ClusterDecisions;
use strata_scheduler::find_record;

use super::Cluster;

#[derive(Default)]
pub(super) struct Member {
    address: String,
    /// The member's address in the store list.
    listed: Option<String>,
    is_lost: bool,
    /// Whether the last handshake was refused. If so, the address may now belong to a node of
    /// another cluster.
    pub(super) is_foreign: bool,
}

impl Member {
    pub(super) fn new(address: String) -> Self {
        Member {
            address,
            ..Member::default()
        }
    }
}

impl Cluster {
    /// Updates the address book from the store list. The list records a node's new address only
    /// after a delay, so an address from the command line or a handshake may be more recent. A
    /// known address is therefore replaced only when the store's address in the list changes.
    pub(super) fn follow_store_list(&self, known: &ClusterDecisions) {
        let mut members = self.members.lock();
        let records = known.stores.iter().flat_map(|list| &list.records);
        for (store, is_lost) in
            records.filter_map(|record| Some((record.store.as_ref()?, record.lost)))
        {
            let member = members
                .entry(store.id)
                .or_insert_with(|| Member::new(store.address.clone()));
            if member
                .listed
                .as_ref()
                .is_some_and(|old| *old != store.address)
                && store.id != self.store_id
            {
                *member = Member::new(store.address.clone());
            }
            (member.listed, member.is_lost) = (Some(store.address.clone()), is_lost);
        }
        members.retain(|id, _| *id == self.store_id || !known.left_out.contains(id));
    }

    /// Returns whether the store's known address still belongs to it. Returns false if a different
    /// store, possibly of another cluster, may be listening there.
    pub(crate) fn is_at_its_address(&self, store_id: u64) -> bool {
        let address = self
            .members
            .lock()
            .get(&store_id)
            .filter(|member| !member.is_foreign)
            .map(|member| member.address.clone());
        address.is_some_and(|address| self.store_at(&address) == Some(store_id))
    }

    /// Returns the IDs of the other stores, except those that are lost or have never started.
    pub(crate) fn active_others(&self) -> Vec<u64> {
        let known = self.decisions();
        let mut others = self.others();
        others.retain(|id| {
            let record = known
                .stores
                .as_ref()
                .and_then(|list| find_record(list, *id));
            record.is_none_or(|(store, record)| {
                !record.lost && store.node_state() != NodeState::Preparing
            })
        });
        others
    }

    /// Like [`Cluster::addresses`], but omits removed stores and stores whose address was taken
    /// over by another store.
    pub fn client_addresses(&self) -> BTreeMap<u64, String> {
        let members = self.members.lock();
        let is_unavailable = |member: &Member| member.is_lost || member.is_foreign;
        let is_displaced = |member: &Member| {
            is_unavailable(member)
                && members
                    .values()
                    .any(|other| other.address == member.address && !is_unavailable(other))
        };
        let members = members
            .iter()
            .filter(|(id, member)| !self.was_removed(**id) && !is_displaced(member));
        members
            .map(|(id, member)| (*id, member.address.clone()))
            .collect()
    }

    /// Returns the address of a store, if it is known.
    pub fn address(&self, store_id: u64) -> Option<String> {
        let members = self.members.lock();
        members.get(&store_id).map(|member| member.address.clone())
    }

    /// Returns the ID of the store at `address`. Clients may give the address as a URL.
    pub fn store_at(&self, address: &str) -> Option<u64> {
        let address = ["http://", "https://"]
            .iter()
            .find_map(|scheme| address.strip_prefix(scheme))
            .unwrap_or(address);
        let members = self.members.lock();
        let found = members
            .iter()
            .filter(|(_, member)| member.address == address);
        found
            .min_by_key(|(id, member)| (**id != self.store_id, member.is_foreign, member.is_lost))
            .map(|(id, _)| *id)
    }

    /// Returns all known addresses by store ID, including this store's.
    pub fn addresses(&self) -> BTreeMap<u64, String> {
        let members = self.members.lock();
        members
            .iter()
            .map(|(id, member)| (*id, member.address.clone()))
            .collect()
    }

    /// Returns the IDs of the other stores.
    pub fn others(&self) -> Vec<u64> {
        let members = self.members.lock();
        members
            .keys()
            .copied()
            .filter(|id| *id != self.store_id)
            .collect()
    }

    /// Returns whether the store belongs to the cluster.
    pub fn is_member(&self, store_id: u64) -> bool {
        self.members.lock().contains_key(&store_id)
    }

    /// Records the address that a store has advertised. Ignores unknown stores and this store.
    pub fn set_address(&self, store_id: u64, address: &str) {
        if store_id == self.store_id || address.is_empty() {
            return;
        }
        if let Some(member) = self.members.lock().get_mut(&store_id)
            && member.address != address
        {
            member.address = address.to_owned();
        }
    }
}
