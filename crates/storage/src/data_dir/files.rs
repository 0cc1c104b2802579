//! The files of a data directory that are outside its engines.
//!
//! Small files are replaced atomically: write a temporary file, sync it, rename it, and sync the
//! directory. A crash leaves either the old or the new contents.

use std::cmp::Ordering;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use nix::fcntl::{Flock, FlockArg};
use nix::sys::statvfs::{FsFlags, statvfs};
use strata_proto::stratapb::StoreIdent;

use super::DataDirError;
use crate::bootstrap::FORMAT_VERSION;
use crate::engine::EngineKind;
use crate::raft_log;
use crate::record::{self, RecordKind};
use crate::rocks::RaftEngineKind;

pub(super) const FORMAT_FILE: &str = "FORMAT";
/// A copy of `FORMAT`, which is read if `FORMAT` is missing or holds no valid version. The copy is
/// written before `FORMAT`, and future releases must keep that order. If the copy were written
/// second, a crash could leave it with an older version, which would be used if `FORMAT` were
/// damaged later.
pub(super) const SPARE_FORMAT_FILE: &str = "FORMAT.spare";
pub(super) const LOCK_FILE: &str = "LOCK";
pub(super) const IDENT_FILE: &str = "IDENT";
const ENGINE_DIRS: [&str; 3] = ["kv", "raft", "raftdb"];
/// The versions that this binary writes to `FORMAT`: 9 for the `rocksdb` Raft engine, and 10 for `log`.
/// The store's identity record contains [`FORMAT_VERSION`] regardless.
const FORMAT_VERSION_RAFT_DB: u32 = 9;
const FORMAT_VERSION_LOG: u32 = 10;
/// The word that precedes the version in `FORMAT`.
const FORMAT_WORD: &str = "strata";
/// Maximum number of bytes read from `FORMAT` and `LOCK`.
const TEXT_BYTES_MAX: u64 = 64;
/// Maximum number of bytes read from `IDENT`, enough for the IDs of about 100,000 stores.
const IDENT_BYTES_MAX: u64 = 1 << 20;
/// The mode of a new data directory.
const MODE_PRIVATE: u32 = 0o700;
/// Write permission bits for owner, group and others.
const MODE_WRITE_ANY: u32 = 0o222;

/// A lock on a data directory. It is released when this value is dropped or the process exits.
#[derive(Debug)]
pub(super) struct DataDirLock {
    _file: Flock<File>,
}

/// Returns the subdirectory of the engine `kind`. `raft` specifies which Raft engine is in use.
pub(super) fn engine_dir(path: &Path, kind: EngineKind, raft: RaftEngineKind) -> PathBuf {
    path.join(match (kind, raft) {
        (EngineKind::Kv, _) => "kv",
        (EngineKind::Raft, RaftEngineKind::Log) => "raft",
        (EngineKind::Raft, RaftEngineKind::RocksDb) => "raftdb",
    })
}

/// Reads a directory's format and returns the kind of its Raft engine. Unsupported formats are
/// refused. Returns `None` if the directory is new, which means that it does not exist, or that it
/// contains neither `FORMAT` nor engines.
pub(super) fn read_format(path: &Path) -> Result<Option<RaftEngineKind>, DataDirError> {
    if fs::metadata(path).is_ok_and(|found| !found.is_dir()) {
        let dir = path.to_owned();
        return Err(DataDirError::NotADirectory { dir });
    }
    match format_text(path)? {
        Some(text) => parse_format(path, text),
        None => check_no_engines(path).map(|()| None),
    }
}

/// Returns the contents of `FORMAT`. If that file holds no valid version but its spare copy does,
/// returns the contents of the spare copy.
fn format_text(path: &Path) -> Result<Option<String>, DataDirError> {
    let has_version = |text: &String| {
        let parsed = parse_format(path, text.clone());
        !matches!(parsed, Err(DataDirError::UnknownFormat { .. }))
    };
    let text = read_text(&path.join(FORMAT_FILE))?;
    if text.as_ref().is_some_and(has_version) {
        return Ok(text);
    }
    let spare = read_text(&path.join(SPARE_FORMAT_FILE))?;
    Ok(spare.filter(has_version).or(text))
}

fn version_in(text: &str) -> Option<u32> {
    text.strip_prefix(FORMAT_WORD)?.trim().parse().ok()
}

/// Returns whether every binary that accepts the directory's format can handle blob files.
///
/// # Errors
/// The format cannot be read.
pub fn allows_blobs(path: &Path) -> Result<bool, DataDirError> {
    Ok(format_text(path)?.and_then(|text| version_in(&text)) >= Some(FORMAT_VERSION_RAFT_DB))
}

fn parse_format(path: &Path, text: String) -> Result<Option<RaftEngineKind>, DataDirError> {
    match version_in(&text) {
        // The earlier versions have the same layout. Each kept older binaries from a directory that
        // could hold commands or column families that they did not know.
        Some(FORMAT_VERSION | 4 | 8 | FORMAT_VERSION_LOG) => Ok(Some(RaftEngineKind::Log)),
        Some(3 | 7 | FORMAT_VERSION_RAFT_DB) => Ok(Some(RaftEngineKind::RocksDb)),
        Some(found) if found > FORMAT_VERSION_LOG => Err(DataDirError::NewerFormat {
            dir: path.to_owned(),
            found,
            known: FORMAT_VERSION_LOG,
        }),
        Some(found) if (1..FORMAT_VERSION).contains(&found) => {
            check_version(path, found).map(|()| None)
        }
        _ => Err(DataDirError::UnknownFormat {
            dir: path.to_owned(),
            found: text,
        }),
    }
}

/// Checks that this binary supports `found`, the format version in a store's identity.
pub(super) fn check_version(path: &Path, found: u32) -> Result<(), DataDirError> {
    let (dir, known) = (path.to_owned(), FORMAT_VERSION);
    match found.cmp(&known) {
        Ordering::Equal => Ok(()),
        Ordering::Greater => Err(DataDirError::NewerFormat { dir, found, known }),
        Ordering::Less => Err(DataDirError::OlderFormat { dir, found, known }),
    }
}

/// Returns whether `dir` holds no more than a new file system does, apart from the names `ignored`.
fn is_empty(dir: &Path, ignored: &[&str]) -> bool {
    let is_ignored = |entry: fs::DirEntry| {
        ignored
            .iter()
            .chain(&["lost+found"])
            .any(|name| entry.file_name() == *name)
    };
    fs::read_dir(dir).is_ok_and(|mut entries| entries.all(|entry| entry.is_ok_and(is_ignored)))
}

fn check_no_engines(path: &Path) -> Result<(), DataDirError> {
    for name in ENGINE_DIRS.into_iter().chain([IDENT_FILE]) {
        // An empty disk may be mounted for an engine.
        if path.join(name).exists() && !is_empty(&path.join(name), &[]) {
            return Err(DataDirError::FormatMissing {
                dir: path.to_owned(),
                name: name.to_owned(),
            });
        }
    }
    Ok(())
}

/// Returns whether a Raft engine was created in `dir`. The first startup may be killed after
/// writing `FORMAT` but before creating the engines.
pub(super) fn has_raft_engine(dir: &Path, kind: RaftEngineKind) -> bool {
    match kind {
        // If the directory cannot be listed, assume that the engine exists. Opening it then reports
        // the error.
        RaftEngineKind::Log => raft_log::has_files(dir).unwrap_or(true),
        RaftEngineKind::RocksDb => dir.join("CURRENT").exists(),
    }
}

/// Writes `FORMAT` with the current version for Raft engine `raft`. In a new directory, the file is
/// written before the engines are created. In an existing directory, passing a different `raft`
/// switches the directory to that Raft engine.
pub(super) fn write_format(path: &Path, raft: RaftEngineKind) -> Result<(), DataDirError> {
    let version = match raft {
        RaftEngineKind::Log => FORMAT_VERSION_LOG,
        RaftEngineKind::RocksDb => FORMAT_VERSION_RAFT_DB,
    };
    let text = format!("{FORMAT_WORD} {version}\n");
    write_if_different(path, SPARE_FORMAT_FILE, &text)?;
    write_small(path, FORMAT_FILE, text.as_bytes())
}

/// If `FORMAT` is damaged, restores it from its spare copy. Otherwise updates the spare copy from
/// `FORMAT`. The update is needed because an earlier release may have used the directory, and left
/// the spare copy missing or outdated.
pub(super) fn restore_format(path: &Path) -> Result<(), DataDirError> {
    if let Some(text) = format_text(path)? {
        write_if_different(path, SPARE_FORMAT_FILE, &text)?;
        write_if_different(path, FORMAT_FILE, &text)?;
    }
    Ok(())
}

fn write_if_different(dir: &Path, name: &str, text: &str) -> Result<(), DataDirError> {
    match read_text(&dir.join(name)) {
        Ok(Some(found)) if found == text => Ok(()),
        _ => write_small(dir, name, text.as_bytes()),
    }
}

/// Removes the files of an inactive Raft engine. Its directory may remain, because it may be a
/// mount point or a symbolic link.
pub(super) fn remove_engine(dir: &Path) -> Result<(), DataDirError> {
    let remove = || -> io::Result<()> {
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            // Engines have no subdirectories.
            if !entry.file_type()?.is_dir() {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    };
    match remove() {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(file_error(
            dir,
            "remove the files of a previous Raft engine",
            &error,
        )),
        _ => {
            let _ = fs::remove_dir(dir);
            Ok(())
        }
    }
}

/// Reads the identity in `IDENT`. Returns `None` if the file is missing or corrupt, since the
/// engines hold the authoritative copy.
pub(super) fn read_ident(path: &Path) -> Result<Option<StoreIdent>, DataDirError> {
    let stored = read_small(&path.join(IDENT_FILE), IDENT_BYTES_MAX)?;
    let key = IDENT_FILE.as_bytes();
    Ok(stored
        .and_then(|stored| record::decode(RecordKind::StoreIdent, key, &Bytes::from(stored)).ok()))
}

/// Writes a copy of the identity to `IDENT`.
pub(super) fn write_ident(path: &Path, ident: &StoreIdent) -> Result<(), DataDirError> {
    let stored = record::encode(IDENT_FILE.as_bytes(), ident);
    write_small(path, IDENT_FILE, &stored)
}

/// Creates the directory if necessary. If the directory is empty, makes it accessible only to its
/// owner. Returns an error if the directory is not writable.
pub(super) fn prepare(path: &Path) -> Result<(), DataDirError> {
    let existing = path.ancestors().find(|part| part.exists());
    let mut parts = vec![existing.unwrap_or(Path::new(".")).to_owned()];
    if path.exists() {
        let engines = ENGINE_DIRS.map(|name| path.join(name));
        parts.extend(engines.into_iter().filter(|dir| dir.exists()));
    }
    for part in parts {
        check_writable(&part)?;
    }
    create_dir_durably(path).map_err(|error| file_error(path, "create the directory", &error))?;
    // Restrict the mode only if the directory is empty, because a non-empty directory may be
    // shared. Ignore errors, because the directory may be a mounted volume that belongs to another
    // user.
    if is_empty(path, &ENGINE_DIRS) {
        let _ = fs::set_permissions(path, fs::Permissions::from_mode(MODE_PRIVATE));
    }
    Ok(())
}

/// Creates a directory and its missing parents, and syncs the parent of each new directory.
/// Otherwise a power cut could lose a directory even though its contents were synced.
fn create_dir_durably(path: &Path) -> io::Result<()> {
    let new: Vec<_> = path.ancestors().take_while(|part| !part.exists()).collect();
    for part in new.into_iter().rev().filter(|part| *part != Path::new("")) {
        match fs::create_dir(part) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        sync_parent(part)?;
    }
    Ok(())
}

fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|parent| *parent != Path::new(""));
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
}

/// Syncs the data directory and, if `is_new`, also its parent, so that their directory entries are
/// durable. Call this after opening the engines. The sync is needed even if the entries already
/// existed, because the process that created them may have been killed before it synced them.
pub(super) fn sync_entries(path: &Path, is_new: bool) -> Result<(), DataDirError> {
    let synced = File::open(path).and_then(|dir| dir.sync_all());
    let synced = synced.and_then(|()| if is_new { sync_parent(path) } else { Ok(()) });
    synced.map_err(|error| file_error(path, "sync", &error))
}

fn check_writable(dir: &Path) -> Result<(), DataDirError> {
    let found = fs::metadata(dir).map_err(|error| file_error(dir, "inspect", &error))?;
    // If `statvfs` fails, assume that the file system is writable. If the assumption is wrong,
    // opening the lock file fails later.
    let read_only = statvfs(dir).is_ok_and(|fs| fs.flags().contains(FsFlags::ST_RDONLY));
    match forbids_writing(found.permissions().mode(), read_only) {
        None => Ok(()),
        Some(reason) => Err(DataDirError::ReadOnly {
            dir: dir.to_owned(),
            reason: reason.to_owned(),
        }),
    }
}

/// Returns the reason, if any, why a directory with this mode and mount flag must not be written. A
/// directory without any write permission is meant to stay unchanged. It is therefore refused even
/// for root, although the operating system would allow root to write.
pub(super) fn forbids_writing(mode: u32, read_only_mount: bool) -> Option<&'static str> {
    if read_only_mount {
        Some("the file system is mounted read-only")
    } else if mode & MODE_WRITE_ANY == 0 {
        Some("its mode has no write permission")
    } else {
        None
    }
}

/// Locks the directory for this process.
pub(super) fn lock(path: &Path) -> Result<DataDirLock, DataDirError> {
    let name = path.join(LOCK_FILE);
    let file = check_is_file(&name)
        .and_then(|()| {
            OpenOptions::new()
                .read(true)
                .write(true)
                .create(true)
                .truncate(false)
                .open(&name)
        })
        .map_err(|error| file_error(&name, "open", &error))?;
    match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
        Ok(mut locked) => {
            // Record the process ID. Errors are ignored, because the ID only serves to improve the
            // error message when another process finds the directory in use.
            let _ = locked.set_len(0);
            let _ = write!(&mut *locked, "{}", std::process::id());
            Ok(DataDirLock { _file: locked })
        }
        Err((_, nix::errno::Errno::EWOULDBLOCK)) => Err(in_use(path)),
        Err((_, errno)) => Err(file_error(&name, "lock", &errno.into())),
    }
}

/// Takes a shared lock, which allows other readers but excludes a running node. Writes nothing, not
/// even the process ID.
pub(super) fn lock_shared(path: &Path) -> Result<DataDirLock, DataDirError> {
    let name = path.join(LOCK_FILE);
    // Do not use `file_error`. Its message advises making the directory writable, but a shared lock
    // needs no write access.
    let cannot = |action, error: io::Error| DataDirError::File {
        path: name.clone(),
        action,
        detail: error.to_string(),
    };
    let file = check_is_file(&name)
        .and_then(|()| File::open(&name))
        .map_err(|error| cannot("open", error))?;
    match Flock::lock(file, FlockArg::LockSharedNonblock) {
        Ok(locked) => Ok(DataDirLock { _file: locked }),
        Err((_, nix::errno::Errno::EWOULDBLOCK)) => Err(in_use(path)),
        Err((_, errno)) => Err(cannot("lock", errno.into())),
    }
}

/// Returns an `InUse` error with the process ID from the lock file, if there is one.
fn in_use(path: &Path) -> DataDirError {
    let text = read_text(&path.join(LOCK_FILE)).ok().flatten();
    DataDirError::InUse {
        dir: path.to_owned(),
        process_id: text.and_then(|text| text.trim().parse().ok()),
    }
}

/// Reads the beginning of a text file. Returns `None` if the file does not exist.
fn read_text(file: &Path) -> Result<Option<String>, DataDirError> {
    let bytes = read_small(file, TEXT_BYTES_MAX)?;
    Ok(bytes.map(String::from_utf8_lossy_owned))
}

/// Refuses a path that is not a regular file, because opening a pipe would block until its other
/// end is opened.
fn check_is_file(path: &Path) -> io::Result<()> {
    match fs::metadata(path) {
        Ok(found) if !found.is_file() => Err(io::Error::other("it is not a regular file")),
        _ => Ok(()),
    }
}

/// Reads at most `bytes_max` bytes of a file. Returns `None` if the file does not exist.
pub(super) fn read_small(file: &Path, bytes_max: u64) -> Result<Option<Vec<u8>>, DataDirError> {
    let mut bytes = Vec::new();
    let read = check_is_file(file)
        .and_then(|()| File::open(file)?.take(bytes_max).read_to_end(&mut bytes));
    match read {
        Ok(_) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(file_error(file, "read", &error)),
    }
}

pub(super) fn write_small(dir: &Path, name: &str, bytes: &[u8]) -> Result<(), DataDirError> {
    let file = dir.join(name);
    let temporary = dir.join(format!("{name}.tmp"));
    let write = || {
        check_is_file(&temporary)?;
        let mut opened = File::create(&temporary)?;
        opened.write_all(bytes)?;
        opened.sync_all()?;
        fs::rename(&temporary, &file)?;
        File::open(dir)?.sync_all()
    };
    write().map_err(|error: io::Error| {
        // If a directory occupies the destination path, report that path in the error. Otherwise
        // report the temporary file.
        let at = if file.is_dir() { &file } else { &temporary };
        file_error(at, "write", &error)
    })
}

/// Converts an I/O error. Denied writes become `ReadOnly`. A full disk has its own variant, because
/// freeing space fixes it.
pub(super) fn file_error(path: &Path, action: &'static str, error: &io::Error) -> DataDirError {
    match error.kind() {
        io::ErrorKind::ReadOnlyFilesystem | io::ErrorKind::PermissionDenied => {
            DataDirError::ReadOnly {
                dir: path.to_owned(),
                reason: error.to_string(),
            }
        }
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => DataDirError::DiskFull {
            path: path.to_owned(),
            action,
            detail: error.to_string(),
        },
        _ => DataDirError::File {
            path: path.to_owned(),
            action,
            detail: error.to_string(),
        },
    }
}
