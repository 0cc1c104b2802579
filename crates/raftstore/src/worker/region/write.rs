//! Installs snapshots and clears the data of destroyed peers, strictly in arrival order, so that a
//! clear never overlaps an install (rule `clears-in-turn`). Consecutive jobs of the same kind share
//! their syncs.
//!
//! * An install verifies the snapshot's files, unless this process has already verified them and
//!   they are unchanged. It then clears the range, ingests the tables, and sets the region's state
//!   to Normal with a sync.
//! * A clear deletes a destroyed peer's data, but skips the ranges that belong to live regions when
//!   the job runs. The apply state is deleted last, with a sync. So if startup finds the apply
//!   state of a destroyed peer, the destruction was interrupted.
//!
//! An install is retried after a delay if the disk is full, a file operation fails or the data
//! engine is damaged. The process stops if a snapshot file is corrupt or missing, or if an engine
//! write fails, because the region's old data is already gone at that point.
//!
//! Invariant: once a region's install has started, every later clear treats that region as live,
//! even if it is not in `LocalRegions` yet.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

#[cfg(feature = "planted-faults")]
use strata_planted_faults::planted;
use strata_proto::metapb::Region;
use strata_storage::snapshot::{
    Installed, Installer, SnapshotEngine, SnapshotError, clear_region, overlaps, total_bytes,
};
use strata_storage::{Cf, Durability, Error, WriteBatch, keys, supersedes};

use super::{Shared, WorkerError, failure, is_damage};
use crate::message::job::{JobDone, RegionJob};

/// Delay before an install is retried.
const RETRY_WAIT: Duration = Duration::from_secs(1);
/// Maximum number of jobs that run as one group. The jobs of a group share their syncs.
const GROUP_MAX: usize = 32;
/// Maximum total size of the snapshots that are installed as one group. All installs in a group
/// finish together, so a large group would delay each of them. A single snapshot may exceed the
/// limit.
const GROUP_BYTES_MAX: u64 = 64 << 20;

pub(super) struct Writer<E: SnapshotEngine> {
    /// Queued installs and clears.
    pub(super) queue: VecDeque<RegionJob>,
    installer: Option<Installer<E>>,
    /// Installed regions that may not appear in `LocalRegions` yet.
    installed: BTreeMap<u64, Region>,
    /// Clears that the planted fault `LateClear` has reported as done, but that have not run yet.
    #[cfg(feature = "planted-faults")]
    late_clears: VecDeque<Region>,
    not_before: Duration,
    /// The region and error of the last failed install step. Cleared when a step succeeds.
    pub(super) retry_reason: Option<(u64, SnapshotError)>,
}

impl<E: SnapshotEngine> Writer<E> {
    pub(super) fn new() -> Self {
        Writer {
            queue: VecDeque::new(),
            installer: None,
            installed: BTreeMap::new(),
            #[cfg(feature = "planted-faults")]
            late_clears: VecDeque::new(),
            not_before: Duration::ZERO,
            retry_reason: None,
        }
    }

    pub(super) fn has_work(&self, now: Duration) -> bool {
        (self.installer.is_some() || !self.queue.is_empty()) && self.not_before <= now
    }

    /// Returns the regions whose snapshots are being installed.
    pub(super) fn running(&self) -> impl Iterator<Item = u64> {
        let snapshots = self.installer.iter().flat_map(Installer::snapshots);
        snapshots.map(|snapshot| snapshot.region().id)
    }

    /// Returns whether a job for the region is queued or running.
    pub(super) fn involves(&self, region_id: u64) -> bool {
        let queued = self.queue.iter().map(RegionJob::region_id);
        queued.chain(self.running()).any(|id| id == region_id)
    }

    /// Handles one file or batch of an install, or starts the next jobs. Returns the jobs that have
    /// finished.
    pub(super) fn step(
        &mut self,
        now: Duration,
        shared: &Shared<E>,
    ) -> Result<Vec<JobDone>, WorkerError> {
        if let Some(installer) = self.installer.take() {
            return self.install(now, shared, installer);
        }
        let mut regions = Vec::new();
        while regions.len() < GROUP_MAX
            && let Some(RegionJob::Clear { region }) = self.queue.front()
        {
            regions.push(region.clone());
            self.queue.pop_front();
        }
        if regions.is_empty() {
            return self.start_installs(shared).map(|()| Vec::new());
        }
        let cleared = |region: &Region| JobDone::Cleared {
            region_id: region.id,
        };
        let done = regions.iter().map(cleared).collect();
        // Planted fault: reports the clears as done now, but runs them later (rule
        // `clears-in-turn`).
        #[cfg(feature = "planted-faults")]
        if planted!(LateClear) {
            self.late_clears.extend(regions);
            return Ok(done);
        }
        self.clear(shared, &regions).map(|()| done)
    }

    /// Runs a clear that the planted fault `LateClear` has deferred. Called when the worker is
    /// idle.
    #[cfg(feature = "planted-faults")]
    pub(super) fn clear_late(&mut self, shared: &Shared<E>) -> Result<(), WorkerError> {
        match self.late_clears.pop_front() {
            Some(region) => self.clear(shared, &[region]),
            None => Ok(()),
        }
    }

    fn start_installs(&mut self, shared: &Shared<E>) -> Result<(), WorkerError> {
        let mut bytes = 0;
        while let Some(&RegionJob::Install {
            region_id,
            index,
            term,
        }) = self.queue.front()
            && self.running().count() < GROUP_MAX
            && self.running().all(|id| id != region_id)
        {
            let files = (shared.snapshots.find_received(region_id, index, term))
                .map_err(|error| failure(region_id, "installing a snapshot", error))?;
            bytes += total_bytes(files.meta());
            if self.installer.is_some() && bytes > GROUP_BYTES_MAX {
                break;
            }
            self.queue.pop_front();
            // Remove the older regions that this snapshot overlaps from `installed`. Otherwise the
            // source of a completed merge would stay in `installed` until its clear job runs.
            let region = files.region();
            let is_older = |other: &Region| other.range_version() < region.range_version();
            (self.installed).retain(|_, other| !(is_older(other) && overlaps(other, region)));
            self.installed.insert(region_id, region.clone());
            match &mut self.installer {
                Some(installer) => installer.add(files),
                None => self.installer = Some(Installer::new(shared.kv.clone(), files)),
            }
        }
        Ok(())
    }

    fn install(
        &mut self,
        now: Duration,
        shared: &Shared<E>,
        mut installer: Installer<E>,
    ) -> Result<Vec<JobDone>, WorkerError> {
        let installing = installer
            .snapshots()
            .iter()
            .map(|snapshot| snapshot.region());
        let live = self.live_regions(shared, installing);
        let stepped = installer.step(&live);
        let region_id = installer.region_id();
        self.retry_reason = None;
        match stepped {
            Ok(Installed::Done) => {
                let snapshots = installer.snapshots().iter();
                let done = snapshots.map(|snapshot| JobDone::Installed {
                    region_id: snapshot.region().id,
                    index: snapshot.meta().index,
                });
                return Ok(done.collect());
            }
            Ok(Installed::Working) => {}
            Err(error)
                if is_damage(&error)
                    || matches!(
                        error,
                        SnapshotError::DiskFull { .. } | SnapshotError::File { .. }
                    ) =>
            {
                // The install can be retried, because the files are kept and the region is in state
                // Applying.
                self.retry_reason = Some((region_id, error));
                self.not_before = now + RETRY_WAIT;
            }
            Err(error) => return Err(failure(region_id, "installing a snapshot", error)),
        }
        self.installer = Some(installer);
        Ok(Vec::new())
    }

    fn clear(&mut self, shared: &Shared<E>, regions: &[Region]) -> Result<(), WorkerError> {
        let failed = |region_id, error| failure(region_id, "clearing a region", Error::from(error));
        let (mut last, mut last_id) = (WriteBatch::new(), 0);
        for region in regions {
            self.installed.remove(&region.id);
            let data = clear_region(region, &self.live_regions(shared, [region]));
            (shared.kv.write(&data, Durability::Unsynced))
                .map_err(|error| failed(region.id, error))?;
            last.delete(Cf::Raft, keys::apply_state(region.id));
            last_id = region.id;
        }
        (shared.kv.write(&last, Durability::Synced)).map_err(|error| failed(last_id, error))
    }

    /// Returns the regions whose data must be kept. The list includes every live region that
    /// overlaps one of `regions`, and possibly others. The list may even include the region that is
    /// being installed or cleared. An install or clear ignores the entry for its own region.
    fn live_regions<'a>(
        &mut self,
        shared: &Shared<E>,
        regions: impl IntoIterator<Item = &'a Region>,
    ) -> Vec<Region> {
        let local_regions = shared.local_regions.load();
        self.installed.retain(|region_id, region| {
            // Drop this entry once the region's epoch in `LocalRegions` is at least as new as the
            // installed epoch.
            let shown = local_regions.get(*region_id);
            shown.is_none_or(|entry| entry.region.epoch().is_behind(region.epoch()))
        });
        // Ignore the source of a merge if the target's installed snapshot already covers it. The
        // store FSM may not have removed the source from `LocalRegions` yet.
        let is_absorbed = |shown: &Region| {
            (local_regions.get(shown.id)).is_some_and(|entry| entry.view.is_frozen())
                && (self.installed.values()).any(|region| supersedes(region, shown))
        };
        let shown = (regions.into_iter()).flat_map(|region| local_regions.overlapping(region));
        let shown = shown.filter(|shown| !is_absorbed(shown));
        shown.chain(self.installed.values()).cloned().collect()
    }
}
