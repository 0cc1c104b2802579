//! Tells the sweep which regions it must search, so that it can skip the others.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;

/// The regions in which this store has written a lock since the last search.
#[derive(Clone, Default)]
pub(crate) struct LockedRegions(pub(super) Arc<Mutex<BTreeSet<u64>>>);

impl LockedRegions {
    /// Marks a region for the next search. Call this after the lock is applied, so that the search
    /// sees it.
    pub(crate) fn note(&self, region_id: u64) {
        self.0.lock().insert(region_id);
    }
}
