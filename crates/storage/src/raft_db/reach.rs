//! Finds the last batch in a database's tables and WAL files, and compares it with the last synced
//! batch.
//!
//! The tables (SST files) record the number of the last flushed batch. The WAL must contain every
//! later batch. The WAL's copies of flushed batches are obsolete, and may be corrupt or missing. If
//! the valid part of the WAL ends before the last synced batch, the directory is refused and left
//! unchanged. Otherwise the WAL is truncated after its valid part.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};

use super::Mark;
use super::scan::{ScannedLog, scan_logs};
use crate::engine::EngineKind;
use crate::raft_log::{DiskDir, read_marker};
use crate::rocks::{
    BATCH_NUMBER_KEY, EngineOptions, OpenError, OpenWith, RocksEngine, check_current,
};
use crate::wal::{WalDamage, WalError, log_files};

/// The result of scanning the tables and WAL files: where the valid batches end.
pub(super) struct Reach {
    /// Number of the last batch before the first gap or corruption.
    last: u64,
    /// Number of the last batch that is known to be synced.
    synced: u64,
    /// Where the valid part of the WAL ends, and the WAL files after that point.
    stop: Option<(WalDamage, Vec<PathBuf>)>,
}

/// Returns the number of the last batch in a database, or 0 if there is none.
pub(super) fn last_number(dir: &Path, db: &crate::rocks::Database) -> Result<u64, OpenError> {
    let refused = |detail: String| OpenError::refused(EngineKind::Raft, dir, detail);
    match db.get(BATCH_NUMBER_KEY) {
        Err(error) => Err(refused(error.into_string())),
        Ok(None) => Ok(0),
        Ok(Some(value)) => match Mark::decode(&value) {
            Some(mark) => Ok(mark.number),
            None => Err(refused(
                "the number of the last batch is damaged".to_owned(),
            )),
        },
    }
}

/// Opens the engine in `dir` read-only.
pub(crate) fn open_read_only(
    dir: &Path,
    options: &EngineOptions,
    with: OpenWith,
) -> Result<RocksEngine, OpenError> {
    let reach = Reach::of(dir, options, &with)?;
    // Refuse a WAL with a torn write. A read-only open cannot truncate it, and RocksDB might read
    // past the corruption or loop forever.
    if let Some((damage, _)) = reach.stop {
        return Err(OpenError::UnfinishedRaftLog(damage));
    }
    let engine = RocksEngine::open_read_only(EngineKind::Raft, dir, None, options, with)?;
    let last = last_number(dir, &engine.inner.db)?;
    reach.check(dir, last)?;
    Ok(engine)
}

/// Truncates the WAL of a scratch copy at the first corruption, even if synced batches are lost.
pub(crate) fn truncate_at_damage(dir: &Path, options: &EngineOptions) -> Result<(), OpenError> {
    let unreadable = |error: io::Error| OpenError::unreadable_logs(dir, &error);
    let with = OpenWith::new(options, false);
    let logs = scan_logs(dir).map_err(unreadable)?;
    let first = logs
        .iter()
        .find_map(|log| log.batches)
        .map_or(0, |(first, _)| first);
    let tables = number_in_tables(dir, options, with).unwrap_or(first.saturating_sub(1));
    reach(tables, 0, logs).truncate(dir).map_err(unreadable)
}

impl Reach {
    /// Scans the tables and WAL files in `dir`. Returns an error if the database is not safe to
    /// open.
    pub fn of(dir: &Path, options: &EngineOptions, with: &OpenWith) -> Result<Self, OpenError> {
        let unreadable = |error: io::Error| OpenError::unreadable_logs(dir, &error);
        let marker = read_marker(&DiskDir::new(dir));
        let marker = marker.map_err(|error| OpenError::of_raft_log(dir, error))?;
        let synced = marker.sequence;
        check_current(EngineKind::Raft, dir)?;
        if !dir.join("CURRENT").exists() {
            if synced > 0 || !with.create {
                return Err(OpenError::RaftLogMissing(dir.to_owned()));
            }
            return Ok(Self {
                last: 0,
                synced,
                stop: None,
            });
        }
        let tables = number_in_tables(dir, options, with.clone())?;
        let logs = scan_logs(dir).map_err(unreadable)?;
        // After a power cut, the synced marker may be stale. Each batch in the WAL also records the
        // number of the last synced batch, so use the highest number from either source.
        let synced = logs.iter().fold(synced, |max, log| max.max(log.synced));
        let reach = reach(tables, synced, logs);
        if reach.last >= synced {
            return Ok(reach);
        }
        Err(match reach.stop {
            Some((damage, _)) => OpenError::DamagedWal {
                engine: EngineKind::Raft,
                damage,
            },
            None => OpenError::RaftLogEnds {
                dir: dir.to_owned(),
                last: reach.last,
                synced,
            },
        })
    }

    /// Returns the number of the last batch before the first gap or corruption.
    pub fn last(&self) -> u64 {
        self.last
    }

    /// Truncates the WAL at the first corruption and syncs what remains. Returns the truncation
    /// point, if any.
    pub fn repair(&self, dir: &Path) -> Result<Option<WalDamage>, OpenError> {
        let sync = || {
            for log in log_files(dir)? {
                File::open(log)?.sync_all()?;
            }
            // Also sync the directory entry of any new WAL file.
            File::open(dir)?.sync_all()
        };
        let truncate = self.truncate(dir);
        let repaired = truncate.and_then(|()| sync());
        repaired.map_err(|error| OpenError::unreadable_logs(dir, &error))?;
        Ok(self.stop.as_ref().map(|(damage, _)| damage.clone()))
    }

    fn truncate(&self, dir: &Path) -> io::Result<()> {
        if let Some((damage, later)) = &self.stop {
            // Remove the later WAL files before truncating the corrupt file. If the process crashes
            // between these steps, the corruption is still there, so the next startup finds the
            // same truncation point.
            for file in later.iter().rev() {
                fs::remove_file(file)?;
            }
            File::open(dir)?.sync_all()?;
            let file = OpenOptions::new().write(true).open(&damage.file)?;
            file.set_len(damage.offset)?;
            file.sync_all()?;
        }
        Ok(())
    }

    /// Checks that RocksDB recovered the same batches that the WAL scan found. `found` is the
    /// number of the last batch that RocksDB recovered.
    pub fn check(&self, dir: &Path, found: u64) -> Result<(), OpenError> {
        if found == self.last {
            return Ok(());
        }
        let detail = format!(
            "RocksDB recovered batches up to {found}, but the logs extend to {}, of which {} were \
             synced",
            self.last, self.synced
        );
        Err(OpenError::refused(EngineKind::Raft, dir, detail))
    }
}

/// Returns the number of the last batch that was flushed to the tables. Batches up to this number
/// are not needed from the WAL.
fn number_in_tables(dir: &Path, options: &EngineOptions, with: OpenWith) -> Result<u64, OpenError> {
    // Pass the parent directory to RocksDB as the WAL directory. RocksDB finds no WAL files there,
    // so it reads only the tables.
    let parent = dir.parent().filter(|parent| *parent != Path::new(""));
    let no_logs = parent.unwrap_or(Path::new("."));
    let engine = RocksEngine::open_read_only(EngineKind::Raft, dir, Some(no_logs), options, with)?;
    last_number(dir, &engine.inner.db)
}

/// Follows the batches in the WAL files until the first gap or corruption, and returns where they
/// end. The search starts after batch number `tables`, the last batch in the SST files.
fn reach(tables: u64, synced: u64, logs: Vec<ScannedLog>) -> Reach {
    let mut last = tables;
    let mut logs = logs.into_iter().peekable();
    while let Some(log) = logs.next() {
        let stop = match log.batches {
            Some((found, _)) if found > last + 1 => {
                let expected = last + 1;
                Some((0, WalError::Gap { expected, found }))
            }
            batches => {
                last = last.max(batches.map_or(0, |(_, end)| end));
                log.stop
            }
        };
        let Some((offset, cause)) = stop else {
            continue;
        };
        let rest: Vec<_> = logs.clone().collect();
        // If the next WAL file continues from `last` without a gap, no needed batch is lost: the
        // corrupt batches are already in the tables.
        let next_batches = rest.iter().find_map(|next| next.batches);
        if next_batches.is_some_and(|(first, _)| first <= last + 1) {
            continue;
        }
        let damage = WalDamage {
            file: log.file,
            offset,
            cause,
        };
        let later = rest.into_iter().map(|log| log.file).collect();
        return Reach {
            last,
            synced,
            stop: Some((damage, later)),
        };
    }
    Reach {
        last,
        synced,
        stop: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(number: u32, batches: Option<(u64, u64)>, damaged: bool) -> ScannedLog {
        ScannedLog {
            file: format!("{number}.log").into(),
            batches,
            stop: damaged.then_some((100, WalError::Record)),
            synced: 0,
        }
    }

    /// Returns the last batch and the point where the WAL is truncated.
    fn found(tables: u64, logs: &[ScannedLog]) -> (u64, Option<(String, u64, usize)>) {
        let reach = reach(tables, 0, logs.to_vec());
        let stop = reach.stop.map(|(damage, later)| {
            let file = damage.file.display().to_string();
            (file, damage.offset, later.len())
        });
        (reach.last, stop)
    }

    #[test]
    fn flushed_batches_may_be_missing_from_the_wal() {
        assert_eq!(found(0, &[]), (0, None));
        assert_eq!(found(7, &[log(3, None, false)]), (7, None));
        let whole = [log(3, Some((1, 10)), false), log(5, Some((11, 20)), false)];
        assert_eq!(found(0, &whole), (20, None));
        assert_eq!(found(15, &whole), (20, None));
        // RocksDB may delete obsolete WAL files in any order, so the remaining files can have a
        // gap.
        let left = [log(3, Some((1, 10)), true), log(7, Some((21, 22)), false)];
        assert_eq!(found(20, &left), (22, None));
        let hole = (10, Some(("7.log".to_owned(), 0, 0)));
        assert_eq!(found(9, &[left[1].clone()]).0, 9);
        let unharmed = [log(3, Some((1, 10)), false), left[1].clone()];
        assert_eq!(found(9, &unharmed), hole);
    }

    #[test]
    fn wal_is_truncated_at_the_first_corruption() {
        let logs = [log(3, Some((1, 10)), true), log(5, Some((12, 20)), false)];
        assert_eq!(found(0, &logs), (10, Some(("3.log".to_owned(), 100, 1))));
        assert_eq!(
            found(0, &logs[..1]),
            (10, Some(("3.log".to_owned(), 100, 0)))
        );
        let empty = [log(3, None, true), log(5, None, false)];
        assert_eq!(found(4, &empty), (4, Some(("3.log".to_owned(), 100, 1))));
    }
}
