//! Executes one region's entries into a write batch, and responds to the requests that wait for them.
//!
//! The parent module states the invariants, and passes each task to its region.

use std::mem::take;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use strata_proto::eraftpb::{Entry, EntryType};
use strata_proto::metapb::Region;
use strata_proto::raft_serverpb::RegionLocalState;
use strata_proto::stratapb::{DataCommand, EntryCommand, MergeStatus, RaftApplyState};
use strata_raft::EntryId;
use strata_storage::{Cf, Engine, RecordKind, keys, live_region_state, record, write_region_state};

use crate::apply::budget::BatchBudget;
use crate::apply::command::{CommandContext, execute};
use crate::apply::overlay::Overlay;
use crate::apply::peer::{ApplyPeer, Held};
use crate::error::Error;
use crate::fatal::{ApplyError, ReadError};
use crate::journal::Journal;
use crate::message::apply::{ApplyOutput, EntriesTask, RegionChange, Waiting};
use crate::metrics::StoreMetrics;
use crate::metrics::write_stages::ExecutedWrite;
use crate::request::{CommandOutcome, RegionResponse};
use crate::system::SystemStateMachine;

/// A batch that is being built.
pub(crate) struct ApplyBatch<'a, E> {
    pub kv: &'a E,
    pub store_id: u64,
    pub(super) system: &'a dyn SystemStateMachine,
    pub metrics: &'a StoreMetrics,
    pub journal: &'a Journal,
    pub overlay: Overlay,
    /// Changes to the region of the current task.
    pub changes: Vec<RegionChange>,
    /// Total size of the values in the responses.
    pub(super) response_bytes: usize,
    pub(super) budget: BatchBudget,
    pub output: ApplyOutput,
}

impl<E: Engine> ApplyBatch<'_, E> {
    pub(super) fn is_full(&self) -> bool {
        self.overlay.bytes() + self.response_bytes >= self.budget.batch_bytes()
    }

    /// Applies the entries of a task, and returns those that did not fit in the batch.
    pub(super) fn apply_task(
        &mut self,
        peer: &mut ApplyPeer,
        task: EntriesTask,
    ) -> Result<Option<EntriesTask>, ApplyError> {
        let (region_id, committed) = (task.region_id, task.committed);
        let mut proposals = task.proposals.into_iter().peekable();
        let mut entries = task.entries.into_iter();
        while let Some(entry) = entries.next() {
            // A removed peer does not execute the entries after its removal.
            let command = match peer.removed {
                true => None,
                false => decode(region_id, &entry)?,
            };
            if !self.budget.takes(&entry, command.as_ref())
                || self.must_end_before(command.as_ref())
            {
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
                    // Another leader's entry was committed at this index, so the command will never
                    // be executed.
                    self.refuse(proposal.waiting, &Error::StaleCommand { region_id });
                }
            }
            let state = peer.state;
            self.overlay.begin_entry();
            if let Err(cause) = self.apply_entry(peer, (&entry, command), &mut waiting, committed) {
                let damage = cause.damage().ok_or_else(|| cause.clone())?;
                // This does not undo changes to the in-memory session table. That is safe, because
                // a halted peer does not use the table again.
                self.overlay.undo_entry();
                (peer.state, peer.is_halted) = (state, true);
                self.changes.push(RegionChange::Halted(damage.to_owned()));
                let later = proposals.map(|proposal| proposal.waiting);
                self.abandon(region_id, std::iter::once(waiting).chain(later));
                return Ok(None);
            }
            self.overlay.end_entry();
            if (self.is_full() || peer.held.is_some()) && !entries.as_slice().is_empty() {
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

    /// Applies an entry. On success, also responds to the requests in `waiting`.
    fn apply_entry(
        &mut self,
        peer: &mut ApplyPeer,
        (entry, command): (&Entry, Option<EntryCommand>),
        waiting: &mut Vec<Waiting>,
        committed: Duration,
    ) -> Result<(), ApplyError> {
        let region_id = peer.region.id;
        if peer.removed {
            self.abandon(region_id, [take(waiting)]);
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
        if entry.entry_type() != EntryType::EntryNormal
            || command.as_ref().is_some_and(|one| one.admin.is_some())
        {
            return self.apply_admin(peer, entry, command, waiting);
        }
        let Some(command) = command else {
            // This is a new leader's empty entry. No client proposed it, so no request waits for
            // it.
            assert!(
                waiting.is_empty(),
                "region {region_id}: a request waits for an empty entry"
            );
            return Ok(());
        };
        peer.advance_clock(command.leader_clock_ms);
        if peer.is_frozen() && !strata_planted_faults::planted!(WrittenWhileFrozen) {
            let leader = None;
            self.refuse(take(waiting), &Error::NotLeader { region_id, leader });
            return Ok(());
        }
        if !command.commands.is_empty() && peer.region.range_version() != entry_version(&command) {
            let current = vec![(*peer.region).clone()];
            self.refuse(take(waiting), &Error::EpochNotMatch { region_id, current });
            return Ok(());
        }
        // If no request waits for this entry, it may be a replay after a restart. In that case, a
        // client may already have received the entry's outcome. Skipping a command could change
        // that outcome, so it is not allowed.
        let may_skip = peer.region.peers.len() == 1 && !waiting.is_empty();
        let outcomes = self.execute_all(peer, entry.index, &command.commands, may_skip)?;
        let is_skipped = |one: &CommandOutcome| matches!(one, CommandOutcome::Unreadable(_));
        let has_skipped = may_skip && outcomes.iter().any(is_skipped);
        self.response_bytes += outcomes.iter().map(CommandOutcome::bytes).sum::<usize>();
        let earlier = self.output.replies.len();
        self.respond(take(waiting), outcomes, committed);
        if has_skipped {
            let (replies, tasks) = (self.output.replies.split_off(earlier), Vec::new());
            peer.held = Some(Box::new(Held { replies, tasks }));
            self.changes.push(RegionChange::Skipped);
        }
        Ok(())
    }

    fn execute_all(
        &mut self,
        peer: &mut ApplyPeer,
        index: u64,
        commands: &[DataCommand],
        may_skip: bool,
    ) -> Result<Vec<CommandOutcome>, ApplyError> {
        let mut context = CommandContext {
            kv: self.kv,
            system: self.system,
            overlay: &mut self.overlay,
            sessions: &mut peer.sessions,
            metrics: self.metrics,
            region: &peer.region,
            clock_ms: clock_of(&peer.state),
            index,
            may_skip,
        };
        (0..)
            .zip(commands)
            .map(|(position, command)| execute(&mut context, position, command))
            .collect()
    }

    fn respond(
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
                        let result = match &own[..] {
                            [CommandOutcome::Unreadable(damage)] => {
                                Err(Error::Unreadable(damage.clone()))
                            }
                            _ => Ok(RegionResponse::Written(own)),
                        };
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

    /// Reads a region's record, including the changes of this batch.
    pub(crate) fn read_region(
        &mut self,
        region_id: u64,
    ) -> Result<Option<RegionLocalState>, ReadError> {
        let key = keys::region_state(region_id);
        let Some(stored) = self.overlay.get(self.kv, Cf::Raft, &key)? else {
            return Ok(None);
        };
        let state = record::decode(RecordKind::RegionLocalState, &key, &stored)?;
        Ok(Some(state))
    }

    /// Writes the record of a region that has a live peer on this store.
    pub(crate) fn write_region(&mut self, region: &Region) {
        let state = live_region_state(region, &MergeStatus::default());
        write_region_state(self.overlay.batch_mut(), &state);
    }

    /// Fails the requests of committed entries that this peer skips. The other members may still
    /// execute them, so their outcome is unknown here.
    pub(super) fn abandon(
        &mut self,
        region_id: u64,
        waiting: impl IntoIterator<Item = Vec<Waiting>>,
    ) {
        let leader = None;
        for waiting in waiting {
            self.refuse(waiting, &Error::Undetermined { region_id, leader });
        }
    }

    fn refuse(&mut self, waiting: Vec<Waiting>, error: &Error) {
        for one in waiting {
            one.refuse(error.clone(), &mut self.output.replies);
        }
    }
}

/// Returns the clock against which commands evaluate expiry.
pub(crate) fn clock_of(state: &RaftApplyState) -> u64 {
    // Planted fault: uses the local clock, which differs between replicas, instead of the region
    // clock.
    #[cfg(feature = "planted-faults")]
    if strata_planted_faults::planted!(ExpiryByLocalClock) {
        return strata_planted_faults::wall_ms();
    }
    state.region_clock_ms
}

fn entry_version(command: &EntryCommand) -> u64 {
    command.region_epoch.map_or(0, |epoch| epoch.version)
}

/// Decodes an entry's command. Returns `None` for a conf change and for a new leader's empty entry.
fn decode(region_id: u64, entry: &Entry) -> Result<Option<EntryCommand>, ApplyError> {
    if entry.entry_type() != EntryType::EntryNormal || entry.data.is_empty() {
        return Ok(None);
    }
    let command =
        EntryCommand::decode(entry.data.clone()).map_err(|_| ApplyError::CorruptEntry {
            region_id,
            index: entry.index,
        })?;
    Ok(Some(command))
}
