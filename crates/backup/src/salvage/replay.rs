//! Replays the logs of a store's replicas to the end, with the same apply code as a running store.
//!
//! A follower learns of a commit with a delay, and persists the commit index even later. Entries
//! beyond the stored commit index may therefore have been acknowledged to a client, so they are
//! applied too.
//!
//! In a merge, the target can absorb the source only while the source is frozen on disk. The
//! source's log may end in a `Thaw` that was never committed, and replaying it would unfreeze the
//! source. Frozen regions are therefore replayed last.

use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use strata_proto::eraftpb::{Entry, EntryType};
use strata_proto::metapb::Region;
use strata_proto::raft_cmdpb::AdminRequest;
use strata_proto::raft_serverpb::PeerState;
use strata_proto::stratapb::merge_command::Step;
use strata_proto::stratapb::{EntryCommand, RaftApplyState};
use strata_raftstore::{ApplyShard, ApplyTask, EntriesTask, RegionChange, SYSTEM_REGION_ID};
use strata_scheduler::SchedulerMachine;
use strata_storage::snapshot::{Installed, Installer, SnapshotEngine, SnapshotError};
use strata_storage::{
    Cf, Durability, EngineError, WriteBatch, keys, read_all_region_states, read_apply_state,
    read_live_region, read_raft_state, write_apply_state,
};

use super::choose::{Quality, Replica};
use super::{OUTDATED, Survivor};
use crate::Progress;

/// Size limit for the entries that are read at a time, and for the write batch that they produce.
const BATCH_BYTES: usize = 4 << 20;
/// Maximum number of entries that are read at a time.
const BATCH_ENTRIES_MAX: usize = 1024;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Replays the logs of `stores[place]`, and returns that store's replicas of user regions.
///
/// Corrupt data does not fail the salvage. This function skips as few replicas as possible, because
/// a store with one corrupt region may still hold the last copy of other regions.
pub(super) fn replay<E: SnapshotEngine>(
    place: usize,
    stores: &[Survivor<'_, E>],
    progress: &dyn Progress,
) -> std::result::Result<Vec<Replica>, ScratchFailure> {
    let store = &stores[place];
    let warn = |what: &str, error: &dyn std::fmt::Display| {
        progress.warn(&format!(
            "{}: {what} ({}); {OUTDATED}",
            store.name,
            cause_of(error)
        ));
    };
    let unreplayed = |region: Region, quality| {
        // Write a default apply state, because a region cannot be read without one.
        let mut batch = WriteBatch::new();
        write_apply_state(&mut batch, region.id, &RaftApplyState::default());
        store
            .kv
            .write(&batch, Durability::Unsynced)
            .map_err(ScratchFailure::new)?;
        Ok(Replica {
            store: place,
            region,
            last: (0, 0),
            quality,
        })
    };
    let states = match read_all_region_states(&store.kv) {
        Ok(states) => states,
        Err(error) => {
            warn(
                "its list of regions is unreadable, so no log is applied",
                &error,
            );
            return Ok(vec![unreplayed(Region::default(), Quality::Unlisted)?]);
        }
    };
    let (mut waiting, mut frozen) = (Vec::new(), Vec::new());
    for state in states {
        let peer_state = state.state();
        let region = state.region.filter(|region| region.id != SYSTEM_REGION_ID);
        let Some(region) = region.filter(|_| peer_state != PeerState::Tombstone) else {
            continue;
        };
        let skipped = format!("region {} is skipped", region.id);
        if region.peer_on(store.store_id).is_none() {
            warn(&skipped, &"it has no peer on this store");
            continue;
        }
        let installed = if peer_state == PeerState::Applying {
            finish_install(store, region.id)
        } else {
            Ok(())
        };
        match installed {
            Ok(()) if peer_state == PeerState::Merging => frozen.push(region),
            Ok(()) => waiting.push(region),
            Err(
                error @ (SnapshotError::DiskFull { .. }
                | SnapshotError::Storage(strata_storage::Error::Engine(
                    EngineError::WriteFailed { .. },
                ))),
            ) => return Err(ScratchFailure::new(error)),
            Err(error) => warn(&skipped, &error),
        }
    }
    let mut replicas = Vec::new();
    while let Some(region) = waiting.pop().or_else(|| frozen.pop()) {
        // Skip a region that no longer exists. It was the source of a merge, which was completed
        // when the target's log was replayed.
        if matches!(read_live_region(&store.kv, region.id), Ok(None)) {
            continue;
        }
        let cut_short = format!("region {} lacks the end of its log", region.id);
        let state = read_apply_state(&store.kv, region.id).map_err(|error| error.to_string());
        let state =
            match state.and_then(|state| state.ok_or_else(|| "it has no apply state".into())) {
                Ok(state) => state,
                Err(error) => {
                    warn(&cut_short, &error);
                    replicas.push(unreplayed(region, Quality::Whole)?);
                    continue;
                }
            };
        let mut replica = Replica {
            store: place,
            region,
            last: (state.applied_term, state.applied_index),
            quality: Quality::Whole,
        };
        if let Err(error) = replay_region(stores, &mut replica, state, &mut waiting) {
            match error.downcast() {
                Ok(failure) => return Err(*failure),
                Err(error) => warn(&cut_short, &error),
            }
        }
        replicas.push(replica);
    }
    Ok(replicas)
}

/// Returns an error's message up to the semicolon. The rest is advice that applies only to running
/// nodes.
fn cause_of(error: &dyn std::fmt::Display) -> String {
    let message = error.to_string();
    message.split("; ").next().unwrap_or_default().to_owned()
}

#[derive(Debug, thiserror::Error)]
#[error("the scratch directory cannot be written ({0}): specify another --scratch-dir")]
pub(super) struct ScratchFailure(String);

impl ScratchFailure {
    fn new(error: impl std::fmt::Display) -> Self {
        ScratchFailure(cause_of(&error))
    }
}

fn finish_install<E: SnapshotEngine>(
    store: &Survivor<'_, E>,
    region_id: u64,
) -> std::result::Result<(), SnapshotError> {
    let state = read_apply_state(&store.kv, region_id)?.unwrap_or_default();
    let files =
        store
            .snapshots
            .find_received(region_id, state.applied_index, state.applied_term)?;
    let mut installer = Installer::new(store.kv.clone(), files);
    while installer.step([])? == Installed::Working {}
    Ok(())
}

/// Applies a replica's log. Updates `replica` as entries are applied, so that `replica` describes
/// the stored data even if the replay fails partway. Regions that are created by splits are added
/// to `created`.
fn replay_region<E: SnapshotEngine>(
    stores: &[Survivor<'_, E>],
    replica: &mut Replica,
    state: RaftApplyState,
    created: &mut Vec<Region>,
) -> Result<()> {
    let (store, region_id) = (&stores[replica.store], replica.region.id);
    let raft = read_raft_state(store.raft, region_id)?.unwrap_or_default();
    let commit = raft.hard_state.unwrap_or_default().commit;
    // A snapshot install writes the data engine before the Raft engine. If the node stopped between
    // those two writes, the log predates the snapshot and must not be replayed.
    let is_obsolete =
        commit < state.truncated_index && state.applied_index == state.truncated_index;
    let last_index = if is_obsolete { 0 } else { raft.last_index };
    let own_term = last_term(store, region_id).unwrap_or(0);
    let mut is_superseded = false;
    for other in stores {
        // Errors are ignored here, because a corrupt log is reported when it is replayed.
        is_superseded |= last_term(other, region_id).is_ok_and(|term| term > own_term);
    }

    let system = Arc::new(SchedulerMachine::new(Vec::new()));
    let mut shard = ApplyShard::new(store.store_id, BATCH_BYTES, system, Arc::default());
    shard.add_region(Arc::new(replica.region.clone()), state);
    if let Some((_, status)) = read_live_region(&store.kv, region_id)? {
        shard.set_merge(region_id, status);
    }
    let (mut next, mut is_removed) = (state.applied_index + 1, false);
    while next <= last_index && !is_removed {
        let mut entries = read_entries(store, region_id, next, last_index)?;
        // A log that was truncated at a corrupt record may end in entries that a later leader has
        // replaced.
        if entries
            .first()
            .is_some_and(|entry| entry.term < replica.last.0)
        {
            return Err(format!("entry {next} is obsolete").into());
        }
        next += entries.len() as u64;
        // If another store has entries of a later term, this replica's uncommitted entries may have
        // been replaced. In that case, stop before the first uncommitted entry that changes the
        // epoch. Applying it would raise this replica's epoch, and the salvage would then prefer
        // this replica to the replicas that have the later leader's writes.
        let is_doubtful =
            |entry: &Entry| is_superseded && entry.index > commit && changes_epoch(entry);
        if let Some(doubtful) = entries.iter().position(is_doubtful) {
            entries.truncate(doubtful);
            next = u64::MAX;
        }
        let task = EntriesTask {
            region_id,
            entries,
            proposals: Vec::new(),
            committed: Duration::ZERO,
        };
        let mut tasks = vec![ApplyTask::Entries(task)];
        while !tasks.is_empty() {
            let output = shard.apply(&store.kv, tasks)?;
            store
                .kv
                .write(&output.batch, Durability::Unsynced)
                .map_err(ScratchFailure::new)?;
            for applied in output.applied {
                replica.last = (applied.state.applied_term, applied.state.applied_index);
                for change in applied.changes {
                    match change {
                        RegionChange::Split(split) => {
                            replica.region = (*split.region).clone();
                            created.extend(split.created.iter().map(|(part, _)| (**part).clone()));
                        }
                        RegionChange::Conf {
                            region: Some(changed),
                            ..
                        } => replica.region = (*changed).clone(),
                        RegionChange::Merge(step) => replica.region = (*step.region).clone(),
                        // The entry removes this replica from its region. Stop replaying, but keep
                        // the replica: its data is intact, and may be the last copy.
                        RegionChange::Removed { .. } => is_removed = true,
                        RegionChange::Halted(damage) => return Err(damage.into()),
                        _ => {}
                    }
                }
            }
            tasks = output.rest;
        }
    }
    Ok(())
}

fn read_entry<E: SnapshotEngine>(
    store: &Survivor<'_, E>,
    region_id: u64,
    index: u64,
) -> Result<Option<Entry>> {
    let stored = store
        .raft
        .get(Cf::RaftLog, &keys::raft_log(region_id, index))?;
    Ok(stored
        .map(Entry::decode)
        .transpose()?
        .filter(|entry| entry.index == index))
}

/// Reads a batch of at least one entry, starting at `first` and ending at or before `last`.
fn read_entries<E: SnapshotEngine>(
    store: &Survivor<'_, E>,
    region_id: u64,
    first: u64,
    last: u64,
) -> Result<Vec<Entry>> {
    let (mut entries, mut bytes) = (Vec::new(), 0);
    for index in (first..=last).take(BATCH_ENTRIES_MAX) {
        let entry = match read_entry(store, region_id, index) {
            Ok(Some(entry)) => entry,
            // This entry is missing or unreadable. First return the entries before it, so that they
            // are applied. The next call reports the error.
            _ if !entries.is_empty() => break,
            Ok(None) => return Err(format!("entry {index} is missing").into()),
            Err(error) => return Err(error),
        };
        bytes += entry.data.len();
        entries.push(entry);
        if bytes >= BATCH_BYTES {
            break;
        }
    }
    Ok(entries)
}

/// Returns the term of a region's last entry on a store, from the log or the apply state, or 0 if
/// there is no entry.
fn last_term<E: SnapshotEngine>(store: &Survivor<'_, E>, region_id: u64) -> Result<u64> {
    let last_index = read_raft_state(store.raft, region_id)?
        .unwrap_or_default()
        .last_index;
    let logged = read_entry(store, region_id, last_index)?.map_or(0, |entry| entry.term);
    Ok(logged.max(
        read_apply_state(&store.kv, region_id)?
            .unwrap_or_default()
            .applied_term,
    ))
}

fn changes_epoch(entry: &Entry) -> bool {
    let changes = |admin: AdminRequest| {
        let step = admin.strata_merge.map(|command| command.step());
        admin.splits.is_some() || matches!(step, Some(Step::Thaw | Step::Absorb))
    };
    entry.entry_type() != EntryType::EntryNormal
        || EntryCommand::decode(entry.data.clone())
            .is_ok_and(|command| command.admin.is_some_and(changes))
}
