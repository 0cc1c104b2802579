//! Checks a region's stored state before its replica starts (rule `start-check`).
//!
//! The data engine records the applied and truncated indexes, and the Raft engine holds the log.
//! The two engines recover independently, so either may have lost its latest writes. The check
//! requires that `truncated <= applied <= last`, and that every entry in `(truncated, last]` is
//! present. If the log ends before the applied index, this node has lost entries that it
//! acknowledged. It could then vote for a candidate that lacks those entries.
//!
//! A split writes the new region's records only to the data engine. The new replica first writes
//! its Raft state when it votes or appends an entry. The Raft state of such a region may therefore
//! be missing, or contain only a vote. In both cases, the log starts at the bootstrap index.
//!
//! The commit index is saved without a sync and may lag behind the applied index. The check raises
//! it to the applied index, because applied entries must have been committed.

use std::ops::ControlFlow;

use strata_proto::eraftpb::HardState;
use strata_proto::raft_serverpb::RaftLocalState;
use strata_proto::stratapb::RaftApplyState;
use strata_raft::EntryId;

use super::read::read_entry;
use crate::bootstrap::{FIRST_ALLOCATED_ID, first_apply_state, first_raft_state};
use crate::engine::{Cf, Direction, Engine, Engines, ReadView};
use crate::error::{Error, StartCheckError};
use crate::keys;
use crate::region_records::{read_apply_state, read_raft_state};

/// The state of a region that has passed the check.
pub(super) struct Checked {
    pub(super) hard_state: HardState,
    pub(super) apply_state: RaftApplyState,
    pub(super) last: EntryId,
    /// Encoded size of the log.
    pub(super) log_bytes: u64,
}

pub(super) fn check<E: Engine>(engines: &Engines<E>, region_id: u64) -> Result<Checked, Error> {
    let raft_state = read_raft_state(&engines.raft, region_id)?;
    let apply_state = read_apply_state(&engines.kv, region_id)?;
    let failure = |cause| Error::StartCheck { region_id, cause };
    let raft_state = match &apply_state {
        Some(apply) if is_fresh_split_region(region_id, apply) => {
            Some(split_raft_state(raft_state))
        }
        _ => raft_state,
    };
    let (raft_state, apply_state) = match (raft_state, apply_state) {
        (Some(raft), Some(apply)) => (raft, apply),
        (None, Some(apply)) => {
            let applied = apply.applied_index;
            return Err(failure(StartCheckError::MissingRaftState { applied }));
        }
        // An uninitialized replica, created by a Raft message, may have voted but has no log.
        (Some(raft), None) if raft.last_index == 0 => (raft, RaftApplyState::default()),
        (Some(raft), None) => {
            let last = raft.last_index;
            return Err(failure(StartCheckError::MissingApplyState { last }));
        }
        (None, None) => Default::default(),
    };
    let mut hard_state = raft_state.hard_state.unwrap_or_default();
    check_indexes(&apply_state, &hard_state, raft_state.last_index).map_err(failure)?;
    let log_bytes = check_log(
        &engines.raft,
        region_id,
        &apply_state,
        raft_state.last_index,
    )?;
    let last = EntryId {
        index: raft_state.last_index,
        term: term_at(
            &engines.raft,
            region_id,
            &apply_state,
            raft_state.last_index,
        )?,
    };
    if hard_state.term < last.term {
        return Err(failure(StartCheckError::TermBehindLog {
            term: hard_state.term,
            last_term: last.term,
        }));
    }
    let (index, expected) = (apply_state.applied_index, apply_state.applied_term);
    let found = term_at(&engines.raft, region_id, &apply_state, index)?;
    if found != expected {
        return Err(failure(StartCheckError::TermMismatch {
            index,
            found,
            expected,
        }));
    }
    hard_state.commit = hard_state.commit.max(apply_state.applied_index);
    Ok(Checked {
        hard_state,
        apply_state,
        last,
        log_bytes,
    })
}

/// Returns whether a region was created by a split and has applied nothing since.
fn is_fresh_split_region(region_id: u64, apply: &RaftApplyState) -> bool {
    let first = first_apply_state(apply.region_clock_ms);
    region_id >= FIRST_ALLOCATED_ID && *apply == first
}

/// Returns the Raft state of a region that a split has just created. The region's replica may have
/// voted before this store applied the split. That vote is kept.
fn split_raft_state(found: Option<RaftLocalState>) -> RaftLocalState {
    let first = first_raft_state();
    match found {
        Some(found) if found.last_index > 0 => found,
        Some(found) => {
            let voted = found.hard_state.unwrap_or_default();
            let initial = first.hard_state.unwrap_or_default();
            let hard_state = match voted.term > initial.term {
                true => HardState {
                    commit: initial.commit,
                    ..voted
                },
                false => initial,
            };
            RaftLocalState {
                hard_state: Some(hard_state),
                ..first
            }
        }
        None => first,
    }
}

fn check_indexes(
    apply: &RaftApplyState,
    hard_state: &HardState,
    last: u64,
) -> Result<(), StartCheckError> {
    let (truncated, applied) = (apply.truncated_index, apply.applied_index);
    if truncated > applied {
        return Err(StartCheckError::TruncatedAboveApplied { truncated, applied });
    }
    if applied > last {
        return Err(StartCheckError::AppliedAboveLast { applied, last });
    }
    let commit = hard_state.commit;
    if commit > last {
        return Err(StartCheckError::CommitAboveLast { commit, last });
    }
    Ok(())
}

/// Checks that the log contains exactly the indexes in `(truncated, last]`. Returns the total size
/// of the entries.
fn check_log(
    raft: &impl ReadView,
    region_id: u64,
    apply: &RaftApplyState,
    last: u64,
) -> Result<u64, Error> {
    let truncated = apply.truncated_index;
    let mut next = truncated + 1;
    let mut bytes = 0;
    let start = keys::raft_log(region_id, next);
    let (_, end) = keys::raft_log_range(region_id);
    let mut cause = None;
    let mut visit = |key: &[u8], value: &[u8]| match keys::parse_raft_log(key) {
        Some((_, index)) if index == next && index <= last => {
            next += 1;
            bytes += value.len() as u64;
            ControlFlow::Continue(())
        }
        Some((_, index)) if next > last => {
            cause = Some(StartCheckError::EntryAfterLast { index, last });
            ControlFlow::Break(())
        }
        // The scan found a higher index or a malformed key, so the entry at index `next` is
        // missing.
        _ => ControlFlow::Break(()),
    };
    raft.scan(
        Cf::RaftLog,
        &start,
        Some(&end),
        Direction::Forward,
        &mut visit,
    )?;
    if cause.is_none() && next <= last {
        cause = Some(StartCheckError::MissingEntry {
            index: next,
            truncated,
            last,
        });
    }
    match cause {
        Some(cause) => Err(Error::StartCheck { region_id, cause }),
        None => Ok(bytes),
    }
}

fn term_at(
    raft: &impl ReadView,
    region_id: u64,
    apply: &RaftApplyState,
    index: u64,
) -> Result<u64, Error> {
    if index == apply.truncated_index {
        return Ok(apply.truncated_term);
    }
    match read_entry(raft, region_id, index)? {
        Some(entry) => Ok(entry.term),
        None => Err(Error::CorruptEntry { region_id, index }),
    }
}
