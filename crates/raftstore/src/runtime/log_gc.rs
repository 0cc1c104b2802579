//! The log GC worker's thread. It batches jobs, and makes the data engine durable once for all of
//! them.
//!
//! * If the data engine has a WAL, one sync covers all jobs that have arrived so far. Without a
//!   WAL, only a flush makes the data engine durable. The jobs then wait for the engine to flush on
//!   its own, because flushing every few seconds would create many small tables under light load.
//!   [`FlushLimits`] bounds this wait.
//! * No jobs arrive while logs are not being compacted, for example because a follower is down. The
//!   worker still flushes the engine whenever the Raft logs have grown by `FlushLimits::log_bytes`.
//!   Otherwise a restart would have to replay all those entries.
//! * After a deletion, the Raft engine returns unused space to the disk. It does so in small steps,
//!   so that writers are not blocked for long.

use std::time::Duration;

use crossbeam::channel::{Receiver, RecvTimeoutError};
use slog::Logger;
use strata_storage::{Engine, EngineError, Engines};

use super::clock;
use super::inbox::Inbox;
use super::threads::{or_stop, send_job_responses};
use crate::message::job::{JobDone, RegionJob};
use crate::worker::log_gc::LogGcWorker;
use crate::worker::region::WorkerError;

/// How often to check whether the data engine has flushed on its own, while jobs are waiting.
const FLUSH_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How often to check the growth of the logs, while no job is waiting.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Delay between a deletion and reclaiming its space. Meanwhile, busy regions submit their next
/// jobs, which delete more.
const RECLAIM_DELAY: Duration = Duration::from_millis(100);
/// Delay between two steps of reclaiming space.
const RECLAIM_INTERVAL: Duration = Duration::from_millis(10);

/// Limits on how long jobs wait for the data engine to flush on its own. When either is reached,
/// the worker forces a flush.
#[derive(Clone, Copy, Debug)]
pub(super) struct FlushLimits {
    /// Maximum time since the data engine was last known to be durable.
    pub interval: Duration,
    /// Maximum growth of the Raft logs, in bytes, since the data engine was last known to be
    /// durable.
    pub log_bytes: u64,
}

/// Runs the log GC worker until all shards have stopped. Jobs that are still waiting at that point
/// are dropped, and a later log compaction deletes their entries.
pub(super) fn run_log_gc_worker<E: Engine>(
    engines: &Engines<E>,
    jobs: &Receiver<RegionJob>,
    limits: FlushLimits,
    inboxes: &[Inbox],
    logger: &Logger,
) {
    let mut worker = LogGcWorker::new(engines.clone());
    let mut pace = FlushPace::new(engines);
    let mut reclaim_at = None;
    loop {
        let wait = match (reclaim_at.is_some(), worker.has_work()) {
            (true, _) => RECLAIM_INTERVAL,
            (false, true) => FLUSH_CHECK_INTERVAL,
            (false, false) => IDLE_INTERVAL,
        };
        match jobs.recv_timeout(wait) {
            Ok(job) => worker.push(&job),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        jobs.try_iter().for_each(|job| worker.push(&job));
        send_job_responses(inboxes, or_stop(logger, worker.step_flushes()));
        let mut has_deleted = pace.check_log_size();
        let done = or_stop(logger, pace.round(&mut worker, limits));
        has_deleted |= !done.is_empty();
        send_job_responses(inboxes, done);
        let now = clock::monotonic();
        reclaim_at = reclaim_at.or(has_deleted.then_some(now + RECLAIM_DELAY));
        if reclaim_at.is_some_and(|at| at <= now) {
            let is_more = or_stop(logger, engines.raft.reclaim(worker.has_work()));
            reclaim_at = is_more.then_some(now);
        }
    }
}

/// Decides when to force a flush of the data engine. The decision depends on the elapsed time and
/// the log growth since the engine was last known to be durable. The worker is not notified when
/// the engine flushes on its own. It infers such a flush when a waiting job can be completed.
struct FlushPace<'a, E> {
    engines: &'a Engines<E>,
    since: Duration,
    /// The baseline for measuring log growth: the smallest size of the logs since the data engine
    /// was last known to be durable.
    held_bytes: u64,
    /// Size of the logs at the last check.
    seen_bytes: u64,
}

impl<'a, E: Engine> FlushPace<'a, E> {
    fn new(engines: &'a Engines<E>) -> Self {
        let held_bytes = engines.raft.held_bytes();
        Self {
            engines,
            since: clock::monotonic(),
            held_bytes,
            seen_bytes: held_bytes,
        }
    }

    /// Measures the Raft logs, and returns whether they have shrunk since the last check. They
    /// shrink when a region is destroyed, for example.
    fn check_log_size(&mut self) -> bool {
        let held = self.engines.raft.held_bytes();
        let has_shrunk = held < self.seen_bytes;
        self.held_bytes = self.held_bytes.min(held);
        self.seen_bytes = held;
        has_shrunk
    }

    /// Completes the jobs that do not have to wait, and flushes the engine if a limit is reached.
    fn round(
        &mut self,
        worker: &mut LogGcWorker<E>,
        limits: FlushLimits,
    ) -> Result<Vec<JobDone>, WorkerError> {
        let kv = &self.engines.kv;
        let mut done = worker.step_durable()?;
        let is_grown = self.seen_bytes >= self.held_bytes.saturating_add(limits.log_bytes);
        if !done.is_empty() {
            // Jobs have completed, which means that the data engine has been synced or flushed. Any
            // remaining jobs arrived after that. Restart the measurement of elapsed time and log
            // growth.
            *self = Self::new(self.engines);
        } else if worker.has_work() {
            let is_late = clock::monotonic() >= self.since + limits.interval;
            if !kv.is_durable_by_flush() || is_late || is_grown {
                done = worker.step()?;
                *self = Self::new(self.engines);
            }
        } else if kv.is_durable_by_flush() && is_grown {
            kv.make_durable().map_err(replay_fault)?;
            *self = Self::new(self.engines);
        }
        Ok(done)
    }
}

/// Wraps a flush error. The region ID is 0, because the flush covers all regions.
fn replay_fault(error: EngineError) -> WorkerError {
    WorkerError {
        region_id: 0,
        job: "flushing data to shorten log replay",
        error: strata_storage::Error::from(error).into(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use crossbeam::channel::{Sender, unbounded};
    use slog::{Discard, o};
    use strata_proto::stratapb::RaftApplyState;
    use strata_storage::{
        Cf, DiskEngine, Durability, EngineKind, EngineOptions, RaftEngineKind, ReadView,
        WriteBatch, keys, write_apply_state,
    };

    use super::super::inbox::ShardMail;
    use super::super::mailbox::MailReceiver;
    use super::*;

    const MEMTABLE_BYTES: usize = 1 << 20;
    const LOG_FILE_BYTES: usize = 256 << 10;
    /// Flush limits that are too high for any test to reach.
    const NEVER: FlushLimits = FlushLimits {
        interval: Duration::from_secs(3600),
        log_bytes: 1 << 40,
    };

    /// A worker with engines in a temporary directory. The data engine has no WAL.
    struct Running {
        dir: tempfile::TempDir,
        engines: Engines<DiskEngine>,
        jobs: Sender<RegionJob>,
        responses: MailReceiver<ShardMail>,
        thread: std::thread::JoinHandle<()>,
    }

    fn run(limits: FlushLimits) -> Running {
        run_with(RaftEngineKind::Log, limits)
    }

    fn run_with(raft_engine: RaftEngineKind, limits: FlushLimits) -> Running {
        let dir = tempfile::tempdir().unwrap();
        let settings = EngineOptions {
            kv_wal: false,
            kv_memtable_bytes: MEMTABLE_BYTES,
            raft_engine,
            raft_memtable_bytes: 128 << 20,
            log_file_bytes: LOG_FILE_BYTES,
            ..EngineOptions::default()
        };
        let open = |kind, name| DiskEngine::open(kind, &dir.path().join(name), &settings);
        let kv = open(EngineKind::Kv, "kv").unwrap();
        let engines = Engines::new(kv, open(EngineKind::Raft, "raft").unwrap());
        let (jobs, taken) = unbounded();
        let (inbox, responses) = Inbox::new(16);
        let shared = engines.clone();
        let thread = std::thread::spawn(move || {
            let logger = Logger::root(Discard, o!());
            run_log_gc_worker(&shared, &taken, limits, &[inbox], &logger);
        });
        let running = Running {
            dir,
            engines,
            jobs,
            responses,
            thread,
        };
        // The worker uses its first measurement of the logs as the baseline for their growth. Wait
        // for that measurement before the test writes anything.
        running.wait_until_logs_are_measured();
        running
    }

    impl Running {
        /// Submits a job for an unknown region, and waits for the response. The worker completes
        /// such a job immediately, and measures the logs while doing so.
        fn wait_until_logs_are_measured(&self) {
            let job = RegionJob::GcLog {
                region_id: 99,
                to_index: 1,
            };
            self.jobs.send(job).unwrap();
            assert_eq!(self.wait_for_responses(1, TIMEOUT), 1);
        }

        /// Compacts a region's log, as the apply shard would, and requests the deletion of its
        /// entries.
        fn compact(&self, region_id: u64) {
            let to_index = 1_000;
            let state = RaftApplyState {
                applied_index: to_index,
                truncated_index: to_index,
                ..RaftApplyState::default()
            };
            let mut batch = WriteBatch::new();
            write_apply_state(&mut batch, region_id, &state);
            let kv = &self.engines.kv;
            kv.write(&batch, Durability::Unsynced).unwrap();
            let job = RegionJob::GcLog {
                region_id,
                to_index,
            };
            self.jobs.send(job).unwrap();
        }

        /// Writes more than one memtable of data, so that RocksDB flushes on its own.
        fn fill_memtable(&self) {
            for key in 0..400 {
                let mut batch = WriteBatch::new();
                batch.put(Cf::Raw, format!("z{key:04}"), vec![7; MEMTABLE_BYTES / 256]);
                let kv = &self.engines.kv;
                kv.write(&batch, Durability::Unsynced).unwrap();
            }
        }

        /// Writes `mebibytes` MiB of entries to a region's log. The entries have low indexes, so a
        /// later call of `compact` truncates all of them.
        fn fill_log(&self, region_id: u64, mebibytes: u64) {
            for index in 0..8 * mebibytes {
                let mut batch = WriteBatch::new();
                let key = keys::raft_log(region_id, index);
                batch.put(Cf::RaftLog, key, vec![7; 128 << 10]);
                let raft = &self.engines.raft;
                raft.write(&batch, Durability::Unsynced).unwrap();
            }
        }

        /// Waits up to `time` for `wanted` responses, and returns how many arrived.
        fn wait_for_responses(&self, wanted: usize, time: Duration) -> usize {
            self.responses.take_within(wanted, time).len()
        }

        fn log_bytes(&self) -> u64 {
            let entries = self.dir.path().join("raft").read_dir().unwrap();
            entries
                .filter_map(|entry| entry.ok()?.metadata().ok())
                .map(|metadata| metadata.len())
                .sum()
        }

        fn wait_for_few_files(&self) {
            let began = Instant::now();
            while self.log_bytes() > 16 * LOG_FILE_BYTES as u64 {
                let bytes = self.log_bytes();
                assert!(began.elapsed() < TIMEOUT, "{bytes} bytes are kept");
                std::thread::sleep(Duration::from_millis(20));
            }
        }

        fn stop(self) {
            drop(self.jobs);
            self.thread.join().unwrap();
        }
    }

    const TIMEOUT: Duration = Duration::from_secs(60);
    const SHORT_WAIT: Duration = Duration::from_millis(600);

    #[test]
    fn log_gc_jobs_wait_until_the_engine_flushes_on_its_own() {
        let running = run(NEVER);
        running.compact(1);
        running.compact(2);
        assert_eq!(running.wait_for_responses(1, SHORT_WAIT), 0);
        running.fill_memtable();
        assert_eq!(running.wait_for_responses(2, TIMEOUT), 2);
        // A job that arrives after the flush waits for the next flush, but does not block shutdown.
        running.compact(3);
        assert_eq!(running.wait_for_responses(1, SHORT_WAIT), 0);
        running.stop();
    }

    #[test]
    fn waiting_job_deletes_the_entries_whose_truncation_is_flushed() {
        let running = run(NEVER);
        running.fill_log(1, 1);
        let state = RaftApplyState {
            applied_index: 7,
            truncated_index: 4,
            ..RaftApplyState::default()
        };
        let mut batch = WriteBatch::new();
        write_apply_state(&mut batch, 1, &state);
        let Engines { kv, raft } = &running.engines;
        kv.write(&batch, Durability::Synced).unwrap();
        running.compact(1);
        let has = |index| {
            raft.get(Cf::RaftLog, &keys::raft_log(1, index))
                .unwrap()
                .is_some()
        };
        let began = Instant::now();
        while has(4) {
            assert!(began.elapsed() < TIMEOUT, "nothing is deleted");
            std::thread::sleep(Duration::from_millis(20));
        }
        assert_eq!(running.wait_for_responses(1, SHORT_WAIT), 0);
        assert!(has(5));
        running.stop();
    }

    #[test]
    fn raft_memtable_is_flushed_only_after_the_waiting_job_has_deleted_its_entries() {
        let running = run_with(RaftEngineKind::RocksDb, NEVER);
        let Engines { kv, raft } = &running.engines;
        let mut batch = WriteBatch::new();
        write_apply_state(&mut batch, 1, &RaftApplyState::default());
        // The flush completes the job of region 2, but does not cover the truncation of region 1.
        running.compact(2);
        let job = RegionJob::GcLog {
            region_id: 1,
            to_index: 1_000,
        };
        kv.write(&batch, Durability::Unsynced).unwrap();
        running.jobs.send(job).unwrap();
        // Without a waiting job, a reclamation could flush these entries at once.
        running.fill_log(1, 40);
        kv.make_durable().unwrap();
        assert_eq!(running.wait_for_responses(1, TIMEOUT), 1);
        assert_eq!(running.wait_for_responses(1, SHORT_WAIT), 0);
        assert_eq!(raft.pressure().written.flush, 0);
        running.compact(1);
        kv.make_durable().unwrap();
        let began = Instant::now();
        while raft.pressure().written.flush == 0 {
            assert!(began.elapsed() < TIMEOUT, "nothing is flushed");
            std::thread::sleep(Duration::from_millis(20));
        }
        assert_eq!(raft.pressure().written.flush >> 20, 0);
        running.stop();
    }

    #[test]
    fn log_gc_jobs_wait_no_longer_than_the_flush_interval() {
        let interval = Duration::from_millis(100);
        let running = run(FlushLimits { interval, ..NEVER });
        running.compact(1);
        assert_eq!(running.wait_for_responses(1, TIMEOUT), 1);
        running.stop();
    }

    #[test]
    fn log_gc_jobs_force_a_flush_once_log_growth_reaches_the_limit() {
        let log_bytes = 4 << 20;
        let running = run(FlushLimits { log_bytes, ..NEVER });
        running.compact(1);
        running.fill_log(1, 3);
        assert_eq!(running.wait_for_responses(1, SHORT_WAIT), 0);
        running.fill_log(2, 5);
        assert_eq!(running.wait_for_responses(1, TIMEOUT), 1);
        let key = keys::raft_log(1, 0);
        assert_eq!(running.engines.raft.get(Cf::RaftLog, &key).unwrap(), None);
        running.stop();
    }

    /// While a follower is down, the log is not compacted and no job arrives. The engine must still
    /// be flushed, to limit how much log a restart has to replay.
    #[test]
    fn log_growth_triggers_a_flush_even_without_jobs() {
        let log_bytes = 4 << 20;
        let running = run(FlushLimits { log_bytes, ..NEVER });
        let kv = running.engines.kv.clone();
        let mut batch = WriteBatch::new();
        batch.put(Cf::Raw, "z", "applied");
        kv.write(&batch, Durability::Unsynced).unwrap();
        let is_flushed = || kv.get_durable(Cf::Raw, b"z").unwrap().is_some();
        std::thread::sleep(2 * IDLE_INTERVAL);
        assert!(!is_flushed());
        running.fill_log(1, 5);
        let began = Instant::now();
        while !is_flushed() {
            assert!(began.elapsed() < TIMEOUT, "nothing is flushed");
            std::thread::sleep(Duration::from_millis(20));
        }
        running.stop();
    }

    /// A log GC job for a destroyed region completes without waiting for a flush.
    #[test]
    fn job_of_a_destroyed_region_does_not_block_other_jobs() {
        let running = run(NEVER);
        let gone = RegionJob::GcLog {
            region_id: 7,
            to_index: 9,
        };
        running.jobs.send(gone).unwrap();
        running.compact(1);
        running.fill_memtable();
        assert_eq!(running.wait_for_responses(2, TIMEOUT), 2);
        running.stop();
    }

    /// A destroyed region's log is deleted without a log GC job.
    #[test]
    fn log_files_of_a_destroyed_region_are_reclaimed() {
        let running = run(NEVER);
        running.fill_log(1, 20);
        running.wait_until_logs_are_measured();
        // Let the worker go idle, so that only the shrinking log can trigger reclamation.
        std::thread::sleep(IDLE_INTERVAL);
        let (start, end) = keys::raft_log_range(1);
        let mut batch = WriteBatch::new();
        batch.delete_range(Cf::RaftLog, start, end);
        let raft = &running.engines.raft;
        raft.write(&batch, Durability::Synced).unwrap();
        running.wait_for_few_files();
        running.stop();
    }

    /// The space is reclaimed even though no further writes arrive to trigger reclamation.
    #[test]
    fn log_files_of_compacted_entries_are_reclaimed() {
        let running = run(NEVER);
        running.fill_log(1, 20);
        running.compact(1);
        running.fill_memtable();
        assert_eq!(running.wait_for_responses(1, TIMEOUT), 1);
        running.wait_for_few_files();
        running.stop();
    }
}
