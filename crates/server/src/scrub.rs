//! Verifies the checksums of the store's SST files and manifests, in the background and on request.
//!
//! The background scrub reads one file at a time, from the newest to the oldest. With this order, a
//! round always ends, even if new files keep appearing. The file `SCRUB` records the scrub's
//! position across restarts.
//!
//! The contents of the Raft engine's logs are verified only at startup, because they are overwritten
//! or deleted while the store runs. `file_watch` checks that they are still in place.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, stream};
use slog::{Logger, warn};
use strata_proto::stratapb::VerifyStoreResponse;
use strata_storage::{Damage, DiskEngine, Table, VerifyError};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until};

use crate::file_watch::FileWatch;

/// The time that one round of the background scrub takes to read all files.
const ROUND_TIME: Duration = Duration::from_secs(7 * 24 * 3600);
/// The longest pause between two files. Because of this cap, a small store completes its rounds in
/// less than `ROUND_TIME`.
const PAUSE_MAX: Duration = Duration::from_secs(3600);
/// The delay before the scrub starts. Right after startup, the disk is busy with recovery.
const FIRST_PAUSE: Duration = Duration::from_secs(600);
/// Minimum interval between verifications of the engines' manifests.
const MANIFEST_PAUSE: Duration = Duration::from_secs(3600);
/// Maximum average read rate, shared by all verifications.
const BYTES_PER_SECOND_MAX: f64 = (128 << 20) as f64;
/// The file that records which table the background scrub read last.
const POSITION_FILE: &str = "SCRUB";
/// The directory that holds the scratch files while a table is verified.
const SCRATCH_DIR: &str = "scrub.tmp";

/// Verifies a store's files, and records the damage that it finds.
pub struct Scrubber {
    engines: Vec<DiskEngine>,
    files: Arc<FileWatch>,
    damage: Damage,
    data_dir: PathBuf,
    /// When the next table may be read. The lock is held while a table is being read.
    next_read: Arc<Mutex<Instant>>,
}

/// A table, and the engine that it belongs to.
type Listed = (Table, DiskEngine);

impl Scrubber {
    /// Creates a scrubber of the engines' files, which waits until it is run.
    pub fn new(
        engines: Vec<DiskEngine>,
        files: Arc<FileWatch>,
        damage: Damage,
        data_dir: &Path,
    ) -> Arc<Self> {
        Arc::new(Scrubber {
            engines,
            files,
            damage,
            data_dir: data_dir.to_owned(),
            next_read: Arc::new(Mutex::new(Instant::now())),
        })
    }

    /// Scrubs the store until it finds damage.
    pub async fn run(self: Arc<Self>, logger: Logger) {
        sleep(FIRST_PAUSE).await;
        let mut manifests_due = Instant::now();
        while self.damage.get().is_none() {
            if Instant::now() >= manifests_due {
                manifests_due = Instant::now() + MANIFEST_PAUSE;
                if let Err(error) = self.verify_manifests().await {
                    warn!(logger, "cannot verify a data file"; "reason" => %error);
                }
            }
            let pause = self.scrub_next().await.unwrap_or_else(|error| {
                warn!(logger, "cannot verify a data file"; "reason" => %error);
                PAUSE_MAX
            });
            sleep(pause).await;
        }
    }

    /// Verifies the table that follows the recorded scrub position. Returns how long to pause
    /// before verifying the next table.
    async fn scrub_next(self: &Arc<Self>) -> Result<Duration, VerifyError> {
        let (tables, file) = (self.tables().await?, self.data_dir.join(POSITION_FILE));
        let total_bytes: u64 = tables.iter().map(|(table, _)| table.bytes).sum();
        // Record the new position before verifying the table, so that an unreadable table does not
        // stop the round. Losing the position is harmless: the round just starts again.
        let next = blocking(move || {
            let last = std::fs::read_to_string(&file).unwrap_or_default();
            let next = next_after(tables, &last, |(table, _)| position(&table.path));
            if let Some((table, _)) = &next {
                let _ = std::fs::write(&file, position(&table.path));
            }
            Ok(next)
        });
        let Some(next) = next.await? else {
            return Ok(PAUSE_MAX);
        };
        let pause = pause_after(next.0.bytes, total_bytes);
        self.verify(next).await.map(|()| pause)
    }

    /// Verifies the manifests and all current tables, and yields the progress after each table. The
    /// stream ends early if it finds damage, or if damage was already recorded. Dropping the stream
    /// cancels the verification.
    pub(crate) async fn verify_all(
        self: Arc<Self>,
    ) -> Result<impl Stream<Item = Result<VerifyStoreResponse, VerifyError>>, VerifyError> {
        self.verify_manifests().await?;
        let tables = self.tables().await?;
        let start = VerifyStoreResponse {
            total_bytes: tables.iter().map(|(table, _)| table.bytes).sum(),
            ..VerifyStoreResponse::default()
        };
        let step = move |(mut progress, mut left): (VerifyStoreResponse, Vec<Listed>)| {
            let this = self.clone();
            async move {
                if progress.is_done {
                    return Ok(None);
                }
                if let Some(next) = left.pop().filter(|_| this.damage.get().is_none()) {
                    progress.verified_bytes += next.0.bytes;
                    progress.verified_files += 1;
                    this.verify(next).await?;
                }
                progress.damage = this.damage.get().unwrap_or_default();
                progress.is_done = left.is_empty() || !progress.damage.is_empty();
                Ok(Some((progress.clone(), (progress, left))))
            }
        };
        Ok(stream::try_unfold((start, tables), step))
    }

    async fn tables(&self) -> Result<Vec<Listed>, VerifyError> {
        let engines = self.engines.clone();
        blocking(move || {
            let mut all = Vec::new();
            for engine in engines {
                let tables = engine.tables()?.into_iter();
                all.extend(tables.map(|table| (table, engine.clone())));
            }
            Ok(all)
        })
        .await
    }

    /// Verifies each engine's manifest and open files. Records any damage, and returns `Ok` for it.
    async fn verify_manifests(&self) -> Result<(), VerifyError> {
        let (engines, damage) = (self.engines.clone(), self.damage.clone());
        let files = self.files.clone();
        blocking(move || {
            files.check();
            match engines.iter().try_for_each(DiskEngine::verify_manifest) {
                Err(VerifyError::Damaged(description)) => damage.record(description),
                verified => verified?,
            }
            Ok(())
        })
        .await
    }

    /// Verifies one table. If the table is damaged, records the damage and returns `Ok`.
    async fn verify(self: &Arc<Self>, (table, engine): Listed) -> Result<(), VerifyError> {
        let (this, mut next_read) = (self.clone(), self.next_read.clone().lock_owned().await);
        sleep_until(*next_read).await;
        // The blocking job owns the lock guard, because the job keeps running if this future is
        // dropped.
        blocking(move || {
            let share = Duration::from_secs_f64(table.bytes as f64 / BYTES_PER_SECOND_MAX);
            *next_read = Instant::now() + share;
            match engine.verify_table(&table, &this.data_dir.join(SCRATCH_DIR)) {
                Err(VerifyError::Damaged(description)) => this.damage.record(description),
                verified => verified?,
            }
            Ok(())
        })
        .await
    }
}

async fn blocking<T: Send + 'static>(
    job: impl FnOnce() -> Result<T, VerifyError> + Send + 'static,
) -> Result<T, VerifyError> {
    let ended = spawn_blocking(job).await;
    ended.map_err(|error| VerifyError::Failed(error.to_string()))?
}

/// Returns a table's position in the scrub order: a string made of its engine and its file name.
/// Within an engine, these strings sort by the age of the tables.
fn position(path: &Path) -> String {
    let mut parts = path.iter().rev().map(|part| part.to_string_lossy());
    let (name, engine) = (parts.next(), parts.next());
    let (name, engine) = (name.unwrap_or_default(), engine.unwrap_or_default());
    format!("{engine}/{name:0>24}")
}

/// Returns the item with the highest position below `last`. If there is no such item, wraps around
/// to the item with the highest position overall.
fn next_after<T>(items: Vec<T>, last: &str, position: impl Fn(&T) -> String) -> Option<T> {
    items.into_iter().min_by_key(|item| {
        let position = position(item);
        (*position >= *last, Reverse(position))
    })
}

/// Returns the pause after a table. Each table gets a share of `ROUND_TIME` that is proportional to
/// its size, but at most `PAUSE_MAX`.
fn pause_after(bytes: u64, total_bytes: u64) -> Duration {
    let share = bytes as f64 / total_bytes.max(1) as f64;
    ROUND_TIME.mul_f64(share).min(PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    use futures::TryStreamExt as _;
    use strata_storage::{
        Cf, DataDir, Durability, Engine, EngineOptions, ExpectedIdentity, WriteBatch,
    };

    use super::*;

    #[test]
    fn scrub_round_ends_even_if_new_tables_keep_appearing() {
        let name = |number: &u64| position(Path::new(&format!("/data/kv/{number:06}.sst")));
        let (mut tables, mut last) = (vec![7, 999_999, 1_000_000], String::new());
        let mut order = Vec::new();
        for new in 1_000_001..1_000_005 {
            let next = next_after(tables.clone(), &last, name).unwrap();
            last = name(&next);
            order.push(next);
            tables.push(new);
        }
        assert_eq!(order, [1_000_000, 999_999, 7, 1_000_003]);
    }

    #[test]
    fn scrubbing_a_large_store_takes_a_week() {
        assert_eq!(pause_after(64 << 20, 1 << 40) * (1 << 14), ROUND_TIME);
        assert_eq!(pause_after(64 << 20, 1 << 30), PAUSE_MAX);
    }

    fn scrubber(kv: &DiskEngine, path: &Path) -> Arc<Scrubber> {
        let engines = vec![kv.clone()];
        let files = FileWatch::new(
            &engines,
            kv.damage(),
            Logger::root(slog::Discard, slog::o!()),
        );
        Scrubber::new(engines, files.unwrap(), kv.damage(), path)
    }

    /// Creates a data engine whose oldest table has a flipped bit, and lists its tables by age.
    fn corrupt_engine(path: &Path) -> (DiskEngine, Vec<Table>) {
        let (options, anyone) = (EngineOptions::default(), ExpectedIdentity::default());
        let dir = DataDir::open(path, &options, &anyone).unwrap();
        let kv = dir.engines().kv.clone();
        for key in ["a", "b"] {
            let mut batch = WriteBatch::new();
            batch.put(Cf::Default, key, key);
            kv.write(&batch, Durability::Synced).unwrap();
        }
        let mut tables = kv.tables().unwrap();
        tables.sort_by_key(|table| table.path.clone());
        assert!(tables.len() >= 2, "{tables:?}");
        let mut bytes = std::fs::read(&tables[0].path).unwrap();
        bytes[3] ^= 1;
        std::fs::write(&tables[0].path, bytes).unwrap();
        (kv, tables)
    }

    #[tokio::test]
    async fn io_error_is_reported_without_recording_damage_or_stopping_the_round() {
        let path = tempfile::tempdir().unwrap();
        let (kv, tables) = corrupt_engine(path.path());
        // Cause an I/O error with a symlink loop, because file permissions would not stop root.
        for table in &tables {
            std::fs::rename(&table.path, table.path.with_extension("moved")).unwrap();
            std::os::unix::fs::symlink(&table.path, &table.path).unwrap();
        }
        let scrubber = scrubber(&kv, path.path());
        let progress = scrubber.clone().verify_all().await.unwrap();
        let verified: Result<Vec<_>, _> = progress.try_collect().await;
        assert!(
            matches!(verified, Err(VerifyError::Failed(_))),
            "{verified:?}"
        );
        for table in tables[1..].iter().rev() {
            let (result, name) = (scrubber.scrub_next().await, table.path.to_str().unwrap());
            let is_named = matches!(&result, Err(VerifyError::Failed(text)) if text.contains(name));
            assert!(is_named, "{result:?}");
        }
        assert_eq!(kv.damage().get(), None);
        std::fs::rename(tables[0].path.with_extension("moved"), &tables[0].path).unwrap();
        scrubber.scrub_next().await.unwrap();
        assert!(kv.damage().get().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn missing_manifest_is_recorded_by_both_background_and_requested_scrubs() {
        for is_requested in [false, true] {
            let path = tempfile::tempdir().unwrap();
            let (kv, _) = corrupt_engine(path.path());
            std::fs::write(path.path().join("kv/CURRENT"), "MANIFEST-999999\n").unwrap();
            let scrubber = scrubber(&kv, path.path());
            if is_requested {
                assert!(scrubber.verify_all().await.is_ok());
            } else {
                scrubber.run(Logger::root(slog::Discard, slog::o!())).await;
            }
            let found = kv.damage().get().expect("damage");
            assert!(found.ends_with("MANIFEST-999999 is missing"), "{found}");
        }
    }

    #[tokio::test]
    async fn scrub_continues_after_restarts_and_records_damage_in_the_oldest_table() {
        let path = tempfile::tempdir().unwrap();
        let (kv, tables) = corrupt_engine(path.path());
        let damage = kv.damage();
        for _ in &tables {
            assert_eq!(damage.get(), None);
            let restarted = scrubber(&kv, path.path());
            restarted.scrub_next().await.unwrap();
        }
        let found = damage.get().expect("damage");
        assert!(found.contains(tables[0].path.to_str().unwrap()), "{found}");
    }
}
