//! The handshake between two stores: what each side sends and checks.
//!
//! A store accepts a handshake only if all of these conditions hold:
//! - The handshake names this cluster and this store.
//! - The sender is a member, and has the incarnation that is recorded for it.
//! - The sender has the same election timeout, and supports the cluster level.
//! - Neither store runs on an older copy of its data directory.
//!
//! Otherwise the stream is refused, and both sides log the reason. The response is sent only after
//! the sender's incarnation has been synced locally. The other store's decisions are merged last, so a
//! refused store changes nothing.

use strata_proto::stratapb::{ClusterDecisions, StoreHello, StoreProcess, StoreReply};
use strata_raftstore::HISTORY_LEVEL;
use strata_scheduler::find_record;

use super::{Cluster, boot_of};

/// Part of the error message that a removed store gets when it is refused. The refused node
/// recognizes the error by this text.
pub(super) const REMOVED_MARKER: &str = "was left out of this cluster";

/// Why a handshake failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HandshakeError {
    /// The other store refused the handshake, or its identity is not the one that this store
    /// expects.
    #[error("{0}")]
    Rejected(String),
    /// This store refuses the other one.
    #[error("{0}")]
    Unwanted(String),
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
    pub fn on_hello(&self, hello: &StoreHello, wall_ms: u64) -> StoreReply {
        let sender = StoreProcess {
            store_id: hello.store_id,
            address: hello.address.clone(),
            boot: boot_of(&hello.testimony),
        };
        let identified = self.check_hello(hello).and_then(|()| {
            (self.identify(&sender, hello.incarnation, &hello.decisions))
                .map_err(|error| error.to_string())
        });
        if let Err(refusal) = identified {
            return self.refuse(hello, refusal);
        }
        // This refusal is a full response, because the sender must verify the witness.
        let judged = self.check_testimony(&sender, hello.incarnation, &hello.testimony);
        if judged.is_ok() {
            if let Err(error) = self.meet(hello.store_id, hello.incarnation, &hello.decisions) {
                return self.refuse(hello, error.to_string());
            }
            self.accept_process(sender.store_id, &sender.address, sender.boot);
        }
        StoreReply {
            store_id: self.store_id,
            incarnation: self.incarnation,
            refusal: judged.err().unwrap_or_default(),
            testimony: Some(self.testimony(hello.store_id)),
            address: self.process.store.address.clone(),
            original: String::new(),
            wall_ms,
            level: self.process.level(),
            decisions: Some(self.decisions.to_send(hello.access_version)),
            removal_testimony: None,
        }
    }

    fn refuse(&self, hello: &StoreHello, refusal: String) -> StoreReply {
        let mut reply = StoreReply {
            refusal,
            ..StoreReply::default()
        };
        // Other stores never connect to a removed store. If it was down during its removal, the
        // refusal is therefore its only way to learn of that.
        if hello.cluster_id == self.cluster_id && self.was_removed(hello.store_id) {
            (reply.store_id, reply.incarnation) = (self.store_id, self.incarnation);
            reply.decisions = Some((*self.decisions()).clone());
            reply.removal_testimony = Some(self.testimony(hello.store_id));
        }
        reply
    }

    /// Like [`Cluster::check_reply`], but for the stream of Raft messages. Also records whether the
    /// handshake was rejected. If it was, the store's address may belong to another process, so no
    /// calls are forwarded to it.
    ///
    /// # Errors
    /// The handshake failed. The caller must close the stream.
    pub fn on_reply(&self, store_id: u64, reply: &StoreReply) -> Result<(), HandshakeError> {
        let checked = self.check_reply(store_id, reply);
        let stays_met = checked.is_ok() || self.reverted().is_some();
        let is_foreign = match &checked {
            Ok(()) => Some(false),
            Err(HandshakeError::Rejected(why)) => Some(!why.contains(REMOVED_MARKER)),
            Err(_) => None,
        };
        self.book.on_reply(store_id, stays_met, is_foreign);
        checked
    }

    /// Verifies the response to this store's handshake, and counts it towards this store's
    /// admission. Blocks while records are synced.
    ///
    /// # Errors
    /// The handshake failed. The caller must close the stream.
    pub fn check_reply(&self, store_id: u64, reply: &StoreReply) -> Result<(), HandshakeError> {
        if !reply.refusal.is_empty() && reply.testimony.is_none() {
            self.admission.on_refused(&reply.refusal);
            self.accept_removal(reply);
            return Err(HandshakeError::Rejected(reply.refusal.clone()));
        }
        if reply.store_id != store_id {
            return Err(HandshakeError::Rejected(format!(
                "store {} responded at the address of store {store_id}",
                reply.store_id
            )));
        }
        if let Some(refusal) = self.refusal(store_id, reply.level) {
            return Err(HandshakeError::Unwanted(refusal));
        }
        let sender = StoreProcess {
            store_id,
            address: reply.address.clone(),
            boot: boot_of(&reply.testimony),
        };
        self.identify(&sender, reply.incarnation, &reply.decisions)?;
        self.check_testimony(&sender, reply.incarnation, &reply.testimony)
            .map_err(HandshakeError::Unwanted)?;
        if !reply.refusal.is_empty() {
            return Err(HandshakeError::Rejected(reply.refusal.clone()));
        }
        self.meet(store_id, reply.incarnation, &reply.decisions)?;
        (self.on_recorded_by(store_id)).map_err(HandshakeError::NotPersisted)
    }

    /// Applies the decisions that came with a refusal, but only if their store list has this
    /// store's incarnation. A matching store ID is not enough, because the list could be from
    /// another cluster: clusters that were bootstrapped with the same flags have the same cluster
    /// ID.
    fn accept_removal(&self, reply: &StoreReply) {
        let Some(remote) = reply.decisions.as_ref().filter(|_| self.may_remove(reply)) else {
            return;
        };
        let record = (remote.stores.as_ref()).and_then(|list| find_record(list, self.store_id));
        if record.is_some_and(|(_, record)| record.incarnation == self.incarnation) {
            // Ignore a failed merge, because the next refusal carries the decisions again.
            let _ = self.merge(remote);
        }
    }

    /// Returns whether to believe the sender of a refusal that removes this store.
    fn may_remove(&self, reply: &StoreReply) -> bool {
        let (id, incarnation) = (reply.store_id, reply.incarnation);
        match &reply.removal_testimony {
            None => self.decisions().level < HISTORY_LEVEL,

            Some(other) => {
                id != self.store_id
                    && !self.is_newcomer(id, incarnation)
                    && !self.is_older(id, incarnation, other)
            }
        }
    }

    /// Checks that another store's data directory belongs to a member, without believing the sender.
    fn identify(
        &self,
        sender: &StoreProcess,
        incarnation: u64,
        remote: &Option<ClusterDecisions>,
    ) -> Result<(), HandshakeError> {
        let (id, address) = (sender.store_id, &sender.address);
        let is_newcomer = self.is_newcomer(id, incarnation);
        if !is_newcomer {
            self.check_incarnation(id, incarnation)
                .map_err(|reason| HandshakeError::Rejected(self.refuse_member(sender, reason)))?;
        }
        if let Some(remote) = remote {
            self.merged(remote).map_err(HandshakeError::Unwanted)?;
        }
        if is_newcomer && !self.is_confirmed(id, incarnation) {
            let reason = format!(
                "no member confirms store {id} at {address}, which may have joined a copy of the cluster (if it is a member, restart store {} with --join {address})",
                self.store_id
            );
            return Err(HandshakeError::Unwanted(
                self.strangers.refuse(sender, reason),
            ));
        }
        Ok(())
    }

    /// Merges the decisions of a store that has passed all checks. They must leave it a member.
    fn meet(
        &self,
        store_id: u64,
        incarnation: u64,
        remote: &Option<ClusterDecisions>,
    ) -> Result<(), HandshakeError> {
        let merged = self.merge(remote.as_ref().unwrap_or(&ClusterDecisions::default()));
        merged.map_err(HandshakeError::Unwanted)?;
        match self.is_member(store_id) {
            true => {
                (self.check_incarnation(store_id, incarnation)).map_err(HandshakeError::Rejected)
            }
            false => Err(HandshakeError::Unwanted(format!(
                "store {store_id} is not a peer in this cluster"
            ))),
        }
    }

    /// Returns the reason to refuse a store that supports cluster levels up to `level`, or `None`
    /// if the store is accepted. Open streams must check this periodically.
    pub fn refusal(&self, store_id: u64, level: u64) -> Option<String> {
        let known = self.decisions();
        if known.left_out.contains(&store_id) {
            return Some(format!(
                "store {store_id} {REMOVED_MARKER} with `strata store forget` or `drain` and \
                 cannot come back; join it again with an empty data directory"
            ));
        }
        (level < known.level).then(|| {
            format!(
                "store {store_id} supports only cluster level {level}, but the cluster is at {}; \
                 run the same version as the other nodes",
                known.level
            )
        })
    }

    /// Refuses a handshake that comes from another cluster or is addressed to another store. Also
    /// refuses a sender with a different election timeout, because the mismatch would make leader
    /// leases unsafe.
    fn check_hello(&self, hello: &StoreHello) -> Result<(), String> {
        if hello.cluster_id != self.cluster_id {
            return Err(format!(
                "store {} belongs to cluster {:016x}, but this is store {} of cluster {:016x}; check \
                 --cluster-token and --initial-cluster",
                hello.store_id, hello.cluster_id, self.store_id, self.cluster_id
            ));
        }
        if hello.to_store_id != self.store_id {
            return Err(format!(
                "store {} expected store {} at the address of store {}; check --initial-cluster",
                hello.store_id, hello.to_store_id, self.store_id
            ));
        }
        if let Some(refusal) = self.refusal(hello.store_id, hello.level) {
            return Err(refusal);
        }
        let list = hello
            .decisions
            .as_ref()
            .and_then(|remote| remote.stores.as_ref());
        let may_have_joined = list.is_some_and(|list| find_record(list, hello.store_id).is_some());
        if hello.store_id == self.store_id || !(self.is_member(hello.store_id) || may_have_joined) {
            return Err(format!(
                "store {} is not a peer in this cluster",
                hello.store_id
            ));
        }
        self.check_election_timeout(
            &format!("store {}", hello.store_id),
            hello.election_timeout_us,
        )
    }

    /// Checks that another store has the same election timeout as this store. Leader leases are
    /// safe only if the timeouts match.
    pub(super) fn check_election_timeout(&self, who: &str, timeout_us: u64) -> Result<(), String> {
        let own_us = self.process.election_timeout.as_micros() as u64;
        if timeout_us != own_us {
            return Err(format!(
                "{who} has an election timeout of {} ms, but store {} has {} ms; reads may be stale \
                 unless raft.tick-interval times raft.election-ticks is the same on all nodes",
                timeout_us as f64 / 1000.0,
                self.store_id,
                own_us as f64 / 1000.0
            ));
        }
        Ok(())
    }
}
