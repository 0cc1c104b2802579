//! Keeps the address book in step with this store's streams, and looks up members in it.

use std::collections::BTreeMap;

use strata_proto::metapb::NodeState;
use strata_proto::stratapb::{StoreProcess, StoreReply};
use strata_raftstore::HISTORY_LEVEL;
use strata_scheduler::find_record;

use super::decisions::{Standing, standing};
use super::handshake::REMOVED_MARKER;
use super::{Cluster, HandshakeError, boot_of};

impl Cluster {
    /// Returns whether the store's known address still belongs to it. Returns false if a different
    /// store, possibly of another cluster, may be listening there.
    pub(crate) fn is_at_its_address(&self, store_id: u64) -> bool {
        self.book.is_at_its_address(store_id)
    }

    /// Returns whether this store may call a member that Raft has not named as a leader. In a copy
    /// of a cluster, an address may still be that of the original.
    pub(crate) fn has_met(&self, store_id: u64) -> bool {
        !self.judges_members() || self.book.is_met(store_id)
    }

    /// Returns whether `boot` is this process, or a member's that has passed a handshake.
    pub(crate) fn is_accepted(&self, boot: u64) -> bool {
        if boot == 0 {
            // Older versions do not name their process.
            return self.decisions().level < HISTORY_LEVEL;
        }
        boot == self.process.boot || self.book.is_accepted(boot)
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
        self.book.client_addresses(|id| self.was_removed(id))
    }

    /// Returns the address of a store, if it is known and this store may contact it.
    pub fn address(&self, store_id: u64) -> Option<String> {
        self.book.address(store_id)
    }

    /// Returns the ID of the store at `address`. Clients may give the address as a URL.
    pub fn store_at(&self, address: &str) -> Option<u64> {
        self.book.store_at(address)
    }

    /// Returns all known addresses by store ID, including this store's.
    pub fn addresses(&self) -> BTreeMap<u64, String> {
        self.book.addresses()
    }

    /// Returns the IDs of the other stores.
    pub fn others(&self) -> Vec<u64> {
        self.book.others()
    }

    /// Returns whether the store belongs to the cluster.
    pub fn is_member(&self, store_id: u64) -> bool {
        self.book.is_member(store_id)
    }

    /// Records the address that a store has advertised. Ignores unknown stores and this store.
    pub fn set_address(&self, store_id: u64, address: &str) {
        if store_id == self.store_id || address.is_empty() {
            return;
        }
        self.book.set_address(store_id, address);
        self.changed.notify(usize::MAX);
    }

    /// Records the process of a store that has passed a handshake.
    pub(super) fn accept_process(&self, store_id: u64, address: &str, boot: u64) {
        self.book.accept(store_id, boot);
        self.strangers.forget(store_id, address);
        self.set_address(store_id, address);
    }

    /// Returns the address for the next attempt to open the stream to a store.
    pub fn next_address(&self, store_id: u64) -> Option<String> {
        self.book.next_address(store_id)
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
        self.book.open_link(StoreProcess {
            store_id,
            address: address.to_owned(),
            boot,
        });
        self.accept_process(store_id, address, boot);
        Ok(())
    }

    fn learn_from_refusal(&self, store_id: u64, dialed: &str, reply: &StoreReply) {
        self.book.detach_if_clone(dialed, reply);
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
            self.book.set_met(store_id, is_met);
        }
    }

    /// Records that this store has no stream to a store.
    pub fn close_link(&self, store_id: u64) {
        self.book.close_link(store_id);
        self.changed.notify(usize::MAX);
    }

    /// Returns the processes to which this store has an open stream.
    pub fn connected(&self) -> Vec<StoreProcess> {
        self.book.connected()
    }
}
