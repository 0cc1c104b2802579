//! Changes the Raft engine of a stopped node.
//!
//! The engine's contents are copied into an engine of the other kind. The copy is closed, reopened
//! and verified. Next, `FORMAT` is replaced by an atomic rename. The old engine is active before
//! that rename and the new engine is active after it, even if the process is killed. The inactive
//! engine is removed, at the latest during the next startup.

use std::ops::ControlFlow;
use std::path::Path;

use super::{DataDir, DataDirError, files};
use crate::batch::WriteBatch;
use crate::disk::DiskEngine;
use crate::engine::{Cf, Direction, Durability, Engine, EngineError, EngineKind, ReadView};
use crate::rocks::{EngineOptions, RaftEngineKind};

/// Size of each batch that is copied.
const COPY_BYTES: usize = 1 << 20;

/// Replaces the Raft engine of a stopped node with an engine of kind `to` that has the same
/// contents. Returns false if the engine is already of that kind.
///
/// # Errors
/// A [`DataDirError`]. The node can still be started afterwards.
pub fn change_raft_engine(
    path: &Path,
    options: &EngineOptions,
    to: RaftEngineKind,
) -> Result<bool, DataDirError> {
    let (dir, _) = DataDir::open_existing(path, options)?;
    let from = dir.raft_engine();
    if from == to {
        return Ok(false);
    }
    let [old, new] = [from, to].map(|kind| files::engine_dir(path, EngineKind::Raft, kind));
    // Remove the leftovers of an earlier attempt. `DataDir::open` tries this too, but ignores
    // errors.
    files::remove_engine(&new)?;
    let options = EngineOptions {
        raft_engine: to,
        ..options.clone()
    };
    let copied = copy(&dir.engines().raft, &new, &options);
    if let Err(error) = copied.and_then(|()| files::sync_entries(path, false)) {
        // Remove the failed copy. If that fails too, the next startup removes it.
        let _ = files::remove_engine(&new);
        return Err(error);
    }
    files::write_format(path, to)?;
    let DataDir { engines, lock, .. } = dir;
    drop(engines);
    let _ = files::remove_engine(&old);
    drop(lock);
    Ok(true)
}

/// Copies an engine into a new one in `dir`, then reopens and verifies the copy.
fn copy(from: &DiskEngine, dir: &Path, options: &EngineOptions) -> Result<(), DataDirError> {
    let open = || DiskEngine::open(EngineKind::Raft, dir, options);
    let to = open()?;
    let mut batch = WriteBatch::new();
    let mut written = Ok(());
    from.scan_once(Cf::RaftLog, b"", None, &mut |key, value| {
        batch.put(Cf::RaftLog, key.to_vec(), value.to_vec());
        if batch.approximate_bytes() >= COPY_BYTES {
            written = to.write(&batch, Durability::Unsynced);
            batch.clear();
        }
        match written {
            Ok(()) => ControlFlow::Continue(()),
            Err(_) => ControlFlow::Break(()),
        }
    })?;
    written?;
    to.write(&batch, Durability::Synced)?;
    drop(to);
    compare(from, &open()?)
}

/// Returns an error if the copy differs from the original.
fn compare(from: &DiskEngine, to: &DiskEngine) -> Result<(), DataDirError> {
    let mut keys = 0u64;
    let mut found = Ok(true);
    from.scan_once(Cf::RaftLog, b"", None, &mut |key, value| {
        keys += 1;
        found = to
            .get(Cf::RaftLog, key)
            .map(|copy| copy.as_deref() == Some(value));
        match found {
            Ok(true) => ControlFlow::Continue(()),
            _ => ControlFlow::Break(()),
        }
    })?;
    let mut copied = 0u64;
    to.scan(Cf::RaftLog, b"", None, Direction::Forward, &mut |_, _| {
        copied += 1;
        ControlFlow::Continue(())
    })?;
    if found? && keys == copied {
        return Ok(());
    }
    Err(DataDirError::from(EngineError::Corruption {
        engine: EngineKind::Raft,
        detail: format!("the copy has {copied} of {keys} keys, or a value differs"),
    }))
}
