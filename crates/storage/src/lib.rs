//! The two storage engines, the key layout, and the persistent state of each replica.
//!
//! * Engines: [`Engine`] and [`ReadView`] are implemented on disk by [`DiskEngine`] (a
//!   [`RocksEngine`], plus a [`RaftLogEngine`] or [`RaftDbEngine`]) and in memory by [`MemEngine`].
//!   Writes are submitted as a [`WriteBatch`].
//! * Layout: [`keys`], [`raw_value`] and [`record`] define the stored formats.
//! * Replicas: [`PeerStorage`] keeps a replica's log, hard state, apply state and region state
//!   consistent, and serves them to `strata-raft`.
//! * Snapshots: [`snapshot`] generates, stores, receives and installs region snapshots.
//! * Checksums: [`region_checksum`] computes a checksum of a region's contents.
//! * Damage: [`Damage`] records that a file of the data engine is corrupt or missing.
//! * Data directory: [`DataDir`] opens a node's directory, [`DataDirReader`] opens it read-only,
//!   and [`bootstrap`] computes the layout of a new cluster.
//!
//! Invariants that callers rely on
//! * After a crash, an engine contains a prefix of its write batches. A synced write makes all
//!   earlier writes durable.
//! * A corrupt record, log or identity causes a typed error, never a wrong result.
//! * This crate reads no clock, uses no randomness and starts no thread. The exceptions are RocksDB
//!   and its thread pools (in `rocks`), and the Raft log directory, which draws a random number for
//!   each file.

mod batch;
pub mod bootstrap;
mod damage;
mod data_dir;
mod disk;
mod engine;
mod engine_range;
mod entry_cache;
mod error;
mod expiry;
mod file_identity;
pub mod keys;
mod live_spans;
mod mem;
mod merge_records;
mod open_files;
mod peer_storage;
mod priority;
mod raft_db;
mod raft_log;
pub mod raw_value;
pub mod record;
mod region_checksum;
mod region_records;
mod rocks;
mod shared_thread;
pub mod snapshot;
mod wal;

#[cfg(test)]
mod proptest_config;
#[cfg(test)]
mod tests;

pub use batch::{Change, PutValue, WriteBatch};
pub use damage::Damage;
pub use data_dir::{
    DataDir, DataDirError, DataDirReader, ExpectedIdentity, SalvagedDir, allows_blobs,
    change_raft_engine, discard_unadmitted, members, rebuild,
};
pub use disk::{DiskEngine, DiskReader};
pub use engine::{
    Cached, Cf, Direction, Durability, Engine, EngineError, EngineKind, EnginePressure, Engines,
    ReadView, Seeker, Visitor, WrittenBytes,
};
pub use engine_range::EngineRange;
pub use error::{Error, IdentError, RecordError, StartCheckError};
pub use expiry::{ExpiredRange, ExpiryClocks, ExpiryLookup, SnapshotGuard, may_drop};
pub use live_spans::{LiveSpan, ScannedSize, live_spans};
pub use mem::{Fault, MemDurable, MemEngine, MemSnapshot};
pub use merge_records::{live_region_state, merge_status, read_live_region, supersedes};
pub use open_files::{LostFile, OpenFiles};
pub use peer_storage::{ENTRY_CACHE_BYTES_MAX, FetchedLog, LogFetch, PeerStorage};
pub use priority::lower_thread_priority;
pub use raft_db::RaftDbEngine;
pub use raft_log::{LogDamage, LogError, RaftLogEngine};
pub use record::RecordKind;
pub use region_checksum::{PartialChecksum, RegionChecksum, region_checksum};
pub use region_records::{
    conf_state_of, read_all_region_states, read_apply_state, read_durable_apply_state,
    read_raft_state, read_region_state, write_apply_state, write_raft_state, write_region_state,
};
pub use rocks::{
    EngineOptions, OpenError, RaftEngineKind, RocksEngine, RocksSnapshot, StoredSize, Table,
    VerifyError,
};
pub use shared_thread::{mark_shared_thread, may_block, on_shared_thread};
pub use wal::{WalDamage, WalError};
