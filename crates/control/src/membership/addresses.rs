//! Keeps the address book in step with this store's streams, and decides who may use an address.
//!
//! A member's address may lead to another cluster, for example if this store is a copy. Commands
//! therefore go only to an address at which a handshake has passed. One at which a handshake has
//! failed is *barred*, and is hidden from clients too.

use std::collections::BTreeMap;

use strata_proto::metapb::NodeState;
use strata_proto::stratapb::{JoinResponse, StoreProcess, StoreReply};

use super::address_book::Trust;
use super::decisions::{listed, store_list};
use super::{Cluster, HandshakeError, boot_of};

/// What clients get instead of a barred address. Nothing can listen there, so the store looks as if it
/// were down. An empty address would make the Go client fail in every region with a replica on it.
const NO_ADDRESS: &str = "0.0.0.0:0";

impl Cluster {
    /// Returns whether commands may go to a store's known address.
    pub fn may_call(&self, store_id: u64) -> bool {
        self.book.trust(store_id) == Some(Trust::Met)
            && self.address(store_id).and_then(|at| self.store_at(&at)) == Some(store_id)
    }

    /// Replaces a store's address if clients must not use it.
    pub fn hide_if_barred(&self, store_id: u64, address: &mut String) {
        if self.is_barred(store_id, address, &self.witness.state.lock().synced.barred) {
            NO_ADDRESS.clone_into(address);
        }
    }

    /// Returns the barred addresses, for the store to persist. Once a copy of a cluster has run,
    /// its store list has its own addresses. After a restart, it could no longer tell that the
    /// remaining ones are inherited from the original.
    pub(super) fn barred_addresses(&self, saved: &[String]) -> Vec<String> {
        let known = self.decisions();
        let stores = store_list(&known).map(|(store, _)| (store.id, store.address.clone()));
        let mut addresses = BTreeMap::from_iter(stores.chain(self.addresses()));
        addresses.retain(|id, address| self.is_barred(*id, address, saved));
        addresses.into_values().collect()
    }

    /// Returns whether clients must not get a store's address. A removed store has no entry in the
    /// address book, but regions and the store list can still name it. Its address therefore stays
    /// barred if it is among the `saved` ones, until a member takes it.
    fn is_barred(&self, store_id: u64, address: &String, saved: &[String]) -> bool {
        let trust = self.book.trust(store_id);
        let trust = trust.or_else(|| self.book.trust(self.store_at(address)?));
        trust.map_or(saved.contains(address), |trust| trust == Trust::Barred)
    }

    /// Returns whether `boot` is this process, or a member's that has passed a handshake.
    pub(crate) fn is_accepted(&self, boot: u64) -> bool {
        boot != 0 && (boot == self.process.boot || self.book.is_accepted(boot))
    }

    /// Returns the IDs of the other stores, except those that are lost or have never started.
    pub(crate) fn active_others(&self) -> Vec<u64> {
        let known = self.decisions();
        let mut others = self.others();
        others.retain(|id| {
            listed(&known, *id).is_none_or(|(store, record)| {
                !record.lost && store.node_state() != NodeState::Preparing
            })
        });
        others
    }

    /// Like [`Cluster::addresses`], but omits removed stores, barred addresses, and stores whose address
    /// another store has taken over.
    pub fn client_addresses(&self) -> BTreeMap<u64, String> {
        let mut addresses = self.addresses();
        addresses.retain(|id, address| {
            !self.was_removed(*id)
                && self.book.trust(*id) != Some(Trust::Barred)
                && self.store_at(address) == Some(*id)
        });
        addresses
    }

    /// Records the process of a store that has passed a handshake.
    pub(super) fn accept_process(&self, store_id: u64, address: &str, boot: u64) {
        self.book.update(store_id, |member| {
            member.set_address(address);
            member.boot = boot;
            // The other store may have connected to this one, which does not show who listens at
            // its address. A barred address therefore stays barred until this store's own handshake
            // passes there.
            if member.trust == Trust::Unproven {
                member.trust = Trust::Met;
            }
        });
        self.changed.notify(usize::MAX);
        self.strangers
            .lock()
            .remove(&(store_id, address.to_owned()));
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
        heard: &[JoinResponse],
    ) -> Result<(), HandshakeError> {
        let checked = self.check_reply(store_id, reply, heard);
        checked.inspect_err(|_| self.learn_from_refusal(store_id, dialed, reply))?;
        let advertised = Some(reply.address.as_str()).filter(|address| !address.is_empty());
        let (address, boot) = (advertised.unwrap_or(dialed), boot_of(&reply.testimony));
        let link = StoreProcess {
            store_id,
            address: address.to_owned(),
            boot,
        };
        self.book.update(store_id, |member| {
            member.set_address(address);
            (member.link, member.hint, member.trust) = (Some(link), None, Trust::Met);
        });
        self.accept_process(store_id, address, boot);
        Ok(())
    }

    fn learn_from_refusal(&self, store_id: u64, dialed: &str, reply: &StoreReply) {
        self.book.detach_if_clone(dialed, reply);
        // A removed or reverted store is always refused, but must still find the scheduler, for its
        // clients or for its repair.
        if (self.is_removed() || self.reverted().is_some()) && self.is_home(store_id, reply) {
            self.book.update(store_id, |member| {
                member.set_address(dialed);
                member.trust = Trust::Met;
            });
            self.changed.notify(usize::MAX);
        } else if self.address(store_id).as_deref() == Some(dialed) {
            self.book.update(store_id, |it| it.trust = Trust::Barred);
        }
    }

    /// Records that this store has no stream to a store.
    pub fn close_link(&self, store_id: u64) {
        self.book.update(store_id, |member| member.link = None);
        self.changed.notify(usize::MAX);
    }
}
