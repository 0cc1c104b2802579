//! Region snapshots as files: generated, stored, sent in chunks, received and installed.
//!
//! ```text
//! leader                                        follower
//! engine snapshot                               
//!   Generator ---- tables, id ----> SnapshotManager
//!   SnapshotRef::read_chunk ---- chunks ------> Receiver (parts, progress, verification)
//!                                               begin_install (kv batch, raft batch)
//!                                               Installer (verify, clear, ingest, Normal)
//! ```
//! A snapshot has one file for each non-empty data column family, and one file for the sessions. A
//! snapshot of the system region also has a file for the system records ([`Content`]). The metadata
//! ([`SnapshotMeta`](strata_proto::stratapb::SnapshotMeta)) lists the files with their lengths and
//! checksums. The snapshot's ID is a hash of the metadata ([`snapshot_id`]).
//!
//! There are two formats: RocksDB SST files in [`DiskFiles`], and the in-memory engine's format in
//! [`MemFiles`], which loses unsynced data in a crash. All logic is generic over [`SnapshotEngine`]
//! and [`FileStore`], so the simulator runs the same code as a node.
//!
//! Invariants
//! * A snapshot's index, term, membership, range and clock come from the same engine snapshot as
//!   its data.
//! * Memory is bounded: no step holds more than [`CHUNK_BYTES`] of a file.
//! * Received chunks are verified before they are stored, and the files are verified again before
//!   they are installed. The replica is unchanged until the installation.
//!
//! raftstore decides when snapshots are generated, sent and installed, and the server streams them.
//!
//! # Performance
//!
//! A snapshot saturates two cores and the disk, so only less work makes it faster.
//!
//! * Files are read back incrementally, while they are in the page cache. Reading them at the end
//!   used a third of the sender's CPU time.
//! * Buffers are not zeroed. Zeroing caused half of all page faults.
//! * One thread reads, compresses and writes. A second one saved up to a quarter of the time, at
//!   most half a second for a typical region, which clients did not notice. RocksDB's
//!   `parallel_threads` has no effect with LZ4.
//! * Bottommost compaction is delayed by a day. Otherwise, releasing an engine snapshot makes
//!   RocksDB rewrite the region during the transfer.
//! * Generation runs at four times the transfer rate. A higher rate takes a core from writes, and a
//!   lower one retains the log for longer.
//! * The rate is fixed. Lowering it when writes slow down nearly triples the time without full
//!   redundancy, and compactions still delay the writes.
//! * The receiver uses buffered writes with `sync_file_range`. Direct I/O makes verification read
//!   from disk, and `POSIX_FADV_DONTNEED` interrupts every core. Syncing while chunks arrive was
//!   also slower.

mod clear;
mod content;
mod direct;
mod disk_files;
mod error;
mod files;
#[cfg(feature = "planted-faults")]
mod foreign_parts;
mod generate;
mod install;
mod manager;
mod mem_files;
mod mem_table;
mod meta;
mod name;
mod receive;
mod reference;
mod scan;
mod table;

pub use clear::{clear_region, overlaps};
pub use content::Content;
pub use disk_files::DiskFiles;
pub use error::{MetaError, SnapshotError};
pub use files::{FileStamp, FileStore};
pub use generate::{Generated, Generator};
pub use install::{
    BeginInstall, Installed, Installer, RecoverInstall, begin_install, check_install,
    finish_install, recover_install,
};
pub use manager::{SnapshotInfo, SnapshotManager};
pub use mem_files::{FileFault, MemFiles};
pub use mem_table::MemTableWriter;
pub use meta::{check as check_meta, from_raft, snapshot_id, to_raft, total_bytes};
pub use name::{Origin, SnapshotKey};
pub use receive::{Offered, Receiver, SYNC_BYTES};
pub use reference::{CHUNK_BYTES, SnapshotRef};
pub use table::{SnapshotEngine, TableWriter};

pub(crate) use disk_files::free_bytes;
pub(crate) use name::INGEST_SUFFIX;

/// The directory of snapshot files in a data directory.
pub const SNAPSHOT_DIR: &str = "snapshots";

pub use crate::rocks::SnapshotTable;

#[cfg(test)]
mod tests;
