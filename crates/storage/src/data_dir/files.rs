//! The files of a data folder beside its engines.
//!
//! Small files are written whole: a temporary file, its sync, a rename, the folder's
//! sync. A crash leaves the old one or the new one.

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

const FORMAT_FILE: &str = "FORMAT";
pub(super) const LOCK_FILE: &str = "LOCK";
const IDENT_FILE: &str = "IDENT";
/// The version in `FORMAT` where the raft engine is a RocksDB. All else is as in
/// [`FORMAT_VERSION`], which the identities name in either case.
const FORMAT_VERSION_RAFT_DB: u32 = FORMAT_VERSION + 1;
/// The version in `FORMAT` where the raft engine is as in [`FORMAT_VERSION`], and may hold commands that
/// the first release does not know: it would refuse them when it applies the log, and go on.
const FORMAT_VERSION_LATER_COMMANDS: u32 = FORMAT_VERSION + 2;
/// The versions in `FORMAT` from cluster level 4 on, for a raft engine in RocksDB and for one with a log of its own.
/// The kv engine may then have column families that earlier versions cannot open.
const FORMAT_VERSION_TRANSACTIONS: u32 = 7;
const FORMAT_VERSION_TRANSACTIONS_LOG: u32 = 8;
/// The first cluster level with transactions, and so with these formats.
pub const TRANSACTION_LEVEL: u64 = 4;
/// Word in front of the version in `FORMAT`.
const FORMAT_WORD: &str = "strata";
/// Longest `FORMAT` and `LOCK` that are read.
const TEXT_BYTES_MAX: u64 = 64;
/// Longest `IDENT` that is read: the ids of some 100,000 stores.
const IDENT_BYTES_MAX: u64 = 1 << 20;
/// The mode of a new data directory.
const MODE_PRIVATE: u32 = 0o700;
/// Write permission of owner, group and others.
const MODE_WRITE_ANY: u32 = 0o222;

/// Holds a folder for this process; the lock ends with the value, or with the process.
#[derive(Debug)]
pub(super) struct DataDirLock {
    _file: Flock<File>,
}

/// Where an engine lives, in a folder with a raft engine of the kind `raft`.
pub(super) fn engine_dir(path: &Path, kind: EngineKind, raft: RaftEngineKind) -> PathBuf {
    path.join(match (kind, raft) {
        (EngineKind::Kv, _) => "kv",
        (EngineKind::Raft, RaftEngineKind::Log) => "raft",
        (EngineKind::Raft, RaftEngineKind::RocksDb) => "raftdb",
    })
}

/// Reads the format of a folder, which tells the kind of its raft engine, and refuses what this
/// version does not know. A folder that does not exist, or has neither `FORMAT` nor engines, is
/// new: `None`.
pub(super) fn read_format(path: &Path) -> Result<Option<RaftEngineKind>, DataDirError> {
    if fs::metadata(path).is_ok_and(|found| !found.is_dir()) {
        let dir = path.to_owned();
        return Err(DataDirError::NotADirectory { dir });
    }
    let Some(text) = read_text(&path.join(FORMAT_FILE))? else {
        return check_no_engines(path).map(|()| None);
    };
    let version = text
        .trim_end()
        .strip_prefix(FORMAT_WORD)
        .and_then(|rest| rest.trim().parse().ok());
    match version {
        Some(FORMAT_VERSION | FORMAT_VERSION_LATER_COMMANDS | FORMAT_VERSION_TRANSACTIONS_LOG) => {
            Ok(Some(RaftEngineKind::Log))
        }
        Some(FORMAT_VERSION_RAFT_DB | FORMAT_VERSION_TRANSACTIONS) => {
            Ok(Some(RaftEngineKind::RocksDb))
        }
        Some(found) if found > FORMAT_VERSION_TRANSACTIONS_LOG => Err(DataDirError::NewerFormat {
            dir: path.to_owned(),
            found,
            known: FORMAT_VERSION_TRANSACTIONS_LOG,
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

/// Refuses an identity that another version of the program made.
pub(super) fn check_version(path: &Path, found: u32) -> Result<(), DataDirError> {
    let (dir, known) = (path.to_owned(), FORMAT_VERSION);
    match found.cmp(&known) {
        Ordering::Equal => Ok(()),
        Ordering::Greater => Err(DataDirError::NewerFormat { dir, found, known }),
        Ordering::Less => Err(DataDirError::OlderFormat { dir, found, known }),
    }
}

fn check_no_engines(path: &Path) -> Result<(), DataDirError> {
    for name in ["kv", "raft", "raftdb", IDENT_FILE] {
        if path.join(name).exists() {
            return Err(DataDirError::FormatMissing {
                dir: path.to_owned(),
                name: name.to_owned(),
            });
        }
    }
    Ok(())
}

/// True if a raft engine was made in `dir`. A first start may be killed between the folder's
/// format and its engines.
pub(super) fn has_raft_engine(dir: &Path, kind: RaftEngineKind) -> bool {
    match kind {
        // A folder that cannot be listed is refused when it is opened.
        RaftEngineKind::Log => raft_log::has_files(dir).unwrap_or(true),
        RaftEngineKind::RocksDb => dir.join("CURRENT").exists(),
    }
}

/// Writes the format of a folder whose raft engine is of this kind: in a new folder before any other file,
/// in another as the step that changes its engine. `level`: the cluster's, which earlier versions may not know.
pub(super) fn write_format(
    path: &Path,
    raft: RaftEngineKind,
    level: u64,
) -> Result<(), DataDirError> {
    let version = match (raft, level) {
        (RaftEngineKind::Log, TRANSACTION_LEVEL..) => FORMAT_VERSION_TRANSACTIONS_LOG,
        (RaftEngineKind::RocksDb, TRANSACTION_LEVEL..) => FORMAT_VERSION_TRANSACTIONS,
        (RaftEngineKind::Log, 0) => FORMAT_VERSION,
        (RaftEngineKind::Log, _) => FORMAT_VERSION_LATER_COMMANDS,
        // The first release does not know this engine.
        (RaftEngineKind::RocksDb, _) => FORMAT_VERSION_RAFT_DB,
    };
    let text = format!("{FORMAT_WORD} {version}\n");
    write_small(path, FORMAT_FILE, text.as_bytes())
}

/// Removes a raft engine that does not count. Its folder may stay: it may be the root of another
/// disk, or a link.
pub(super) fn remove_engine(dir: &Path) -> Result<(), DataDirError> {
    let remove = || -> io::Result<()> {
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            // An engine has no folders within its own.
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

/// The noted identity; `None` if there is none or it is damaged, as the engines hold it.
pub(super) fn read_ident(path: &Path) -> Result<Option<StoreIdent>, DataDirError> {
    let stored = read_small(&path.join(IDENT_FILE), IDENT_BYTES_MAX)?;
    let key = IDENT_FILE.as_bytes();
    Ok(stored
        .and_then(|stored| record::decode(RecordKind::StoreIdent, key, &Bytes::from(stored)).ok()))
}

/// Notes the identity.
pub(super) fn write_ident(path: &Path, ident: &StoreIdent) -> Result<(), DataDirError> {
    let stored = record::encode(IDENT_FILE.as_bytes(), ident);
    write_small(path, IDENT_FILE, &stored)
}

/// Creates the directory if there is none, makes an empty one private, and refuses one that cannot be written.
pub(super) fn prepare(path: &Path) -> Result<(), DataDirError> {
    let existing = path.ancestors().find(|part| part.exists());
    let mut parts = vec![existing.unwrap_or(Path::new(".")).to_owned()];
    if path.exists() {
        let engines = ["kv", "raft", "raftdb"].map(|name| path.join(name));
        parts.extend(engines.into_iter().filter(|dir| dir.exists()));
    }
    for part in parts {
        check_writable(&part)?;
    }
    make_durably(path).map_err(|error| file_error(path, "create the directory", &error))?;
    // One with other files is not the node's alone. A mounted volume may belong to another user, who chooses its mode.
    if fs::read_dir(path).is_ok_and(|mut entries| {
        entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found"))
    }) {
        let _ = fs::set_permissions(path, fs::Permissions::from_mode(MODE_PRIVATE));
    }
    Ok(())
}

/// Makes a folder and the parents it lacks, and syncs each new entry: a power cut must
/// not take away a folder whose contents were synced.
fn make_durably(path: &Path) -> io::Result<()> {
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

/// Syncs the entries of a folder whose engines are open, and of a new one (`is_new`) its own
/// entry. The process that made them may have been killed before it came to that, and this
/// one would take them for durable.
pub(super) fn sync_entries(path: &Path, is_new: bool) -> Result<(), DataDirError> {
    let synced = File::open(path).and_then(|dir| dir.sync_all());
    let synced = synced.and_then(|()| if is_new { sync_parent(path) } else { Ok(()) });
    synced.map_err(|error| file_error(path, "sync", &error))
}

fn check_writable(dir: &Path) -> Result<(), DataDirError> {
    let found = fs::metadata(dir).map_err(|error| file_error(dir, "inspect", &error))?;
    // A file system that does not tell counts as writable; the lock file will show.
    let read_only = statvfs(dir).is_ok_and(|fs| fs.flags().contains(FsFlags::ST_RDONLY));
    match forbids_writing(found.permissions().mode(), read_only) {
        None => Ok(()),
        Some(reason) => Err(DataDirError::ReadOnly {
            dir: dir.to_owned(),
            reason: reason.to_owned(),
        }),
    }
}

/// Why a folder of this mode, on a file system of this kind, is not written. The mode counts for
/// the superuser, too, although the system would let root write: a folder without any write
/// permission was meant to stay as it is.
pub(super) fn forbids_writing(mode: u32, read_only_mount: bool) -> Option<&'static str> {
    if read_only_mount {
        Some("the file system is mounted read-only")
    } else if mode & MODE_WRITE_ANY == 0 {
        Some("its mode has no write permission")
    } else {
        None
    }
}

/// Locks the folder for this process.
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
            // For the message that another process will print; nothing depends on it.
            let _ = locked.set_len(0);
            let _ = write!(&mut *locked, "{}", std::process::id());
            Ok(DataDirLock { _file: locked })
        }
        Err((_, nix::errno::Errno::EWOULDBLOCK)) => Err(in_use(path)),
        Err((_, errno)) => Err(file_error(&name, "lock", &errno.into())),
    }
}

/// Locks a folder that is only read: beside other readers, not beside a node. Writes
/// nothing, not even the process id.
pub(super) fn lock_shared(path: &Path) -> Result<DataDirLock, DataDirError> {
    let name = path.join(LOCK_FILE);
    // Not `file_error`, which asks for a folder that can be written.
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

/// Names the process that holds the lock, as far as the lock file tells.
fn in_use(path: &Path) -> DataDirError {
    let text = read_text(&path.join(LOCK_FILE)).ok().flatten();
    DataDirError::InUse {
        dir: path.to_owned(),
        process_id: text.and_then(|text| text.trim().parse().ok()),
    }
}

/// The beginning of a text file; `None` if there is no file.
fn read_text(file: &Path) -> Result<Option<String>, DataDirError> {
    let bytes = read_small(file, TEXT_BYTES_MAX)?;
    Ok(bytes.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
}

/// Refuses a path that is not a regular file before it is opened: a pipe would wait for its writer.
fn check_is_file(path: &Path) -> io::Result<()> {
    match fs::metadata(path) {
        Ok(found) if !found.is_file() => Err(io::Error::other("it is not a regular file")),
        _ => Ok(()),
    }
}

/// At most `bytes_max` bytes of a file; `None` if there is none.
fn read_small(file: &Path, bytes_max: u64) -> Result<Option<Vec<u8>>, DataDirError> {
    let mut bytes = Vec::new();
    let read = check_is_file(file)
        .and_then(|()| File::open(file)?.take(bytes_max).read_to_end(&mut bytes));
    match read {
        Ok(_) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(file_error(file, "read", &error)),
    }
}

fn write_small(dir: &Path, name: &str, bytes: &[u8]) -> Result<(), DataDirError> {
    let file = dir.join(name);
    let temporary = dir.join(format!("{name}.tmp"));
    let write = || {
        let mut opened = File::create(&temporary)?;
        opened.write_all(bytes)?;
        opened.sync_all()?;
        fs::rename(&temporary, &file)?;
        File::open(dir)?.sync_all()
    };
    write().map_err(|error: io::Error| {
        // Whichever of the two is in the way.
        let at = if file.is_dir() { &file } else { &temporary };
        file_error(at, "write", &error)
    })
}

/// Maps an error of the system: forbidden writes are `ReadOnly`, and a full disk is a variant of
/// its own, because free space mends it.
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
