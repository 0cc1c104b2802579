//! Tests of opening data directories, including that a refused directory is not modified.

mod damage;
mod fuzz;
mod raft_engines;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::SystemTime;

use tempfile::TempDir;

use super::*;
use crate::bootstrap::{ClusterSpec, token_hash};
use crate::engine::{Cf, Durability, Engine, ReadView};
use crate::{PeerStorage, WriteBatch, keys};

fn options() -> EngineOptions {
    EngineOptions {
        block_cache_bytes: 1 << 20,
        kv_memtable_bytes: 1 << 20,
        raft_engine: RaftEngineKind::Log,
        log_file_bytes: 1 << 20,
        ..EngineOptions::default()
    }
}

fn open(path: &Path, expected: &ExpectedIdentity) -> Result<DataDir, DataDirError> {
    DataDir::open(path, &options(), expected)
}

fn expected() -> ExpectedIdentity {
    ExpectedIdentity {
        store_id: Some(1),
        cluster_token_hash: Some(token_hash("strata")),
        initial_stores: Some(vec![3, 2, 1]),
    }
}

/// Creates, bootstraps and closes a directory for store 1.
fn initialised() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let mut open = open(dir.path(), &expected()).unwrap();
    assert_eq!(open.ident(), None);
    let spec = ClusterSpec::new(&[1, 2, 3], "strata", 6, 3).unwrap();
    open.bootstrap(&spec.ident(1, 42), &spec.layout()).unwrap();
    dir
}

type Listing = BTreeMap<PathBuf, (SystemTime, Vec<u8>)>;

/// Lists all files under a directory, with their modification times and contents.
fn listing(dir: &Path) -> Listing {
    let mut found = Listing::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let changed = fs::metadata(&path).unwrap().modified().unwrap();
        if path.is_dir() {
            found.extend(listing(&path));
            found.insert(path, (changed, Vec::new()));
        } else {
            let bytes = fs::read(&path).unwrap();
            found.insert(path, (changed, bytes));
        }
    }
    found
}

/// Lists only the top-level files. The background threads of open engines may write or delete files
/// in the subdirectories at any time.
fn top_level_listing(dir: &Path) -> Listing {
    let mut found = Listing::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let is_directory = path.is_dir();
        let (changed, bytes) = if is_directory {
            (SystemTime::UNIX_EPOCH, Vec::new())
        } else {
            let changed = fs::metadata(&path).unwrap().modified().unwrap();
            (changed, fs::read(&path).unwrap())
        };
        found.insert(path, (changed, bytes));
    }
    found
}

/// Checks that opening fails with a one-line error and does not modify the directory.
fn refused(path: &Path, expected: &ExpectedIdentity) -> DataDirError {
    refused_as(path, expected, listing)
}

/// Like [`refused`], for a directory whose engines are open.
fn refused_while_open(path: &Path, expected: &ExpectedIdentity) -> DataDirError {
    refused_as(path, expected, top_level_listing)
}

fn refused_as(
    path: &Path,
    expected: &ExpectedIdentity,
    listing: fn(&Path) -> Listing,
) -> DataDirError {
    let before = listing(path);
    let error = open(path, expected).expect_err("the directory must be refused");
    assert!(before == listing(path), "the directory was modified");
    let line = error.to_string();
    assert!(!line.contains('\n'), "{line}");
    assert!(line.starts_with(path.to_str().unwrap()), "{line}");
    error
}

#[test]
fn reopening_a_data_dir_preserves_its_contents() {
    let dir = initialised();
    fs::write(dir.path().join("notes.txt"), "left alone").unwrap();
    let mut first = open(dir.path(), &expected()).unwrap();
    assert_eq!(first.ident().unwrap().incarnation, 42);
    first.mark_admitted().unwrap();
    drop(first);
    let again = open(dir.path(), &ExpectedIdentity::default()).unwrap();
    assert!(again.ident().unwrap().admitted);
    assert_eq!(again.path(), dir.path());
    let layout = bootstrap::layout_of_ident(again.ident().unwrap()).unwrap();
    let storage = PeerStorage::load(again.engines(), 2, layout[1].peers[0].id);
    assert_eq!(storage.unwrap().unwrap().region(), &layout[1]);
    let notes = fs::read_to_string(dir.path().join("notes.txt")).unwrap();
    assert_eq!(notes, "left alone");
}

#[test]
fn open_creates_missing_parent_dirs() {
    let parent = tempfile::tempdir().unwrap();
    let path = parent.path().join("a/b/data");
    drop(open(&path, &expected()).unwrap());
    assert_eq!(
        fs::read_to_string(path.join("FORMAT")).unwrap(),
        "strata 10\n"
    );
}

#[test]
fn dir_counts_as_new_until_it_is_bootstrapped() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(dir.path(), &expected()).unwrap());
    assert_eq!(open(dir.path(), &expected()).unwrap().ident(), None);
}

#[test]
fn bad_input_newer_format_folder_is_refused() {
    let dir = initialised();
    fs::write(dir.path().join("FORMAT"), "strata 11\n").unwrap();
    let error = refused(dir.path(), &expected());
    assert!(matches!(
        error,
        DataDirError::NewerFormat {
            found: 11,
            known: 10,
            ..
        }
    ));
    fs::write(dir.path().join("FORMAT"), "strata 1\n").unwrap();
    let error = refused(dir.path(), &expected());
    assert!(matches!(
        error,
        DataDirError::OlderFormat {
            found: 1,
            known: 2,
            ..
        }
    ));
    // Only the `IDENT` file has the newer format version; `FORMAT` has the current version.
    fs::write(dir.path().join("FORMAT"), "strata 2\n").unwrap();
    let mut ident = files::read_ident(dir.path()).unwrap().unwrap();
    ident.format_version = 3;
    files::write_ident(dir.path(), &ident).unwrap();
    let error = refused(dir.path(), &expected());
    assert!(matches!(error, DataDirError::NewerFormat { found: 3, .. }));
    // If `FORMAT` is damaged and has no spare copy, the version is unknown, so opening fails.
    fs::remove_file(dir.path().join("FORMAT.spare")).unwrap();
    for damage in ["strata", "strata 0\n", "other 1\n", "", "\u{fffd}"] {
        fs::write(dir.path().join("FORMAT"), damage).unwrap();
        let error = refused(dir.path(), &expected());
        assert!(
            matches!(error, DataDirError::UnknownFormat { .. }),
            "{error}"
        );
    }
    fs::remove_file(dir.path().join("FORMAT")).unwrap();
    let error = refused(dir.path(), &expected());
    assert!(
        matches!(error, DataDirError::FormatMissing { .. }),
        "{error}"
    );
}

#[test]
fn bad_input_folder_in_use_is_refused() {
    let dir = initialised();
    let first = open(dir.path(), &expected()).unwrap();
    let engines = first.engines().clone();
    drop(first);
    // The directory stays locked as long as any engine handle exists.
    let error = refused_while_open(dir.path(), &expected());
    let process_id = Some(std::process::id());
    assert_eq!(
        error,
        DataDirError::InUse {
            dir: dir.path().to_owned(),
            process_id
        }
    );
    drop(engines);
    open(dir.path(), &expected()).unwrap();
}

#[test]
fn bad_input_read_only_folder_is_refused() {
    let dir = initialised();
    let mode = |path: &Path, mode| {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    };
    // `open` checks the permission bits explicitly. It therefore fails even for root, although the
    // operating system would let root write.
    for part in ["", "kv", "raft"] {
        let part = dir.path().join(part);
        mode(&part, 0o555);
        let error = refused(dir.path(), &expected());
        assert!(
            matches!(&error, DataDirError::ReadOnly { dir, .. } if *dir == part),
            "{error}"
        );
        mode(&part, 0o755);
    }
    open(dir.path(), &expected()).unwrap();

    // A new directory under a read-only parent.
    let parent = tempfile::tempdir().unwrap();
    mode(parent.path(), 0o555);
    let error = open(&parent.path().join("data"), &expected()).unwrap_err();
    assert!(matches!(error, DataDirError::ReadOnly { .. }), "{error}");
    assert!(listing(parent.path()).is_empty());
    mode(parent.path(), 0o755);
}

#[test]
fn bad_input_read_only_file_system_is_detected() {
    assert!(files::forbids_writing(0o755, true).is_some());
    assert!(files::forbids_writing(0o755, false).is_none());
    // If a write fails with one of these error codes, the directory must be reported as read-only.
    for errno in [nix::errno::Errno::EROFS, nix::errno::Errno::EACCES] {
        let error = files::file_error(Path::new("/data"), "open", &errno.into());
        assert!(matches!(error, DataDirError::ReadOnly { .. }), "{error}");
    }
    let other = files::file_error(Path::new("/data"), "open", &nix::errno::Errno::EIO.into());
    assert!(matches!(other, DataDirError::File { .. }));
}

#[test]
fn bad_input_foreign_cluster_folder_is_refused() {
    let dir = initialised();
    let other_token = ExpectedIdentity {
        cluster_token_hash: Some(token_hash("other")),
        ..expected()
    };
    let error = refused(dir.path(), &other_token);
    assert!(
        matches!(error, DataDirError::ForeignCluster { .. }),
        "{error}"
    );
    let other_store = ExpectedIdentity {
        store_id: Some(2),
        ..expected()
    };
    let error = refused(dir.path(), &other_store);
    assert!(
        matches!(
            error,
            DataDirError::ForeignStore {
                found: 1,
                asked: 2,
                ..
            }
        ),
        "{error}"
    );
    let other_stores = ExpectedIdentity {
        initial_stores: Some(vec![1, 2, 4]),
        ..expected()
    };
    let error = refused(dir.path(), &other_stores);
    assert!(
        matches!(error, DataDirError::ForeignStores { .. }),
        "{error}"
    );
    open(dir.path(), &expected()).unwrap();
}

#[test]
fn bad_input_foreign_dir_is_refused_despite_a_corrupt_ident_file() {
    // The identity is checked even if the `IDENT` file is corrupt, because the engines store it
    // too.
    let dir = initialised();
    let ident_file = dir.path().join("IDENT");
    let mut bytes = fs::read(&ident_file).unwrap();
    bytes[3] ^= 4;
    fs::write(&ident_file, bytes).unwrap();
    let other = ExpectedIdentity {
        store_id: Some(2),
        ..ExpectedIdentity::default()
    };
    let error = open(dir.path(), &other).unwrap_err();
    assert!(
        matches!(error, DataDirError::ForeignStore { .. }),
        "{error}"
    );
    drop(open(dir.path(), &expected()).unwrap());
    assert!(
        files::read_ident(dir.path()).unwrap().is_some(),
        "IDENT is recreated"
    );
}

#[test]
fn bad_input_dir_with_engines_of_different_stores_is_refused() {
    let (first, second) = (initialised(), tempfile::tempdir().unwrap());
    let mut other = open(second.path(), &expected()).unwrap();
    let spec = ClusterSpec::new(&[1, 2, 3], "strata", 6, 3).unwrap();
    other.bootstrap(&spec.ident(1, 43), &spec.layout()).unwrap();
    drop(other);
    fs::rename(first.path().join("raft"), first.path().join("away")).unwrap();
    fs::rename(second.path().join("raft"), first.path().join("raft")).unwrap();
    let error = open(first.path(), &expected()).unwrap_err();
    let line = error.to_string();
    assert!(line.contains("different stores"), "{line}");
}

#[test]
fn missing_engine_is_refused_and_not_recreated() {
    for name in ["kv", "raft"] {
        let dir = initialised();
        fs::remove_dir_all(dir.path().join(name)).unwrap();
        let error = open(dir.path(), &expected()).unwrap_err();
        assert!(matches!(error, DataDirError::Engine(_)), "{error}");
        assert!(!dir.path().join(name).join("CURRENT").exists());
    }
}

#[test]
fn regular_file_is_refused_as_a_data_dir() {
    let parent = tempfile::tempdir().unwrap();
    let path = parent.path().join("data");
    fs::write(&path, "").unwrap();
    let error = open(&path, &expected()).unwrap_err();
    assert!(matches!(error, DataDirError::NotADirectory { .. }));
}

#[test]
fn synced_data_survives_reopening() {
    let dir = initialised();
    let opened = open(dir.path(), &expected()).unwrap();
    let mut batch = WriteBatch::new();
    batch.put(Cf::Raw2, keys::data_key(b"k"), "v");
    opened
        .engines()
        .kv
        .write(&batch, Durability::Synced)
        .unwrap();
    drop(opened);
    let opened = open(dir.path(), &expected()).unwrap();
    let found = opened.engines().kv.get(Cf::Raw2, b"zk").unwrap();
    assert_eq!(found.as_deref(), Some(&b"v"[..]));
}

#[test]
fn reader_reads_data_without_modifying_the_dir() {
    let dir = initialised();
    let opened = open(dir.path(), &expected()).unwrap();
    let mut batch = WriteBatch::new();
    batch.put(Cf::Raw2, keys::data_key(b"k"), "v");
    let kv = &opened.engines().kv;
    kv.write(&batch, Durability::Synced).unwrap();
    drop(opened);
    let before = listing(dir.path());
    {
        let reader = DataDirReader::open(dir.path(), &options()).unwrap();
        assert_eq!(reader.ident().store_id, 1);
        let found = reader.engines().kv.get(Cf::Raw2, b"zk").unwrap();
        assert_eq!(found.as_deref(), Some(&b"v"[..]), "the log is replayed");
        // While a reader is open, other readers can open the directory, but a node cannot.
        DataDirReader::open(dir.path(), &options()).unwrap();
        let error = refused(dir.path(), &expected());
        assert!(matches!(error, DataDirError::InUse { .. }), "{error}");
    }
    assert_eq!(listing(dir.path()), before);
    open(dir.path(), &expected()).unwrap();
}

#[test]
fn reader_is_refused_while_a_node_is_running() {
    let dir = initialised();
    let opened = open(dir.path(), &expected()).unwrap();
    let before = top_level_listing(dir.path());
    let error = DataDirReader::open(dir.path(), &options()).unwrap_err();
    let pid = std::process::id();
    assert!(
        matches!(&error, DataDirError::InUse { process_id: Some(id), .. } if *id == pid),
        "{error}"
    );
    assert_eq!(top_level_listing(dir.path()), before);
    drop(opened);
}

#[test]
fn reader_refuses_a_dir_without_a_store() {
    let dir = tempfile::tempdir().unwrap();
    for path in [dir.path().to_owned(), dir.path().join("absent")] {
        let error = DataDirReader::open(&path, &options()).unwrap_err();
        assert!(matches!(error, DataDirError::NoStore { .. }), "{error}");
    }
    assert!(listing(dir.path()).is_empty(), "nothing was created");
}

/// Environment variable that passes the read-only directory's path to the child process.
const READ_ONLY_CHILD: &str = "STRATA_TEST_READ_ONLY_DIR";
/// Exit code of the script if it is not permitted to mount.
const CANNOT_MOUNT: i32 = 77;
const MOUNT_SCRIPT: &str = r#"
mount --bind "$1" "$1" && mount -o remount,ro,bind "$1" || exit 77
exec "$2" --exact --nocapture data_dir::tests::bad_input_dir_on_a_read_only_mount_is_refused
"#;

/// Runs a child process in its own mount namespace, where the directory is mounted read-only.
/// Without permission to mount, the test is skipped, except in CI.
#[test]
fn bad_input_dir_on_a_read_only_mount_is_refused() {
    if let Some(path) = std::env::var_os(READ_ONLY_CHILD) {
        let error = refused(Path::new(&path), &expected());
        assert!(matches!(error, DataDirError::ReadOnly { .. }), "{error}");
        assert!(error.to_string().contains("mounted read-only"), "{error}");
        return;
    }
    let dir = initialised();
    let output = std::process::Command::new("unshare")
        .args(["-m", "sh", "-c", MOUNT_SCRIPT, "sh"])
        .arg(dir.path())
        .arg(std::env::current_exe().unwrap())
        .env(READ_ONLY_CHILD, dir.path())
        .output();
    let can_mount = output.as_ref().is_ok_and(|output| {
        output.status.code() != Some(CANNOT_MOUNT)
            && !String::from_utf8_lossy(&output.stderr).contains("unshare")
    });
    if !can_mount {
        let reason = format!("cannot mount under `unshare -m`: {output:?}");
        assert!(std::env::var_os("CI").is_none(), "{reason}");
        eprintln!("SKIPPED: a read-only mount needs root");
        return;
    }
    let output = output.unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && text.contains("1 passed"),
        "{text}"
    );
    open(dir.path(), &expected()).unwrap();
}

#[test]
fn blob_files_are_written_only_in_a_format_that_earlier_releases_refuse() {
    let dir = initialised();
    fs::write(dir.path().join("FORMAT"), "strata 8\n").unwrap();
    for (upgrades, format, blob_files) in [(false, 8, 0), (true, 10, 2), (false, 10, 4)] {
        let opened = open(dir.path(), &expected()).unwrap();
        if upgrades {
            opened.upgrade_format().unwrap();
        }
        let kv = opened.engines().kv.as_kv().unwrap();
        let mut batch = crate::WriteBatch::new();
        for cf in [crate::Cf::Raw, crate::Cf::Default2] {
            batch.put(cf, format!("z{}", blob_files.max(2)), vec![0; 10_000]);
        }
        crate::Engine::write(kv, &batch, crate::Durability::Unsynced).unwrap();
        kv.flush().unwrap();
        let files = kv.live_tables().unwrap().into_iter();
        let blobs = files.filter(|file| file.path.extension().unwrap() == "blob");
        assert_eq!(blobs.count(), blob_files);
        let found = fs::read_to_string(dir.path().join("FORMAT")).unwrap();
        assert_eq!(found, format!("strata {format}\n"));
    }
}

#[test]
fn empty_disk_may_be_mounted_for_an_engine_of_a_new_node() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["kv", "raftdb/lost+found"] {
        fs::create_dir_all(dir.path().join(name)).unwrap();
    }
    let opened = DataDir::open(dir.path(), &EngineOptions::default(), &expected()).unwrap();
    assert!(opened.ident().is_none() && dir.path().join("raftdb/CURRENT").exists());
}
