//! This store's copy of region 1's cluster-wide decisions: the cluster level, the store list with
//! the client-facing cluster ID, the removed stores, and whether API v1 keys are raw or
//! transactional.
//!
//! Decisions arrive in handshakes with other stores, and in the scheduler's responses to this
//! store's reports. The level only increases, and a removed store stays removed.
//!
//! Decisions are synced to the data engine before they take effect, so that after a restart this
//! store does not accept a store that the others refuse.
//!
//! The transport refuses stores that were removed or whose binary does not support the level.
//! Commands of a new level may be sent once all stores have adopted that level.

use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};

use parking_lot::Mutex;
use strata_proto::stratapb::{ClusterDecisions, Version1Use};
use strata_raftstore::{ClusterLevel, KNOWN_LEVEL};
use strata_scheduler::REMOVED_STORES_MAX;

/// Writes the decisions durably, so that they survive a power failure.
pub(crate) type Persist = Box<dyn Fn(&ClusterDecisions) -> Result<(), String> + Send + Sync>;

/// This store's persisted copy of the cluster-wide decisions.
pub(crate) struct Decisions {
    /// The current decisions. Every handshake and ping reads them, so the lock is held only
    /// briefly.
    known: Mutex<Arc<ClusterDecisions>>,
    /// Held while a change is persisted, to serialize updates.
    writing: Mutex<()>,
    in_use: ClusterLevel,
    /// The API v1 mode (raw or transactional) that this store asks region 1 to adopt.
    requested_v1: AtomicI32,
    persist: Persist,
}

impl Decisions {
    /// Starts with the persisted decisions.
    pub(crate) fn new(known: ClusterDecisions, persist: Persist) -> Self {
        Decisions {
            in_use: ClusterLevel::new(known.in_use),
            known: Mutex::new(Arc::new(known)),
            writing: Mutex::new(()),
            requested_v1: AtomicI32::new(0),
            persist,
        }
    }

    pub(crate) fn known(&self) -> Arc<ClusterDecisions> {
        self.known.lock().clone()
    }

    pub(crate) fn is_removed(&self, store_id: u64) -> bool {
        self.known().left_out.contains(&store_id)
    }

    /// Returns the cluster level in use, which is shared with the store.
    pub(crate) fn in_use(&self) -> &ClusterLevel {
        &self.in_use
    }

    /// Returns the API v1 mode to request from region 1, as long as the mode is undecided.
    pub(crate) fn requested_v1(&self) -> Version1Use {
        match self.known().v1() {
            Version1Use::Undecided => {
                let requested = self.requested_v1.load(Ordering::Relaxed);
                Version1Use::try_from(requested).unwrap_or_default()
            }
            _ => Version1Use::Undecided,
        }
    }

    /// Requests an API v1 mode in the next reports.
    pub(crate) fn request_v1(&self, requested: Version1Use) {
        self.requested_v1.store(requested.into(), Ordering::Relaxed);
    }

    /// Merges decisions that another store or the leader of region 1 has sent. Blocks while a
    /// change is synced.
    ///
    /// # Errors
    /// This binary is too old for the cluster, or the change could not be persisted. The decisions
    /// are then unchanged.
    pub(crate) fn merge(&self, remote: &ClusterDecisions) -> Result<(), String> {
        let known = self.known();
        if merge_decisions(&known, remote)? == *known {
            return Ok(());
        }
        let _writing = self.writing.lock();
        let known = self.known();
        let next = merge_decisions(&known, remote)?;
        assert!(
            next.level >= known.level && (known.v1 == 0 || next.v1 == known.v1),
            "cluster decisions regressed: {known:?} -> {next:?}"
        );
        (self.persist)(&next)?;
        self.in_use.raise(next.in_use);
        *self.known.lock() = Arc::new(next);
        Ok(())
    }
}

/// Merges the local decisions with those received from another store.
pub(crate) fn merge_decisions(
    local: &ClusterDecisions,
    remote: &ClusterDecisions,
) -> Result<ClusterDecisions, String> {
    if remote.level > KNOWN_LEVEL {
        return Err(format!(
            "the cluster is at level {}, but this version supports only up to {KNOWN_LEVEL}; run \
             the same version as the other nodes",
            remote.level
        ));
    }
    let level = local.level.max(remote.level);
    let mut left_out = [&local.left_out[..], &remote.left_out].concat();
    left_out.sort_unstable();
    left_out.dedup();
    if left_out.len() > REMOVED_STORES_MAX {
        return Err(format!(
            "more than {REMOVED_STORES_MAX} stores have been removed"
        ));
    }
    Ok(ClusterDecisions {
        level,
        left_out,
        in_use: local.in_use.max(remote.in_use).min(level),
        v1: if local.v1 == 0 { remote.v1 } else { local.v1 },
        stores: remote
            .stores
            .iter()
            .chain(&local.stores)
            .max_by_key(|list| list.version)
            .cloned(),
        is_new_cluster: local.is_new_cluster && remote.is_new_cluster,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decided(level: u64, left_out: &[u64]) -> ClusterDecisions {
        ClusterDecisions {
            stores: None,
            level,
            left_out: left_out.to_vec(),
            in_use: level,
            v1: 0,
            is_new_cluster: false,
        }
    }

    #[test]
    fn bad_input_impossible_decisions_are_rejected() {
        let persist: Persist = Box::new(|_| panic!("nothing is written"));
        let decisions = Decisions::new(decided(1, &[]), persist);
        let many: Vec<u64> = (10..=10 + REMOVED_STORES_MAX as u64).collect();
        for wrong in [decided(KNOWN_LEVEL + 1, &[]), decided(1, &many)] {
            decisions.merge(&wrong).unwrap_err();
            assert_eq!(*decisions.known(), decided(1, &[]));
        }
    }

    #[test]
    fn new_decisions_are_persisted_once_and_never_reverted() {
        let written = Arc::new(Mutex::new(Vec::new()));
        let log = written.clone();
        let persist: Persist = Box::new(move |record| {
            log.lock().push(record.clone());
            Ok(())
        });
        let decisions = Decisions::new(decided(0, &[]), persist);
        for (remote, known) in [
            (decided(0, &[]), decided(0, &[])),
            (decided(0, &[4]), decided(0, &[4])),
            (decided(1, &[3]), decided(1, &[3, 4])),
            (decided(0, &[4]), decided(1, &[3, 4])),
        ] {
            decisions.merge(&remote).unwrap();
            assert_eq!(*decisions.known(), known);
            assert_eq!(decisions.in_use().get(), known.level);
        }
        assert_eq!(*written.lock(), [decided(0, &[4]), decided(1, &[3, 4])]);
        assert!(decisions.is_removed(3) && !decisions.is_removed(1));
    }

    #[test]
    fn decisions_have_no_effect_if_persisting_fails() {
        let persist: Persist = Box::new(|_| Err("disk full".to_owned()));
        let decisions = Decisions::new(decided(0, &[]), persist);
        decisions.merge(&decided(1, &[2])).unwrap_err();
        assert_eq!(decisions.in_use().get(), 0);
        assert!(!decisions.is_removed(2));
    }
}
