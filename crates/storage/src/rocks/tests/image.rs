//! Simulates a crash by copying an engine's directory while the engine is open.
//!
//! The copy contains what the process has written, but nothing that a clean shutdown would add.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use tempfile::TempDir;

/// Maximum number of attempts to copy a directory. The test writes nothing during the copy, so
/// RocksDB eventually finishes its background work, and the next attempt succeeds.
const ATTEMPTS_MAX: u32 = 10_000;

/// Returns a point-in-time copy of a directory.
///
/// RocksDB flushes and compacts in the background. If the directory changes during the copy, the
/// manifest may refer to a table that was not copied. No crash could leave such a state, so the
/// copy is retried.
pub(crate) fn copy(from: &Path) -> TempDir {
    for _ in 0..ATTEMPTS_MAX {
        let before = listing(from);
        let to = tempfile::tempdir().unwrap();
        for (path, _, _) in &before {
            match fs::copy(path, to.path().join(path.file_name().unwrap())) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                copied => assert!(copied.is_ok(), "{copied:?}"),
            }
        }
        let after = listing(from);
        if before == after {
            return to;
        }
    }
    panic!("the directory changed during each of {ATTEMPTS_MAX} copies");
}

/// Lists a directory's files in name order, with their lengths and modification times.
fn listing(dir: &Path) -> Vec<(PathBuf, u64, SystemTime)> {
    let of = |path: PathBuf| match fs::metadata(&path) {
        Ok(found) => Some((path, found.len(), found.modified().unwrap())),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => panic!("{}: {error}", path.display()),
    };
    let paths = fs::read_dir(dir).unwrap();
    let mut files: Vec<_> = paths
        .filter_map(|entry| of(entry.unwrap().path()))
        .collect();
    files.sort();
    files
}
