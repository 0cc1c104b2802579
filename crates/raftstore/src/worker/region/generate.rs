//! Generates snapshots, each from an engine snapshot that is taken when its job starts.
//!
//! Jobs start in arrival order. A job that is much smaller than all running jobs starts immediately
//! and is interleaved with them. Jobs of similar size run one after another, because interleaving
//! would make them finish later, and their regions would have to retain their Raft logs for longer.

use std::collections::VecDeque;
use std::time::Duration;

#[cfg(feature = "planted-faults")]
use strata_planted_faults::planted;
use strata_storage::Error;
use strata_storage::snapshot::{Content, Generated, Generator, SnapshotEngine, SnapshotError};

use super::place::Place;
use super::{Shared, WorkerError, failure};
use crate::message::job::JobDone;

/// Interval between progress reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// A new job runs concurrently with other jobs only if the smallest running job is more than
/// `SIZE_RATIO` times as large as the new job.
const SIZE_RATIO: u64 = 4;
/// Maximum number of running jobs. Each holds an engine snapshot and an open file.
const RUNNING_MAX: usize = 4;

struct Waiting {
    region_id: u64,
    /// The region's size, estimated in the first step after the job arrives.
    bytes: Option<u64>,
}

struct Running<E: SnapshotEngine> {
    region_id: u64,
    bytes: u64,
    place: Place,
    generator: Box<Generator<E>>,
    reported_at: Duration,
}

pub(super) struct Generators<E: SnapshotEngine> {
    waiting: VecDeque<Waiting>,
    /// The running jobs in round-robin order. The first job runs next.
    running: VecDeque<Running<E>>,
    /// Bytes of keys and values read since the last `take_read_bytes`, for the snapshot rate limit.
    pub(super) read_bytes: u64,
}

impl<E: SnapshotEngine> Generators<E> {
    pub(super) fn new() -> Self {
        Generators {
            waiting: VecDeque::new(),
            running: VecDeque::new(),
            read_bytes: 0,
        }
    }

    pub(super) fn push(&mut self, region_id: u64) {
        self.waiting.push_back(Waiting {
            region_id,
            bytes: None,
        });
    }

    /// Drops a region's job, and returns whether there was one.
    pub(super) fn cancel(&mut self, region_id: u64) -> bool {
        let before = self.waiting.len() + self.running.len();
        self.waiting.retain(|job| job.region_id != region_id);
        self.running.retain(|job| job.region_id != region_id);
        self.waiting.len() + self.running.len() < before
    }

    pub(super) fn running(&self) -> impl Iterator<Item = u64> {
        self.running.iter().map(|job| job.region_id)
    }

    /// Returns whether a job can run. `is_blocked` says whether a region's job must wait for an
    /// earlier job of another kind.
    pub(super) fn has_work(&self, is_blocked: impl Fn(u64) -> bool) -> bool {
        !self.running.is_empty() || self.waiting.iter().any(|job| !is_blocked(job.region_id))
    }

    /// Starts a waiting job, or reads about `budget_bytes` of data for a running job.
    pub(super) fn step(
        &mut self,
        now: Duration,
        shared: &Shared<E>,
        budget_bytes: usize,
        is_blocked: impl Fn(u64) -> bool,
    ) -> Result<Option<JobDone>, WorkerError> {
        for job in self.waiting.iter_mut().filter(|job| job.bytes.is_none()) {
            job.bytes = Some(estimate(shared, job.region_id)?);
        }
        // Estimates exclude the data in memtables, so also consider the bytes already read.
        let size = |job: &Running<E>| job.bytes.max(job.generator.read_bytes());
        let smallest = self.running.iter().map(size).min();
        let may_start = |job: &Waiting| {
            // Count each job's size as at least `budget_bytes`. Without this minimum, an endless
            // series of jobs for empty regions could starve the job for a large region.
            let bytes = job.bytes.unwrap_or_default().max(budget_bytes as u64);
            let bytes = bytes.saturating_mul(SIZE_RATIO);
            smallest.is_none_or(|smallest| bytes < smallest) && !is_blocked(job.region_id)
        };
        let next = self.waiting.iter().position(may_start);
        let next = next.filter(|_| self.running.len() < RUNNING_MAX);
        if let Some(job) = next.and_then(|index| self.waiting.remove(index)) {
            let bytes = job.bytes.unwrap_or_default();
            return self.start(
                now,
                shared,
                job.region_id,
                bytes,
                shared.places.first(bytes),
            );
        }
        let Some(mut job) = self.running.pop_front() else {
            return Ok(None);
        };
        // Planted fault: reads the data from a newer engine snapshot than the one that supplied the
        // applied index (rule `same-snapshot`).
        #[cfg(feature = "planted-faults")]
        if planted!(SnapshotIndexFromMemory) {
            job.generator.switch_view(shared.kv.snapshot());
        }
        let (region_id, index) = (job.region_id, job.generator.index());
        let read_before = job.generator.read_bytes();
        let stepped = job.generator.step(budget_bytes);
        self.read_bytes += job.generator.read_bytes() - read_before;
        let (bytes, place) = (job.bytes, job.place);
        match stepped {
            Ok(Generated::Working) if !shared.places.is_overfull(place) => {
                let is_due = now >= job.reported_at + REPORT_INTERVAL;
                if is_due {
                    job.reported_at = now;
                }
                self.running.push_back(job);
                Ok(is_due.then_some(JobDone::Generating { region_id, index }))
            }
            Ok(Generated::Done(files)) => {
                let result = Ok(Box::new(files.meta().clone()));
                Ok(Some(JobDone::Generated { region_id, result }))
            }
            // The snapshot has outgrown the disk space or the memory that it may use. Generate it
            // again in the next place: in memory instead of on the disk, or in the disk's reserve
            // instead of in memory. A write that failed for lack of space is treated alike, because
            // a file system's quota can cause that although the disk reports free space.
            Ok(Generated::Working) | Err(SnapshotError::DiskFull { .. }) => {
                drop(job);
                match shared.places.after(place, bytes) {
                    Ok(place) => self.start(now, shared, region_id, bytes, place),
                    Err(error) => failed(region_id, error),
                }
            }
            Err(error) => failed(region_id, error),
        }
    }

    fn start(
        &mut self,
        now: Duration,
        shared: &Shared<E>,
        region_id: u64,
        bytes: u64,
        mut place: Place,
    ) -> Result<Option<JobDone>, WorkerError> {
        let generator = match Generator::begin(&shared.snapshots, shared.kv.snapshot(), region_id) {
            Ok(generator) => Box::new(generator),
            Err(error) => return failed(region_id, error),
        };
        // A sandbox may forbid creating files in memory. The snapshot then goes to the disk's
        // reserve instead.
        if place == Place::Memory && generator.keep_in_memory().is_err() {
            place = shared.places.last();
        }
        let index = generator.index();
        self.running.push_back(Running {
            region_id,
            bytes,
            place,
            generator,
            reported_at: now,
        });
        Ok(Some(JobDone::Generating { region_id, index }))
    }
}

fn estimate<E: SnapshotEngine>(shared: &Shared<E>, region_id: u64) -> Result<u64, WorkerError> {
    let Some(entry) = shared.local_regions.entry(region_id) else {
        return Ok(0);
    };
    let mut bytes = 0;
    for content in Content::ALL {
        if let Some((start, end)) = content.range(&entry.region) {
            bytes += match shared.kv.approximate_bytes(content.cf(), &start, &end) {
                Ok(bytes) => bytes,
                // Ignore the error here. The job fails later, when it reads the damaged file.
                Err(error) if error.damage().is_some() => 0,
                Err(error) => {
                    return Err(failure(region_id, "measuring a region", Error::from(error)));
                }
            };
        }
    }
    Ok(bytes)
}

fn failed(region_id: u64, error: SnapshotError) -> Result<Option<JobDone>, WorkerError> {
    let is_fatal = match &error {
        SnapshotError::Storage(error) => error.is_fatal(),
        SnapshotError::SyncFailed { .. } => true,
        _ => false,
    };
    if is_fatal {
        return Err(failure(region_id, "generating a snapshot", error));
    }
    let result = Err(error);
    Ok(Some(JobDone::Generated { region_id, result }))
}
