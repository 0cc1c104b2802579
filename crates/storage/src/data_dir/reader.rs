//! Read-only access to a stopped node's data directory.
//!
//! The format and identity are checked as at startup. The lock is shared with other readers, and
//! cannot be taken while a node is running. Nothing in the directory is written.

use std::path::Path;
use std::sync::Arc;

use strata_proto::stratapb::StoreIdent;

use super::{DataDirError, ExpectedIdentity, files};
use crate::bootstrap;
use crate::disk::DiskReader;
use crate::engine::{EngineKind, Engines};
use crate::rocks::{EngineOptions, OpenWith, RaftEngineKind};

/// A data directory that is open read-only. No node can start on the directory until this value is
/// dropped.
#[derive(Debug)]
pub struct DataDirReader {
    engines: Engines<DiskReader>,
    ident: StoreIdent,
    raft_engine: RaftEngineKind,
}

impl DataDirReader {
    /// Opens the directory of a store whose process has stopped.
    ///
    /// # Errors
    /// A [`DataDirError`], such as `InUse` if a node is running, or `NoStore` if no node has used
    /// the directory. Nothing is written in any case.
    pub fn open(path: &Path, options: &EngineOptions) -> Result<Self, DataDirError> {
        let no_store = || DataDirError::NoStore {
            dir: path.to_owned(),
        };
        files::read_format(path)?.ok_or_else(no_store)?;
        let lock = Arc::new(files::lock_shared(path)?);
        // Read the format again: another process may have changed it before we took the lock.
        let raft_engine = files::read_format(path)?.ok_or_else(no_store)?;
        let options = &EngineOptions {
            raft_engine,
            ..options.clone()
        };
        let with = OpenWith {
            keep: Some(lock.clone()),
            ..OpenWith::new(options, false)
        };
        let open = |kind: EngineKind| {
            let dir = files::engine_dir(path, kind, raft_engine);
            DiskReader::open(kind, &dir, options, with.clone())
        };
        // Check that the engines exist. The node may have been killed during its first startup,
        // before it created them.
        let raft = files::engine_dir(path, EngineKind::Raft, raft_engine);
        if files::read_ident(path)?.is_none() && !files::has_raft_engine(&raft, raft_engine) {
            return Err(no_store());
        }
        let engines = Engines {
            raft: open(EngineKind::Raft)?,
            kv: open(EngineKind::Kv)?,
        };
        let ident = bootstrap::read_ident(&engines)?.ok_or_else(no_store)?;
        ExpectedIdentity::default().check(path, &ident)?;
        Ok(Self {
            engines,
            ident,
            raft_engine,
        })
    }

    /// Returns the engines, which reflect the state at the time of opening.
    #[must_use]
    pub fn engines(&self) -> &Engines<DiskReader> {
        &self.engines
    }

    /// Returns the kind of the directory's Raft engine.
    #[must_use]
    pub fn raft_engine(&self) -> RaftEngineKind {
        self.raft_engine
    }

    /// Returns the store's identity.
    #[must_use]
    pub fn ident(&self) -> &StoreIdent {
        &self.ident
    }
}
