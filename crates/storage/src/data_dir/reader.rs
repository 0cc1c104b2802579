//! A stopped node's folder, opened for reading.
//!
//! Format and identity are checked as for a start, the lock is shared with other readers
//! and refused beside a node. Nothing in the folder is written.

use std::path::Path;
use std::sync::Arc;

use strata_proto::stratapb::StoreIdent;

use super::{DataDirError, ExpectedIdentity, files};
use crate::bootstrap;
use crate::disk::DiskReader;
use crate::engine::{EngineKind, Engines};
use crate::rocks::{EngineOptions, OpenWith, RaftEngineKind};

/// A data folder that is only read. No node can start on it meanwhile.
#[derive(Debug)]
pub struct DataDirReader {
    engines: Engines<DiskReader>,
    ident: StoreIdent,
    raft_engine: RaftEngineKind,
}

impl DataDirReader {
    /// Opens the folder of a store whose process has stopped.
    ///
    /// # Errors
    /// [`DataDirError`] says in one line why not: `InUse` beside a running node, `NoStore`
    /// where no node ever was. Nothing is written in any case.
    pub fn open(path: &Path, options: &EngineOptions) -> Result<Self, DataDirError> {
        let no_store = || DataDirError::NoStore {
            dir: path.to_owned(),
        };
        files::read_format(path)?.ok_or_else(no_store)?;
        let lock = Arc::new(files::lock_shared(path)?);
        // Until now another process may have changed it.
        let raft_engine = files::read_format(path)?.ok_or_else(no_store)?;
        let options = &EngineOptions {
            raft_engine,
            ..options.clone()
        };
        let cache = options.new_cache();
        let open = |kind: EngineKind| {
            let with = OpenWith {
                cache: &cache,
                create: false,
                keep: Some(lock.clone()),
            };
            let dir = files::engine_dir(path, kind, raft_engine);
            DiskReader::open(kind, &dir, options, with)
        };
        // A first start that was killed before it came to the engines.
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

    /// Its engines, as of the opening.
    #[must_use]
    pub fn engines(&self) -> &Engines<DiskReader> {
        &self.engines
    }

    /// The kind of its raft engine.
    #[must_use]
    pub fn raft_engine(&self) -> RaftEngineKind {
        self.raft_engine
    }

    /// The store's identity.
    #[must_use]
    pub fn ident(&self) -> &StoreIdent {
        &self.ident
    }
}
