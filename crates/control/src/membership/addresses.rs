//! The address book: the members of the cluster, and where they listen.
//!
//! A member's *known* address receives calls, and is given to clients. While the member is
//! unreachable, the transport also tries a hint from `discovery`, and the address from the command
//! line or the store list. Either becomes the known address only after a handshake there.

use std::collections::BTreeMap;

use strata_proto::metapb::NodeState;
use strata_proto::stratapb::{ClusterDecisions, StoreProcess, StoreReply};
use strata_raftstore::HISTORY_LEVEL;
use strata_scheduler::find_record;

use super::decisions::{Standing, standing};
use super::handshake::REMOVED_MARKER;
use super::{Cluster, HandshakeError, boot_of};

#[derive(Default)]
pub(super) struct Member {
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
    pub(super) is_foreign: bool,
    /// Whether a handshake has shown that the process at the address shares this store's history.
    pub(super) is_met: bool,
}

impl Member {
    pub(super) fn new(address: String) -> Self {
        Member {
            configured: address.clone(),
            address,
            ..Member::default()
        }
    }
}

impl Cluster {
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
        let has_moved = listed.is_some_and(|listed| listed != self.process.store.address);
        for (id, member) in self.members.lock().iter_mut() {
            member.is_foreign = has_moved && *id != self.store_id;
        }
    }

    /// Returns whether the store's known address still belongs to it. Returns false if a different
    /// store, possibly of another cluster, may be listening there.
    pub(crate) fn is_at_its_address(&self, store_id: u64) -> bool {
        let address = self
            .members
            .lock()
            .get(&store_id)
            .filter(|member| !member.is_foreign && self.may_contact(store_id, member))
            .map(|member| member.address.clone());
        address.is_some_and(|address| self.store_at(&address) == Some(store_id))
    }

    /// Returns whether this store may call a member that Raft has not named as a leader. In a copy
    /// of a cluster, an address may still be that of the original.
    pub(crate) fn has_met(&self, store_id: u64) -> bool {
        !self.judges_members()
            || (self.members.lock().get(&store_id)).is_some_and(|member| member.is_met)
    }

    /// Returns whether `boot` is this process, or a member's that has passed a handshake.
    pub(crate) fn is_accepted(&self, boot: u64) -> bool {
        if boot == 0 {
            // Older versions do not name their process.
            return self.decisions().level < HISTORY_LEVEL;
        }
        boot == self.process.boot
            || self
                .members
                .lock()
                .values()
                .any(|member| member.boot == boot)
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
    /// over by another store. A clone also omits its original's cluster.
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
            .filter(|(id, member)| !self.was_removed(**id) && !is_displaced(member))
            .filter(|(id, member)| self.may_contact(**id, member));
        members
            .map(|(id, member)| (*id, member.address.clone()))
            .collect()
    }

    /// Returns the address of a store, if it is known and this store may contact it.
    pub fn address(&self, store_id: u64) -> Option<String> {
        let members = self.members.lock();
        let member = members.get(&store_id)?;
        self.may_contact(store_id, member)
            .then(|| member.address.clone())
    }

    fn may_contact(&self, store_id: u64, member: &Member) -> bool {
        store_id == self.store_id || !self.avoids(&member.address)
    }

    pub(super) fn listed_address(&self, store_id: u64) -> Option<String> {
        self.members.lock().get(&store_id)?.listed.clone()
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
        if let Some(member) = self.members.lock().get_mut(&store_id) {
            (member.address, member.attempts) = (address.to_owned(), 0);
        }
        self.changed.notify(usize::MAX);
    }

    /// Records the process of a store that has passed a handshake.
    pub(super) fn accept_process(&self, store_id: u64, address: &str, boot: u64) {
        if let Some(member) = self.members.lock().get_mut(&store_id) {
            (member.boot, member.is_met) = (boot, true);
        }
        self.forget_stranger(store_id, address);
        self.set_address(store_id, address);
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

    /// Returns the address for the next attempt to open the stream to a store.
    pub fn next_address(&self, store_id: u64) -> Option<String> {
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

    /// Verifies the response to a handshake at `dialed`, a result of [`Cluster::next_address`]. The
    /// store then counts as connected until [`Cluster::close_link`]. Blocks while records are synced.
    ///
    /// # Errors
    /// The handshake failed. The caller must close the stream.
    pub fn open_link(
        &self,
        store_id: u64,
        dialed: &str,
        reply: &StoreReply,
    ) -> Result<(), HandshakeError> {
        let checked = if self.address(store_id).as_deref() == Some(dialed) {
            self.on_reply(store_id, reply)
        } else {
            self.check_reply(store_id, reply)
        };
        checked.inspect_err(|_| self.learn_from_refusal(store_id, dialed, reply))?;
        let advertised = Some(reply.address.as_str()).filter(|address| !address.is_empty());
        let (address, boot) = (advertised.unwrap_or(dialed), boot_of(&reply.testimony));
        if let Some(member) = self.members.lock().get_mut(&store_id) {
            let address = address.to_owned();
            member.link = Some(StoreProcess {
                store_id,
                address,
                boot,
            });
            (member.hint, member.is_foreign) = (None, false);
        }
        self.accept_process(store_id, address, boot);
        Ok(())
    }

    fn learn_from_refusal(&self, store_id: u64, dialed: &str, reply: &StoreReply) {
        self.detach_if_clone(dialed, reply);
        // A removed or reverted store is always refused, but must still find the scheduler, for its
        // clients or for its repair.
        let is_own_cluster =
            |remote| standing(remote, self.store_id, self.incarnation) == Standing::Listed;
        if (self.is_removed() && reply.refusal.contains(REMOVED_MARKER)
            || self.reverted().is_some() && reply.store_id == store_id)
            && reply.decisions.as_ref().is_some_and(is_own_cluster)
        {
            self.set_address(store_id, dialed);
            // A reverted store at another address may be a copy, whose clients must not reach the original.
            let list = reply
                .decisions
                .as_ref()
                .and_then(|remote| remote.stores.as_ref());
            let own = list.and_then(|list| find_record(list, self.store_id));
            let is_met = self.is_removed()
                || own.is_some_and(|(own, _)| own.address == self.process.store.address);
            if let Some(member) = self.members.lock().get_mut(&store_id) {
                member.is_met = is_met;
            }
        }
    }

    /// Records that this store has no stream to a store.
    pub fn close_link(&self, store_id: u64) {
        if let Some(member) = self.members.lock().get_mut(&store_id) {
            member.link = None;
        }
        self.changed.notify(usize::MAX);
    }

    /// Returns the processes to which this store has an open stream.
    pub fn connected(&self) -> Vec<StoreProcess> {
        let members = self.members.lock();
        let links = members.values().filter_map(|member| member.link.clone());
        links.collect()
    }
}
