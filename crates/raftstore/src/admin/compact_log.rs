//! Applies a log compaction, which advances the truncated index and term. `peer::compact_log`
//! decides when to compact.

use strata_proto::raft_cmdpb::CompactLogRequest;
use strata_proto::stratapb::RaftApplyState;

/// Advances the truncated index and term. Returns false, and changes nothing, unless the command's
/// index is above the truncated index and already applied. A command that fails this check is not
/// an error, because a leader may propose the same compaction twice.
pub(super) fn compact_log(state: &mut RaftApplyState, request: &CompactLogRequest) -> bool {
    // `applied_index` has already been advanced to this `CompactLog` entry. An entry cannot compact
    // itself, so the compact index must be below `applied_index`.
    let fits = request.compact_index > state.truncated_index
        && request.compact_index < state.applied_index
        && request.compact_term > 0;
    if fits {
        state.truncated_index = request.compact_index;
        state.truncated_term = request.compact_term;
    }
    fits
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
            is_sealed: false,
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
            assert_eq!((outcome, unchanged), (false, state()));
        }
        let mut moved = state();
        assert!(compact_log(&mut moved, &request(99, 7)));
        assert_eq!((moved.truncated_index, moved.truncated_term), (99, 7));
    }
}
