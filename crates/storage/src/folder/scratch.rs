//! A writable copy of a stopped node's data engine, which leaves its data directory unchanged.
//!
//! RocksDB never modifies a table file, so the copy has symbolic links to them, and takes space only for what is
//! written or compacted afterwards.

use std::fs;
use std::io;
use std::path::Path;

use strata_proto::raft_serverpb::PeerState;

use super::{FolderError, FolderReader};
use crate::region_records::read_all_region_states;
use crate::rocks::{EngineOptions, RocksEngine};
use crate::snapshot::{DiskFiles, SNAPSHOT_FOLDER, SnapshotManager};

impl FolderReader {
    /// Opens a copy of the data engine in `scratch`, with the snapshots whose installation was interrupted. The copy
    /// must not outlive this reader.
    ///
    /// # Errors
    /// A file cannot be copied, or the copy cannot be opened.
    pub fn scratch_copy(
        &self,
        scratch: &Path,
        options: &EngineOptions,
    ) -> Result<(RocksEngine, SnapshotManager<DiskFiles>), FolderError> {
        let failed = |detail: String| FolderError::File {
            path: scratch.to_owned(),
            action: "make a scratch copy in",
            detail,
        };
        let states = read_all_region_states(&self.engines().kv)?.into_iter();
        let installing = states.filter(|state| state.state() == PeerState::Applying);
        let prefixes = Vec::from_iter(
            installing.filter_map(|state| Some(format!("rev_{}_", state.region?.id))),
        );
        let (kv, snapshots) = (scratch.join("kv"), scratch.join(SNAPSHOT_FOLDER));
        let copy_files = || {
            for_each_file(&self.path().join("kv"), &kv, |name, from, to| {
                match name.ends_with(".sst") {
                    true => std::os::unix::fs::symlink(from, to),
                    false => copy(from, to),
                }
            })?;
            if prefixes.is_empty() {
                return Ok(());
            }
            for_each_file(
                &self.path().join(SNAPSHOT_FOLDER),
                &snapshots,
                |name, from, to| match prefixes.iter().any(|prefix| name.starts_with(prefix)) {
                    true => copy(from, to),
                    false => Ok(()),
                },
            )
        };
        copy_files().map_err(|error| failed(error.to_string()))?;
        let snapshots =
            DiskFiles::open(&snapshots).and_then(|files| SnapshotManager::open(files, u64::MAX));
        Ok((
            RocksEngine::open(&kv, options)?,
            snapshots.map_err(|error| failed(error.to_string()))?,
        ))
    }
}

/// Unlike [`fs::copy`], it does not copy a read-only mode.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    io::copy(&mut fs::File::open(from)?, &mut fs::File::create_new(to)?).map(drop)
}

/// Creates `to`, and passes the name of each file in `from` with its absolute paths in both.
fn for_each_file(
    from: &Path,
    to: &Path,
    visit: impl Fn(&str, &Path, &Path) -> io::Result<()>,
) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from.canonicalize()?)? {
        let entry = entry?;
        if entry.path().is_file() {
            visit(
                &entry.file_name().to_string_lossy(),
                &entry.path(),
                &to.join(entry.file_name()),
            )?;
        }
    }
    Ok(())
}
