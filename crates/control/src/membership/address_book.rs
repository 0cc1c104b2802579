//! The address book: the members of the cluster, and where they listen.
//!
//! Nodes can move to new addresses, and another process can take over an old one. In a copy of a
//! cluster, the stored addresses even lead to the original's nodes. If a store simply used an
//! address that it had read or been told, it could send writes to the wrong cluster.
//!
//! Each member therefore has one *known* address, which receives calls and is given to clients only
//! as far as its [`Trust`] allows. While the member is unreachable, the transport also tries a hint
//! from `discovery`, and the address from the command line or the store list. Either becomes the
//! known address only after a handshake there.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use strata_proto::metapb::Store;
use strata_proto::stratapb::{ClusterDecisions, StoreProcess, StoreReply};

use super::Cluster;
use super::decisions::store_list;

/// What handshakes have shown about a member's known address. In a copy of a cluster, it may still be
/// the original's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Trust {
    /// A handshake has passed, so the process at this address belongs to this store's cluster.
    Met,
    /// No handshake has ended yet. Commands must not go to this address, but clients get it,
    /// because some never look up a store again.
    #[default]
    Unproven,
    /// One side has refused the other. Only handshakes, queries and summaries still go there.
    Barred,
}

#[derive(Default)]
pub(super) struct Member {
    address: String,
    /// A second address to try. It comes from the command line, and is replaced whenever the
    /// member's address in the store list changes.
    configured: String,
    pub(super) hint: Option<String>,
    /// Number of connection attempts since `address` was last confirmed.
    attempts: usize,
    /// The process that passed the last handshake, in either direction, or 0.
    pub(super) boot: u64,
    /// The process to which this store has an open stream.
    pub(super) link: Option<StoreProcess>,
    /// The member's address in the store list.
    listed: Option<String>,
    is_lost: bool,
    pub(super) trust: Trust,
}

impl Member {
    fn new(address: String) -> Self {
        Member {
            configured: address.clone(),
            address,
            ..Member::default()
        }
    }

    /// Ignores an empty address, which means that none was advertised.
    pub(super) fn set_address(&mut self, address: &str) {
        if self.address != address && !address.is_empty() {
            (self.address, self.trust) = (address.to_owned(), Trust::Unproven);
        }
        self.attempts = 0;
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
        let members = store_list(found).filter(|(store, _)| !found.left_out.contains(&store.id));
        Source {
            addresses: members.map(|(store, _)| store.address.clone()).collect(),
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
        for (store, record) in store_list(known) {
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
                    member.set_address(&store.address);
                }
            }
            (member.listed, member.is_lost) = (Some(store.address.clone()), record.lost);
        }
        members.retain(|id, _| *id == self.store_id || !known.left_out.contains(id));
    }

    /// Returns the trust in a member's known address.
    ///
    /// A copy of a cluster runs at new addresses, but has inherited the original's in its store
    /// list. No handshake fails there while the original is stopped or behind a firewall, so the
    /// copy would give those addresses to its clients. If this store and all members that it has
    /// met have moved, an inherited address therefore counts as barred.
    pub(super) fn trust(&self, store_id: u64) -> Option<Trust> {
        let (members, source) = (self.members.lock(), self.source.lock());
        let is_inherited = |member: &Member| source.addresses.contains(&member.address);
        let has_stayed = |(id, it): (&u64, &Member)| {
            (*id == self.store_id || it.trust == Trust::Met) && is_inherited(it)
        };
        let may_be_copy = source.is_detached || !members.iter().any(has_stayed);
        Some(match members.get(&store_id)? {
            _ if store_id == self.store_id => Trust::Met,
            member if may_be_copy && is_inherited(member) => Trust::Barred,
            member => member.trust,
        })
    }

    pub(super) fn listed_address(&self, store_id: u64) -> Option<String> {
        self.members.lock().get(&store_id)?.listed.clone()
    }

    pub(super) fn is_at_listed_address(&self) -> bool {
        self.listed_address(self.store_id).as_ref() == Some(&self.own_address)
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
        // The refusal says that this store's original runs elsewhere. If this process is at the
        // address in the store list, that claim may come from a copy of the cluster, so it is
        // ignored. Should the store really have moved, its witnesses refuse this older directory
        // anyway.
        let is_elsewhere = reply.original != self.own_address;
        if reply.original.is_empty() || is_elsewhere && self.is_at_listed_address() {
            return;
        }
        let mut source = self.source.lock();
        // The refusal counts only if the original or the sender is at an address that this
        // directory has inherited. Otherwise, the sender may itself belong to a copy.
        source.is_detached |= source.addresses.contains(&reply.original);
        if source.addresses.contains(&reply.address) {
            source.is_detached = true;
            source.addresses.insert(dialed.to_owned());
        }
    }

    /// Returns whether this process is a clone, and `address` belongs to its original's cluster.
    pub(super) fn avoids(&self, address: &str) -> bool {
        let source = self.source.lock();
        source.is_detached && source.addresses.contains(address)
    }

    pub(super) fn is_accepted(&self, boot: u64) -> bool {
        let members = self.members.lock();
        members.values().any(|member| member.boot == boot)
    }

    /// Changes the entry of another member. Ignores unknown stores and this store.
    pub(super) fn update(&self, store_id: u64, change: impl FnOnce(&mut Member)) {
        if store_id != self.store_id {
            self.members.lock().entry(store_id).and_modify(change);
        }
    }

    pub(super) fn bar(&self, addresses: &[String]) {
        for member in self.members.lock().values_mut() {
            if addresses.contains(&member.address) {
                member.trust = Trust::Barred;
            }
        }
    }
}

// Lookups.
impl Cluster {
    /// Returns all known addresses by store ID, including this store's.
    pub fn addresses(&self) -> BTreeMap<u64, String> {
        let members = self.book.members.lock();
        members
            .iter()
            .map(|(id, member)| (*id, member.address.clone()))
            .collect()
    }

    /// Returns the IDs of the other stores.
    pub fn others(&self) -> Vec<u64> {
        let members = self.book.members.lock();
        members
            .keys()
            .copied()
            .filter(|id| *id != self.store_id)
            .collect()
    }

    /// Returns whether the store belongs to the cluster.
    pub fn is_member(&self, store_id: u64) -> bool {
        self.book.members.lock().contains_key(&store_id)
    }

    /// Returns the address for the next attempt to open the stream to a store.
    pub fn next_address(&self, store_id: u64) -> Option<String> {
        // A hint may lead to a recent copy of a member. A store normally exposes that by the steps
        // that it has witnessed, but a removed or reverted store gets no pulses, and so no new
        // steps. It therefore follows only hints that its command line confirms.
        let is_witness = !self.is_removed() && self.reverted().is_none();
        let seeds = self.seeds.lock().clone();
        let mut members = self.book.members.lock();
        let member = members.get_mut(&store_id)?;
        let mut candidates = vec![&member.address];
        let hint = member
            .hint
            .iter()
            .filter(|at| is_witness || seeds.contains(at));
        let others = hint.chain([&member.configured]);
        candidates.extend(others.filter(|other| **other != member.address));
        candidates.retain(|address| !self.book.avoids(address));
        let next = candidates[member.attempts.checked_rem(candidates.len())?].clone();
        member.attempts += 1;
        Some(next)
    }

    /// Returns the ID of the store at `address`. Clients may give the address as a URL.
    pub fn store_at(&self, address: &str) -> Option<u64> {
        let address = ["http://", "https://"]
            .iter()
            .find_map(|scheme| address.strip_prefix(scheme))
            .unwrap_or(address);
        let members = self.book.members.lock();
        let found = members
            .iter()
            .filter(|(_, member)| member.address == address);
        found
            .min_by_key(|(id, member)| (**id != self.store_id, member.trust, member.is_lost))
            .map(|(id, _)| *id)
    }

    /// Returns the address of a store, if it is known and this store may contact it.
    pub fn address(&self, store_id: u64) -> Option<String> {
        let members = self.book.members.lock();
        let member = members.get(&store_id)?;
        (store_id == self.store_id || !self.book.avoids(&member.address))
            .then(|| member.address.clone())
    }

    /// Returns the processes to which this store has an open stream.
    pub fn connected(&self) -> Vec<StoreProcess> {
        let members = self.book.members.lock();
        let links = members.values().filter_map(|member| member.link.clone());
        links.collect()
    }
}
