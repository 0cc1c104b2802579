//! Verifies the manifest of an open database, and the file `CURRENT` that names it. RocksDB reads
//! them only when it opens the database, so damage would otherwise stay hidden until a restart.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use super::engine::RocksEngine;
use super::verify::VerifyError;
use crate::wal;

impl RocksEngine {
    /// Returns the number of the oldest write-ahead log that the manifest requires, or `None` if
    /// the engine writes no log. RocksDB deletes only older ones.
    pub(crate) fn oldest_needed_log(&self) -> Option<u64> {
        let number = self
            .inner
            .db
            .property_int_value("rocksdb.min-log-number-to-keep");
        number.ok().flatten().filter(|_| self.inner.wal)
    }

    /// Checks the contents of `CURRENT` and the checksums of the manifest. It is not an error if
    /// RocksDB replaces the manifest during the check.
    pub(crate) fn verify_manifest(&self) -> Result<(), VerifyError> {
        let dir = self.inner.db.path();
        let current = read(dir, "CURRENT")?;
        match check(dir, &current) {
            Err(_) if read(dir, "CURRENT")? != current => Ok(()),
            checked => checked,
        }
    }
}

/// Checks the manifest that `CURRENT` names. `current` holds the contents of that file.
fn check(dir: &Path, current: &[u8]) -> Result<(), VerifyError> {
    let damaged = |name: &str, problem: &str| {
        VerifyError::Damaged(format!("{} {problem}", dir.join(name).display()))
    };
    let is_manifest = |name: &&str| {
        let number = name.strip_prefix("MANIFEST-");
        number.is_some_and(|number| number.parse::<u64>().is_ok())
    };
    let text = String::from_utf8_lossy(current);
    let name = text.strip_suffix('\n').filter(is_manifest);
    let name = name.ok_or_else(|| damaged("CURRENT", "is corrupt"))?;
    match wal::first_corrupt_record(&read(dir, name)?) {
        Some(offset) => Err(damaged(name, &format!("is corrupt at offset {offset}"))),
        None => Ok(()),
    }
}

fn read(dir: &Path, name: &str) -> Result<Vec<u8>, VerifyError> {
    let path = dir.join(name);
    fs::read(&path).map_err(|error| {
        // If RocksDB's lock file is missing too, assume that the disk was unmounted, and do not
        // report the missing file as damage.
        match error.kind() == ErrorKind::NotFound && dir.join("LOCK").exists() {
            true => VerifyError::Damaged(format!("{} is missing", path.display())),
            false => VerifyError::Failed(format!("cannot read {}: {error}", path.display())),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rocks::tests::open;

    #[test]
    fn corrupt_or_missing_manifest_counts_as_damage_unless_the_disk_is_unmounted() {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path()).unwrap();
        let manifest = fs::read_to_string(dir.path().join("CURRENT")).unwrap();
        for name in [manifest.trim_end(), "CURRENT"] {
            assert_eq!(engine.verify_manifest(), Ok(()));
            let file = dir.path().join(name);
            let is_named = || {
                matches!(engine.verify_manifest(), Err(VerifyError::Damaged(text))
                    if text.contains(file.to_str().unwrap()))
            };
            let intact = fs::read(&file).unwrap();
            let mut bytes = intact.clone();
            bytes[8] ^= 1;
            fs::write(&file, bytes).unwrap();
            assert!(is_named(), "corrupt {name}");
            fs::remove_file(&file).unwrap();
            assert!(is_named(), "missing {name}");
            fs::write(&file, intact).unwrap();
        }
        for name in ["CURRENT", "LOCK"] {
            fs::remove_file(dir.path().join(name)).unwrap();
        }
        let verified = engine.verify_manifest();
        assert!(matches!(verified, Err(VerifyError::Failed(_))));
    }
}
