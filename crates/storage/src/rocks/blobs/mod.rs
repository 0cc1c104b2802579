//! Stores large values in blob files, so that compactions rewrite only their keys.
//!
//! A flush or compaction appends each large value to a blob file, and stores a reference in the
//! table. RocksDB counts the references that compactions drop as the file's *garbage*, and deletes
//! the file with its last reference.
//!
//! * [`layout`] tells which key ranges hold the blobs. RocksDB's size estimates omit them.
//! * [`verify`] checks the checksums of a blob file.
//! * [`shim`] calls RocksDB's C++ API.
//! * `reclaim::blobs` frees space. No other compaction reads a blob.
//!
//! Earlier releases would report a table with references as corrupt. An engine therefore writes no
//! blob until its directory has a format that they refuse.

mod layout;
mod shim;
mod verify;

use std::sync::atomic::Ordering;

use rocksdb::{Cache, DBCompressionType, Options};

pub(super) use layout::{BlobFile, BlobTable, Layout, Layouts};
pub(super) use shim::{fail_stalled_writes, is_rewriting};
pub(super) use verify::verify_file;

use super::engine::RocksEngine;
use super::options::EngineOptions;
use crate::engine::Cf;

/// The column families that can hold large values.
pub(super) const FAMILIES: [Cf; 4] = [Cf::Default, Cf::Raw, Cf::Default2, Cf::Raw2];
/// Reclaiming a file's garbage needs free space for the rest of that file.
const FILE_BYTES: u64 = 64 << 20;

impl EngineOptions {
    /// Prepares a column family for blobs. Its expiry filter must already be set.
    pub(super) fn configure_blobs(&self, family: &mut Options, cache: &Cache) {
        family.set_min_blob_size(self.blob_bytes_min.unwrap_or(u64::MAX));
        family.set_blob_file_size(FILE_BYTES);
        family.set_blob_compression_type(DBCompressionType::Lz4);
        family.set_blob_cache(cache);
        shim::configure(family);
    }
}

impl RocksEngine {
    /// Starts to write blobs, unless they are turned off or the disk is too small for their garbage.
    pub(crate) fn allow_blobs(&self) {
        let (inner, options) = (&self.inner, &self.inner.settings.0);
        let is_wanted = options.blob_bytes_min.is_some() && options.small_disk_bytes.is_none();
        if !is_wanted || inner.writes_blobs.swap(true, Ordering::Relaxed) {
            return;
        }
        let _frozen = inner.families.freeze();
        for family in FAMILIES.iter().filter_map(|cf| inner.families.get(*cf)) {
            // The option takes effect even if RocksDB cannot write its OPTIONS file.
            let _ = inner
                .db
                .set_options_cf(family, &[("enable_blob_files", "true")]);
        }
    }
}
