//! Admits a store with a new data directory to its cluster.
//!
//! A bootstrap node with an empty data directory cannot tell whether it starts for the first time,
//! or has been wiped. In the second case, it has forgotten its votes and entries, and Raft must not
//! count it as the same voter. Only a store that has met its earlier directory can know.
//!
//! The store therefore does not vote, campaign or acknowledge entries until every other initial
//! store has recorded its incarnation. A store that knows an earlier incarnation refuses to do
//! that. Once all have accepted, the store syncs its admission to disk. The admission is permanent,
//! unless the store turns out to be reverted (`witness`).

use std::collections::BTreeSet;

use super::{Cause, Cluster};

/// Whether this store may take part in Raft yet.
#[derive(Default)]
pub(super) struct Admission {
    is_admitted: bool,
    /// Whether any store has accepted a handshake, and so has sent its access policy.
    is_accepted: bool,
    /// Whether any store has refused a handshake.
    is_refused: bool,
    /// Whether another store has said that this store was wiped or removed. An acceptance by a
    /// third store then proves nothing, because that store may have been wiped too.
    is_emptied: bool,
    /// The initial stores that have not responded yet. Empty once this store is admitted.
    awaited: BTreeSet<u64>,
}

impl Admission {
    /// Records that a store has accepted this store's handshake. Returns whether admission is due.
    fn on_accepted(&mut self, store_id: u64) -> bool {
        self.is_accepted = true;
        self.awaited.remove(&store_id);
        !self.is_admitted && self.awaited.is_empty()
    }

    /// Records that a store has refused this store's handshake. The sender may belong to another
    /// cluster, and a new directory has no records by which to tell. The refusal is therefore not
    /// persisted, and does not prevent the admission.
    pub(super) fn on_refused(&mut self, own_id: u64, cause: Cause) {
        self.is_refused = true;
        self.is_emptied |= [Cause::Emptied(own_id), Cause::Removed(own_id)].contains(&cause);
    }
}

impl Cluster {
    pub(super) fn begin_admission(&self) -> Result<(), String> {
        let initial = &self.ident.initial_stores;
        // A store that bootstrapped the cluster alone needs no handshakes. Nor does one that has joined,
        // because region 1 has already recorded its incarnation.
        if !self.ident.admitted && initial.len() > 1 && initial.contains(&self.store_id) {
            self.admission.lock().awaited = self.others().into_iter().collect();
        } else if !self.has_reached_floor() {
            // The first accepted handshake admits this store (`floor`).
        } else if self.ident.admitted {
            self.admission.lock().is_admitted = true;
        } else {
            self.admit()?;
        }
        Ok(())
    }

    /// Records that store `store_id` has responded to the handshake, and has therefore synced this
    /// store's incarnation. If this is the last awaited response, blocks until this store's
    /// admission is synced. If that sync fails, the next response triggers a retry.
    pub(super) fn on_recorded_by(&self, store_id: u64) -> Result<(), String> {
        if self.is_admitted() {
            return Ok(());
        }
        let _writing = self.writing.lock();
        let is_due = self.admission.lock().on_accepted(store_id);
        if is_due { self.admit() } else { Ok(()) }
    }

    /// Returns whether the cluster refuses this new data directory. The access policy arrives only
    /// in an accepted handshake, so such a store cannot know which clients to allow.
    pub fn is_rejected(&self) -> bool {
        let own = self.admission.lock();
        !(self.ident.admitted || own.is_admitted)
            && (own.is_emptied || own.is_refused && !own.is_accepted)
    }

    fn admit(&self) -> Result<(), String> {
        self.records.mark_admitted()?;
        let mut admission = self.admission.lock();
        assert!(
            admission.awaited.is_empty(),
            "store {} is admitted without stores {:?}",
            self.store_id,
            admission.awaited
        );
        admission.is_admitted = true;
        drop(admission);
        self.changed.notify(usize::MAX);
        Ok(())
    }

    /// Returns what this store still needs for its admission, if anything.
    pub(crate) fn awaited(&self) -> Option<String> {
        let own = self.admission.lock();
        let (is_admitted, missing) = (own.is_admitted, Vec::from_iter(own.awaited.clone()));
        drop(own);
        if !missing.is_empty() {
            return Some(format!(
                "waiting for stores {missing:?} to record this store's data directory"
            ));
        }
        (!is_admitted && !self.is_removed()).then(|| {
            format!(
                "waiting for another node of this version, before upgrading the data directory: start one \
                 of stores {:?}",
                self.others()
            )
        })
    }

    /// Returns whether this data directory has ever been admitted, and may therefore hold data.
    pub(super) fn has_formed(&self) -> bool {
        self.ident.admitted || self.admission.lock().is_admitted
    }

    /// Returns whether the store may take part in Raft.
    pub fn is_admitted(&self) -> bool {
        self.admission.lock().is_admitted && self.reverted().is_none()
    }
}
