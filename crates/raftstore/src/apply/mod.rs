//! Applies committed entries to the data engine.
//!
//! 1. A Raft shard sends entries that are committed and synced to this store's Raft engine. Each
//!    region's entries arrive in log order, along with the proposals that wait for them.
//! 2. The apply shard executes the entries of all its regions, and collects their writes and each
//!    region's apply state in one write batch. Commands read through an overlay of the batch.
//! 3. The driver writes the batch, never with a sync. It then delivers the replies, serves the
//!    reads that waited for the region clock to advance, and reports the applied indexes to the
//!    Raft shards. If the batch was full, the remaining tasks are applied next.
//!
//! Invariants:
//! * An entry's data and the apply state that marks it as applied are written in the same batch.
//! * The result depends only on the log, not on this store's clock, role or clients. Replicas that
//!   have applied the same entries hold the same bytes.
//! * A region's entries arrive without gaps. A gap stops the process.
//! * A batch ends after the entry that fills it. What counts is the amount of data that the entries
//!   write, not their own size, because a small Append command rewrites the whole value. Batch
//!   boundaries only limit memory use and do not affect results.
//! * A refused command changes nothing and does not affect the commands after it.
//! * If an entry needs a damaged file, its changes are undone and the replica halts before that
//!   entry. Skipping the entry would make the replica diverge, because the other replicas execute
//!   it (rule `unreadable-entry-halts`). If the region has no other replica, only the affected
//!   command fails.
//!
//! See also: `message::apply` (input and output), `batch` (one region's entries), `command` (data
//! commands), `crate::admin` (admin commands), `budget` (batch size), `overlay` (reading from the
//! batch) and `sessions` (exactly-once execution).

mod batch;
pub(crate) mod budget;
pub(crate) mod command;
pub(crate) mod overlay;
mod peer;
pub(crate) mod prefetch;
pub(crate) mod sessions;

use std::collections::{BTreeMap, VecDeque};
use std::mem::take;
use std::sync::Arc;

use strata_proto::metapb::Region;
use strata_proto::stratapb::{MergeStatus, RaftApplyState};
use strata_storage::{Change, Engine, write_apply_state};

pub(crate) use crate::apply::batch::{ApplyBatch, clock_of};
use crate::apply::budget::BatchBudget;
use crate::apply::overlay::Overlay;
pub(crate) use crate::apply::peer::ApplyPeer;
use crate::fatal::ApplyError;
use crate::journal::Journal;
use crate::local_regions::SYSTEM_REGION_ID;
use crate::message::apply::{Applied, ApplyOutput, ApplyTask, RegionChange};
use crate::metrics::StoreMetrics;
use crate::system::SystemStateMachine;

/// Effects of a batch on one region.
#[derive(Debug, Default)]
struct RegionProgress {
    state: RaftApplyState,
    entry_bytes: usize,
    has_deleted: bool,
    changes: Vec<RegionChange>,
    /// The region was destroyed, so no apply state is written.
    destroyed: bool,
}

/// Applies the committed entries of the regions assigned to it.
pub struct ApplyShard {
    store_id: u64,
    /// The regions by ID. The values are boxed to keep the map's nodes small, which makes lookups
    /// cache-friendly.
    peers: BTreeMap<u64, Box<ApplyPeer>>,
    system: Arc<dyn SystemStateMachine>,
    metrics: Arc<StoreMetrics>,
    max_batch_bytes: usize,
    pub(crate) journal: Arc<Journal>,
}

impl ApplyShard {
    /// Creates an apply shard with no regions. A batch accepts no more entries once its writes and
    /// responses reach `max_batch_bytes`.
    pub fn new(
        store_id: u64,
        max_batch_bytes: usize,
        system: Arc<dyn SystemStateMachine>,
        metrics: Arc<StoreMetrics>,
    ) -> Self {
        ApplyShard {
            store_id,
            peers: BTreeMap::new(),
            system,
            metrics,
            max_batch_bytes,
            journal: Arc::default(),
        }
    }

    /// Adds a region with the apply state that is stored on disk.
    pub fn add_region(&mut self, region: Arc<Region>, state: RaftApplyState) {
        let peer = Box::new(ApplyPeer::new(region, state));
        self.peers.insert(peer.region.id, peer);
    }

    /// Sets the merge status of a newly added region to the status that the caller read from disk.
    pub fn set_merge(&mut self, region_id: u64, status: MergeStatus) {
        if let Some(peer) = self.peers.get_mut(&region_id) {
            peer.set_merge(status);
        }
    }

    /// Executes tasks into one batch until the batch is full. Always executes at least one entry.
    ///
    /// # Errors
    /// See [`ApplyError`]. The caller must not use any output, and the process must stop.
    ///
    /// # Panics
    /// If entries of a region are missing, or a task names a region that was not added.
    pub fn apply<E: Engine>(
        &mut self,
        kv: &E,
        tasks: Vec<ApplyTask>,
    ) -> Result<ApplyOutput, ApplyError> {
        let batch_bytes = self.max_batch_bytes;
        self.apply_to(kv, tasks, BatchBudget::whole(batch_bytes))
    }

    /// Applies only entries that are known to be cheap, up to `batch_bytes`. Unlike
    /// [`ApplyShard::apply`], it stops before an entry that reads data, belongs to a session or
    /// changes its region, because the size of such an entry does not predict its cost. This
    /// function may therefore apply no entries at all. Pass the remaining tasks to `apply`.
    ///
    /// # Errors
    /// Same as `apply`.
    ///
    /// # Panics
    /// Same as `apply`.
    pub fn apply_quick<E: Engine>(
        &mut self,
        kv: &E,
        tasks: Vec<ApplyTask>,
        batch_bytes: usize,
    ) -> Result<ApplyOutput, ApplyError> {
        self.apply_to(kv, tasks, BatchBudget::quick(batch_bytes))
    }

    fn apply_to<E: Engine>(
        &mut self,
        kv: &E,
        tasks: Vec<ApplyTask>,
        budget: BatchBudget,
    ) -> Result<ApplyOutput, ApplyError> {
        let (system, metrics) = (self.system.clone(), self.metrics.clone());
        let journal = self.journal.clone();
        let mut batch = ApplyBatch {
            kv,
            store_id: self.store_id,
            system: &*system,
            metrics: &metrics,
            journal: &journal,
            overlay: Overlay::default(),
            changes: Vec::new(),
            response_bytes: 0,
            budget,
            output: ApplyOutput::default(),
        };
        let mut progress: BTreeMap<u64, RegionProgress> = BTreeMap::new();
        let mut tasks = VecDeque::from(tasks);
        let mut remaining = None;
        while let Some(task) = tasks.pop_front() {
            remaining = self.do_task(&mut batch, &mut progress, task, &mut tasks)?;
            if remaining.is_some() || batch.is_full() {
                break;
            }
        }
        batch.output.rest = remaining.into_iter().chain(tasks).collect();
        for (region_id, progress) in progress {
            if !progress.destroyed {
                write_apply_state(batch.overlay.batch_mut(), region_id, &progress.state);
            }
            if !progress.changes.is_empty() {
                let index = progress.state.applied_index;
                journal.subscriptions.notify(region_id, index, None);
            }
            batch.output.applied.push(Applied {
                region_id,
                state: progress.state,
                entry_bytes: progress.entry_bytes,
                has_deleted: progress.has_deleted,
                changes: progress.changes,
            });
        }
        self.metrics.apply_batches.increment();
        batch.output.batch = batch.overlay.into_batch();
        Ok(batch.output)
    }

    /// Executes a task, and returns the part of it that did not fit in the batch.
    fn do_task<E: Engine>(
        &mut self,
        batch: &mut ApplyBatch<'_, E>,
        progress: &mut BTreeMap<u64, RegionProgress>,
        task: ApplyTask,
        later: &mut VecDeque<ApplyTask>,
    ) -> Result<Option<ApplyTask>, ApplyError> {
        let (region_id, bytes) = (task.region_id(), task.bytes());
        let mut peer = self.peers.get_mut(&region_id);
        if let Some(held) = peer.as_mut().and_then(|peer| peer.held.as_mut())
            && !matches!(task, ApplyTask::Resume { .. })
        {
            held.tasks.push(task);
            return Ok(None);
        }
        match task {
            ApplyTask::Resume { .. } => {
                let held = peer.and_then(|peer| peer.held.take());
                let held = held.unwrap_or_else(|| panic!("region {region_id}: nothing to resume"));
                batch.output.replies.extend(held.replies);
                *later = held.tasks.into_iter().chain(take(later)).collect();
            }
            ApplyTask::Entries(task) => {
                assert!(
                    batch.changes.is_empty(),
                    "region {region_id}: changes of another region are left over: {:?}",
                    batch.changes
                );
                let peer =
                    peer.unwrap_or_else(|| panic!("region {region_id}: not registered with apply"));
                if peer.is_halted {
                    batch.abandon(region_id, task.proposals.into_iter().map(|one| one.waiting));
                    return Ok(None);
                }
                let (entries, written) = (task.entries.len(), batch.overlay.batch_mut().len());
                let first_index = peer.state.applied_index + 1;
                let remaining = batch.apply_task(peer, task)?;
                let remaining_entries = remaining.as_ref().map_or(0, |task| task.entries.len());
                let remaining = remaining.map(ApplyTask::Entries);
                let remaining_bytes = remaining.as_ref().map_or(0, ApplyTask::bytes);
                let done = entries - remaining_entries;
                if done == 0 {
                    return Ok(remaining);
                }
                self.metrics.applied_entries.add(done as u64);
                let progress = progress.entry(region_id).or_default();
                progress.entry_bytes += bytes - remaining_bytes;
                let changes = batch.overlay.batch_mut().changes();
                progress.has_deleted |= changes.iter().skip(written).any(Change::deletes_data);
                let (subscriptions, index) =
                    (&self.journal.subscriptions, peer.state.applied_index);
                subscriptions.notify(region_id, index, changes.get(written..));
                if self.journal.is_on() && region_id != SYSTEM_REGION_ID {
                    let indexes = first_index..=peer.state.applied_index;
                    self.journal
                        .record(region_id, indexes, batch.overlay.batch_mut(), written);
                }
                progress.state = peer.state;
                progress.changes.append(&mut batch.changes);
                return Ok(remaining);
            }
            ApplyTask::AddRegion { region, state } => {
                let known = self.peers.get(&region_id).map(|peer| peer.state);
                assert_eq!(known, None, "region {region_id}: added twice");
                self.add_region(region, state);
            }
            ApplyTask::BeginInstall {
                region,
                state,
                merge,
                batch: install,
            } => {
                self.add_region(region, state);
                self.set_merge(region_id, *merge);
                batch.overlay.batch_mut().append(install);
                let progress = progress.entry(region_id).or_default();
                progress.state = state;
                progress.changes.push(RegionChange::InstallBegun);
            }
            ApplyTask::Destroy {
                batch: tombstone, ..
            } => {
                let gone = self.peers.remove(&region_id);
                batch.overlay.batch_mut().append(tombstone);
                let progress = progress.entry(region_id).or_default();
                progress.state = gone.map(|peer| peer.state).unwrap_or_default();
                progress.changes.push(RegionChange::Destroyed);
                progress.destroyed = true;
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests;
