//! Applies committed entries to the kv engine.
//!
//! Shard    Hands over entries that are committed and synced in this store's raft engine, in order for each
//!          region, with the proposals that wait for them.
//! Apply    Executes the entries of all these regions into one kv batch. Commands read through an overlay of
//!          the batch. The apply state of each region joins it.
//! Driver   Writes the batch. Only that of an install or of a peer's removal is synced: the log replays all
//!          others after a crash. Then it delivers the replies, serves the reads that waited for a
//!          clock entry, and tells the shards the applied indexes. If the batch was full, the remaining
//!          tasks follow.
//!
//! Invariants
//! * Data and the apply state that covers them are in the same batch.
//! * The result depends on the log alone, not on this store's clock, role or clients: replicas that have
//!   applied the same entries hold the same bytes.
//! * The entries of a region come without a gap; a gap stops the process.
//! * A batch ends with the entry that fills it. Entries may write far more than they hold, as an append
//!   writes a whole value. The end of a batch only limits memory and has no other effect.
//! * A refused command changes nothing and does not stop those after it.
//!
//! Elsewhere: input and output (`message::apply`), commands (`command`, `admin`), size of a batch
//! (`budget`), reading the batch (`overlay`), exactly-once execution (`sessions`).

pub(crate) mod admin;
pub(crate) mod budget;
pub(crate) mod command;
pub(crate) mod overlay;
pub(crate) mod prefetch;
pub(crate) mod sessions;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use strata_proto::eraftpb::{Entry, EntryType};
use strata_proto::metapb::Region;
use strata_proto::raft_cmdpb::{AdminCmdType, AdminRequest};
use strata_proto::stratapb::{DataCommand, EntryCommand, RaftApplyState};
use strata_raft::EntryId;
use strata_storage::{Cf, Durability, Engine, WriteBatch, keys, record};

use crate::apply::admin::{AdminContext, AdminOutcome, execute_admin};
use crate::apply::budget::BatchBudget;
use crate::apply::command::{CommandContext, execute};
use crate::apply::overlay::Overlay;
use crate::apply::sessions::SessionTable;
use crate::error::Error;
use crate::local_regions::range_version;
use crate::message::apply::{Applied, ApplyOutput, ApplyTask, EntriesTask, RegionChange, Waiting};
use crate::metrics::StoreMetrics;
use crate::metrics::write_stages::ExecutedWrite;
use crate::request::serve::ReadFault;
use crate::request::{CommandOutcome, RegionResponse};
use crate::system::SystemStateMachine;

/// Effects of a batch on one region.
#[derive(Debug, Default)]
struct RegionProgress {
    state: RaftApplyState,
    entry_bytes: usize,
    changes: Vec<RegionChange>,
    /// The region was destroyed: no apply state is written.
    destroyed: bool,
}

/// Entries cannot be applied, and the process must stop: data are damaged, or a newer version wrote them.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApplyFault {
    /// An engine failed, or data on disk are damaged.
    #[error(transparent)]
    Read(#[from] ReadFault),
    /// The system region's records cannot be read.
    #[error(transparent)]
    System(#[from] crate::system::SystemViewError),
    /// A session's record is not one that this version writes.
    #[error("region {region_id}: the record of a client session is damaged: {detail}")]
    CorruptSession {
        /// The region.
        region_id: u64,
        /// What is wrong with it.
        detail: &'static str,
    },
    /// An entry cannot be decoded.
    #[error("region {region_id}: entry {index} cannot be decoded")]
    CorruptEntry {
        /// The region.
        region_id: u64,
        /// Index of the entry.
        index: u64,
    },
    /// An entry asks for what this version does not know; a newer one wrote it.
    #[error("region {region_id}: entry {index} needs a newer version of StrataKV")]
    UnknownEntry {
        /// The region.
        region_id: u64,
        /// Index of the entry.
        index: u64,
    },
}

/// State of a region for applying.
#[derive(Debug)]
pub(crate) struct ApplyPeer {
    pub region: Arc<Region>,
    pub state: RaftApplyState,
    pub sessions: SessionTable,
    /// True: an entry has removed this store's peer. Later entries are not applied here.
    pub removed: bool,
}

/// Applies the entries of the regions that belong to it.
pub struct ApplyShard {
    store_id: u64,
    /// Boxed, so that a look-up walks over densely packed keys.
    peers: BTreeMap<u64, Box<ApplyPeer>>,
    system: Arc<dyn SystemStateMachine>,
    metrics: Arc<StoreMetrics>,
    max_batch_bytes: usize,
}

impl ApplyShard {
    /// A shard without regions. A batch takes no further entry once it and its answers have
    /// `max_batch_bytes`.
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
        }
    }

    /// Adds a region with the state that is on disk.
    pub fn add_region(&mut self, region: Arc<Region>, state: RaftApplyState) {
        let peer = ApplyPeer {
            region,
            state,
            sessions: SessionTable::default(),
            removed: false,
        };
        self.peers.insert(peer.region.id, Box::new(peer));
    }

    /// Executes tasks into one batch until it is full, at least one entry.
    ///
    /// # Errors
    /// See [`ApplyFault`]; nothing of the output may be used, the process stops.
    ///
    /// # Panics
    /// If entries of a region are missing, or a task names a region that was not added.
    pub fn apply<E: Engine>(
        &mut self,
        kv: &E,
        tasks: Vec<ApplyTask>,
    ) -> Result<ApplyOutput, ApplyFault> {
        let batch_bytes = self.max_batch_bytes;
        self.apply_to(kv, tasks, BatchBudget::whole(batch_bytes))
    }

    /// As [`ApplyShard::apply`], up to `batch_bytes`, but stops before an entry that reads, belongs to a
    /// session or changes its region: their size does not tell how long they take. May do nothing. The
    /// remaining tasks are for `apply`.
    ///
    /// # Errors
    /// As `apply`.
    ///
    /// # Panics
    /// As `apply`.
    pub fn apply_quick<E: Engine>(
        &mut self,
        kv: &E,
        tasks: Vec<ApplyTask>,
        batch_bytes: usize,
    ) -> Result<ApplyOutput, ApplyFault> {
        self.apply_to(kv, tasks, BatchBudget::quick(batch_bytes))
    }

    fn apply_to<E: Engine>(
        &mut self,
        kv: &E,
        tasks: Vec<ApplyTask>,
        budget: BatchBudget,
    ) -> Result<ApplyOutput, ApplyFault> {
        let output = ApplyOutput {
            batch: WriteBatch::new(),
            durability: Durability::Unsynced,
            replies: Vec::new(),
            writes: Vec::new(),
            reads: Vec::new(),
            applied: Vec::new(),
            rest: Vec::new(),
        };
        let (system, metrics) = (self.system.clone(), self.metrics.clone());
        let mut batch = ApplyBatch {
            kv,
            store_id: self.store_id,
            system: &*system,
            metrics: &metrics,
            overlay: Overlay::default(),
            changes: Vec::new(),
            response_bytes: 0,
            budget,
            output,
        };
        let mut progress: BTreeMap<u64, RegionProgress> = BTreeMap::new();
        let mut tasks = tasks.into_iter();
        let mut remaining = None;
        for task in tasks.by_ref() {
            remaining = self.do_task(&mut batch, &mut progress, task)?;
            if remaining.is_some() || batch.is_full() {
                break;
            }
        }
        batch.output.rest = remaining.into_iter().chain(tasks).collect();
        for (region_id, progress) in progress {
            if !progress.destroyed {
                record::put(
                    batch.overlay.batch_mut(),
                    Cf::Raft,
                    keys::apply_state(region_id),
                    &progress.state,
                );
            }
            // A change that came by the log comes again by it (rule `change-committed-for-good`).
            let is_by_log = |change: &RegionChange| {
                matches!(
                    change,
                    RegionChange::Conf { .. }
                        | RegionChange::Removed { .. }
                        | RegionChange::Split(_)
                )
            };
            if !progress.changes.iter().all(is_by_log) {
                batch.output.durability = Durability::Synced;
            }
            batch.output.applied.push(Applied {
                region_id,
                state: progress.state,
                entry_bytes: progress.entry_bytes,
                changes: progress.changes,
            });
        }
        self.metrics.apply_batches.increment();
        let ApplyBatch {
            overlay,
            mut output,
            ..
        } = batch;
        output.batch = overlay.into_batch();
        Ok(output)
    }

    /// Returns the part of the task that the batch had no room for.
    fn do_task<E: Engine>(
        &mut self,
        batch: &mut ApplyBatch<'_, E>,
        progress: &mut BTreeMap<u64, RegionProgress>,
        task: ApplyTask,
    ) -> Result<Option<ApplyTask>, ApplyFault> {
        let (region_id, bytes) = (task.region_id(), task.bytes());
        match task {
            ApplyTask::Entries(task) => {
                assert!(
                    batch.changes.is_empty(),
                    "region {region_id}: it would get another region's {:?}",
                    batch.changes
                );
                let peer = self
                    .peers
                    .get_mut(&region_id)
                    .unwrap_or_else(|| panic!("region {region_id}: not registered with apply"));
                let entries = task.entries.len();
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
                batch: install,
            } => {
                self.add_region(region, state);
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

/// One batch under construction.
pub(crate) struct ApplyBatch<'a, E> {
    pub kv: &'a E,
    pub store_id: u64,
    system: &'a dyn SystemStateMachine,
    pub metrics: &'a StoreMetrics,
    pub overlay: Overlay,
    /// Changes of the region whose task is being done.
    pub changes: Vec<RegionChange>,
    /// Bytes of values in the answers.
    response_bytes: usize,
    budget: BatchBudget,
    pub output: ApplyOutput,
}

impl<E: Engine> ApplyBatch<'_, E> {
    fn is_full(&self) -> bool {
        self.overlay.bytes() + self.response_bytes >= self.budget.batch_bytes()
    }

    /// Returns the entries that the batch had no room for.
    fn apply_task(
        &mut self,
        peer: &mut ApplyPeer,
        task: EntriesTask,
    ) -> Result<Option<EntriesTask>, ApplyFault> {
        let (region_id, committed) = (task.region_id, task.committed);
        let mut proposals = task.proposals.into_iter().peekable();
        let mut entries = task.entries.into_iter();
        while let Some(entry) = entries.next() {
            // Entries after its removal are not this peer's.
            let command = match peer.removed {
                true => None,
                false => decode(region_id, &entry)?,
            };
            if !self.budget.takes(&entry, command.as_ref()) {
                return Ok(Some(EntriesTask {
                    region_id,
                    entries: std::iter::once(entry).chain(entries).collect(),
                    proposals: proposals.collect(),
                    committed,
                }));
            }
            let mut waiting = Vec::new();
            while let Some(proposal) =
                proposals.next_if(|proposal| proposal.id.index <= entry.index)
            {
                if proposal.id == EntryId::of(&entry) {
                    waiting = proposal.waiting;
                } else {
                    // Another leader's entry was committed here: the command is never executed.
                    self.refuse(proposal.waiting, &Error::StaleCommand { region_id });
                }
            }
            self.apply_entry(peer, (&entry, command), waiting, committed)?;
            if self.is_full() && !entries.as_slice().is_empty() {
                return Ok(Some(EntriesTask {
                    region_id,
                    entries: entries.collect(),
                    proposals: proposals.collect(),
                    committed,
                }));
            }
        }
        let late = proposals.next().map(|proposal| proposal.id.index);
        assert_eq!(
            late, None,
            "region {region_id}: a proposal is beyond the entries of its task"
        );
        Ok(None)
    }

    fn apply_entry(
        &mut self,
        peer: &mut ApplyPeer,
        (entry, command): (&Entry, Option<EntryCommand>),
        waiting: Vec<Waiting>,
        committed: Duration,
    ) -> Result<(), ApplyFault> {
        let region_id = peer.region.id;
        if peer.removed {
            // It is committed, so the remaining members may execute it.
            let leader = None;
            self.refuse(waiting, &Error::Undetermined { region_id, leader });
            return Ok(());
        }
        assert_eq!(
            entry.index,
            peer.state.applied_index + 1,
            "region {region_id}: entry {} follows applied index {}",
            entry.index,
            peer.state.applied_index
        );
        peer.state.applied_index = entry.index;
        peer.state.applied_term = entry.term;
        if entry.entry_type() != EntryType::EntryNormal {
            return self.apply_conf_change(peer, entry, waiting);
        }
        let Some(command) = command else {
            // A new leader's first entry, which is no client's.
            assert!(
                waiting.is_empty(),
                "region {region_id}: a request waits for an empty entry"
            );
            return Ok(());
        };
        peer.state.region_clock_ms = peer.state.region_clock_ms.max(command.leader_clock_ms);
        if let Some(admin) = &command.admin {
            return match (admin.cmd_type(), &admin.splits) {
                (AdminCmdType::BatchSplit, Some(splits)) => {
                    self.apply_split(peer, &command, splits, waiting)
                }
                _ => self.apply_admin(peer, &command, admin, &waiting),
            };
        }
        if !command.commands.is_empty() && range_version(&peer.region) != entry_version(&command) {
            let current = vec![(*peer.region).clone()];
            self.refuse(waiting, &Error::EpochNotMatch { region_id, current });
            return Ok(());
        }
        let outcomes = self.execute_all(peer, entry.index, &command.commands)?;
        self.response_bytes += outcomes.iter().map(CommandOutcome::bytes).sum::<usize>();
        self.response(waiting, outcomes, committed);
        Ok(())
    }

    fn apply_admin(
        &mut self,
        peer: &mut ApplyPeer,
        command: &EntryCommand,
        admin: &AdminRequest,
        waiting: &[Waiting],
    ) -> Result<(), ApplyFault> {
        assert!(
            waiting.is_empty(),
            "region {}: {} requests wait for an admin command",
            peer.region.id,
            waiting.len()
        );
        let mut context = AdminContext {
            region: &peer.region,
            state: &mut peer.state,
        };
        if execute_admin(&mut context, command, admin)? == AdminOutcome::Refused {
            self.metrics.admin_refused.increment();
        }
        Ok(())
    }

    fn execute_all(
        &mut self,
        peer: &mut ApplyPeer,
        index: u64,
        commands: &[DataCommand],
    ) -> Result<Vec<CommandOutcome>, ApplyFault> {
        let mut context = CommandContext {
            kv: self.kv,
            system: self.system,
            overlay: &mut self.overlay,
            sessions: &mut peer.sessions,
            metrics: self.metrics,
            region: &peer.region,
            clock_ms: clock_of(&peer.state),
            index,
        };
        (0..)
            .zip(commands)
            .map(|(place, command)| execute(&mut context, place, command))
            .collect()
    }

    fn response(
        &mut self,
        waiting: Vec<Waiting>,
        outcomes: Vec<CommandOutcome>,
        committed: Duration,
    ) {
        self.output.writes.reserve(waiting.len());
        let is_proposed_here = !waiting.is_empty();
        let mut outcomes = outcomes.into_iter();
        for one in waiting {
            match one {
                Waiting::Write {
                    commands,
                    reply,
                    times,
                    ..
                } => {
                    let own: Vec<_> = outcomes.by_ref().take(commands).collect();
                    assert_eq!(
                        own.len(),
                        commands,
                        "an entry holds fewer commands than its senders"
                    );
                    if let Some(reply) = reply {
                        let write = ExecutedWrite { times, committed };
                        self.output.writes.push(write);
                        let result = Ok(RegionResponse::Written(own));
                        self.output.replies.push((reply, result));
                    }
                }
                Waiting::System { reply, .. } => {
                    let response = match outcomes.next() {
                        Some(CommandOutcome::System(response)) => response,
                        _ => Bytes::new(),
                    };
                    let reply =
                        reply.map(|reply| (reply, Ok(RegionResponse::SystemWritten(response))));
                    self.output.replies.extend(reply);
                }
                Waiting::Clock(read) => self.output.reads.push(read),
                Waiting::Admin { .. } => panic!("a change of the region waits for a data entry"),
            }
        }
        assert!(
            !is_proposed_here || outcomes.len() == 0,
            "{} commands of an entry have no sender",
            outcomes.len()
        );
    }

    /// Answers the sender of a change of region `region_id`.
    pub(crate) fn answer_admin(
        &mut self,
        waiting: Vec<Waiting>,
        region_id: u64,
        response: &RegionResponse,
    ) {
        for one in waiting {
            match one {
                Waiting::Admin { reply, .. } => {
                    let reply = reply.map(|reply| (reply, Ok(response.clone())));
                    self.output.replies.extend(reply);
                }
                other => panic!("region {region_id}: {other:?} waits for a change of the region"),
            }
        }
    }

    pub(crate) fn refuse(&mut self, waiting: Vec<Waiting>, error: &Error) {
        for one in waiting {
            one.refuse(error.clone(), &mut self.output.replies);
        }
    }
}

/// The clock by which commands are judged.
pub(crate) fn clock_of(state: &RaftApplyState) -> u64 {
    // Planted: it is the region's, the same on every replica.
    #[cfg(feature = "planted-faults")]
    if strata_raft::planted!(ExpiryByLocalClock) {
        return strata_raft::planted::wall_ms();
    }
    state.region_clock_ms
}

fn entry_version(command: &EntryCommand) -> u64 {
    command.region_epoch.map_or(0, |epoch| epoch.version)
}

/// Decodes the command of an entry; `None` for a change of peers and for the first entry of a leader.
fn decode(region_id: u64, entry: &Entry) -> Result<Option<EntryCommand>, ApplyFault> {
    if entry.entry_type() != EntryType::EntryNormal || entry.data.is_empty() {
        return Ok(None);
    }
    let command =
        EntryCommand::decode(entry.data.clone()).map_err(|_| ApplyFault::CorruptEntry {
            region_id,
            index: entry.index,
        })?;
    Ok(Some(command))
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod fuzz_tests;
