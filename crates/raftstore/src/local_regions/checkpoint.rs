//! A replica's data as of a log entry, for the comparison of replicas.
//!
//! Applying a checkpoint entry only takes an engine snapshot. The snapshot is retained if a reader
//! has registered for it beforehand, so a replay of the entry pins nothing.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use strata_proto::metapb::Region;
use strata_storage::ReadView;

/// A region as of one log index.
#[derive(Clone, Debug)]
pub struct Checkpoint {
    /// The ID in the entry.
    pub comparison_id: u64,
    /// The index of the entry.
    pub index: u64,
    /// The region clock at that index.
    pub clock_ms: u64,
    /// The region's range at that index.
    pub region: Arc<Region>,
    /// A snapshot of the data engine.
    pub data: Arc<dyn ReadView + Send + Sync>,
}

impl PartialEq for Checkpoint {
    fn eq(&self, other: &Self) -> bool {
        (self.region.id, self.index) == (other.region.id, other.index)
    }
}

/// Receives one checkpoint.
pub type CheckpointSlot = Mutex<Option<Checkpoint>>;

/// The readers that wait for a checkpoint of one replica, each with its comparison's ID.
#[derive(Debug, Default)]
pub struct CheckpointReaders(Mutex<Vec<(u64, Weak<CheckpointSlot>)>>);

impl CheckpointReaders {
    /// Returns the slot that receives the next checkpoint with this ID.
    pub fn register(&self, comparison_id: u64) -> Arc<CheckpointSlot> {
        let (slot, mut readers) = (Arc::default(), self.0.lock());
        readers.retain(|(_, slot)| slot.strong_count() > 0);
        readers.push((comparison_id, Arc::downgrade(&slot)));
        slot
    }

    pub(crate) fn deliver(&self, checkpoint: Checkpoint) {
        let mut readers = self.0.lock();
        let found = readers
            .iter()
            .position(|(id, _)| *id == checkpoint.comparison_id);
        if let Some(slot) = found.and_then(|at| readers.swap_remove(at).1.upgrade()) {
            *slot.lock() = Some(checkpoint);
        }
    }
}
