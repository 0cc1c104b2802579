//! Opens a stopped node's data directory for salvage: reads as much as possible without modifying
//! it.
//!
//! The data engine is opened as a writable copy in a scratch directory. RocksDB never modifies
//! table files, so the copy links to the original tables and needs space only for new writes.
//!
//! | damaged or missing | consequence |
//! |---|---|
//! | `FORMAT`, `LOCK`, `IDENT`, `CURRENT` | none |
//! | a table or blob file | reads of its damaged part fail |
//! | the Raft engine | it is read up to the damage, or not at all |
//! | a manifest | the engine reverts to its state before the damage, if any, because only the manifest lists the current tables |

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use strata_proto::raft_serverpb::PeerState;
use strata_proto::stratapb::StoreIdent;

use super::files::{self, DataDirLock};
use super::{DataDirError, ExpectedIdentity};
use crate::disk::DiskReader;
use crate::engine::{Cf, EngineKind, ReadView};
use crate::mem::MemEngine;
use crate::raft_log::RaftLogEngine;
use crate::record::{self, RecordKind};
use crate::region_records::read_all_region_states;
use crate::rocks::{EngineOptions, OpenError, OpenWith, Purpose, RaftEngineKind, RocksEngine};
use crate::snapshot::{DiskFiles, SNAPSHOT_DIR, SnapshotManager};
use crate::{keys, raft_db, wal};

/// The readable parts of a data directory. No node can start on the directory until this value is
/// dropped.
pub struct SalvagedDir {
    /// The store's identity.
    pub ident: StoreIdent,
    /// A copy of the data engine.
    pub kv: RocksEngine,
    /// The Raft engine. If the engine is damaged, this view shows only the data before the damage.
    pub raft: Box<dyn ReadView + Send + Sync>,
    /// Copies of the region snapshots whose installation was interrupted.
    pub snapshots: SnapshotManager<DiskFiles>,
    /// The damage that was found, with one line of text per problem.
    pub damage: Vec<String>,
    /// Whether a WAL, a manifest or the Raft log is damaged. If so, unflushed writes may be lost.
    pub lacks_logs: bool,
    _lock: Option<Arc<DataDirLock>>,
}

/// Working state of a call to [`SalvagedDir::open`].
struct Opening<'a> {
    path: &'a Path,
    scratch: &'a Path,
    options: &'a EngineOptions,
    damage: Vec<String>,
    lacks_logs: bool,
}

impl SalvagedDir {
    /// Opens the data directory `path` for salvage. Files that must be modified are copied to the
    /// new directory `scratch`.
    ///
    /// # Errors
    /// `Engine` or `EnginesLost` if the directory is too damaged. Any other error is not caused by
    /// damage: for example, the directory is in use, or `scratch` cannot be written.
    pub fn open(
        path: &Path,
        scratch: &Path,
        options: &EngineOptions,
    ) -> Result<Self, DataDirError> {
        let lock = match path.join(files::LOCK_FILE).exists() {
            true => Some(Arc::new(files::lock_shared(path)?)),
            false => None,
        };
        let raft_engine = raft_engine_of(path)?;
        let ident_copy = files::read_ident(path).unwrap_or(None);
        if ident_copy.is_none() && !path.join("kv").exists() {
            let dir = path.to_owned();
            return Err(DataDirError::NoStore { dir });
        }
        let options = &EngineOptions {
            raft_engine,
            ..options.clone()
        };
        let mut opening = Opening {
            path,
            scratch,
            options,
            damage: Vec::new(),
            lacks_logs: false,
        };
        let kv = opening.open_kv()?;
        let mut raft = opening.open_raft()?;
        let raft_ident = ident_in(&*raft, Cf::RaftLog);
        let ident = ident_in(&kv, Cf::Raft)
            .or(ident_copy)
            .or(raft_ident.clone());
        let dir = path.to_owned();
        let ident = ident.ok_or(DataDirError::EnginesLost { dir })?;
        ExpectedIdentity::default().check(path, &ident)?;
        if raft_ident.is_some_and(|other| other.incarnation != ident.incarnation) {
            opening.lose_logs("the Raft engine belongs to another store".into());
            raft = Box::new(MemEngine::new(EngineKind::Raft));
        }
        Ok(SalvagedDir {
            snapshots: opening.copy_snapshots(&kv)?,
            ident,
            kv,
            raft,
            damage: opening.damage,
            lacks_logs: opening.lacks_logs,
            _lock: lock,
        })
    }
}

/// Returns the kind of the directory's Raft engine. This is normally the kind recorded in `FORMAT`,
/// or the default kind if `FORMAT` is unreadable. But if the directory has files only for the other
/// kind of engine, that other kind is returned.
fn raft_engine_of(path: &Path) -> Result<RaftEngineKind, DataDirError> {
    let named = match files::read_format(path) {
        Err(error @ (DataDirError::NewerFormat { .. } | DataDirError::NotADirectory { .. })) => {
            return Err(error);
        }
        named => named.unwrap_or(None).unwrap_or_default(),
    };
    let exists = |kind: &RaftEngineKind| {
        let entries = fs::read_dir(files::engine_dir(path, EngineKind::Raft, *kind));
        entries.is_ok_and(|mut entries| entries.next().is_some())
    };
    Ok([named, named.other()]
        .into_iter()
        .find(exists)
        .unwrap_or(named))
}

/// Returns whether RocksDB never modifies a file, so that a copy can link to it.
fn is_immutable(name: &str) -> bool {
    name.ends_with(".sst") || name.ends_with(".blob")
}

fn ident_in(engine: &dyn ReadView, cf: Cf) -> Option<StoreIdent> {
    record::get(engine, cf, RecordKind::StoreIdent, &keys::store_ident()).unwrap_or(None)
}

impl Opening<'_> {
    fn open_kv(&mut self) -> Result<RocksEngine, DataDirError> {
        let (kind, copy) = (EngineKind::Kv, self.copy_database("kv")?);
        // First open the copy with `Purpose::Copy`, because only that mode replays a corrupt WAL up
        // to the corruption. Afterwards the WAL is empty, and the copy is reopened below.
        if RocksEngine::open_copy(kind, &copy, self.options, Purpose::Copy).is_err() {
            self.truncate_manifest("kv")?;
            for log in wal::log_files(&copy).map_err(|error| self.failure(&error))? {
                if log.metadata().is_ok_and(|found| found.len() > 0) {
                    self.lose_logs("a write-ahead log in kv cannot be recovered".into());
                }
                fs::remove_file(log).map_err(|error| self.failure(&error))?;
            }
        }
        Ok(self.open_damaged(kind, "kv")?)
    }

    fn open_raft(&mut self) -> Result<Box<dyn ReadView + Send + Sync>, DataDirError> {
        let (kind, options) = (EngineKind::Raft, self.options);
        let dir = files::engine_dir(self.path, kind, options.raft_engine);
        let with = OpenWith::new(options, false);
        match DiskReader::open(kind, &dir, options, with) {
            Ok(intact) => return Ok(Box::new(intact)),
            // A crash tore a write that was never acknowledged, so nothing is lost.
            Err(OpenError::UnfinishedRaftLog(_)) => {}
            Err(error) => self.lose_logs(error.cause()),
        }
        let rest: Result<Box<dyn ReadView + Send + Sync>, OpenError> = match options.raft_engine {
            RaftEngineKind::Log => RaftLogEngine::open_until_damage(&dir)
                .map(|log| Box::new(log) as _)
                .map_err(|error| OpenError::of_raft_log(&dir, error)),
            RaftEngineKind::RocksDb => {
                let copy = self.copy_database("raftdb")?;
                self.truncate_manifest("raftdb")?;
                raft_db::truncate_at_damage(&copy, options)
                    .and_then(|()| self.open_damaged(kind, "raftdb"))
                    .map(|db| Box::new(db) as _)
            }
        };
        Ok(rest.unwrap_or_else(|error| {
            if !self.lacks_logs {
                self.lose_logs(error.cause());
            }
            Box::new(MemEngine::new(kind))
        }))
    }

    fn open_damaged(&mut self, kind: EngineKind, name: &str) -> Result<RocksEngine, OpenError> {
        let (engine, lost) =
            RocksEngine::open_damaged(kind, &self.scratch.join(name), self.options)?;
        let lines = lost
            .iter()
            .map(|table| format!("{name}/{table} is missing or corrupt"));
        self.damage.extend(lines);
        Ok(engine)
    }

    fn lose_logs(&mut self, cause: String) {
        self.damage.push(cause);
        self.lacks_logs = true;
    }

    /// Copies a database. If the database has exactly one manifest, writes the name of that
    /// manifest to the copy's `CURRENT` file.
    fn copy_database(&mut self, name: &str) -> Result<PathBuf, DataDirError> {
        let copied = self.copy_files(name, |file| !file.starts_with("LOG"))?;
        let copy = self.scratch.join(name);
        let manifests = Vec::from_iter(copied.iter().filter(|file| file.starts_with("MANIFEST-")));
        if let [manifest] = manifests[..] {
            fs::write(copy.join("CURRENT"), format!("{manifest}\n"))
                .map_err(|error| self.failure(&error))?;
        }
        Ok(copy)
    }

    /// Truncates the manifest of a copied database at its first damaged record. This reverts the
    /// copy to an earlier state.
    fn truncate_manifest(&mut self, name: &str) -> Result<(), DataDirError> {
        let copy = self.scratch.join(name);
        let current = fs::read_to_string(copy.join("CURRENT")).unwrap_or_default();
        let manifest = Path::new(current.trim_end())
            .file_name()
            .unwrap_or_default();
        // Check that `CURRENT` really names a manifest. If it named a table, the write below would
        // modify the original directory, because the copy's tables are links to the original files.
        let is_manifest = manifest
            .to_str()
            .is_some_and(|name| name.starts_with("MANIFEST-") && !is_immutable(name));
        let path = copy.join(manifest);
        let bytes = fs::read(&path).unwrap_or_default();
        let intact = wal::intact_bytes(&bytes);
        if is_manifest && intact < bytes.len() {
            fs::write(&path, &bytes[..intact]).map_err(|error| self.failure(&error))?;
            self.lose_logs(format!(
                "the manifest in {name} is corrupt at offset {intact}"
            ));
        }
        Ok(())
    }

    fn copy_snapshots(
        &mut self,
        kv: &RocksEngine,
    ) -> Result<SnapshotManager<DiskFiles>, DataDirError> {
        // A read error can be ignored here, because the caller gets the same error when it reads
        // the region states.
        let states = read_all_region_states(kv).unwrap_or_default().into_iter();
        let installing = states.filter(|state| state.state() == PeerState::Applying);
        let prefixes = Vec::from_iter(
            installing.filter_map(|state| Some(format!("rev_{}_", state.region?.id))),
        );
        self.copy_files(SNAPSHOT_DIR, |file| {
            prefixes.iter().any(|prefix| file.starts_with(prefix))
        })?;
        DiskFiles::open(&self.scratch.join(SNAPSHOT_DIR))
            .and_then(|files| SnapshotManager::open(files, u64::MAX))
            .map_err(|error| self.failure(&error))
    }

    /// Copies selected files from the subdirectory `name` to the scratch directory, and returns
    /// their names. A partly unreadable file is copied up to the read error.
    fn copy_files(
        &mut self,
        name: &str,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Result<Vec<String>, DataDirError> {
        let copy = self.scratch.join(name);
        fs::create_dir_all(&copy).map_err(|error| self.failure(&error))?;
        let entries = match self.path.join(name).canonicalize().and_then(fs::read_dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(|error| DataDirError::File {
                path: self.path.join(name),
                action: "list",
                detail: error.to_string(),
            })?,
        };
        let mut copied = Vec::new();
        for entry in entries.flatten() {
            let (from, file) = (
                entry.path(),
                entry.file_name().to_string_lossy().into_owned(),
            );
            if !from.is_file() || !is_wanted(&file) {
                continue;
            }
            let to = copy.join(&file);
            if is_immutable(&file) && name != SNAPSHOT_DIR {
                std::os::unix::fs::symlink(from, to).map_err(|error| self.failure(&error))?;
            } else {
                // Copy by hand, because `fs::copy` would also copy a read-only file mode.
                let mut to = fs::File::create_new(to).map_err(|error| self.failure(&error))?;
                match fs::File::open(from).and_then(|mut from| io::copy(&mut from, &mut to)) {
                    Err(error)
                        if matches!(
                            error.kind(),
                            ErrorKind::StorageFull | ErrorKind::QuotaExceeded
                        ) =>
                    {
                        return Err(self.failure(&error));
                    }
                    Err(error) => self.lose_logs(format!("{name}/{file} cannot be read: {error}")),
                    Ok(_) => {}
                }
            }
            copied.push(file);
        }
        Ok(copied)
    }

    fn failure(&self, error: &dyn std::fmt::Display) -> DataDirError {
        DataDirError::File {
            path: self.scratch.to_owned(),
            action: "create a scratch copy in",
            detail: error.to_string(),
        }
    }
}
