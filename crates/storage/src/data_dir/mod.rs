//! A node's data directory, which only one process can open at a time.
//!
//! ```text
//! DATA/FORMAT   layout version, as text; FORMAT.spare replaces it if it is damaged
//! DATA/LOCK     locked by the process that has the directory open; contains its process ID
//! DATA/IDENT    copy of the store's identity, read before anything is opened
//! DATA/kv       data engine, with the file DAMAGED if it is damaged
//! DATA/raft     Raft engine of kind `log` (format versions 2, 4, 8 and 10; see `files`)
//! DATA/raftdb   Raft engine of kind `rocksdb` (format versions 3, 7 and 9)
//! ```
//! [`rebuild`] adds the files of a repair. Other files in the directory are ignored.
//!
//! * Opening runs the read-only checks first: the format, the identity against the command line,
//!   and whether the directory is writable ([`files`]). It then takes the lock, scans the engines'
//!   logs and opens the engines. Finally, it compares the identities in both engines.
//! * [`DataDirReader`] opens the directory of a stopped node without writing to it. [`SalvagedDir`]
//!   does the same for a directory that may be damaged.
//! * [`change_raft_engine`] copies the Raft engine into an engine of the other kind. Only `FORMAT`
//!   determines which engine is active; the inactive one is removed at the next startup.
//! * A directory without an identity is new. [`DataDir::bootstrap`] assigns it to a store.
//!
//! Invariants
//! * A directory that is refused because of its format, identity, lock or mode is not modified.
//! * The lock is held as long as any handle to one of the engines exists.
//! * The identity in the engines is authoritative. `IDENT` is a copy that is recreated if lost.

mod change;
mod diagnosis;
mod discard;
mod error;
mod files;
pub mod members;
mod reader;
pub mod rebuild;
mod salvage;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use strata_proto::metapb::Region;
use strata_proto::stratapb::StoreIdent;

use crate::bootstrap;
use crate::disk::DiskEngine;
use crate::engine::{EngineKind, Engines};
use crate::rocks::{EngineOptions, OpenWith, RaftEngineKind};
use crate::wal::WalDamage;
use files::DataDirLock;

pub use change::change_raft_engine;
pub use discard::discard_unadmitted;
pub use error::DataDirError;
pub use files::allows_blobs;
pub use reader::DataDirReader;
pub use salvage::SalvagedDir;

/// The identity that the command line specifies for this store. An initialised directory must match
/// it. Fields that are `None` are not checked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExpectedIdentity {
    /// The store's ID.
    pub store_id: Option<u64>,
    /// [`token_hash`](crate::bootstrap::token_hash) of the cluster token.
    pub cluster_token_hash: Option<u64>,
    /// IDs of the initial stores, in any order.
    pub initial_stores: Option<Vec<u64>>,
}

impl ExpectedIdentity {
    /// Checks that `ident` matches the expected identity, and that its format version is supported.
    /// `ident` is the identity that was found in the directory `path`.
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

/// An open data directory.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    engines: Engines<DiskEngine>,
    ident: Option<StoreIdent>,
    raft_engine: RaftEngineKind,
    lock: Arc<DataDirLock>,
}

impl DataDir {
    /// Opens or creates a node's data directory. The Raft engine kind in `options` applies only to
    /// a new directory; an existing one keeps its engine.
    ///
    /// # Errors
    /// A [`DataDirError`]. The directory is unchanged unless the variant's documentation says
    /// otherwise.
    pub fn open(
        path: &Path,
        options: &EngineOptions,
        expected: &ExpectedIdentity,
    ) -> Result<Self, DataDirError> {
        files::read_format(path)?;
        let ident_copy = files::read_ident(path)?;
        if let Some(ident) = &ident_copy {
            expected.check(path, ident)?;
        }
        files::prepare(path)?;
        let lock = Arc::new(files::lock(path)?);
        // Read the format again: another process may have changed it before we took the lock.
        let raft_engine = match files::read_format(path)? {
            Some(found) => found,
            None => {
                files::write_format(path, options.raft_engine)?;
                options.raft_engine
            }
        };
        let options = EngineOptions {
            raft_engine,
            ..options.clone()
        };
        let engines = open_engines(path, &options, ident_copy.is_none(), &lock)?;
        // Update the spare copy of `FORMAT` only after the engines have opened successfully. A
        // flipped bit in `FORMAT` can produce a valid but wrong version number. That number must
        // not be copied to the spare.
        files::restore_format(path)?;
        files::sync_entries(path, ident_copy.is_none())?;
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
            // Remove the leftovers of an interrupted Raft engine change. A failure is ignored,
            // because the leftovers only waste space. The next startup tries again.
            let _ = files::remove_engine(&files::engine_dir(
                path,
                EngineKind::Raft,
                raft_engine.other(),
            ));
            if ident_copy.as_ref() != Some(ident) {
                files::write_ident(path, ident)?;
            }
        } else if ident_copy.is_some() {
            // `IDENT` exists but the engines have no identity, so the original engines were lost.
            return Err(DataDirError::EnginesLost {
                dir: path.to_owned(),
            });
        }
        dir.follow_format()?;
        Ok(dir)
    }

    /// Opens the directory of a stopped node for a change, and also returns its identity.
    ///
    /// # Errors
    /// As for [`DataDir::open`], and `NoStore` if the directory is new or does not exist.
    pub fn open_existing(
        path: &Path,
        options: &EngineOptions,
    ) -> Result<(Self, StoreIdent), DataDirError> {
        let no_store = || DataDirError::NoStore {
            dir: path.to_owned(),
        };
        files::read_format(path)?.ok_or_else(no_store)?;
        let dir = DataDir::open(path, options, &ExpectedIdentity::default())?;
        let ident = dir.ident.clone().ok_or_else(no_store)?;
        Ok((dir, ident))
    }

    /// Changes the store's identity `ident`, and closes the directory. See [`bootstrap::rename_cluster`].
    ///
    /// # Errors
    /// Engine and file errors. The call can then be repeated.
    pub fn rename_cluster(
        self,
        ident: &StoreIdent,
        spec: &bootstrap::ClusterSpec,
    ) -> Result<(), DataDirError> {
        files::write_ident(
            &self.path,
            &bootstrap::rename_cluster(&self.engines, ident, spec)?,
        )
    }

    /// Returns the path that the directory was opened with.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the engines. The directory stays locked while any clone of an engine exists.
    #[must_use]
    pub fn engines(&self) -> &Engines<DiskEngine> {
        &self.engines
    }

    /// Returns the kind of the directory's Raft engine.
    #[must_use]
    pub fn raft_engine(&self) -> RaftEngineKind {
        self.raft_engine
    }

    /// If opening the Raft engine truncated its WAL, returns the position of the truncation. The
    /// WAL is truncated when a crash has left a torn write after the last synced batch. No synced
    /// data is lost.
    #[must_use]
    pub fn truncated_at(&self) -> Option<&WalDamage> {
        match &self.engines.raft {
            DiskEngine::RaftDb(raft) => raft.truncated_at(),
            DiskEngine::Kv(_) | DiskEngine::Raft(_) => None,
        }
    }

    /// Returns the store's identity, or `None` while the directory is new.
    #[must_use]
    pub fn ident(&self) -> Option<&StoreIdent> {
        self.ident.as_ref()
    }

    /// Initialises a new directory as the store `ident`, with its replicas of `regions`. See
    /// [`bootstrap::write_bootstrap`].
    ///
    /// # Errors
    /// Engine and file errors, or `Ident` if the directory is not new.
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

    /// Gives the directory of an older release the current format. Binaries that could misread what
    /// is written from now on then refuse to open it.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn upgrade_format(&self) -> Result<(), DataDirError> {
        files::write_format(&self.path, self.raft_engine)?;
        self.follow_format()
    }

    fn follow_format(&self) -> Result<(), DataDirError> {
        if let Some(kv) = self.engines.kv.as_kv()
            && files::allows_blobs(&self.path)?
        {
            kv.allow_blobs();
        }
        Ok(())
    }

    /// Records that the other initial stores know this directory's incarnation; see
    /// [`bootstrap::mark_admitted`].
    ///
    /// # Errors
    /// Engine and file errors, or `Ident` if the directory is new.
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
    let with = OpenWith {
        keep: Some(lock.clone()),
        ..OpenWith::new(options, create)
    };
    let open = |kind: EngineKind| {
        let dir = files::engine_dir(path, kind, options.raft_engine);
        DiskEngine::open_with(kind, &dir, options, with.clone())
    };
    // Open the Raft engine first, because any damage to it must stop the node.
    let raft = open(EngineKind::Raft)?;
    let raft_dir = files::engine_dir(path, EngineKind::Raft, options.raft_engine);
    diagnosis::check_recorded_damage(&raft, &raft_dir)?;
    let kv = open(EngineKind::Kv)?;
    Ok(Engines::new(kv, raft))
}

#[cfg(test)]
mod tests;
