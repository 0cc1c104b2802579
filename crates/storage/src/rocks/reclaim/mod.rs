//! Frees the disk space of expired and deleted values.
//!
//! RocksDB compacts only where it is written to, and merely moves tables of ascending keys. So this module
//! starts compactions. It never drops a file, which could revive older values beneath it.
//!
//! [`survey`] samples each table once, and again after a range deletion in it. It runs all the time.
//! [`full_disk`] reads whole tables, and so also
//! finds what samples miss; it runs only while the disk is nearly full.

mod full_disk;
mod sample;
mod survey;
mod tables;

pub(super) use full_disk::LeftGroups;
pub(super) use survey::Surveys;

/// A compaction must free at least one in this many bytes, which bounds its write amplification.
const GARBAGE_PART: u64 = 4;
