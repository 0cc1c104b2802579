//! The region worker's thread, which steps the worker and logs its jobs.
//!
//! The start and end of every snapshot generation and install are logged, and their durations are
//! added to the metrics. An install that must be retried is logged once per reason.
//!
//! Snapshot generation is limited to `snapshot_bytes_per_second` ([`SnapshotPace`]), because at
//! full speed it would take a CPU and much of the disk's bandwidth away from writes. Other jobs run
//! during the pauses.

use std::collections::BTreeMap;
use std::time::Duration;

use crossbeam::channel::{Receiver, RecvTimeoutError};
use slog::{Logger, info, warn};
use strata_storage::snapshot::{SnapshotEngine, SnapshotError, total_bytes};

use super::clock;
use super::inbox::Inbox;
use super::threads::{or_stop, send_job_responses};
use crate::message::job::{JobDone, RegionJob};
use crate::metrics::StoreMetrics;
use crate::snapshot_transfer::RateLimit;
use crate::worker::region::{RegionWorker, RunningJob};

/// Maximum size of the keys and values that the region worker reads in one step.
const BUDGET_BYTES_MAX: u64 = 1 << 20;
/// Minimum number of bytes to read in one step, however low the rate limit is. Smaller steps would
/// be mostly overhead.
const BUDGET_BYTES_MIN: u64 = 16 << 10;
/// Target number of steps per second, subject to the bounds on the step size.
const STEPS_PER_SECOND: u64 = 10;
/// How often an idle region worker checks for files to collect and installs to retry.
const WORKER_WAIT: Duration = Duration::from_millis(200);

/// Rate limit for generating snapshots.
pub(super) struct SnapshotPace {
    rate: RateLimit,
    /// Bytes to read in one step.
    budget_bytes: usize,
    /// No step runs before this time.
    not_before: Duration,
}

impl SnapshotPace {
    /// Creates a rate limit. A rate of 0 means no limit.
    pub(super) fn new(bytes_per_second: u64) -> Self {
        let budget = match bytes_per_second {
            0 => BUDGET_BYTES_MAX,
            rate => (rate / STEPS_PER_SECOND).clamp(BUDGET_BYTES_MIN, BUDGET_BYTES_MAX),
        };
        SnapshotPace {
            rate: RateLimit::new(bytes_per_second),
            budget_bytes: budget as usize,
            not_before: Duration::ZERO,
        }
    }

    /// Records that the last step read `bytes` for a snapshot, and delays the next step if
    /// necessary.
    fn on_read(&mut self, now: Duration, bytes: u64) {
        if bytes > 0 {
            self.not_before = now.saturating_add(self.rate.take(now, bytes));
        }
    }

    /// Returns how long to wait before the next step.
    fn wait(&self, now: Duration) -> Duration {
        self.not_before.saturating_sub(now)
    }
}

/// Runs until all shards have stopped. An interrupted install or clear is repeated after a restart.
pub(super) fn run_region_worker<E: SnapshotEngine>(
    mut worker: RegionWorker<E>,
    mut pace: SnapshotPace,
    jobs: &Receiver<RegionJob>,
    inboxes: &[Inbox],
    metrics: &StoreMetrics,
    logger: &Logger,
) {
    let mut job_log = JobLog {
        metrics,
        logger,
        started: BTreeMap::new(),
        counted_until: [Duration::ZERO; 2],
        logged_wait: None,
    };
    loop {
        let now = clock::monotonic();
        let wait = if worker.has_unpaced_work(now) {
            Duration::ZERO
        } else if worker.has_work(now) {
            pace.wait(now).min(WORKER_WAIT)
        } else {
            WORKER_WAIT
        };
        match jobs.recv_timeout(wait) {
            Ok(job) => worker.push(job),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        // Queue all waiting jobs before the next step, so that they can share one engine flush.
        jobs.try_iter().for_each(|job| worker.push(job));
        let now = clock::monotonic();
        let budget_bytes = pace.budget_bytes * usize::from(pace.wait(now).is_zero());
        let done = or_stop(logger, worker.step(now, budget_bytes));
        pace.on_read(clock::monotonic(), worker.take_read_bytes());
        job_log.note(clock::monotonic(), &worker, done.as_ref());
        send_job_responses(inboxes, done);
    }
}

/// Logs the running jobs and records their metrics.
struct JobLog<'a> {
    metrics: &'a StoreMetrics,
    logger: &'a Logger,
    /// The start time of each job that has not responded yet.
    started: BTreeMap<RunningJob, Duration>,
    /// The point in time up to which the duration of running jobs has been added to the metrics.
    /// Index 0 is for snapshot generation, and index 1 is for installation.
    counted_until: [Duration; 2],
    /// The most recently logged reason for retrying an install.
    logged_wait: Option<(u64, SnapshotError)>,
}

impl JobLog<'_> {
    /// Logs the jobs that the worker's last step started, finished or delayed.
    fn note<E: SnapshotEngine>(
        &mut self,
        now: Duration,
        worker: &RegionWorker<E>,
        done: Option<&JobDone>,
    ) {
        if worker.retry_reason() != self.logged_wait.as_ref() {
            self.logged_wait = worker.retry_reason().cloned();
            if let Some((region_id, error)) = &self.logged_wait {
                warn!(self.logger, "cannot install a snapshot; retrying";
                    "region" => region_id, "reason" => %error);
            }
        }
        match done {
            Some(JobDone::Generated { region_id, result }) => {
                let seconds = self.end(now, *region_id, false);
                match result {
                    Ok(meta) => info!(self.logger, "generated a snapshot"; "region" => region_id,
                        "bytes" => total_bytes(meta), "seconds" => seconds),
                    Err(error) => {
                        warn!(self.logger, "cannot generate a snapshot; a later request retries";
                        "region" => region_id, "reason" => %error)
                    }
                }
            }
            Some(JobDone::Installed { region_id, .. }) => {
                let seconds = self.end(now, *region_id, true);
                info!(self.logger, "installed a snapshot"; "region" => region_id, "seconds" => seconds);
            }
            _ => {}
        }
        for job in worker.running() {
            self.started.entry(job).or_insert_with(|| {
                let verb = if job.install {
                    "installing"
                } else {
                    "generating"
                };
                info!(self.logger, "{} a snapshot", verb; "region" => job.region_id);
                now
            });
        }
    }

    /// Records the end of a job and returns its duration in seconds. If several jobs ran
    /// concurrently, the overlapping time is added to the metrics only once.
    fn end(&mut self, now: Duration, region_id: u64, install: bool) -> String {
        let of_kind = self
            .started
            .iter()
            .filter(|(job, _)| job.install == install);
        let busy_since = of_kind.map(|(_, at)| *at).min().unwrap_or(now);
        let counted = std::mem::replace(&mut self.counted_until[usize::from(install)], now);
        let spent = match install {
            true => &self.metrics.snapshot_install_ms,
            false => &self.metrics.snapshot_generate_ms,
        };
        spent.add(now.saturating_sub(busy_since.max(counted)).as_millis() as u64);
        let started = self.started.remove(&RunningJob { region_id, install });
        let took = now.saturating_sub(started.unwrap_or(now));
        format!("{:.1}", took.as_secs_f64())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use crossbeam::channel::{Sender, unbounded};
    use slog::{Discard, o};
    use strata_proto::metapb::{Peer, Region, RegionEpoch};
    use strata_proto::raft_serverpb::RegionLocalState;
    use strata_proto::stratapb::{RaftApplyState, SnapshotMeta};
    use strata_storage::snapshot::{MemFiles, SnapshotManager};
    use strata_storage::{
        Cf, Durability, Engine, EngineKind, MemEngine, WriteBatch, keys, write_apply_state,
        write_region_state,
    };

    use super::super::inbox::ShardMail;
    use super::super::mailbox::MailReceiver;
    use super::*;
    use crate::local_regions::LocalRegionsCell;
    use crate::message::shard::ShardEvent;
    use crate::options::StoreOptions;

    const MIB: u64 = 1 << 20;
    const REGION: u64 = 7;
    /// Total size of the region's keys and values.
    const REGION_BYTES: u64 = 64 << 10;
    const TIMEOUT: Duration = Duration::from_secs(60);
    const SHORT_WAIT: Duration = Duration::from_millis(600);

    /// A running worker thread, on an engine that holds one region.
    struct Running {
        jobs: Sender<RegionJob>,
        responses: MailReceiver<ShardMail>,
        thread: std::thread::JoinHandle<()>,
    }

    fn run(bytes_per_second: u64) -> Running {
        let kv = MemEngine::new(EngineKind::Kv);
        let region = Region {
            id: REGION,
            region_epoch: Some(RegionEpoch::default()),
            peers: vec![Peer::default()],
            ..Region::default()
        };
        let state = RegionLocalState {
            region: Some(region),
            ..RegionLocalState::default()
        };
        let apply = RaftApplyState {
            applied_index: 9,
            applied_term: 6,
            ..RaftApplyState::default()
        };
        let mut batch = WriteBatch::new();
        write_region_state(&mut batch, &state);
        write_apply_state(&mut batch, REGION, &apply);
        for key in 0..8 {
            let value = vec![7; REGION_BYTES as usize / 8];
            batch.put(Cf::Raw, keys::data_key(&[key]), value);
        }
        kv.write(&batch, Durability::Unsynced).unwrap();
        let snapshots = SnapshotManager::open(MemFiles::new(), 1 << 30).unwrap();
        let local_regions = Arc::new(LocalRegionsCell::default());
        let worker = RegionWorker::new(&StoreOptions::default(), kv, snapshots, local_regions);
        let (jobs, taken) = unbounded();
        let (inbox, responses) = Inbox::new(16);
        let thread = std::thread::spawn(move || {
            let (metrics, logger) = (StoreMetrics::default(), Logger::root(Discard, o!()));
            let pace = SnapshotPace::new(bytes_per_second);
            run_region_worker(worker, pace, &taken, &[inbox], &metrics, &logger);
        });
        Running {
            jobs,
            responses,
            thread,
        }
    }

    impl Running {
        fn generate(&self) {
            let job = RegionJob::Generate { region_id: REGION };
            self.jobs.send(job).unwrap();
        }

        fn check(&self) {
            let job = RegionJob::CheckGenerated {
                region_id: REGION,
                meta: Box::new(SnapshotMeta::default()),
            };
            self.jobs.send(job).unwrap();
        }

        fn clear(&self) {
            let region = Region {
                id: REGION + 1,
                start_key: vec![1].into(),
                end_key: vec![2].into(),
                ..Region::default()
            };
            self.jobs.send(RegionJob::Clear { region }).unwrap();
        }

        /// Waits up to `time` for `wanted` responses, and returns how many arrived. Ignores
        /// progress reports.
        fn wait_for_responses(&self, wanted: usize, time: Duration) -> usize {
            let is_progress = |mail: &ShardMail| {
                let ShardMail::Event(event) = mail else {
                    return false;
                };
                matches!(event, ShardEvent::JobDone(JobDone::Generating { .. }))
            };
            let (began, mut responses) = (std::time::Instant::now(), 0);
            while responses < wanted && began.elapsed() < time {
                let left = time.saturating_sub(began.elapsed());
                let mails = self.responses.take_within(1, left);
                responses += mails.iter().filter(|mail| !is_progress(mail)).count();
            }
            responses
        }

        fn stop(self) {
            drop(self.jobs);
            self.thread.join().unwrap();
        }
    }

    /// The rate limit in this test is so low that generating the snapshot would take minutes.
    #[test]
    fn rate_limited_snapshot_does_not_block_inspections_or_shutdown() {
        let running = run(REGION_BYTES / 256);
        running.generate();
        assert_eq!(running.wait_for_responses(1, SHORT_WAIT), 0);
        running.check();
        assert_eq!(
            running.wait_for_responses(1, TIMEOUT),
            1,
            "only the check finishes"
        );
        assert_eq!(
            running.wait_for_responses(1, SHORT_WAIT),
            0,
            "the rate limit still applies"
        );
        running.stop();
    }

    #[test]
    fn rate_limited_snapshot_does_not_block_clearing_a_region() {
        let running = run(REGION_BYTES / 256);
        running.generate();
        assert_eq!(running.wait_for_responses(1, SHORT_WAIT), 0);
        running.clear();
        assert_eq!(
            running.wait_for_responses(1, TIMEOUT),
            1,
            "only the clear finishes"
        );
        assert_eq!(running.wait_for_responses(1, SHORT_WAIT), 0);
        running.stop();
    }

    #[test]
    fn snapshot_without_a_rate_limit_is_generated_immediately() {
        let running = run(0);
        running.generate();
        assert_eq!(running.wait_for_responses(1, TIMEOUT), 1);
        running.stop();
    }

    /// Returns how many steps of `bytes` bytes run in one second, if each step takes a millisecond.
    fn steps(mut pace: SnapshotPace, bytes: u64) -> u64 {
        let (begin, end) = (Duration::from_secs(9), Duration::from_secs(10));
        let (mut now, mut steps) = (begin, 0);
        while now < end {
            now += Duration::from_millis(1);
            pace.on_read(now, bytes);
            steps += 1;
            now += pace.wait(now);
        }
        steps
    }

    #[test]
    fn snapshot_steps_are_delayed_in_proportion_to_the_bytes_read() {
        // Expect one second's worth of steps, plus the initial burst that the token bucket allows.
        let step_count = steps(SnapshotPace::new(100 * MIB), MIB);
        assert!((100..=112).contains(&step_count), "{step_count}");
        let smaller = steps(SnapshotPace::new(100 * MIB), MIB / 4);
        assert!((400..=448).contains(&smaller), "{smaller}");
        assert_eq!(steps(SnapshotPace::new(0), MIB), 1000, "no limit");
        // A step reads no bytes if it installs a snapshot, clears data or scans an empty part of a
        // region.
        assert_eq!(
            steps(SnapshotPace::new(100 * MIB), 0),
            1000,
            "nothing was read"
        );
    }

    #[test]
    fn low_rate_limit_reduces_the_step_size() {
        let budget = |rate| SnapshotPace::new(rate).budget_bytes as u64;
        assert_eq!(budget(0), MIB);
        assert_eq!(budget(u64::MAX), MIB);
        assert_eq!(budget(MIB), MIB / 10);
        assert_eq!(budget(1), BUDGET_BYTES_MIN);
    }

    #[test]
    fn reading_zero_bytes_does_not_shorten_the_pause_of_snapshot_generation() {
        let mut pace = SnapshotPace::new(MIB);
        let now = Duration::from_secs(9);
        pace.on_read(now, MIB);
        let wait = pace.wait(now);
        assert!(wait > Duration::from_millis(500), "{wait:?}");
        pace.on_read(now, 0);
        assert_eq!(pace.wait(now), wait);
    }
}
