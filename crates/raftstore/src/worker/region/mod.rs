//! The region worker, which generates and installs snapshots and clears region data, in small steps
//! ([`RegionWorker::step`]).
//!
//! * Inspections check whether a snapshot can still be sent, or measure a region. They take one
//!   step and have priority.
//! * Installs and clears run in arrival order (`write`).
//! * Snapshot generation is interleaved with installs and clears, so that generating a large
//!   snapshot does not block them (`generate`). On a full disk, it uses memory (`place`).
//! * Snapshot files that are no longer needed are removed between steps (`collect`).
//!
//! Invariant: the jobs of one region finish in order. An install or clear cancels the region's
//! earlier snapshot generation jobs. A generation job that is queued later waits for the install or
//! clear. As a result, a new peer never receives a snapshot that an earlier peer requested.

mod collect;
mod generate;
mod place;
#[cfg(test)]
mod tests;
mod write;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use strata_proto::metapb::Region;
use strata_proto::raft_serverpb::PeerState;
use strata_storage::snapshot::{SnapshotEngine, SnapshotError, SnapshotManager};
use strata_storage::{EngineError, Error};

use crate::admin::split::{measure, measure_uncompressed};
use crate::local_regions::LocalRegionsCell;
use crate::message::job::{JobDone, RegionJob};
use crate::message::split::Measured;
use crate::options::StoreOptions;
use collect::Collector;
use generate::Generators;
use place::Places;
use write::Writer;

/// An error that prevents a worker from continuing. If a step returns this error, the process must
/// stop.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("region {region_id}: {job}: {error}")]
pub struct WorkerError {
    /// The region.
    pub region_id: u64,
    /// What the worker was doing.
    pub job: &'static str,
    /// The underlying error.
    pub error: SnapshotError,
}

impl WorkerError {
    /// Returns whether the cause is a damaged file of the data engine. Such an error fails only the
    /// current job.
    pub(crate) fn is_damage(&self) -> bool {
        is_damage(&self.error)
    }
}

fn is_damage(error: &SnapshotError) -> bool {
    matches!(error, SnapshotError::Storage(error) if error.damage().is_some())
}

fn failure(region_id: u64, job: &'static str, error: impl Into<SnapshotError>) -> WorkerError {
    WorkerError {
        region_id,
        job,
        error: error.into(),
    }
}

/// A job that the worker has started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RunningJob {
    /// The region.
    pub region_id: u64,
    /// True for an install, and false for a snapshot generation.
    pub install: bool,
}

/// The resources that all kinds of job share.
struct Shared<E: SnapshotEngine> {
    kv: E,
    snapshots: SnapshotManager<E::Files>,
    places: Places<E::Files>,
    local_regions: Arc<LocalRegionsCell>,
}

/// Generates and installs snapshots, and clears region data.
pub struct RegionWorker<E: SnapshotEngine> {
    shared: Shared<E>,
    inspections: Vec<RegionJob>,
    writer: Writer<E>,
    generators: Generators<E>,
    collector: Collector,
    /// Whether the last step worked on an install or clear. Such steps alternate with the steps of
    /// snapshot generation.
    has_written: bool,
    /// Whether the last step measured a region that it may have had to read.
    has_scanned: bool,
    /// Job results that are waiting to be returned by later calls of `step`.
    done: VecDeque<JobDone>,
}

impl<E: SnapshotEngine> RegionWorker<E> {
    /// Creates an idle worker.
    pub fn new(
        options: &StoreOptions,
        kv: E,
        snapshots: SnapshotManager<E::Files>,
        local_regions: Arc<LocalRegionsCell>,
    ) -> Self {
        RegionWorker {
            shared: Shared {
                kv,
                places: Places::new(options, snapshots.files().clone()),
                snapshots,
                local_regions,
            },
            inspections: Vec::new(),
            writer: Writer::new(),
            generators: Generators::new(),
            collector: Collector::new(options),
            has_written: false,
            has_scanned: false,
            done: VecDeque::new(),
        }
    }

    /// Queues a job.
    ///
    /// # Panics
    /// If the job belongs to the log GC worker.
    pub fn push(&mut self, job: RegionJob) {
        let region_id = job.region_id();
        let error = match job {
            RegionJob::GcLog { .. } | RegionJob::ConfirmMerge { .. } | RegionJob::Flush { .. } => {
                panic!("region {region_id}: the region worker received a log GC job")
            }
            RegionJob::CheckGenerated { .. } | RegionJob::Measure { .. } => {
                return self.inspections.push(job);
            }
            RegionJob::Generate { .. } => return self.generators.push(region_id),
            RegionJob::Clear { .. } => SnapshotError::NoSuchRegion { region_id },
            RegionJob::Install { index, .. } => SnapshotError::NotServing {
                region_id,
                state: PeerState::Applying,
                applied: index,
            },
        };
        if self.generators.cancel(region_id) {
            let result = Err(error);
            self.done
                .push_back(JobDone::Generated { region_id, result });
        }
        self.writer.queue.push_back(job);
    }

    /// Returns whether a step at `now` would work on a job.
    pub fn has_work(&self, now: Duration) -> bool {
        self.has_unpaced_work(now) || self.can_generate()
    }

    /// Returns whether a step at `now` has work other than snapshot generation. Such work runs
    /// regardless of the byte budget.
    pub fn has_unpaced_work(&self, now: Duration) -> bool {
        !self.done.is_empty() || !self.inspections.is_empty() || self.writer.has_work(now)
    }

    fn can_generate(&self) -> bool {
        self.generators.has_work(|id| self.writer.involves(id))
    }

    /// Returns the snapshots that are being generated or installed. A clear takes a single step, so
    /// it is never listed.
    pub fn running(&self) -> impl Iterator<Item = RunningJob> {
        let job = |install| move |region_id| RunningJob { region_id, install };
        let generating = self.generators.running().map(job(false));
        generating.chain(self.writer.running().map(job(true)))
    }

    /// Returns the size of the keys and values read for snapshots since the last call.
    pub fn take_read_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.generators.read_bytes)
    }

    /// Returns the region whose install is being retried, and the reason.
    pub fn retry_reason(&self) -> Option<&(u64, SnapshotError)> {
        self.writer.retry_reason.as_ref()
    }

    /// Performs one step. A step does one of four things: it reads about `budget_bytes` for a
    /// snapshot, installs one file or batch, runs an inspection, or clears a region's data. With a
    /// budget of 0, no snapshot is generated. Returns the response of a job that has finished or
    /// made progress.
    ///
    /// # Errors
    /// The worker cannot continue, and the process must stop.
    pub fn step(
        &mut self,
        now: Duration,
        budget_bytes: usize,
    ) -> Result<Option<JobDone>, WorkerError> {
        self.collector.step(now, &self.shared)?;
        if let Some(done) = self.done.pop_front() {
            return Ok(Some(done));
        }
        let can_generate = budget_bytes > 0 && self.can_generate();
        // After a failover, the scans of many regions must not starve the snapshots.
        let yields = std::mem::take(&mut self.has_scanned)
            && (can_generate || self.writer.has_work(now))
            && (self.inspections.iter()).all(|job| matches!(job, RegionJob::Measure { .. }));
        if let Some(job) = self.inspections.pop_if(|_| !yields) {
            let done = self.inspect(job)?;
            self.has_scanned =
                matches!(&done, JobDone::Measured { measured, .. } if measured.is_large());
            return Ok(Some(done));
        }
        self.has_written = self.writer.has_work(now) && !(can_generate && self.has_written);
        if self.has_written {
            self.done.extend(self.writer.step(now, &self.shared)?);
            return Ok(self.done.pop_front());
        }
        if can_generate {
            let is_blocked = |id| self.writer.involves(id);
            return self
                .generators
                .step(now, &self.shared, budget_bytes, is_blocked);
        }
        #[cfg(feature = "planted-faults")]
        self.writer.clear_late(&self.shared)?;
        Ok(None)
    }

    fn inspect(&self, job: RegionJob) -> Result<JobDone, WorkerError> {
        match job {
            RegionJob::CheckGenerated { region_id, meta } => Ok(JobDone::GeneratedChecked {
                region_id,
                id: meta.id,
                exists: self.shared.snapshots.find_generated(&meta).is_some(),
            }),
            RegionJob::Measure {
                region_id,
                bytes_max,
                response_bytes_max,
                uncompressed,
            } => self.measure(region_id, |kv, region| {
                let on_disk = measure(kv, region, bytes_max)?;
                let limits = (bytes_max, response_bytes_max);
                measure_uncompressed(kv, region, limits, on_disk, uncompressed)
            }),
            other => unreachable!("{other:?} is not an inspection"),
        }
    }

    fn measure(
        &self,
        region_id: u64,
        measure: impl FnOnce(&E, &Region) -> Result<Measured, EngineError>,
    ) -> Result<JobDone, WorkerError> {
        let entry = self.shared.local_regions.entry(region_id);
        let region = entry.map(|entry| entry.region.clone()).unwrap_or_default();
        let measured = match region.id {
            0 => Measured::default(),
            _ => match measure(&self.shared.kv, &region) {
                Ok(measured) => measured,
                Err(error) if error.damage().is_some() => Measured::default(),
                Err(error) => {
                    return Err(failure(region_id, "measuring a region", Error::from(error)));
                }
            },
        };
        Ok(JobDone::Measured {
            region_id,
            version: region.range_version(),
            measured,
        })
    }
}
