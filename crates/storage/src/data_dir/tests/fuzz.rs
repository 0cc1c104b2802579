//! Corrupts the small files of a data directory. Opening must succeed or fail with a one-line
//! error.

use std::fs;
use std::path::{Path, PathBuf};

use nix::sys::stat::Mode;
use strata_mutator::{Mutator, run};
use tempfile::TempDir;

use crate::bootstrap::ClusterSpec;
use crate::data_dir::*;
use crate::engine::{Cf, Durability, Engine, ReadView};
use crate::{WriteBatch, keys};

/// The files that startup reads or writes, other than tables, logs and manifests.
const SMALL_FILES: [&str; 10] = [
    "FORMAT",
    "IDENT",
    "LOCK",
    "FORMAT.tmp",
    "IDENT.tmp",
    "kv/CURRENT",
    "kv/IDENTITY",
    "raftdb/CURRENT",
    "raftdb/IDENTITY",
    "raftdb/synced",
];

fn options() -> EngineOptions {
    EngineOptions {
        block_cache_bytes: 1 << 20,
        kv_memtable_bytes: 1 << 20,
        ..EngineOptions::default()
    }
}

fn key() -> Vec<u8> {
    keys::data_key(b"k")
}

/// Creates the data directory of store 1. The bootstrap state is flushed to SST files, and one more
/// key is only in the WAL.
fn store() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let mut open = DataDir::open(dir.path(), &options(), &ExpectedIdentity::default()).unwrap();
    let spec = ClusterSpec::new(&[1, 2, 3], "strata", 6, 3).unwrap();
    open.bootstrap(&spec.ident(1, 42), &spec.layout()).unwrap();
    open.engines().kv.as_kv().unwrap().flush().unwrap();
    let mut batch = WriteBatch::new();
    batch.put(Cf::Raw2, key(), "v");
    open.engines().kv.write(&batch, Durability::Synced).unwrap();
    dir
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let target = to.join(path.file_name().unwrap());
        if path.is_dir() {
            copy(&path, &target);
        } else {
            fs::copy(&path, &target).unwrap();
        }
    }
}

/// Removes the file, link or directory at `path`, if any.
fn clear(path: &Path) {
    if path.is_dir() {
        fs::remove_dir_all(path).unwrap();
    } else if fs::symlink_metadata(path).is_ok() {
        fs::remove_file(path).unwrap();
    }
}

/// Damages one of the files.
fn damage(mutator: &mut Mutator, file: &Path) {
    // The same file may be damaged twice. Read it only if it is still a regular file, because
    // reading a named pipe would block.
    let original = if file.is_file() {
        fs::read(file).unwrap()
    } else {
        b"strata 2\n".to_vec()
    };
    clear(file);
    let bytes = match mutator.number() % 10 {
        0 => return,
        1 => return fs::create_dir(file).unwrap(),
        2 => return nix::unistd::mkfifo(file, Mode::S_IRWXU).unwrap(),
        3 => return std::os::unix::fs::symlink("nowhere", file).unwrap(),
        4 => Vec::new(),
        5 => vec![mutator.number() as u8; 2 << 20],
        6 => mutator
            .text(&["strata", "MANIFEST-000001", "2"])
            .into_bytes(),
        7 => format!("strata {}\n", mutator.number()).into_bytes(),
        _ => mutator.bytes(&original),
    };
    fs::write(file, bytes).unwrap();
}

/// Checks that the error is a single line that names the directory and gives advice.
fn check_line(dir: &Path, error: &DataDirError) {
    let line = error.to_string();
    assert!(!line.chars().any(char::is_control), "{line:?}");
    assert!(line.len() < 1_000, "{} bytes", line.len());
    assert!(line.contains(dir.to_str().unwrap()), "{line}");
    assert!(line.contains(';'), "no advice: {line}");
}

fn check_intact(open: &DataDir) {
    assert_eq!(open.ident().unwrap().incarnation, 42);
    let found = open.engines().kv.get(Cf::Raw2, &key()).unwrap();
    assert_eq!(found.as_deref(), Some(&b"v"[..]));
}

/// Opening either succeeds with all data intact, or is refused. After a refusal, restoring the
/// files makes the directory usable again. Opening read-only never writes.
#[test]
fn fuzz_small_files_of_a_data_dir() {
    let original = store();
    let (mut started, mut refused) = (0, 0);
    run("small files of a folder", 50, |mutator| {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("data");
        copy(original.path(), &path);
        let damaged: Vec<PathBuf> = (0..1 + mutator.number() % 2)
            .map(|_| path.join(mutator.pick(&SMALL_FILES)))
            .collect();
        for file in &damaged {
            damage(mutator, file);
        }
        if let Err(error) = DataDirReader::open(&path, &options()) {
            check_line(&path, &error);
        }
        match DataDir::open(&path, &options(), &ExpectedIdentity::default()) {
            Ok(open) => {
                started += 1;
                check_intact(&open);
            }
            Err(error) => {
                refused += 1;
                check_line(&path, &error);
                for file in &damaged {
                    clear(file);
                    let name = file.strip_prefix(&path).unwrap();
                    let _ = fs::copy(original.path().join(name), file);
                }
                check_intact(
                    &DataDir::open(&path, &options(), &ExpectedIdentity::default()).unwrap(),
                );
            }
        }
    });
    if strata_mutator::is_whole_run() {
        assert!(
            started > 10 && refused > 10,
            "{started} started, {refused} refused"
        );
    }
}

/// An engine without its `CURRENT` file must not be treated as new, because creating a database
/// there would delete the existing tables.
#[test]
fn bad_input_engine_without_current_file_is_refused() {
    for (engine, ident) in [("kv", true), ("kv", false)] {
        let dir = store();
        let current = dir.path().join(engine).join("CURRENT");
        let kept = fs::read(&current).unwrap();
        fs::remove_file(&current).unwrap();
        if !ident {
            fs::write(dir.path().join("IDENT"), "damaged").unwrap();
        }
        // Open twice. If the first attempt wrongly created `CURRENT`, the second attempt would
        // delete the tables.
        for _ in 0..2 {
            let error = DataDir::open(dir.path(), &options(), &ExpectedIdentity::default());
            let error = error.expect_err("the directory must be refused");
            let missing = matches!(
                error,
                DataDirError::Engine(crate::OpenError::CurrentMissing { .. })
            );
            assert!(missing, "{error}");
            check_line(dir.path(), &error);
        }
        fs::write(&current, kept).unwrap();
        check_intact(&DataDir::open(dir.path(), &options(), &ExpectedIdentity::default()).unwrap());
    }
}
