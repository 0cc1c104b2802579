//! Tracks which stores are running. Sleeping regions use this information instead of heartbeats
//! (`peer::sleep`).
//!
//! There are two thresholds. After an election timeout without pulses, a store is *late*, and only
//! the regions that are in use wake up. After a few seconds without pulses, the store is no longer
//! *alive*, and idle regions wake up too. Idle regions wait longer because a busy machine sometimes
//! delays pulses. If a short delay woke every region, the extra work would delay the pulses
//! further.

use std::collections::{BTreeMap, BTreeSet};

/// What a store has learned from the other stores' pulses (periodic keep-alive messages). A *boot
/// number* identifies one run of a store's process, and is never 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Liveness {
    /// This store's boot number, or 0 until the control plane has sent it.
    pub own_boot: u64,
    /// The boot number of each other store that is alive.
    pub boots: BTreeMap<u64, u64>,
    /// The stores in `boots` that have sent no pulse for an election timeout.
    pub late: BTreeSet<u64>,
}

impl Liveness {
    /// Returns whether another store is running and reachable.
    pub(crate) fn is_alive(&self, store_id: u64) -> bool {
        self.boots.contains_key(&store_id)
    }

    /// Returns whether another store is alive and has sent a pulse within the last election
    /// timeout.
    pub(crate) fn is_on_time(&self, store_id: u64) -> bool {
        self.is_alive(store_id) && !self.late.contains(&store_id)
    }
}
