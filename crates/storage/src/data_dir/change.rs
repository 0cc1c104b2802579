//! Changes the raft engine of a folder whose node has stopped.
//!
//! All that the engine holds is copied into one of the other kind, which is closed, opened again and
//! compared. Then `FORMAT` is replaced, in one rename: a process that is killed before the rename
//! leaves the old engine in use, and one that is killed after it the new one. The other engine is
//! removed, at the latest by the next start.

use std::ops::ControlFlow;
use std::path::Path;

use strata_proto::stratapb::ClusterDecisions;

use super::{DataDir, DataDirError, ExpectedIdentity, files};
use crate::batch::WriteBatch;
use crate::disk::DiskEngine;
use crate::engine::{Cf, Direction, Durability, Engine, EngineError, EngineKind, ReadView};
use crate::keys;
use crate::record::{self, RecordKind};
use crate::rocks::{EngineOptions, RaftEngineKind};

/// Bytes that are copied at a time.
const COPY_BYTES: usize = 1 << 20;

/// Replaces the raft engine of a stopped node's folder by one of the kind `to` with the same
/// contents. False if it has that kind already.
///
/// # Errors
/// [`DataDirError`] says in one line why not; the node starts as before then.
pub fn change_raft_engine(
    path: &Path,
    options: &EngineOptions,
    to: RaftEngineKind,
) -> Result<bool, DataDirError> {
    let no_store = || DataDirError::NoStore {
        dir: path.to_owned(),
    };
    // Opening the folder would make one.
    files::read_format(path)?.ok_or_else(no_store)?;
    let dir = DataDir::open(path, options, &ExpectedIdentity::default())?;
    dir.ident().ok_or_else(no_store)?;
    let from = dir.raft_engine();
    if from == to {
        return Ok(false);
    }
    let [old, new] = [from, to].map(|kind| files::engine_dir(path, EngineKind::Raft, kind));
    // Opening has removed the remains of an earlier attempt, if it could.
    files::remove_engine(&new)?;
    let options = EngineOptions {
        raft_engine: to,
        ..options.clone()
    };
    let copied = copy(&dir.engines().raft, &new, &options);
    if let Err(error) = copied.and_then(|()| files::sync_entries(path, false)) {
        // Where this fails, too, the next start removes it.
        let _ = files::remove_engine(&new);
        return Err(error);
    }
    let decisions = keys::cluster_decisions();
    let kv = &dir.engines().kv;
    let decisions: Option<ClusterDecisions> =
        record::get(kv, Cf::Raft, RecordKind::ClusterDecisions, &decisions)?;
    files::write_format(path, to, decisions.map_or(0, |decisions| decisions.level))?;
    let DataDir { engines, lock, .. } = dir;
    drop(engines);
    let _ = files::remove_engine(&old);
    drop(lock);
    Ok(true)
}

/// Copies an engine into a new one in `dir`, and compares what that holds when it is opened again.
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
    })
    .map_err(storage)?;
    written.map_err(storage)?;
    to.write(&batch, Durability::Synced).map_err(storage)?;
    drop(to);
    compare(from, &open()?)
}

/// Refuses a copy that differs.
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
    })
    .map_err(storage)?;
    let mut copied = 0u64;
    to.scan(Cf::RaftLog, b"", None, Direction::Forward, &mut |_, _| {
        copied += 1;
        ControlFlow::Continue(())
    })
    .map_err(storage)?;
    if found.map_err(storage)? && keys == copied {
        return Ok(());
    }
    Err(storage(EngineError::Corruption {
        engine: EngineKind::Raft,
        detail: format!("the copy has {copied} of {keys} keys, or a value differs"),
    }))
}

fn storage(error: EngineError) -> DataDirError {
    DataDirError::Storage(error.into())
}
