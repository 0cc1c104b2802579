//! Decisions of region 1 for all stores, as far as this store knows them: the cluster's level, the store list with
//! the cluster ID for clients, which stores are left out, and whether keys of API v1 are raw or transactional.
//!
//! Hear   They arrive in greetings and in answers to reports. The level only rises, and a store that is
//!        left out stays so.
//! Keep   They are synced to the data engine before they take effect: after a restart, this store must not
//!        accept a store that the others refuse.
//! Use    Stores that are left out, or whose program does not know the level, are refused (`transport`).
//!        Commands of a level may be sent once all stores follow it.

use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};

use parking_lot::Mutex;
use strata_proto::stratapb::{ClusterDecisions, Version1Use};
use strata_raftstore::{ClusterLevel, KNOWN_LEVEL};
use strata_scheduler::REMOVED_STORES_MAX;

/// Writes the record so that it survives a power cut.
pub(crate) type Persist = Box<dyn Fn(&ClusterDecisions) -> Result<(), String> + Send + Sync>;

/// See the module.
pub(crate) struct Decisions {
    /// Locked only to read or replace the value: every greeting and ping reads it.
    known: Mutex<Arc<ClusterDecisions>>,
    /// Locked while a change is written.
    writing: Mutex<()>,
    in_use: ClusterLevel,
    /// The use of API v1 keys that this store requests.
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

    pub(crate) fn is_left_out(&self, store_id: u64) -> bool {
        self.known().left_out.contains(&store_id)
    }

    /// The level in use, as the store follows it.
    pub(crate) fn in_use(&self) -> &ClusterLevel {
        &self.in_use
    }

    /// The use of API v1 keys to request from region 1, while that is undecided.
    pub(crate) fn requested_v1(&self) -> Version1Use {
        match self.known().v1() {
            Version1Use::Undecided => {
                let requested = self.requested_v1.load(Ordering::Relaxed);
                Version1Use::try_from(requested).unwrap_or_default()
            }
            _ => Version1Use::Undecided,
        }
    }

    /// Requests a use of API v1 keys, with the next reports.
    pub(crate) fn request_v1(&self, requested: Version1Use) {
        self.requested_v1.store(requested.into(), Ordering::Relaxed);
    }

    /// Merges decisions that another store or the leader of region 1 has sent. Blocks while a change is
    /// synced.
    ///
    /// # Errors
    /// This program is too old for the cluster, or the change could not be written. It has no effect then.
    pub(crate) fn hear(&self, told: &ClusterDecisions) -> Result<(), String> {
        let known = self.known();
        if together(&known, told)? == *known {
            return Ok(());
        }
        let _writing = self.writing.lock();
        let known = self.known();
        let next = together(&known, told)?;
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

/// The decisions of both.
pub(crate) fn together(
    known: &ClusterDecisions,
    told: &ClusterDecisions,
) -> Result<ClusterDecisions, String> {
    if told.level > KNOWN_LEVEL {
        return Err(format!(
            "the cluster is at level {}, but this version supports only up to {KNOWN_LEVEL}; run \
             the same version as the other nodes",
            told.level
        ));
    }
    let level = known.level.max(told.level);
    let mut left_out = [&known.left_out[..], &told.left_out].concat();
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
        in_use: known.in_use.max(told.in_use).min(level),
        v1: if known.v1 == 0 { told.v1 } else { known.v1 },
        stores: told
            .stores
            .iter()
            .chain(&known.stores)
            .max_by_key(|list| list.version)
            .cloned(),
        is_new_cluster: known.is_new_cluster && told.is_new_cluster,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told(level: u64, left_out: &[u64]) -> ClusterDecisions {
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
    fn bad_input_decisions_that_no_cluster_takes() {
        let persist: Persist = Box::new(|_| panic!("nothing is written"));
        let decisions = Decisions::new(told(1, &[]), persist);
        let many: Vec<u64> = (10..=10 + REMOVED_STORES_MAX as u64).collect();
        for wrong in [told(KNOWN_LEVEL + 1, &[]), told(1, &many)] {
            decisions.hear(&wrong).unwrap_err();
            assert_eq!(*decisions.known(), told(1, &[]));
        }
    }

    #[test]
    fn news_are_written_once_and_nothing_is_taken_back() {
        let written = Arc::new(Mutex::new(Vec::new()));
        let log = written.clone();
        let persist: Persist = Box::new(move |record| {
            log.lock().push(record.clone());
            Ok(())
        });
        let decisions = Decisions::new(told(0, &[]), persist);
        for (heard, known) in [
            (told(0, &[]), told(0, &[])),
            (told(0, &[4]), told(0, &[4])),
            (told(1, &[3]), told(1, &[3, 4])),
            (told(0, &[4]), told(1, &[3, 4])),
        ] {
            decisions.hear(&heard).unwrap();
            assert_eq!(*decisions.known(), known);
            assert_eq!(decisions.in_use().get(), known.level);
        }
        assert_eq!(*written.lock(), [told(0, &[4]), told(1, &[3, 4])]);
        assert!(decisions.is_left_out(3) && !decisions.is_left_out(1));
    }

    #[test]
    fn what_could_not_be_written_is_not_followed() {
        let persist: Persist = Box::new(|_| Err("disk full".to_owned()));
        let decisions = Decisions::new(told(0, &[]), persist);
        decisions.hear(&told(1, &[2])).unwrap_err();
        assert_eq!(decisions.in_use().get(), 0);
        assert!(!decisions.is_left_out(2));
    }
}
