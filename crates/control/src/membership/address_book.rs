//! The address book: the members of the cluster, and where they listen.
//!
//! A member's *known* address receives calls, and is given to clients. While the member is
//! unreachable, the transport also tries a hint from `discovery`, and the address from the command
//! line or the store list. Either becomes the known address only after a handshake there.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use strata_proto::metapb::Store;
use strata_proto::stratapb::{ClusterDecisions, StoreProcess, StoreReply};

#[derive(Default)]
struct Member {
    address: String,
    /// The address from the command line, until the one in the store list changes.
    configured: String,
    hint: Option<String>,
    /// Number of connection attempts since `address` was last confirmed.
    attempts: usize,
    /// The process that passed the last handshake, in either direction, or 0.
    boot: u64,
    /// The process to which this store has an open stream.
    link: Option<StoreProcess>,
    /// The member's address in the store list.
    listed: Option<String>,
    is_lost: bool,
    /// Whether the last handshake was refused. If so, the address may now belong to a node of
    /// another cluster.
    is_foreign: bool,
    /// Whether a handshake has shown that the process at the address shares this store's history.
    is_met: bool,
}

impl Member {
    fn new(address: String) -> Self {
        Member {
            configured: address.clone(),
            address,
            ..Member::default()
        }
    }
}

/// The cluster from which this store's data directory may have been copied.
#[derive(Default)]
struct Source {
    /// The addresses in the store list at startup, and other names for them.
    addresses: BTreeSet<String>,
    is_detached: bool,
}

impl Source {
    fn new(found: &ClusterDecisions) -> Self {
        let records = found.stores.iter().flat_map(|list| &list.records);
        let stores = records.filter_map(|record| record.store.as_ref());
        let members = stores.filter(|store| !found.left_out.contains(&store.id));
        Source {
            addresses: members.map(|store| store.address.clone()).collect(),
            is_detached: false,
        }
    }
}

pub(super) struct AddressBook {
    store_id: u64,
    own_address: String,
    /// The known stores by ID. Removed stores are omitted, except for this store itself.
    members: Mutex<BTreeMap<u64, Member>>,
    /// May be locked while `members` is held, but not the other way round.
    source: Mutex<Source>,
}

impl AddressBook {
    /// `addresses` are from the command line, and `found` is from the data directory.
    pub(super) fn new(
        own: &Store,
        mut addresses: BTreeMap<u64, String>,
        found: &ClusterDecisions,
    ) -> Self {
        addresses.insert(own.id, own.address.clone());
        let member = |(id, address)| (id, Member::new(address));
        AddressBook {
            store_id: own.id,
            own_address: own.address.clone(),
            members: Mutex::new(addresses.into_iter().map(member).collect()),
            source: Mutex::new(Source::new(found)),
        }
    }

    /// Updates the address book from the store list. The list records a node's new address only
    /// after a delay, so an address from the command line or a handshake may be more recent. A
    /// known address is therefore replaced only when the store's address in the list changes
    /// while the store is not connected.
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
                member.configured = store.address.clone();
                if member.link.is_none() {
                    member.address = store.address.clone();
                    (member.attempts, member.is_foreign) = (0, false);
                }
            }
            (member.listed, member.is_lost) = (Some(store.address.clone()), is_lost);
        }
        members.retain(|id, _| *id == self.store_id || !known.left_out.contains(id));
    }

    /// If this store has a new address, sends no call to a member before their handshake. This store
    /// may be a clone, which must not pass its clients' calls to its original's cluster.
    pub(super) fn doubt_addresses_if_moved(&self) {
        let listed = self.listed_address(self.store_id);
        let has_moved = listed.is_some_and(|listed| listed != self.own_address);
        for (id, member) in self.members.lock().iter_mut() {
            member.is_foreign = has_moved && *id != self.store_id;
        }
    }

    fn may_contact(&self, store_id: u64, member: &Member) -> bool {
        store_id == self.store_id || !self.avoids(&member.address)
    }

    pub(super) fn listed_address(&self, store_id: u64) -> Option<String> {
        self.members.lock().get(&store_id)?.listed.clone()
    }

    pub(super) fn accepted_boot(&self, store_id: u64) -> u64 {
        let members = self.members.lock();
        members.get(&store_id).map_or(0, |member| member.boot)
    }

    /// Records where an unreachable store may be listening.
    pub(super) fn hint(&self, store_id: u64, address: &str) {
        if let Some(member) = self.members.lock().get_mut(&store_id)
            && member.link.is_none()
            && ![&member.address, ""].contains(&address)
            && !self.avoids(address)
        {
            member.hint = Some(address.to_owned());
        }
    }

    /// Detaches this process if the response from `dialed` shows that it is a clone.
    pub(super) fn detach_if_clone(&self, dialed: &str, reply: &StoreReply) {
        if reply.original.is_empty() {
            return;
        }
        // A store with an outdated list may have reached the machine from which this store has
        // moved. It must not detach a process that the rest of the cluster works with.
        let own = &self.own_address;
        let is_listed = self.listed_address(self.store_id).as_ref() == Some(own);
        let connected = self.connected();
        let mut source = self.source.lock();
        let is_accepted = (connected.iter()).any(|other| source.addresses.contains(&other.address));
        if is_listed && is_accepted && reply.original != *own {
            return;
        }
        source.is_detached = true;
        if source.addresses.contains(&reply.address) {
            source.addresses.insert(dialed.to_owned());
        }
    }

    /// Returns whether this process is a clone, and `address` belongs to its original's cluster.
    pub(super) fn avoids(&self, address: &str) -> bool {
        let source = self.source.lock();
        source.is_detached && source.addresses.contains(address)
    }

    pub(super) fn is_at_its_address(&self, store_id: u64) -> bool {
        let address = self
            .members
            .lock()
            .get(&store_id)
            .filter(|member| !member.is_foreign && self.may_contact(store_id, member))
            .map(|member| member.address.clone());
        address.is_some_and(|address| self.store_at(&address) == Some(store_id))
    }

    pub(super) fn client_addresses(
        &self,
        was_removed: impl Fn(u64) -> bool,
    ) -> BTreeMap<u64, String> {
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
            .filter(|(id, member)| !was_removed(**id) && !is_displaced(member))
            .filter(|(id, member)| self.may_contact(**id, member));
        members
            .map(|(id, member)| (*id, member.address.clone()))
            .collect()
    }

    pub(super) fn address(&self, store_id: u64) -> Option<String> {
        let members = self.members.lock();
        let member = members.get(&store_id)?;
        self.may_contact(store_id, member)
            .then(|| member.address.clone())
    }

    pub(super) fn store_at(&self, address: &str) -> Option<u64> {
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

    pub(super) fn addresses(&self) -> BTreeMap<u64, String> {
        let members = self.members.lock();
        members
            .iter()
            .map(|(id, member)| (*id, member.address.clone()))
            .collect()
    }

    pub(super) fn others(&self) -> Vec<u64> {
        let members = self.members.lock();
        members
            .keys()
            .copied()
            .filter(|id| *id != self.store_id)
            .collect()
    }

    pub(super) fn is_member(&self, store_id: u64) -> bool {
        self.members.lock().contains_key(&store_id)
    }

    pub(super) fn next_address(&self, store_id: u64) -> Option<String> {
        let mut members = self.members.lock();
        let member = members.get_mut(&store_id)?;
        let mut candidates = vec![&member.address];
        let others = member.hint.iter().chain([&member.configured]);
        candidates.extend(others.filter(|other| **other != member.address));
        candidates.retain(|address| !self.avoids(address));
        let next = candidates[member.attempts.checked_rem(candidates.len())?].clone();
        member.attempts += 1;
        Some(next)
    }

    pub(super) fn connected(&self) -> Vec<StoreProcess> {
        let members = self.members.lock();
        let links = members.values().filter_map(|member| member.link.clone());
        links.collect()
    }

    pub(super) fn is_met(&self, store_id: u64) -> bool {
        (self.members.lock().get(&store_id)).is_some_and(|member| member.is_met)
    }

    pub(super) fn is_accepted(&self, boot: u64) -> bool {
        let members = self.members.lock();
        members.values().any(|member| member.boot == boot)
    }

    pub(super) fn set_address(&self, store_id: u64, address: &str) {
        if let Some(member) = self.members.lock().get_mut(&store_id) {
            address.clone_into(&mut member.address);
            member.attempts = 0;
        }
    }

    pub(super) fn accept(&self, store_id: u64, boot: u64) {
        if let Some(member) = self.members.lock().get_mut(&store_id) {
            member.boot = boot;
            member.is_met = true;
        }
    }

    pub(super) fn set_met(&self, store_id: u64, is_met: bool) {
        if let Some(member) = self.members.lock().get_mut(&store_id) {
            member.is_met = is_met;
        }
    }

    /// Records the outcome of a handshake at the known address. `is_foreign` is `None` if the
    /// outcome does not show who listens there.
    pub(super) fn on_reply(&self, store_id: u64, stays_met: bool, is_foreign: Option<bool>) {
        if let Some(member) = self.members.lock().get_mut(&store_id) {
            member.is_met &= stays_met;
            member.is_foreign = is_foreign.unwrap_or(member.is_foreign);
        }
    }

    pub(super) fn open_link(&self, link: StoreProcess) {
        if let Some(member) = self.members.lock().get_mut(&link.store_id) {
            member.link = Some(link);
            member.hint = None;
            member.is_foreign = false;
        }
    }

    pub(super) fn close_link(&self, store_id: u64) {
        if let Some(member) = self.members.lock().get_mut(&store_id) {
            member.link = None;
        }
    }
}
