//! A node's data folder: opened by one process, or refused in one line.
//!
//! ```text
//! DATA/FORMAT   version of this layout, as text
//! DATA/LOCK     locked by the process that has the folder open; holds its process id
//! DATA/IDENT    copy of the store's identity, read before anything is opened
//! DATA/kv       kv engine
//! DATA/raft     raft engine with a log of its own: format 2, or 4 once it may hold commands that the first
//!               release does not know, or 8 from cluster level 4 on
//! DATA/raftdb   raft engine in RocksDB: format 3, or 7 from cluster level 4 on
//! ```
//! Other files in the folder are left alone.
//!
//! Open   Checks that only read come first: format, identity against the command line, whether the
//!        folder may be written ([`files`]). Then the lock is taken, the engines' logs are scanned
//!        and the engines opened; last, the identities in both engines are compared.
//! Look   [`DataDirReader`] opens the folder of a stopped node without writing to it, and
//!        [`SalvagedDir`] one that may be damaged.
//! Change [`change_raft_engine`] copies the raft engine into one of the other kind.
//!        `FORMAT` alone says which one counts; the other is removed by the next start.
//! New    A folder without identity is new: [`DataDir::bootstrap`] makes it a store's.
//!
//! Invariants
//! * A folder that is refused for its format, its owner, its user or its mode is not
//!   touched.
//! * The lock is held as long as an engine of the folder is open anywhere.
//! * The engines' identity counts; `IDENT` is a copy that is made again when it is lost.

mod change;
mod error;
mod files;
mod reader;
mod salvage;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use strata_proto::metapb::Region;
use strata_proto::stratapb::StoreIdent;

use crate::bootstrap;
use crate::disk::DiskEngine;
use crate::engine::{EngineKind, Engines};
use crate::error::Error;
use crate::rocks::{EngineOptions, OpenWith, RaftEngineKind};
use crate::wal::WalDamage;
use files::DataDirLock;

pub use change::change_raft_engine;
pub use error::DataDirError;
pub use files::TRANSACTION_LEVEL;
pub use reader::DataDirReader;
pub use salvage::SalvagedDir;

/// The store's identity on the command line. It must match a folder that is initialised; `None`
/// fields are not checked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExpectedIdentity {
    /// The store's id.
    pub store_id: Option<u64>,
    /// [`token_hash`](crate::bootstrap::token_hash) of the cluster token.
    pub cluster_token_hash: Option<u64>,
    /// Ids of the initial stores, in any order.
    pub initial_stores: Option<Vec<u64>>,
}

impl ExpectedIdentity {
    /// Compares with the identity of the folder `path`, and refuses another format.
    ///
    /// # Errors
    /// `NewerFormat`, `OlderFormat`, `ForeignStore`, `ForeignCluster`, `ForeignStores`.
    pub fn check(&self, path: &Path, ident: &StoreIdent) -> Result<(), DataDirError> {
        let dir = || path.to_owned();
        files::check_version(path, ident.format_version)?;
        if let Some(asked) = self.store_id
            && asked != ident.store_id
        {
            return Err(DataDirError::ForeignStore {
                dir: dir(),
                found: ident.store_id,
                asked,
            });
        }
        if let Some(asked) = self.cluster_token_hash
            && asked != ident.cluster_token_hash
        {
            return Err(DataDirError::ForeignCluster {
                dir: dir(),
                cluster_id: ident.cluster_id,
            });
        }
        if let Some(asked) = &self.initial_stores {
            let mut asked = asked.clone();
            asked.sort_unstable();
            if asked != ident.initial_stores {
                return Err(DataDirError::ForeignStores {
                    dir: dir(),
                    found: ident.initial_stores.clone(),
                    asked,
                });
            }
        }
        Ok(())
    }
}

/// An open data folder.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    engines: Engines<DiskEngine>,
    ident: Option<StoreIdent>,
    raft_engine: RaftEngineKind,
    lock: Arc<DataDirLock>,
}

impl DataDir {
    /// Opens a node's folder, or makes it. The kind of the raft engine in `options` is that of a new
    /// folder; another one keeps what it has.
    ///
    /// # Errors
    /// [`DataDirError`] says in one line why not; see there what was touched.
    pub fn open(
        path: &Path,
        options: &EngineOptions,
        expected: &ExpectedIdentity,
    ) -> Result<Self, DataDirError> {
        options.validate().map_err(crate::rocks::OpenError::from)?;
        files::read_format(path)?;
        let noted = files::read_ident(path)?;
        if let Some(ident) = &noted {
            expected.check(path, ident)?;
        }
        files::prepare(path)?;
        let lock = Arc::new(files::lock(path)?);
        // Until now another process may have changed it.
        let raft_engine = match files::read_format(path)? {
            Some(found) => found,
            None => {
                files::write_format(path, options.raft_engine, 0)?;
                options.raft_engine
            }
        };
        let options = EngineOptions {
            raft_engine,
            ..options.clone()
        };
        let engines = open_engines(path, &options, noted.is_none(), &lock)?;
        files::sync_entries(path, noted.is_none())?;
        let ident = bootstrap::read_ident(&engines)?;
        let dir = Self {
            path: path.to_owned(),
            engines,
            ident,
            raft_engine,
            lock,
        };
        if let Some(ident) = &dir.ident {
            expected.check(path, ident)?;
            // The remains of an interrupted change of the raft engine. They only take space: if
            // they cannot be removed, the next start tries again.
            let _ = files::remove_engine(&files::engine_dir(
                path,
                EngineKind::Raft,
                raft_engine.other(),
            ));
            if noted.as_ref() != Some(ident) {
                files::write_ident(path, ident)?;
            }
        } else if noted.is_some() {
            // Both engines are there, without identity: not those of this folder.
            return Err(DataDirError::EnginesLost {
                dir: path.to_owned(),
            });
        }
        Ok(dir)
    }

    /// The folder's path as it was given.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Its engines; clones keep the folder locked.
    #[must_use]
    pub fn engines(&self) -> &Engines<DiskEngine> {
        &self.engines
    }

    /// The kind of its raft engine.
    #[must_use]
    pub fn raft_engine(&self) -> RaftEngineKind {
        self.raft_engine
    }

    /// Where the raft log was truncated at the opening, if a crash had left a torn write behind the
    /// synced batches. No synced data is missing.
    #[must_use]
    pub fn truncated_at(&self) -> Option<&WalDamage> {
        match &self.engines.raft {
            DiskEngine::RaftDb(raft) => raft.truncated_at(),
            DiskEngine::Kv(_) | DiskEngine::Raft(_) => None,
        }
    }

    /// The store's identity; `None` while the folder is new.
    #[must_use]
    pub fn ident(&self) -> Option<&StoreIdent> {
        self.ident.as_ref()
    }

    /// Makes a new folder that of the store `ident` with its share of `regions`; see
    /// [`bootstrap::write_bootstrap`].
    ///
    /// # Errors
    /// Errors of the engines and of writing files; `Ident` if the folder is not new.
    pub fn bootstrap(
        &mut self,
        ident: &StoreIdent,
        regions: &[Region],
    ) -> Result<(), DataDirError> {
        bootstrap::write_bootstrap(&self.engines, ident, regions)?;
        files::write_ident(&self.path, ident)?;
        self.ident = Some(ident.clone());
        Ok(())
    }

    /// Marks the folder so that versions that could misread it at this cluster level refuse it.
    ///
    /// # Errors
    /// Errors of writing files.
    pub fn mark_level(&self, level: u64) -> Result<(), DataDirError> {
        files::write_format(&self.path, self.raft_engine, level)
    }

    /// Records that the other initial stores know this folder's incarnation; see
    /// [`bootstrap::mark_admitted`].
    ///
    /// # Errors
    /// Errors of the engines and of writing files; `Ident` if the folder is new.
    pub fn mark_admitted(&mut self) -> Result<(), DataDirError> {
        let ident = bootstrap::mark_admitted(&self.engines)?;
        files::write_ident(&self.path, &ident)?;
        self.ident = Some(ident);
        Ok(())
    }
}

fn open_engines(
    path: &Path,
    options: &EngineOptions,
    create: bool,
    lock: &Arc<DataDirLock>,
) -> Result<Engines<DiskEngine>, DataDirError> {
    let cache = options.new_cache();
    let open = |kind: EngineKind| {
        let with = OpenWith {
            cache: &cache,
            create,
            keep: Some(lock.clone()),
        };
        let dir = files::engine_dir(path, kind, options.raft_engine);
        DiskEngine::open_with(kind, &dir, options, with)
    };
    // The raft engine first: it is the one whose damage must stop the node.
    let raft = open(EngineKind::Raft)?;
    let kv = open(EngineKind::Kv)?;
    Ok(Engines::new(kv, raft))
}

impl From<Error> for DataDirError {
    fn from(error: Error) -> Self {
        Self::Storage(error)
    }
}

#[cfg(test)]
mod fuzz_tests;
#[cfg(test)]
mod tests;
