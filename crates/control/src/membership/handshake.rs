//! The handshake between two stores: what each side sends and checks.
//!
//! Every connection between stores begins with a handshake, which also carries the cluster's
//! decisions and what each side has witnessed. If a store recorded any of that before judging the
//! sender, a node from a copy of the cluster could remove real members, or make them look reverted.
//! The order is therefore:
//!
//! 1. The receiver checks that the handshake is meant for it, and that the election timeouts match.
//! 2. Each side makes an `inquiry` about the other, and reaches a `verdict`.
//! 3. Only then does it record the other's run, incarnation and decisions, or what the verdict says about
//!    itself. The response is sent after those records are synced.
//!
//! Both sides log the reason for a refusal.

use std::sync::atomic::Ordering;

use strata_proto::stratapb::{JoinResponse, StoreHello, StoreReply};

use super::decisions::listed;
use super::records::write_incarnation;
use super::verdict::{
    Case, HandshakePeer, HandshakeVerdict, Knowledge, check_fit, check_incarnation, judge,
};
use super::witness::Runs;
use super::{Cause, Cluster, Refusal, boot_of};
use crate::old_words::{FLAGS_MARKER, FORMED_MARKER, MISADDRESSED_MARKER, TIMEOUT_MARKER};

/// Why a handshake failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HandshakeError {
    /// The other store refused the handshake, or its identity is not the one that this store
    /// expects.
    #[error("{0}")]
    Rejected(Refusal),
    /// This store refuses the other one.
    #[error("{0}")]
    Unwanted(Refusal),
    /// The admission could not be persisted.
    #[error("{0}")]
    NotPersisted(String),
}

impl Cluster {
    /// Builds this store's handshake for another store.
    pub fn hello(&self, to_store_id: u64, wall_ms: u64) -> StoreHello {
        StoreHello {
            cluster_id: self.cluster_id,
            store_id: self.store_id,
            incarnation: self.incarnation,
            to_store_id,
            address: self.process.store.address.clone(),
            keepalive_ms: 0,
            election_timeout_us: self.process.election_timeout.as_micros() as u64,
            wall_ms,
            level: self.process.level(),
            decisions: Some((*self.decisions()).clone()),
            access_version: self.access_version(),
            testimony: Some(self.testimony(to_store_id)),
        }
    }

    /// Checks another store's handshake and returns the response, which may be a refusal. Blocks
    /// while the sender's incarnation and decisions are synced.
    pub fn on_hello(&self, hello: &StoreHello, heard: &[JoinResponse], wall_ms: u64) -> StoreReply {
        let checked = self.check_hello(hello).map_err(|why| (Case::Unfit, why));
        let refusal = match checked.and_then(|()| self.meet(&hello.into(), heard)) {
            Ok(()) => {
                self.accept_process(hello.store_id, &hello.address, boot_of(&hello.testimony));
                None
            }
            // These refusals say that one of the two stores lacks steps. The sender may have to
            // mark itself as reverted, but must first check that this store is not from a copy. It
            // therefore gets a full response, with this store's testimony.
            Err((Case::Diverged | Case::Older | Case::Reverted, refusal)) => Some(refusal),
            Err((case, refusal)) => return self.refuse(hello, case, refusal),
        };
        StoreReply {
            store_id: self.store_id,
            incarnation: self.incarnation,
            cause: refusal.as_ref().map(|it| it.cause),
            refusal: refusal.map(|it| it.reason).unwrap_or_default(),
            testimony: Some(self.testimony(hello.store_id)),
            address: self.process.store.address.clone(),
            original: String::new(),
            wall_ms,
            level: self.process.level(),
            decisions: Some(self.decisions.to_send(hello.access_version)),
            removal_testimony: None,
        }
    }

    /// Returns whether [`Cluster::on_hello`] would accept the sender. Changes nothing.
    pub fn accepts(&self, hello: &StoreHello, heard: &[JoinResponse]) -> bool {
        self.check_hello(hello).is_ok() && self.judge(&hello.into(), heard, |_| ()).is_ok()
    }

    fn refuse(&self, hello: &StoreHello, case: Case, refusal: Refusal) -> StoreReply {
        let mut reply = StoreReply {
            cause: Some(refusal.cause),
            refusal: refusal.reason,
            ..StoreReply::default()
        };
        if let Case::Clone(original) = case
            && original == self.book.listed_address(hello.store_id)
        {
            reply.address = self.process.store.address.clone();
            reply.original = original.unwrap_or_default();
        }
        // Other stores never connect to a removed store. If it was down during its removal, the
        // refusal is therefore its only way to learn of that.
        if hello.cluster_id == self.cluster_id && self.was_removed(hello.store_id) {
            (reply.store_id, reply.incarnation) = (self.store_id, self.incarnation);
            reply.address = self.process.store.address.clone();
            reply.decisions = Some((*self.decisions()).clone());
            reply.removal_testimony = Some(self.testimony(hello.store_id));
        }
        reply
    }

    /// Verifies the response to this store's handshake, and counts it towards this store's
    /// admission. Blocks while records are synced.
    ///
    /// # Errors
    /// The handshake failed. The caller must close the stream.
    pub fn check_reply(
        &self,
        store_id: u64,
        reply: &StoreReply,
        heard: &[JoinResponse],
    ) -> Result<(), HandshakeError> {
        let mut refusal = Refusal::of(reply);
        if let Some(refusal) = refusal.take_if(|_| reply.testimony.is_none()) {
            (self.admission.lock()).on_refused(self.store_id, refusal.cause);
            if let Some(removal) = &reply.decisions
                && self.is_home(store_id, reply)
            {
                // The sender may itself have been removed, and may have followed a copy of the
                // cluster since. In that case, its witnessed steps are ignored, and only the
                // decisions that it kept at its removal are adopted.
                if removal.at_removal.is_none() {
                    self.witness_notice(reply.removal_testimony.as_ref());
                }
                // Ignore a failed merge, because the next refusal carries the decisions again.
                let _ = self.merge(removal.at_removal.as_deref().unwrap_or(removal));
            }
            return Err(HandshakeError::Rejected(refusal));
        }
        if reply.store_id != store_id {
            return Err(HandshakeError::Rejected(
                format!(
                    "store {} responded at the address of store {store_id}",
                    reply.store_id
                )
                .into(),
            ));
        }
        let peer = HandshakePeer::from(reply);
        self.check_release(&peer);
        let unwanted = |(_, reason)| HandshakeError::Unwanted(reason);
        if let Some(refusal) = refusal {
            let verdict = self.judge(&peer, heard, |_| ());
            verdict
                .or_else(|refusal| self.on_refusal(&peer, refusal))
                .map_err(unwanted)?;
            return Err(HandshakeError::Rejected(refusal));
        }
        self.meet(&peer, heard).map_err(unwanted)?;
        (self.on_recorded_by(store_id)).map_err(HandshakeError::NotPersisted)
    }

    /// Returns whether a refusal comes from this process's own cluster.
    ///
    /// Every member refuses a removed or reverted store, which must still find the scheduler, for
    /// its clients or for its repair. It must not turn to a copy of its cluster instead or, if it
    /// is a copy itself, to the original. Only the refusals that such a store gets contain enough
    /// evidence to tell, so the result is false for any other.
    pub(super) fn is_home(&self, store_id: u64, reply: &StoreReply) -> bool {
        // Another store at this address may have joined a copy.
        let is_expected = [0, store_id].contains(&reply.store_id);
        let found = (reply.decisions.as_ref()).and_then(|remote| listed(remote, self.store_id));
        let Some((own, _)) = found.filter(|(_, it)| it.incarnation == self.incarnation) else {
            return false;
        };
        let mut peer = HandshakePeer::from(reply);
        if reply.testimony.is_none() {
            // A refusal that notifies this store of its removal has its testimony in another field,
            // and names no cluster level. The sender must not be judged as outdated for that.
            (peer.testimony, peer.level) = (&reply.removal_testimony, u64::MAX);
        }
        let Some(other) = peer.testimony else {
            return false;
        };
        let seen = other.known.get(&self.store_id).and_then(|seen| seen.run);
        let is_current = seen.is_none_or(|seen| self.has_run(seen));
        let is_listed = self.book.listed_address(peer.id).as_deref() == Some(peer.address);
        // A reverted directory may be a copy that was started elsewhere, and must not get the
        // original store replaced. It therefore needs to run at the store's listed address. The
        // peer must be at its own listed address too, or have seen a step that this directory
        // lacks. Otherwise it may belong to a copy of the same age.
        let is_original = match self.reverted() {
            Some(_) => own.address == self.process.store.address && (is_listed || !is_current),
            None => is_current,
        };
        let verdict = self.judge(&peer, &[], |_| ());
        matches!(verdict, Ok(()) | Err((Case::Reverted | Case::Removed, _)))
            && is_expected
            && is_original
    }

    /// Judges a peer. If it is accepted, `record` runs before any other process can be judged.
    fn judge(
        &self,
        peer: &HandshakePeer,
        heard: &[JoinResponse],
        record: impl FnOnce(&mut Runs),
    ) -> HandshakeVerdict {
        let listed = self.decisions.listed_incarnation(peer.id);
        let incarnation = listed.or_else(|| self.incarnations.lock().get(&peer.id).copied());
        let testimony = self.testimony(peer.id);
        let mut runs = self.witness.state.lock();
        let own = Knowledge {
            ident: &self.ident,
            level: self.process.level(),
            decisions: &self.decisions(),
            others: self.others(),
            testimony,
            runs: &runs,
            incarnation,
            is_avoided: self.book.avoids(peer.address),
            is_vouched: self.process.vouched.contains(&peer.voucher()),
            heard,
        };
        judge(&own, peer).map(|()| record(&mut runs))
    }

    /// Judges a peer, and acts on the verdict. Blocks while records are synced.
    fn meet(&self, peer: &HandshakePeer, heard: &[JoinResponse]) -> HandshakeVerdict {
        let verdict = self.judge(peer, heard, |runs| {
            if let Some(testimony) = peer.testimony {
                runs.accept(peer.id, peer.incarnation, testimony);
            }
        });
        verdict.or_else(|refusal| self.on_refusal(peer, refusal))?;
        self.record_member(peer).map_err(|why| (Case::Unfit, why))
    }

    /// Records what a refusal says about this store or the peer, and returns it.
    fn on_refusal(
        &self,
        peer: &HandshakePeer,
        (case, refusal): (Case, Refusal),
    ) -> HandshakeVerdict {
        match case {
            Case::Reverted => {
                let evidence = format!("store {} has seen a later state of this store", peer.id);
                self.reverted_flag().mark(evidence);
                self.save_runs(false)
                    .map_err(|why| (Case::Unfit, why.into()))?;
            }
            Case::Removed => {
                if let Some(known) = peer.decisions.iter().find_map(|it| it.at_removal.as_ref()) {
                    self.merge(known).map_err(|why| (Case::Unfit, why.into()))?;
                }
            }
            Case::Superseded => {
                self.is_superseded.store(true, Ordering::Relaxed);
                self.changed.notify(usize::MAX);
            }
            _ => self.report_stranger(peer, &case, &refusal.reason),
        }
        Err((case, refusal))
    }

    /// Persists the decisions of an accepted peer, and its incarnation unless the store list has it.
    fn record_member(&self, peer: &HandshakePeer) -> Result<(), Refusal> {
        let id = peer.id;
        self.merge(peer.decisions.as_ref().unwrap_or(&Default::default()))?;
        // The merge keeps the newer of the two store lists. If that is this store's own, the peer
        // may still be missing from it.
        if !self.is_member(id) {
            return Err(format!("store {id} is not a peer in this cluster").into());
        }
        self.reach_floor()?;
        // Hold the lock during the write, so that concurrent handshakes cannot each record their own.
        let mut first = self.incarnations.lock();
        let known = (self.decisions.listed_incarnation(id)).or(first.get(&id).copied());
        if known.is_none() {
            write_incarnation(&*self.records, id, peer.incarnation)
                .map_err(|why| format!("cannot record the incarnation of store {id}: {why}"))?;
            first.insert(id, peer.incarnation);
        }
        check_incarnation(known, peer)
    }

    /// Returns whether this store must stop, because it has bootstrapped a cluster in the place of one
    /// that still exists.
    pub fn is_superseded(&self) -> bool {
        self.is_superseded.load(Ordering::Relaxed)
    }

    /// Returns the reason to refuse a store that supports cluster levels up to `level`, if there is one.
    pub fn refusal(&self, store_id: u64, level: u64) -> Option<Refusal> {
        check_fit(&self.decisions(), store_id, level).err()
    }

    /// Returns the reason to close a stream with the process `boot` of a store, if there is one.
    /// Open streams must check this periodically.
    pub fn stream_refusal(&self, store_id: u64, level: u64, boot: u64) -> Option<Refusal> {
        self.refusal(store_id, level).or_else(|| {
            let is_current =
                self.book.accepted_boot(store_id) == boot && self.address(store_id).is_some();
            (!is_current)
                .then(|| format!("this store or store {store_id} has another process").into())
        })
    }

    /// Refuses a handshake that comes from another cluster or is addressed to another store. Also
    /// refuses a sender with a different election timeout, because the mismatch would make leader
    /// leases unsafe.
    pub(super) fn check_hello(&self, hello: &StoreHello) -> Result<(), Refusal> {
        if hello.cluster_id != self.cluster_id {
            let is_member = self.has_formed();
            let formed = if is_member { FORMED_MARKER } else { "" };
            return Err(Refusal::new(
                Cause::OtherFlags(is_member),
                format!(
                    "store {} belongs to cluster {:016x}, but this is store {} of cluster {:016x}{formed}; \
                 {FLAGS_MARKER}, or use --join to add a node to a running cluster",
                    hello.store_id, hello.cluster_id, self.store_id, self.cluster_id
                ),
            ));
        }
        if hello.to_store_id != self.store_id {
            return Err(Refusal::new(
                Cause::OtherStore(self.store_id),
                format!(
                    "store {} expected store {} at the address of store {}{MISADDRESSED_MARKER}, unless one has replaced the other",
                    hello.store_id, hello.to_store_id, self.store_id
                ),
            ));
        }
        check_fit(&self.decisions(), hello.store_id, hello.level)?;
        let may_have_joined =
            (hello.decisions.iter()).any(|it| listed(it, hello.store_id).is_some());
        if hello.store_id == self.store_id || !(self.is_member(hello.store_id) || may_have_joined) {
            return Err(format!("store {} is not a peer in this cluster", hello.store_id).into());
        }
        self.check_election_timeout(
            &format!("store {}", hello.store_id),
            hello.election_timeout_us,
        )
        .map_err(|reason| Refusal::new(Cause::OtherTimeout(0), reason))
    }

    /// Checks that another store has the same election timeout as this store. Leader leases are
    /// safe only if the timeouts match.
    pub(super) fn check_election_timeout(&self, who: &str, timeout_us: u64) -> Result<(), String> {
        let own_us = self.process.election_timeout.as_micros() as u64;
        if timeout_us != own_us {
            return Err(format!(
                "{who} {TIMEOUT_MARKER} {} ms, but store {} has {} ms; reads may be stale \
                 unless raft.tick-interval times raft.election-ticks is the same on all nodes",
                timeout_us as f64 / 1000.0,
                self.store_id,
                own_us as f64 / 1000.0
            ));
        }
        Ok(())
    }
}
