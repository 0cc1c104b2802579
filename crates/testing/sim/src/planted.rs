//! Faults that are planted on purpose, to test the checkers.
//!
//! These faults need no hooks in the production code. The simulator passes all work between the
//! production components, so it can drop or alter that work to imitate a bug. This module is
//! compiled only with the cargo feature `planted-faults`; otherwise `not_planted.rs` replaces it.

use bytes::Bytes;
use prost::Message as _;
use strata_planted_faults::Fault;
use strata_proto::raft_serverpb::PeerState;
use strata_proto::stratapb::EntryCommand;
use strata_raftstore::{
    AfterFlush, ApplyTask, ApplyWork, JobDone, ReadTask, RegionJob, SYSTEM_REGION_ID,
};
use strata_storage::{Cf, Durability, Engine, EngineError, Engines, MemEngine, WriteBatch, keys};

use crate::swarm::Plan;

impl Plan {
    /// Draws a plan for a seed. The kind of plan (raw, transactional or liveness) is the one that
    /// can detect `fault`.
    #[must_use]
    pub fn draw_for(fault: Fault, seed: u64) -> Self {
        match fault {
            Fault::LeadersStayAtCutLink | Fault::DiskSpaceIgnored => Plan::draw_liveness(seed),
            _ if (Fault::AnotherStoreBlamed..=Fault::ForeignNodeStarted).contains(&fault) => {
                Plan::draw_advice(seed)
            }
            Fault::MaxTsNotConfined => Plan::draw_with_neighbor(seed),
            _ if (Fault::ChangesInAnotherTerm..=Fault::MaximumExpiresLiveLock).contains(&fault) => {
                Plan::draw_txn(seed)
            }
            Fault::LeaseReadAfterTransfer => {
                let mut plan = Plan::draw(seed);
                plan.settings.lease_reads = true;
                plan
            }
            _ => Plan::draw(seed),
        }
    }
}

/// The planted faults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Planted {
    /// A store ID and a log index. That store skips the commands of the first data entry that it
    /// applies after that index.
    pub skip_apply: Option<(u64, u64)>,
    /// Syncs report success without syncing, and a power cut drops all unsynced batches.
    pub lying_disks: bool,
    /// Snapshots are installed without their session table.
    pub no_sessions_installed: bool,
    /// Compacted entries are deleted before the truncated index is durable (breaks rule
    /// `truncate-before-delete`).
    pub early_log_deletion: bool,
    /// A read is served even if the store has discarded the region's data after the read arrived.
    pub reads_of_discarded_data: bool,
    /// If set, batches that write this region state are not synced. Choosing `Applying` (the start
    /// of a snapshot install) breaks the rule `install-repeated`. Choosing `Tombstone` (the
    /// destruction of a peer) breaks the rule `tombstone-before-log`.
    pub unsynced_state: Option<PeerState>,
}

impl Planted {
    /// Returns whether disks ignore syncs.
    pub(crate) fn disks_lie(&self) -> bool {
        self.lying_disks
    }

    /// Injects the fault `skip_apply` into a store's apply work. Returns whether an entry was
    /// changed.
    pub(crate) fn change_work(&mut self, store_id: u64, work: &mut ApplyWork) -> bool {
        let chosen = self.skip_apply.filter(|(at, _)| *at == store_id);
        let skipped = chosen.is_some_and(|(_, after)| empty_one_entry(work, after));
        if skipped {
            self.skip_apply = None;
        }
        skipped
    }

    /// Injects the fault `reads_of_discarded_data`: updates a read's data epoch, so that the reader
    /// does not notice that the data was discarded.
    pub(crate) fn change_read(&self, task: &mut ReadTask) {
        if self.reads_of_discarded_data {
            task.data_epoch = task.view.data_epoch();
        }
    }

    /// Injects the fault `no_sessions_installed`: deletes the sessions of a region after a snapshot
    /// install.
    pub(crate) fn change_installed(
        &self,
        engines: &Engines<MemEngine>,
        region_id: u64,
    ) -> Result<(), EngineError> {
        if !self.no_sessions_installed {
            return Ok(());
        }
        let (start, end) = keys::session_range(region_id);
        let mut batch = WriteBatch::new();
        batch.delete_range(Cf::Raft, start, end);
        engines.kv.write(&batch, Durability::Synced)
    }

    /// Injects the faults `unsynced_state` and `early_log_deletion`: completes a job of the log GC
    /// worker without a flush, and returns its result. Returns `None` if the worker must run the
    /// job as usual.
    pub(crate) fn bypass_worker(
        &self,
        engines: &Engines<MemEngine>,
        job: &RegionJob,
    ) -> Result<Option<JobDone>, EngineError> {
        if let RegionJob::Flush { region_id, then } = *job
            && let (AfterFlush::Install, Some(PeerState::Applying))
            | (AfterFlush::Destroy, Some(PeerState::Tombstone)) = (then, self.unsynced_state)
        {
            return Ok(Some(JobDone::Flushed { region_id, then }));
        }
        let RegionJob::GcLog {
            region_id,
            to_index,
        } = *job
        else {
            return Ok(None);
        };
        if !self.early_log_deletion {
            return Ok(None);
        }
        let mut batch = WriteBatch::new();
        let start = keys::raft_log(region_id, 0);
        batch.delete_range(Cf::RaftLog, start, keys::raft_log(region_id, to_index + 1));
        engines.raft.write(&batch, Durability::Unsynced)?;
        Ok(Some(JobDone::LogDeleted {
            region_id,
            index: to_index,
        }))
    }
}

/// Removes the commands from the first data entry whose index is above `after`.
fn empty_one_entry(work: &mut ApplyWork, after: u64) -> bool {
    for task in &mut work.tasks {
        let ApplyTask::Entries(task) = task else {
            continue;
        };
        if task.region_id == SYSTEM_REGION_ID || !task.proposals.is_empty() {
            continue;
        }
        for entry in task.entries.iter_mut().filter(|entry| entry.index > after) {
            let Ok(mut command) = EntryCommand::decode(entry.data.clone()) else {
                continue;
            };
            if !command.commands.is_empty() {
                command.commands.clear();
                entry.data = Bytes::from(command.encode_to_vec());
                return true;
            }
        }
    }
    false
}
