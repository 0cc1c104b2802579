//! Opens the data directories of stopped nodes for a salvage, without changing them.

use std::io::Write;
use std::path::{Path, PathBuf};

use strata_proto::stratapb::{
    ArchiveHeader, ClusterDecisions, StoreIdent, StoreIncarnation, Version1Use,
};
use strata_scheduler::find_record;
use strata_storage::{Cf, DataDirError, EngineOptions, RecordKind, SalvagedDir, keys, record};

use super::diverged::{self, Runs};
use super::{OUTDATED, Survivor, salvage};
use crate::archive::Summary;
use crate::{Error, Progress, Result, Stage};

/// The data directories to salvage, each from a different store of the same cluster. They stay
/// locked until this value is dropped, so no node can start on them.
pub struct Directories {
    opened: Vec<Directory>,
    /// A message for each directory that could not be opened.
    skipped: Vec<String>,
}

struct Directory {
    path: PathBuf,
    copy: PathBuf,
    dir: SalvagedDir,
    decisions: ClusterDecisions,
    /// Whether the record of the cluster-wide decisions is unreadable. If so, `decisions` holds
    /// empty defaults.
    lacks_decisions: bool,
}

/// Returns engine options with small memory limits. The engines of all directories are open at the
/// same time, and a large cache would not help, because every block is read only once.
fn engine_options() -> EngineOptions {
    EngineOptions {
        block_cache_bytes: 4 << 20,
        kv_memtable_bytes: 8 << 20,
        kv_memtables_bytes_max: 16 << 20,
        ..EngineOptions::default()
    }
}

/// Replaces the path of a scratch copy in a RocksDB message with the path of the original.
fn with_original(message: &str, copy: &Path, path: &Path) -> String {
    let directory = |path: &Path| path.join("").display().to_string();
    message.replace(&directory(copy), &directory(path))
}

impl Directory {
    fn new(path: &Path, copy: PathBuf, dir: SalvagedDir) -> Result<Self> {
        let key = keys::cluster_decisions();
        let decisions = record::get(&dir.kv, Cf::Raft, RecordKind::ClusterDecisions, &key);
        let lacks_decisions = decisions.is_err();
        // Use the defaults if the record of cluster-wide decisions is unreadable. The salvage then
        // infers the API v1 mode from the data.
        let decisions: ClusterDecisions = decisions.unwrap_or(None).unwrap_or_default();
        if decisions.level > strata_raftstore::KNOWN_LEVEL {
            return Err(Error::Salvage(format!(
                "{}: a newer version has written it: salvage it with that version",
                path.display()
            )));
        }
        Ok(Directory {
            path: path.to_owned(),
            copy,
            dir,
            decisions,
            lacks_decisions,
        })
    }

    /// Returns whether `other` belongs to another cluster. The cluster id alone cannot decide this,
    /// because clusters that were bootstrapped with the same flags have the same id. So this method
    /// also compares the store incarnation in `other` with the incarnation that this store has
    /// recorded for the same store id.
    fn is_foreign(&self, other: &StoreIdent) -> bool {
        let listed = self
            .decisions
            .stores
            .as_ref()
            .and_then(|list| find_record(list, other.store_id));
        let key = keys::store_incarnation(other.store_id);
        let met = record::get(&self.dir.kv, Cf::Raft, RecordKind::StoreIncarnation, &key);
        let met: Option<StoreIncarnation> = met.unwrap_or(None);
        let listed = listed
            .map(|(_, record)| record.incarnation)
            .filter(|known| *known != 0);
        let known = listed.or(met.map(|met| met.incarnation));
        self.dir.ident.cluster_id != other.cluster_id
            || known.is_some_and(|known| known != other.incarnation)
    }

    fn check_fits(&self, new: &Directory) -> Result<()> {
        let (old_ident, new_ident) = (&self.dir.ident, &new.dir.ident);
        let conflict = if self.is_foreign(new_ident) || new.is_foreign(old_ident) {
            "belong to different clusters"
        } else if old_ident.store_id == new_ident.store_id {
            "belong to the same store"
        } else {
            return Ok(());
        };
        let (old, new) = (self.path.display(), new.path.display());
        Err(Error::Salvage(format!(
            "{old} and {new} {conflict}: omit one of them"
        )))
    }
}

fn check_not_diverged(opened: &[Directory]) -> Result<()> {
    let runs = opened.iter().map(|Directory { dir, .. }| {
        let record = record::get(&*dir.raft, Cf::RaftLog, RecordKind::Runs, &keys::runs());
        Runs {
            store_id: dir.ident.store_id,
            record: record.unwrap_or(None).unwrap_or_default(),
        }
    });
    let name = |position: usize| opened[position].path.display().to_string();
    let groups = diverged::groups(&Vec::from_iter(runs)).into_iter();
    let groups =
        Vec::from_iter(groups.map(|group| Vec::from_iter(group.into_iter().map(name)).join(" ")));
    if groups.len() > 1 {
        return Err(Error::Salvage(format!(
            "the directories have diverged, because they ran in different copies of the cluster: salvage either {}",
            groups.join(", or ")
        )));
    }
    Ok(())
}

impl Directories {
    /// Locks the directories, copies them to `scratch` and checks that they belong together.
    /// `scratch` is an empty directory, which the caller removes.
    ///
    /// # Errors
    /// A directory is in use, is not a data directory, or belongs to another cluster or copy. Also fails if
    /// all directories are too damaged to be opened, or if `scratch` cannot be written.
    pub fn open(paths: &[PathBuf], scratch: &Path) -> Result<Self> {
        let (mut opened, mut skipped) = (Vec::<Directory>::new(), Vec::new());
        for (number, path) in paths.iter().enumerate() {
            let copy = scratch.join(number.to_string());
            let cause = match SalvagedDir::open(path, &copy, &engine_options()) {
                Ok(dir) => {
                    let new = Directory::new(path, copy, dir)?;
                    opened.iter().try_for_each(|old| old.check_fits(&new))?;
                    opened.push(new);
                    continue;
                }
                Err(DataDirError::Engine(error)) => with_original(&error.cause(), &copy, path),
                Err(DataDirError::EnginesLost { .. }) => "it has no store identity".into(),
                Err(error) => return Err(Error::Salvage(error.to_string())),
            };
            skipped.push(format!("{} cannot be opened ({cause})", path.display()));
        }
        if opened.is_empty() {
            return Err(Error::Salvage(format!(
                "{}: add the directories of other nodes, or restore a backup",
                skipped.join(", ")
            )));
        }
        check_not_diverged(&opened)?;
        Ok(Directories { opened, skipped })
    }

    /// Writes an archive of the directories' data, with this archive id and creation time.
    ///
    /// # Errors
    /// See [`salvage`].
    pub fn salvage(
        &self,
        (id, created_ms): (u64, u64),
        output: impl Write,
        progress: &dyn Progress,
    ) -> Result<Summary> {
        let copies = self
            .opened
            .iter()
            .map(|directory| (&*directory.copy, &*directory.path));
        let progress = WithOriginals(progress, copies.collect());
        for line in &self.skipped {
            progress.warn(&format!("{line}; {OUTDATED}"));
        }
        let mut header = ArchiveHeader {
            id,
            created_ms,
            ..ArchiveHeader::default()
        };
        let mut stores = Vec::new();
        for Directory {
            path,
            dir,
            decisions,
            ..
        } in &self.opened
        {
            let name = path.display().to_string();
            for line in &dir.damage {
                progress.warn(&format!("{name}: {line}"));
            }
            if dir.lacks_logs {
                progress.warn(&format!("{name}: its logs are incomplete; {OUTDATED}"));
            }
            stores.push(Survivor {
                name,
                store_id: dir.ident.store_id,
                kv: dir.kv.clone(),
                raft: &*dir.raft,
                snapshots: dir.snapshots.clone(),
            });
            if decisions.v1() != Version1Use::Undecided {
                header.api_v1 = decisions.v1;
            }
            let shown = strata_scheduler::client_cluster_id(decisions, &dir.ident);
            header.cluster_id = shown.unwrap_or(dir.ident.cluster_id);
        }
        if (self.opened.iter()).all(|directory| directory.lacks_decisions) {
            progress.warn("no directory has a readable list of keyspaces and users: the archive holds the data of keyspaces without their names");
        }
        let policies =
            (self.opened.iter()).filter_map(|directory| directory.decisions.access.as_ref());
        let newest = policies.max_by_key(|policy| policy.version);
        let policy = newest.cloned().unwrap_or_default();
        salvage(&stores, header, &policy, output, &progress)
    }
}

/// Forwards progress reports. In each warning, it replaces the path of a scratch copy with the path
/// of the original directory.
struct WithOriginals<'a>(&'a dyn Progress, Vec<(&'a Path, &'a Path)>);

impl Progress for WithOriginals<'_> {
    fn begin(&self, stage: Stage, total_bytes: Option<u64>) {
        self.0.begin(stage, total_bytes);
    }

    fn advance(&self, bytes: u64) {
        self.0.advance(bytes);
    }

    fn warn(&self, line: &str) {
        let replace =
            |line: String, (copy, path): &(&Path, &Path)| with_original(&line, copy, path);
        self.0.warn(&self.1.iter().fold(line.to_owned(), replace));
    }
}
