//! The interface through which engines write and ingest snapshot tables.

use super::error::SnapshotError;
use super::files::FileStore;
use crate::engine::{Cf, Engine};

/// Writes one table of a snapshot. Keys must be strictly ascending.
pub trait TableWriter: Send + Sized {
    /// Adds a key, which must be greater than all previous keys.
    ///
    /// # Errors
    /// `DiskFull` or `File`, after which the table is unusable.
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), SnapshotError>;

    /// Finishes the table, which must have at least one key.
    ///
    /// # Errors
    /// `DiskFull`, `File`.
    fn finish(self) -> Result<(), SnapshotError>;
}

/// An engine that has its own snapshot file format.
pub trait SnapshotEngine: Engine {
    /// The file store that holds this engine's tables.
    type Files: FileStore;
    /// The table writer, which streams values instead of holding all of them in memory.
    type Writer: TableWriter;

    /// Starts a table for a column family in a new file.
    ///
    /// # Errors
    /// `DiskFull`, `File`.
    fn table_writer(files: &Self::Files, name: &str, cf: Cf)
    -> Result<Self::Writer, SnapshotError>;

    /// Adds all keys of a table to a column family, overriding existing values. The file is not
    /// modified.
    ///
    /// The keys are durable after the next synced write, and the caller keeps the region in the
    /// Applying state until then. The keys may also become durable sooner, even ahead of earlier
    /// unsynced writes.
    ///
    /// # Errors
    /// `Table` if the table is corrupt, `File`, or an engine error. Some of its keys may already
    /// have been added.
    fn ingest_table(&self, files: &Self::Files, name: &str, cf: Cf) -> Result<(), SnapshotError>;
}
