//! What the leader of region 1 knows about the stores' files: which stores are damaged, and which
//! have verified their files so that regions can drop replicas.
//!
//! A verification serves one reduction. It is discarded when the configured number of replicas
//! changes, when its store restarts, and when no region has needed it for a while.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::reports::Reports;

/// How long a successful verification stays valid. It must outlast those of the slower stores.
const VERIFIED_TIME: Duration = Duration::from_secs(24 * 3600);
/// A result is discarded once no region has needed it for this long.
const UNUSED_TIME: Duration = Duration::from_secs(600);
/// The minimum pause before a failed verification is repeated. After a longer attempt, the pause
/// is as long as that attempt.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// Returns whether a region's damaged stores wait for each other, given whether each voter's store
/// is damaged. None of them can be replaced unless the other voters are a majority.
pub fn blocks_replacement(are_damaged: impl Iterator<Item = bool> + Clone) -> bool {
    let damaged = are_damaged.clone().filter(|is_damaged| *is_damaged).count();
    damaged >= 2 && 2 * damaged >= are_damaged.count()
}

#[derive(Debug, Default)]
struct Verification {
    began: Duration,
    needed_at: Duration,
    /// When the store may be verified again.
    next_at: Duration,
    /// A failure is kept during the next attempt, so that a store that always fails delays nothing.
    result: Option<Result<(), String>>,
}

#[derive(Debug, Default)]
pub(crate) struct StoreFiles {
    pub damaged: BTreeSet<u64>,
    verifications: BTreeMap<u64, Verification>,
    /// The stores that are verifying their files, even if the result will be discarded.
    running: BTreeSet<u64>,
    /// The configured number of replicas when the verifications began.
    replicas: u32,
}

impl StoreFiles {
    /// Returns the result of a store's verification, if it has one.
    pub fn result(&self, store_id: u64) -> Option<&Result<(), String>> {
        self.verifications.get(&store_id)?.result.as_ref()
    }

    /// Discards the outdated verifications.
    pub fn expire(&mut self, now: Duration, replicas: u32, reports: &Reports) {
        let is_same_reduction = std::mem::replace(&mut self.replicas, replicas) == replicas;
        self.verifications.retain(|id, known| {
            is_same_reduction
                && now < known.needed_at + UNUSED_TIME
                && (now < known.next_at || known.result != Some(Ok(())))
                && (reports.store(*id)).is_some_and(|store| store.restarted_at <= known.began)
        });
    }

    /// Records that a store's result is needed. Returns whether a verification must start now.
    pub fn request(&mut self, now: Duration, store_id: u64) -> bool {
        if let Some(known) = self.verifications.get_mut(&store_id) {
            known.needed_at = now;
            if now < known.next_at {
                return false;
            }
        }
        let starts = self.running.insert(store_id);
        if starts {
            let known = self.verifications.entry(store_id).or_default();
            (known.began, known.needed_at) = (now, now);
        }
        starts
    }

    pub fn on_result(&mut self, now: Duration, store_id: u64, result: Result<(), String>) {
        self.running.remove(&store_id);
        if let Some(known) = self.verifications.get_mut(&store_id) {
            known.next_at = match result {
                Ok(()) => now + VERIFIED_TIME,
                Err(_) => now + RETRY_PAUSE.max(now.saturating_sub(known.began)),
            };
            known.result = Some(result);
        }
    }
}
