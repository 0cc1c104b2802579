//! Which stores are running. Sleeping regions rely on this instead of heartbeats (`peer::sleep`).
//!
//! There are two verdicts. A store is *late* after an election timeout without pulses, which concerns
//! only the regions in use. It is no longer *alive* after a few seconds, which concerns all regions.
//! A busy machine delays pulses at times. If that woke every region, the work would delay them more.

use std::collections::{BTreeMap, BTreeSet};

/// What a store has learned from the pulses of the other stores. Each process has a boot number,
/// which is never 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Liveness {
    /// This store's boot number once the cluster level allows regions to sleep, and 0 before.
    pub own_boot: u64,
    /// The boot number of each other store that is alive.
    pub boots: BTreeMap<u64, u64>,
    /// Those of them that are late.
    pub late: BTreeSet<u64>,
}

impl Liveness {
    /// Returns whether another store is running and reachable.
    pub(crate) fn is_alive(&self, store_id: u64) -> bool {
        self.boots.contains_key(&store_id)
    }

    /// Returns whether another store is alive, and not late.
    pub(crate) fn is_on_time(&self, store_id: u64) -> bool {
        self.is_alive(store_id) && !self.late.contains(&store_id)
    }
}
