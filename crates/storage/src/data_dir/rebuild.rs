//! Sets a damaged store aside, so that a new store can take its place in the same directory.
//!
//! ```text
//! DATA/REBUILD     the stores that the directory has held, and where to find their cluster
//! DATA/damaged-N   the files of store N, as a data directory that salvage can read
//! ```
//! 1. Once the cluster has removed the store, [`begin_rebuild`] writes `REBUILD`.
//! 2. At the next startup, [`resume_rebuild`] moves the store's files, and records the move in
//!    `REBUILD`. If the node crashes before that write, the next startup repeats this step.
//! 3. The directory is now new, and the node joins the cluster.
//! 4. [`delete_damaged_copy`] is called once the cluster has rebuilt every replica.
//!
//! `REBUILD` is kept afterwards, because the node's command line may still specify the original
//! store's ID. The file has a spare copy, so that one damaged file does not prevent every later
//! start.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use strata_proto::stratapb::{RebuildRecord, StoreIdent};

use super::files::{self, DataDirLock, FORMAT_FILE, IDENT_FILE, LOCK_FILE, file_error};
use super::{DataDirError, ExpectedIdentity};
use crate::record::{self, RecordKind};
use crate::snapshot::SNAPSHOT_DIR;

const REBUILD_FILE: &str = "REBUILD";
const SPARE_FILE: &str = "REBUILD.spare";
const RECORD_BYTES_MAX: u64 = 1 << 20;
/// The files and directories that belong to one store, in the order in which they are moved.
/// `IDENT` is last: if the move is interrupted, `IDENT` is still in place, so no release of
/// StrataKV mistakes the data directory for a new one.
pub(super) const STORE_ENTRIES: [&str; 5] = ["raft", "raftdb", "kv", SNAPSHOT_DIR, IDENT_FILE];

/// The data directory of a store that cannot be opened. This value holds the directory's lock.
#[derive(Debug)]
pub struct DamagedDir {
    /// The store's identity.
    pub ident: StoreIdent,
    _lock: DataDirLock,
}

impl DamagedDir {
    /// Locks a directory, and reads its identity without opening the engines.
    ///
    /// # Errors
    /// The directory is in use, has no valid `IDENT`, or belongs to another store.
    pub fn lock(path: &Path, expected: &ExpectedIdentity) -> Result<Self, DataDirError> {
        let lock = files::lock(path)?;
        let ident = files::read_ident(path)?.ok_or_else(|| DataDirError::File {
            path: path.join(IDENT_FILE),
            action: "read",
            detail: "it is missing or corrupt".to_owned(),
        })?;
        expected.check(path, &ident)?;
        Ok(DamagedDir { ident, _lock: lock })
    }
}

/// Returns whether the store's files can be moved to a subdirectory of `path`. Returns false if an
/// engine's directory is a mount point or a symbolic link, because the new engine would then be
/// created on a different disk than the old one. Also returns false if the data directory's disk
/// has been unmounted.
#[must_use]
pub fn can_set_aside(path: &Path) -> bool {
    let Ok(dir) = fs::metadata(path.join(FORMAT_FILE)).and(fs::metadata(path)) else {
        return false;
    };
    // Check the mount table as well as device numbers, because a bind mount may have the same
    // device number as its parent.
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let is_mounted = |entry: &Path| {
        let entry = fs::canonicalize(entry).unwrap_or_default();
        let mut points = mounts.lines().filter_map(|line| line.split(' ').nth(1));
        points.any(|point| Path::new(&point.replace("\\040", " ")) == entry)
    };
    STORE_ENTRIES.iter().all(|name| {
        let entry = path.join(name);
        match fs::symlink_metadata(&entry) {
            Ok(found) => !found.is_symlink() && found.dev() == dir.dev() && !is_mounted(&entry),
            Err(error) => error.kind() == ErrorKind::NotFound,
        }
    })
}

/// Records that the cluster has removed the store `ident`, so that the next startup moves the
/// store's files aside. `addresses` lists the other nodes of the cluster. The caller must hold the
/// directory's lock.
///
/// # Errors
/// If the record cannot be read or written.
pub fn begin_rebuild(
    path: &Path,
    ident: &StoreIdent,
    addresses: Vec<String>,
) -> Result<(), DataDirError> {
    let mut store_ids = read_record(path)?.unwrap_or_default().store_ids;
    store_ids.push(ident.store_id);
    let record = RebuildRecord {
        store_ids,
        ident: Some(ident.clone()),
        addresses,
        is_set_aside: false,
    };
    write_record(path, &record)
}

/// Moves the damaged store's files aside if a rebuild has begun. Returns `None` if no rebuild has
/// ever begun in this directory.
///
/// # Errors
/// A [`DataDirError`]. The next call continues where this one failed.
pub fn resume_rebuild(path: &Path) -> Result<Option<RebuildRecord>, DataDirError> {
    if files::read_format(path)?.is_none() {
        return Ok(None);
    }
    let found = read_record(path)?;
    if found.as_ref().is_none_or(|record| record.is_set_aside) {
        return Ok(found);
    }
    let _lock = files::lock(path)?;
    // Repair `FORMAT` first if necessary, because the file is copied to the directory that receives
    // the damaged store.
    files::restore_format(path)?;
    // Read the record again: another process may have changed it before we took the lock.
    let Some(mut record) = read_record(path)? else {
        return Ok(None);
    };
    if !record.is_set_aside {
        let removed = record.ident.clone().unwrap_or_default();
        if files::read_ident(path)?.is_some_and(|own| own.incarnation != removed.incarnation) {
            return Err(unusable(path, "it belongs to another store"));
        }
        let copy = damaged_copy(path, removed.store_id);
        set_aside(path, &copy).map_err(|error| file_error(&copy, "move files into", &error))?;
        record.is_set_aside = true;
        write_record(path, &record)?;
    }
    Ok(Some(record))
}

fn set_aside(path: &Path, copy: &Path) -> io::Result<()> {
    fs::create_dir_all(copy)?;
    fs::copy(path.join(FORMAT_FILE), copy.join(FORMAT_FILE))?;
    File::open(copy.join(FORMAT_FILE))?.sync_all()?;
    File::create(copy.join(LOCK_FILE))?;
    for name in STORE_ENTRIES {
        match fs::rename(path.join(name), copy.join(name)) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    File::open(copy)?.sync_all()?;
    File::open(path)?.sync_all()
}

/// Returns whether a store has been created in the directory.
#[must_use]
pub fn has_store(path: &Path) -> bool {
    path.join(IDENT_FILE).exists()
}

/// Returns whether the directory has no trace of a store, not even of a damaged or replaced one.
#[must_use]
pub fn is_unused(path: &Path) -> bool {
    let mut names = STORE_ENTRIES.into_iter().chain([REBUILD_FILE]);
    !names.any(|name| path.join(name).exists())
}

/// Returns the directory that holds the files of a store that was set aside.
#[must_use]
pub fn damaged_copy(path: &Path, store_id: u64) -> PathBuf {
    path.join(format!("damaged-{store_id}"))
}

/// Deletes the files of a store that was set aside.
///
/// # Errors
/// If any of the files cannot be deleted.
pub fn delete_damaged_copy(path: &Path, store_id: u64) -> io::Result<()> {
    match fs::remove_dir_all(damaged_copy(path, store_id)) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn read_record(path: &Path) -> Result<Option<RebuildRecord>, DataDirError> {
    let mut outcome = Ok(None);
    for name in [REBUILD_FILE, SPARE_FILE] {
        if let Some(stored) = files::read_small(&path.join(name), RECORD_BYTES_MAX)? {
            let (key, stored) = (REBUILD_FILE.as_bytes(), Bytes::from(stored));
            match record::decode(RecordKind::StoreIdent, key, &stored) {
                Ok(record) => return Ok(Some(record)),
                Err(_) => outcome = Err(unusable(path, "it is corrupt")),
            }
        }
    }
    outcome
}

/// Writes `REBUILD` and its spare copy. The spare is written first, so that it is never older than
/// `REBUILD`.
fn write_record(path: &Path, record: &RebuildRecord) -> Result<(), DataDirError> {
    let stored = record::encode(REBUILD_FILE.as_bytes(), record);
    files::write_small(path, SPARE_FILE, &stored)?;
    files::write_small(path, REBUILD_FILE, &stored)
}

fn unusable(path: &Path, reason: &'static str) -> DataDirError {
    DataDirError::RebuildUnusable {
        path: path.join(REBUILD_FILE),
        reason,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bootstrap::ClusterSpec;
    use crate::{DataDir, DataDirReader, Engine, EngineOptions};

    fn open(path: &Path) -> Result<DataDir, DataDirError> {
        let options = EngineOptions::default();
        DataDir::open(path, &options, &ExpectedIdentity::default())
    }

    fn create_store(path: &Path, store_id: u64) -> StoreIdent {
        let spec = ClusterSpec::new(&[1, 2, 3], "token", 6, 3).unwrap();
        let ident = spec.ident(store_id, store_id + 1000);
        let mut dir = open(path).unwrap();
        assert_eq!((dir.ident(), dir.engines().kv.damage().get()), (None, None));
        dir.bootstrap(&ident, &[]).unwrap();
        ident
    }

    #[test]
    fn crash_at_any_step_of_moving_a_damaged_store_aside_loses_no_files() {
        for moved in 0..=STORE_ENTRIES.len() {
            let dir = tempfile::tempdir().unwrap();
            let (path, copy) = (dir.path(), damaged_copy(dir.path(), 3));
            let ident = create_store(path, 3);
            open(path)
                .unwrap()
                .engines()
                .kv
                .damage()
                .record("a flipped bit");
            assert_eq!(resume_rebuild(path), Ok(None));
            begin_rebuild(path, &ident, vec!["a:1".to_owned()]).unwrap();
            for name in &STORE_ENTRIES[..moved] {
                fs::create_dir_all(&copy).unwrap();
                let _ = fs::rename(path.join(name), copy.join(name));
            }
            let record = resume_rebuild(path).unwrap().unwrap();
            assert!(record.is_set_aside && !has_store(path));

            // Later startups must not move the new store aside.
            let new = create_store(path, 2);
            assert_eq!(resume_rebuild(path), Ok(Some(record)));
            let old = DataDirReader::open(&copy, &EngineOptions::default()).unwrap();
            assert_eq!(*old.ident(), ident, "after {moved} moves");
            for _ in 0..2 {
                delete_damaged_copy(path, 3).unwrap();
            }
            assert!(!copy.exists());
            assert_eq!(open(path).unwrap().ident(), Some(&new));
        }
    }

    #[test]
    fn second_rebuild_keeps_the_files_and_ids_of_both_damaged_stores() {
        let dir = tempfile::tempdir().unwrap();
        for id in [3, 2] {
            let ident = create_store(dir.path(), id);
            begin_rebuild(dir.path(), &ident, Vec::new()).unwrap();
            resume_rebuild(dir.path()).unwrap();
        }
        let record = resume_rebuild(dir.path()).unwrap().unwrap();
        assert_eq!(record.store_ids, [3, 2]);
        assert!(
            [3, 2]
                .iter()
                .all(|id| has_store(&damaged_copy(dir.path(), *id)))
        );
    }

    #[test]
    fn store_is_not_set_aside_if_it_is_running_or_was_not_removed() {
        let dir = tempfile::tempdir().unwrap();
        let (path, ident) = (dir.path(), create_store(dir.path(), 3));
        let running = open(path).unwrap();
        begin_rebuild(path, &ident, Vec::new()).unwrap();
        let refused = resume_rebuild(path);
        assert!(matches!(refused, Err(DataDirError::InUse { .. })));
        drop(running);
        let other = StoreIdent {
            incarnation: 1,
            ..ident.clone()
        };
        begin_rebuild(path, &other, Vec::new()).unwrap();
        let refused = resume_rebuild(path);
        assert!(matches!(refused, Err(DataDirError::RebuildUnusable { .. })));
        assert_eq!(open(path).unwrap().ident(), Some(&ident));
    }

    #[test]
    fn store_cannot_be_set_aside_if_an_engine_dir_is_a_symbolic_link() {
        let dir = tempfile::tempdir().unwrap();
        create_store(dir.path(), 3);
        assert!(can_set_aside(dir.path()));
        fs::rename(dir.path().join("kv"), dir.path().join("disk")).unwrap();
        std::os::unix::fs::symlink("disk", dir.path().join("kv")).unwrap();
        assert!(!can_set_aside(dir.path()));
    }
}
