//! Which stores are running. Sleeping regions rely on this instead of heartbeats (`peer::sleep`).

use std::collections::BTreeMap;

/// What a store has learned from the pulses of the other stores. Each process has a boot number,
/// which is never 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Liveness {
    /// This store's boot number once the cluster level allows regions to sleep, and 0 before.
    pub own_boot: u64,
    /// The boot number of each other store whose pulses are arriving.
    pub boots: BTreeMap<u64, u64>,
}

impl Liveness {
    /// Returns whether another store is running and reachable.
    pub(crate) fn is_alive(&self, store_id: u64) -> bool {
        self.boots.contains_key(&store_id)
    }
}
