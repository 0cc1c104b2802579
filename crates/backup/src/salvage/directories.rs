//! Opens the data directories of stopped nodes for a salvage, without changing them.

use std::io::Write;
use std::path::{Path, PathBuf};

use strata_proto::stratapb::{
    ArchiveHeader, ClusterDecisions, StoreIdent, StoreIncarnation, Version1Use,
};
use strata_scheduler::find_record;
use strata_storage::{Cf, EngineOptions, FolderReader, RecordKind, keys, record};

use super::{Survivor, salvage};
use crate::archive::Summary;
use crate::{Error, Progress, Result};

/// The directories of distinct stores of one cluster. No node can start on them while this exists.
pub struct Directories(Vec<Directory>);

struct Directory {
    path: PathBuf,
    reader: FolderReader,
    decisions: ClusterDecisions,
}

/// Every block is read once, and the engines of all directories are open at the same time.
fn engine_options() -> EngineOptions {
    EngineOptions {
        block_cache_bytes: 4 << 20,
        kv_memtable_bytes: 8 << 20,
        kv_memtables_bytes_max: 16 << 20,
        ..EngineOptions::default()
    }
}

fn failure(path: &Path, error: impl std::fmt::Display) -> Error {
    Error::Salvage(format!("{}: {error}", path.display()))
}

impl Directory {
    fn open(path: &Path) -> Result<Self> {
        let reader = FolderReader::open(path, &engine_options())
            .map_err(|error| Error::Salvage(error.to_string()))?;
        let key = keys::cluster_decisions();
        let decisions = record::get(
            &reader.engines().kv,
            Cf::Raft,
            RecordKind::ClusterDecisions,
            &key,
        );
        let decisions: ClusterDecisions = decisions
            .map_err(|error| failure(path, error))?
            .unwrap_or_default();
        if decisions.level > strata_raftstore::KNOWN_LEVEL {
            return Err(failure(
                path,
                "a newer version has written it: salvage it with that version",
            ));
        }
        Ok(Directory {
            path: path.to_owned(),
            reader,
            decisions,
        })
    }

    /// Clusters that were bootstrapped with the same flags have the same id, but stores also record the random
    /// incarnations of each other's directories.
    fn is_foreign(&self, other: &StoreIdent) -> Result<bool> {
        let listed = self
            .decisions
            .stores
            .as_ref()
            .and_then(|list| find_record(list, other.store_id));
        let key = keys::store_incarnation(other.store_id);
        let met = record::get(
            &self.reader.engines().kv,
            Cf::Raft,
            RecordKind::StoreIncarnation,
            &key,
        );
        let met: Option<StoreIncarnation> = met.map_err(|error| failure(&self.path, error))?;
        let listed = listed
            .map(|(_, record)| record.incarnation)
            .filter(|known| *known != 0);
        let known = listed.or(met.map(|met| met.incarnation));
        Ok(self.reader.ident().cluster_id != other.cluster_id
            || known.is_some_and(|known| known != other.incarnation))
    }
}

impl Directories {
    /// Locks the directories and checks that they belong together.
    ///
    /// # Errors
    /// One of them is in use, is no data directory, or belongs to another cluster.
    pub fn open(paths: &[PathBuf]) -> Result<Self> {
        let mut all: Vec<Directory> = Vec::new();
        for path in paths {
            let new = Directory::open(path)?;
            for old in &all {
                let (old_ident, new_ident) = (old.reader.ident(), new.reader.ident());
                let conflict = if old.is_foreign(new_ident)? || new.is_foreign(old_ident)? {
                    "belong to different clusters"
                } else if old_ident.store_id == new_ident.store_id {
                    "belong to the same store"
                } else {
                    continue;
                };
                let (old, new) = (old.path.display(), path.display());
                return Err(Error::Salvage(format!(
                    "{old} and {new} {conflict}: omit one of them"
                )));
            }
            all.push(new);
        }
        Ok(Directories(all))
    }

    /// Writes an archive with this id and time. `scratch` is an empty directory, which the caller removes.
    ///
    /// # Errors
    /// As [`salvage`], and if the scratch directory cannot be written.
    pub fn salvage(
        &self,
        (id, created_ms): (u64, u64),
        scratch: &Path,
        output: impl Write,
        progress: &dyn Progress,
    ) -> Result<Summary> {
        let mut header = ArchiveHeader {
            id,
            created_ms,
            ..ArchiveHeader::default()
        };
        let mut stores = Vec::new();
        for Directory {
            path,
            reader,
            decisions,
        } in &self.0
        {
            let store_id = reader.ident().store_id;
            let copy = reader.scratch_copy(&scratch.join(store_id.to_string()), &engine_options());
            let (kv, snapshots) = copy.map_err(|error| failure(path, error))?;
            stores.push(Survivor {
                store_id,
                kv,
                raft: &reader.engines().raft,
                snapshots,
            });
            header.cluster_id = reader.ident().cluster_id;
            if decisions.v1() != Version1Use::Undecided {
                header.api_v1 = decisions.v1;
            }
            let shown = strata_scheduler::client_cluster_id(decisions, header.cluster_id);
            header.cluster_id = shown.unwrap_or(header.cluster_id);
        }
        salvage(&stores, header, output, progress)
    }
}
