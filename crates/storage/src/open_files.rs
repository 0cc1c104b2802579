//! Detects that a file which an engine is writing has been removed, replaced or truncated (rule
//! `lost-file-stops-the-store`).
//!
//! Writes and syncs to such a file still succeed, but the next process cannot read them. The engines
//! also delete files themselves, so each check first inspects a file, and only then asks the engine
//! whether it still needs it. An obsolete file is never needed again, so this order cannot raise a
//! false alarm. An I/O error proves nothing, and is ignored.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use crate::disk::DiskEngine;
use crate::engine::EngineError;
use crate::file_identity::{Tail, is_displaced};
use crate::rocks::RocksEngine;
use crate::wal;

/// What an engine has lost.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LostFile {
    /// A log or manifest.
    #[error("{} was removed, replaced or truncated while the node was running", .0.display())]
    File(PathBuf),
    /// The engine's directory. Its path may now hold other data, so nothing may be written there.
    #[error("the directory {} was removed, replaced or unmounted while the node was running", .0.display())]
    Dir(PathBuf),
}

/// Watches the files that one engine is writing.
pub struct OpenFiles {
    engine: DiskEngine,
    path: PathBuf,
    dir: File,
    /// RocksDB's manifest and write-ahead logs. Its API does not expose its own descriptors.
    files: BTreeMap<PathBuf, AppendOnly>,
}

impl OpenFiles {
    /// Starts watching an engine.
    ///
    /// # Errors
    /// If its directory cannot be opened.
    pub fn watch(engine: DiskEngine) -> io::Result<Self> {
        let path = match &engine {
            DiskEngine::Kv(kv) => kv.inner.db.path(),
            DiskEngine::RaftDb(raft) => raft.db.inner.db.path(),
            DiskEngine::Raft(log) => log.dir(),
        };
        let mut watched = OpenFiles {
            dir: File::open(path)?,
            path: path.to_owned(),
            engine,
            files: BTreeMap::new(),
        };
        watched.check();
        Ok(watched)
    }

    /// Returns a lost file, if there is one. Blocks on the disk.
    pub fn check(&mut self) -> Option<LostFile> {
        let file = match self.engine.clone() {
            DiskEngine::Kv(kv) => self.check_database(&kv),
            DiskEngine::RaftDb(raft) => self.check_database(&raft.db),
            DiskEngine::Raft(log) => log.lost_file(),
        };
        if is_displaced(&self.dir, &self.path) {
            return Some(LostFile::Dir(self.path.clone()));
        }
        file.map(LostFile::File)
    }

    fn check_database(&mut self, db: &RocksEngine) -> Option<PathBuf> {
        let oldest_before = db.oldest_needed_log();
        let logs = match oldest_before {
            Some(_) => wal::log_files(&self.path).ok()?,
            None => Vec::new(),
        };
        let newest_log = logs.last().and_then(|path| number_of(path));
        for path in logs.into_iter().chain(self.current_manifest()) {
            if !self.files.contains_key(&path)
                && let Ok(file) = AppendOnly::open(&path)
            {
                self.files.insert(path, file);
            }
        }
        let mut changed = Vec::new();
        for (path, file) in &mut self.files {
            if is_displaced(&file.file, path) || file.is_overwritten() {
                changed.push(path.clone());
            }
        }

        let oldest_log = db.oldest_needed_log();
        let manifest = match fs::read_to_string(self.path.join("CURRENT")) {
            Ok(name) => number_of(Path::new(name.trim_end())),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(_) => return None,
        };
        self.files
            .retain(|path, _| number_of(path) >= if is_log(path) { oldest_log } else { manifest });
        let lost = changed
            .into_iter()
            .find(|path| self.files.contains_key(path));
        // A log may have been both created and removed since the last check.
        let has_no_log = oldest_log == oldest_before && newest_log < oldest_log;
        lost.or_else(|| has_no_log.then(|| self.path.join("*.log")))
    }

    fn current_manifest(&self) -> Option<PathBuf> {
        let current = fs::read_to_string(self.path.join("CURRENT")).ok()?;
        let number = number_of(Path::new(current.trim_end()))?;
        Some(self.path.join(format!("MANIFEST-{number:06}")))
    }

    fn displaced_manifest(&self) -> Option<(&PathBuf, &AppendOnly)> {
        let mut files = self.files.iter();
        files.find(|(path, file)| !is_log(path) && is_displaced(&file.file, path))
    }

    /// Writes the engine's memtables to SST files, after which it needs no earlier write-ahead log.
    /// The `log` Raft engine has none.
    ///
    /// # Errors
    /// If the flush fails.
    pub fn flush(&self) -> Result<(), EngineError> {
        let Some(db) = self.engine.rocks() else {
            return Ok(());
        };
        if self.displaced_manifest().is_some() {
            // A compaction may end after `restore_manifest`, whose copy still lists its inputs.
            let _ = db.inner.db.disable_file_deletions();
        }
        db.flush_paced(|| false)
    }

    /// Copies a removed or replaced manifest back to its path, because not even salvage can read
    /// the tables without it. Call this after [`OpenFiles::flush`], once the store has stopped.
    ///
    /// # Errors
    /// If the copy cannot be written.
    pub fn restore_manifest(&self) -> io::Result<()> {
        let Some((path, manifest)) = self.displaced_manifest() else {
            return Ok(());
        };
        let temporary = self.path.join("manifest.tmp");
        let mut copy = File::create(&temporary)?;
        io::copy(&mut &manifest.file, &mut copy)?;
        copy.sync_all()?;
        fs::rename(temporary, path)?;
        self.dir.sync_all()
    }
}

fn is_log(path: &Path) -> bool {
    path.extension().is_some()
}

/// Returns the number in the name of a write-ahead log or manifest.
fn number_of(path: &Path) -> Option<u64> {
    let stem = path.file_stem()?.to_str()?;
    stem.trim_start_matches("MANIFEST-").parse().ok()
}

/// A file whose bytes never change once they are written.
struct AppendOnly {
    file: File,
    tail: Tail,
}

impl AppendOnly {
    fn open(path: &Path) -> io::Result<Self> {
        Ok(AppendOnly {
            file: File::open(path)?,
            tail: Tail::default(),
        })
    }

    fn is_overwritten(&mut self) -> bool {
        let end = self.file.metadata().map_or(0, |metadata| metadata.len());
        self.tail.is_overwritten(&self.file, end)
    }
}

#[cfg(test)]
mod tests;
