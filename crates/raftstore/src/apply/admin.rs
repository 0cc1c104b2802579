//! Admin commands. Each command has a log entry of its own, and takes effect only if the entry's
//! `conf_ver` and `version` both match the region's epoch.
//!
//! CompactLog advances the truncated index and term. A command that would move them backwards, or
//! to an unapplied index, is ignored. That is not an error, because a leader may propose the same
//! compaction twice.

use strata_proto::raft_cmdpb::{AdminCmdType, AdminRequest, CompactLogRequest};
use strata_proto::stratapb::{EntryCommand, RaftApplyState};

use crate::fault::ApplyFault;

/// Region and apply state for an admin command.
pub(crate) struct AdminContext<'a> {
    pub region: &'a strata_proto::metapb::Region,
    pub state: &'a mut RaftApplyState,
}

/// Outcome of an admin command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AdminOutcome {
    /// The command took effect.
    Done,
    /// The command was refused and changed nothing. Every replica decides the same way.
    Refused,
}

/// Executes an entry's admin command. The apply state must already record the entry as applied.
///
/// # Errors
/// `UnknownEntry` for a command of a newer version.
pub(crate) fn execute_admin(
    context: &mut AdminContext<'_>,
    command: &EntryCommand,
    admin: &AdminRequest,
) -> Result<AdminOutcome, ApplyFault> {
    // Check for an unknown command before checking the epoch. Newer replicas may execute the
    // command, so this replica must stop instead of just refusing it.
    let (AdminCmdType::CompactLog, Some(request)) = (admin.cmd_type(), &admin.compact_log) else {
        return Err(ApplyFault::UnknownEntry {
            region_id: context.region.id,
            index: context.state.applied_index,
        });
    };
    if context.region.region_epoch != command.region_epoch {
        return Ok(AdminOutcome::Refused);
    }
    Ok(compact_log(context.state, request))
}

fn compact_log(state: &mut RaftApplyState, request: &CompactLogRequest) -> AdminOutcome {
    // The applied index is already that of the CompactLog entry. An entry cannot compact itself, so
    // the compact index must be lower.
    let fits = request.compact_index > state.truncated_index
        && request.compact_index < state.applied_index
        && request.compact_term > 0;
    if !fits {
        return AdminOutcome::Refused;
    }
    state.truncated_index = request.compact_index;
    state.truncated_term = request.compact_term;
    AdminOutcome::Done
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state() -> RaftApplyState {
        RaftApplyState {
            applied_index: 100,
            applied_term: 7,
            truncated_index: 40,
            truncated_term: 5,
            region_clock_ms: 0,
        }
    }

    fn request(compact_index: u64, compact_term: u64) -> CompactLogRequest {
        CompactLogRequest {
            compact_index,
            compact_term,
            ..CompactLogRequest::default()
        }
    }

    #[test]
    fn compact_log_with_an_out_of_range_index_is_refused() {
        for (index, term) in [(40, 5), (12, 5), (100, 7), (101, 7), (u64::MAX, 7), (50, 0)] {
            let mut unchanged = state();
            let outcome = compact_log(&mut unchanged, &request(index, term));
            assert_eq!((outcome, unchanged), (AdminOutcome::Refused, state()));
        }
        let mut moved = state();
        assert_eq!(compact_log(&mut moved, &request(99, 7)), AdminOutcome::Done);
        assert_eq!((moved.truncated_index, moved.truncated_term), (99, 7));
    }
}
