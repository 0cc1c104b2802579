//! Chooses where a snapshot is kept while it is generated and sent.
//!
//! A store frees its disk by sending its replicas away, but a snapshot takes as much space as its
//! region. Writing it to a full disk would fail, and could take the space that the next Raft write
//! needs. A snapshot therefore goes to the first of these places in which it fits:
//!
//! 1. The disk, as long as the store stays clear of its reserve.
//! 2. Memory, of which all snapshots share `snapshot_memory_bytes`.
//! 3. The disk, as long as a quarter of its free space is left.
//!
//! The estimate of a region's size is unreliable: it may count deleted data, and omits the
//! memtables. A large estimate therefore only skips the first place, and never refuses a snapshot.
//! Instead, the remaining space is checked after each step of the generation, and a snapshot that
//! outgrows its place starts again in the next one.

use strata_storage::snapshot::{FileStore, SnapshotError};

use crate::options::StoreOptions;

/// A snapshot that has to use the disk's reserve must leave `1 / LEFT_PART` of the free space.
const LEFT_PART: u64 = 4;

/// Where a snapshot's files are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// The snapshot's files are on the disk, and must leave more free space than the reserve
    /// (`store.reserve-space`), so that the disk does not count as full. This is the normal case.
    Spare,
    Memory,
    /// The snapshot's files are on the disk, and may use its reserve, as long as `left_bytes` stay
    /// free. This is the last resort for a snapshot that cannot be kept in memory.
    Reserve {
        left_bytes: u64,
    },
}

/// The limits on the disk space and the memory that snapshots may use.
pub(super) struct Places<F> {
    files: F,
    /// The free space that a snapshot must leave when it is written above the reserve. This is more
    /// than the reserve, because a disk that was full counts as full until it has this much.
    left_bytes: u64,
    memory_bytes: u64,
}

impl<F: FileStore> Places<F> {
    pub(super) fn new(options: &StoreOptions, files: F) -> Self {
        Places {
            files,
            left_bytes: options.reserve_bytes + options.reserve_bytes / 4,
            memory_bytes: options.snapshot_memory_bytes,
        }
    }

    /// Returns where to begin generating a snapshot of about `bytes`: on the disk if that leaves
    /// its reserve free, and otherwise in memory.
    pub(super) fn first(&self, bytes: u64) -> Place {
        match self.files.free_bytes().saturating_sub(self.left_bytes) > bytes {
            true => Place::Spare,
            false => Place::Memory,
        }
    }

    /// Returns the last resort for a snapshot's files, which is the disk's reserve. How much space
    /// the snapshot must leave there is computed from the current free space.
    pub(super) fn last(&self) -> Place {
        let left_bytes = self.left_bytes.min(self.files.free_bytes() / LEFT_PART);
        Place::Reserve { left_bytes }
    }

    /// Returns whether snapshots have exceeded the limit of `place`: they use too much memory, or
    /// have left too little free space on the disk.
    pub(super) fn is_overfull(&self, place: Place) -> bool {
        match place {
            Place::Spare => self.files.free_bytes() < self.left_bytes,
            Place::Memory => self.files.memory_bytes() > self.memory_bytes,
            Place::Reserve { left_bytes } => self.files.free_bytes() < left_bytes,
        }
    }

    /// Returns the next place for a snapshot of about `bytes` that has outgrown `place`, and whose
    /// files have been removed.
    ///
    /// # Errors
    /// `SizeLimitExceeded` if it must wait for other snapshots to leave the memory, and `NoSpace` if
    /// it fits nowhere.
    pub(super) fn after(&self, place: Place, bytes: u64) -> Result<Place, SnapshotError> {
        let (free, used) = (self.files.free_bytes(), self.files.memory_bytes());
        match place {
            Place::Spare => Ok(Place::Memory),
            Place::Memory if used > 0 => Err(SnapshotError::SizeLimitExceeded {
                used,
                wanted: bytes,
                bytes_max: self.memory_bytes,
            }),
            Place::Memory if free - free / LEFT_PART > self.memory_bytes => Ok(self.last()),
            _ => {
                // The snapshot has fitted neither in memory nor on the disk, so it is at least as
                // large as both, whatever the estimate says. Report half as much again, which
                // covers the part of the disk that must stay free.
                let bytes = bytes.max(self.memory_bytes).max(free);
                let needed_bytes = bytes - free + bytes / 2;
                Err(SnapshotError::NoSpace { needed_bytes })
            }
        }
    }

    /// Returns whether any snapshot is in memory, or the disk is nearly full. Snapshots must then
    /// be removed once they are sent, instead of being kept for other followers.
    pub(super) fn is_tight(&self) -> bool {
        self.files.memory_bytes() > 0 || self.is_overfull(Place::Spare)
    }
}
