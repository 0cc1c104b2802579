//! The RocksDB engine.
//!
//! * [`options`] tunes the two engines and refuses settings that could lose data.
//! * [`memtables`] adapts the memtables to the free space.
//! * [`opening`] checks a directory before RocksDB opens it.
//! * [`engine`] opens and writes a database, and [`flush`] makes writes durable.
//! * [`read`] reads the latest state, and [`snapshot`] reads an earlier one.
//! * [`page_cache`] serves the reads that must not wait for the disk.
//! * [`version_filter`] skips the tables that have no version of a key.
//! * [`tombstones`] keeps deletions cheap, and [`reclaim`] frees the space of deleted and expired
//!   values.
//! * [`blobs`] keeps large values out of the tables, and [`inline`] scans without them.
//! * [`corruption`] detects corrupt and missing tables.
//! * [`written`] counts the output of flushes and compactions.
//! * [`filter`] drops expired raw values during compaction.
//! * [`table`] writes and ingests the SST files of region snapshots.
//! * [`verify`] checks the checksums of SST files, and [`manifest`] checks the manifest.
//! * [`damaged`] opens a copy for salvage.
//!
//! The only background threads are RocksDB's own, for flushes and compactions.

mod blobs;
mod corruption;
mod damaged;
mod engine;
mod families;
mod filter;
mod flush;
mod hold;
mod inline;
mod manifest;
mod memtables;
mod opening;
mod options;
mod page_cache;
mod pressure;
mod put;
mod read;
mod reclaim;
mod snapshot;
mod stored_size;
mod table;
mod tombstones;
mod verify;
mod version_filter;
mod written;

pub use engine::RocksEngine;
pub(crate) use engine::{BATCH_NUMBER_KEY, OpenWith, Purpose};
pub use opening::OpenError;
pub(crate) use opening::{check_current, check_raft_dir};
pub use options::{EngineOptions, RaftEngineKind};
pub(crate) use put::put_value;
pub use snapshot::RocksSnapshot;
pub use stored_size::StoredSize;
pub use table::SnapshotTable;
pub(crate) use verify::reports_corruption;
pub use verify::{Table, VerifyError};

#[cfg(test)]
pub(crate) use tests::{families::created_on_demand, image};
#[cfg(test)]
mod tests;

pub(crate) use families::{Database, Family};
