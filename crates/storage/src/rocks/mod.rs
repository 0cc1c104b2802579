//! The engine on disk: RocksDB.
//!
//! [`options`] says how the two engines are tuned and refuses what would lose data, [`opening`] checks a
//! directory before RocksDB opens it, [`engine`] opens and writes, [`read`] reads, [`snapshot`] reads an
//! earlier state, [`flush`] makes writes durable, [`tombstones`] keeps deletions cheap, [`reclaim`] frees the
//! space of deleted and expired values, [`filter`] drops expired raw values in compaction, [`table`] writes
//! and ingests the sorted tables of snapshots, [`reader`] opens without writing, and [`damaged`] opens a
//! copy for a salvage.
//! Only RocksDB has threads here, for flushes and compaction.

mod damaged;
mod engine;
mod families;
mod filter;
mod flush;
mod opening;
mod options;
mod pressure;
mod read;
mod reader;
mod reclaim;
mod snapshot;
mod table;
mod tombstones;

pub use engine::RocksEngine;
pub(crate) use engine::{BATCH_NUMBER_KEY, Inner, OpenWith, Purpose};
pub use opening::OpenError;
pub(crate) use opening::{check_current, check_raft_dir};
pub use options::{EngineOptions, OptionsError, RaftEngineKind};
pub use reader::RocksReader;
pub use snapshot::RocksSnapshot;
pub use table::SnapshotTable;

#[cfg(test)]
pub(crate) use tests::{families::created_on_demand, image};
#[cfg(test)]
mod tests;

pub(crate) use families::{Database, Family};
