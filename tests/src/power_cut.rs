//! Simulates a power cut on the files of a stopped node.

use crate::SyncRecord;
use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::path::{Path, PathBuf};

/// Truncates every write-ahead log under `dir` to the length that its last recorded sync made
/// durable. Logs that were never synced become empty. Files of the Raft engine `log` are
/// preallocated, so their durable length is the end of the last synced record, not the file size.
/// Returns the number of non-zero bytes that were discarded.
///
/// # Errors
/// If a file cannot be truncated.
pub fn truncate_to_synced(dir: &Path, syncs: &[SyncRecord]) -> std::io::Result<u64> {
    let mut synced: BTreeMap<&Path, u64> = BTreeMap::new();
    for record in syncs {
        let length = synced.entry(&record.path).or_default();
        // The Raft engine `log` overwrites a reused file from the start, so the file's synced
        // length can shrink. For these files, use the last synced length instead of the largest.
        *length = match is_of_raft_engine(&record.path) {
            true => record.length,
            false => record.length.max(*length),
        };
    }
    let mut lost = 0;
    for path in write_ahead_logs(dir)? {
        let keep = synced.get(path.as_path()).copied().unwrap_or(0);
        let length = path.metadata()?.len();
        if length > keep {
            let gone = &std::fs::read(&path)?[keep as usize..];
            lost += gone.iter().filter(|byte| **byte != 0).count() as u64;
            OpenOptions::new().write(true).open(&path)?.set_len(keep)?;
        }
    }
    Ok(lost)
}

fn is_of_raft_engine(path: &Path) -> bool {
    path.parent().is_some_and(|dir| dir.ends_with("raft"))
}

/// Returns all files under `dir` that are named `NUMBER.log`.
fn write_ahead_logs(dir: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in dir.read_dir()? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(write_ahead_logs(&path)?);
        } else if path.extension().is_some_and(|ending| ending == "log")
            && path
                .file_stem()
                .and_then(|stem| stem.to_str())
                .is_some_and(|stem| stem.bytes().all(|byte| byte.is_ascii_digit()))
        {
            found.push(path);
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn power_cut_discards_only_unsynced_log_data() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, length: usize| {
            let path = dir.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(&path, vec![1; length]).unwrap();
            path
        };
        let synced = write("kv/000004.log", 1000);
        let never = write("kv/000005.log", 10);
        let table = write("kv/000006.sst", 50);
        let info = write("kv/LOG", 50);
        let again = write("raft/000001.log", 900);
        let record = |path: &Path, length| SyncRecord {
            call: "fdatasync".into(),
            length,
            path: path.to_owned(),
        };
        let syncs = [
            record(&synced, 700),
            record(&synced, 100),
            record(&again, 800),
            record(&again, 300),
        ];
        let lost = truncate_to_synced(dir.path(), &syncs).unwrap();
        let length = |path: &Path| path.metadata().unwrap().len();
        assert_eq!(lost, 310 + 600);
        assert_eq!((length(&synced), length(&never)), (700, 0));
        assert_eq!(length(&again), 300, "a reused file is cut at its last sync");
        assert_eq!((length(&table), length(&info)), (50, 50));
    }
}
