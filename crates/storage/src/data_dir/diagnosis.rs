//! Determines whether a store failed to open because of damage, or for another reason.
//!
//! A node may replace a damaged store, so an error counts as damage only if it proves that data is
//! lost. A failed checksum is such proof, and so is a missing file in an engine whose other files
//! exist. A completely missing engine is not proof, because it may be on an unmounted disk. An I/O
//! error also says nothing about the data.

use std::path::Path;

use super::DataDirError;
use crate::damage::Damage;
use crate::disk::DiskEngine;
use crate::engine::{EngineError, EngineKind};
use crate::error::{Error, RecordError};
use crate::raft_log::LogError;
use crate::rocks::{OpenError, VerifyError, reports_corruption};

/// The subdirectory of the Raft engine that holds scratch files while a table is verified.
const SCRATCH_DIR: &str = "verify.tmp";

/// Verifies the tables of the Raft engine in `dir`, if an earlier process recorded damage there.
/// This is needed because merely opening the engine does not read enough of the tables to detect
/// the damage again.
pub(super) fn check_recorded_damage(raft: &DiskEngine, dir: &Path) -> Result<(), Error> {
    if Damage::load(dir).get().is_none() {
        return Ok(());
    }
    let verify = |table| raft.verify_table(table, &dir.join(SCRATCH_DIR));
    let tables = raft.tables();
    let verified = tables.as_ref().map_err(Clone::clone);
    match verified.and_then(|tables| tables.iter().try_for_each(verify)) {
        Ok(()) => Damage::delete(dir),
        Err(VerifyError::Failed(_)) => {}
        Err(VerifyError::Damaged(detail)) => {
            let engine = EngineKind::Raft;
            return Err(EngineError::Corruption { engine, detail }.into());
        }
    }
    Ok(())
}

impl DataDirError {
    /// Returns a one-line message that names the corrupt or missing data and tells the user what to
    /// do. Returns `None` if the error is not caused by damage.
    #[must_use]
    pub fn damage(&self) -> Option<String> {
        let is_damage = match self {
            Self::Storage(error) => error.is_damage(),
            Self::Engine(
                error @ OpenError::Refused {
                    engine,
                    dir,
                    detail,
                },
            ) => {
                let cause = match missing_file(detail) {
                    Some(name) => {
                        format!("{engine} engine: {} is missing", dir.join(name).display())
                    }
                    None if reports_corruption(detail) => without_blame(&error.cause()),
                    None => return None,
                };
                return Some(format!(
                    "{cause}; restore the file, or treat the node as lost (docs/operating.md)"
                ));
            }
            // An unparsable record does not count as damage. Its checksum is valid, so it was
            // written by another version of StrataKV.
            Self::Engine(OpenError::DamagedRaftLog(damage)) => {
                !matches!(damage.cause, LogError::Unparsable(_))
            }
            Self::Engine(error) => matches!(
                error,
                OpenError::DamagedWal { .. }
                    | OpenError::RaftLogEnds { .. }
                    | OpenError::CurrentMissing { .. }
            ),
            _ => false,
        };
        is_damage.then(|| self.to_string())
    }
}

impl Error {
    /// Returns whether the error proves that stored data is corrupt or missing.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Engine(EngineError::Corruption { detail, .. }) => {
                !detail.contains("IO error") || missing_file(detail).is_some()
            }
            // A record that has a valid checksum but cannot be decoded does not count as damage. It
            // was written by another version of StrataKV.
            Self::CorruptRecord { cause, .. } => *cause != RecordError::Protobuf,
            Self::CorruptEntry { .. } | Self::CorruptValue { .. } | Self::StartCheck { .. } => true,
            Self::Engine(_) | Self::Ident(_) => false,
        }
    }
}

/// Returns the name of the table or manifest that a RocksDB error reports as missing.
fn missing_file(error: &str) -> Option<&str> {
    let (before, _) = error.rsplit_once(": No such file or directory")?;
    let (_, name) = before.rsplit_once('/')?;
    (name.ends_with(".sst") || name.starts_with("MANIFEST-")).then_some(name)
}

/// If an error message names an SST file as the cause, removes RocksDB's misleading remark that the
/// manifest may be corrupt.
fn without_blame(error: &str) -> String {
    match error.split_once(" The file ") {
        Some((cause, _)) if cause.contains(".sst") => cause.trim_end().to_owned(),
        _ => error.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::PathBuf;

    use super::*;
    use crate::bootstrap::ClusterSpec;
    use crate::{DataDir, EngineOptions, ExpectedIdentity};

    /// Creates a store, and applies `change` to the first file in `kv` whose name contains `part`.
    /// Returns the path of that file and the error with which the next startup fails.
    fn error_after(part: &str, change: impl FnOnce(&Path)) -> (PathBuf, DataDirError) {
        let dir = tempfile::tempdir().unwrap();
        let (options, anyone) = (EngineOptions::default(), ExpectedIdentity::default());
        let spec = ClusterSpec::new(&[1], "token", 6, 1).unwrap();
        let mut created = DataDir::open(dir.path(), &options, &anyone).unwrap();
        (created.bootstrap(&spec.ident(1, 7), &spec.layout())).unwrap();
        drop(created);
        let entries = fs::read_dir(dir.path().join("kv")).unwrap().flatten();
        let named = entries.filter(|entry| entry.file_name().to_string_lossy().contains(part));
        let file = named.map(|entry| entry.path()).max().unwrap();
        change(&file);
        let error = DataDir::open(dir.path(), &options, &anyone).unwrap_err();
        (file, error)
    }

    #[test]
    fn missing_or_corrupt_file_is_reported_as_damage_with_its_name() {
        let remove = |file: &Path| fs::remove_file(file).unwrap();
        let flip = |file: &Path| {
            let mut bytes = fs::read(file).unwrap();
            // This offset is in the table's metadata, which RocksDB reads when it opens the
            // database.
            let at = bytes.len() - 100;
            bytes[at] ^= 1;
            fs::write(file, bytes).unwrap();
        };
        for part in [".sst", "MANIFEST-"] {
            for (file, error) in [error_after(part, remove), error_after(part, flip)] {
                let line = error.damage().unwrap_or_else(|| panic!("{error}"));
                assert!(line.contains(file.to_str().unwrap()), "{line}");
                assert!(line.contains("treat the node as lost"), "{line}");
                assert_eq!(line.contains("MANIFEST"), part == "MANIFEST-", "{line}");
            }
        }
    }

    #[test]
    fn unmounted_disk_and_io_errors_are_not_damage() {
        for engine in ["kv", "raftdb"] {
            let (_, error) = error_after("CURRENT", |file| {
                let dir = file.parent().unwrap().with_file_name(engine);
                fs::remove_dir_all(&dir).unwrap();
                fs::create_dir(&dir).unwrap();
            });
            assert_eq!(error.damage(), None, "{error}");
        }
        for cause in ["Permission denied", "Input/output error"] {
            let error = DataDirError::Engine(OpenError::Refused {
                engine: EngineKind::Kv,
                dir: "kv".into(),
                detail: format!(
                    "Corruption: IO error: While open a file for random read: kv/000009.sst: \
                     {cause}  The file kv/MANIFEST-000005 may be corrupted."
                ),
            });
            assert_eq!(error.damage(), None, "{error}");
        }
    }
}
