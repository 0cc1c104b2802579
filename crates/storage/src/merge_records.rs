//! The records of regions that take part in a merge.
//!
//! In a target region, the `RegionLocalState` identifies the merge attempt that the target expects.
//! In a source region, the `RegionLocalState` has the state `Merging`, and identifies the attempt
//! for which the source is frozen.
//!
//! The source's `is_sealed` flag is stored in its apply state, not in its `RegionLocalState`. The
//! reason is that the source's replica may apply `Seal` late, after the target has already replaced
//! that `RegionLocalState` with a tombstone.

use strata_keys::ends_before;
use strata_proto::metapb::Region;
use strata_proto::raft_serverpb::{PeerState, RegionLocalState};
use strata_proto::stratapb::{MergeStatus, RaftApplyState};

use crate::engine::ReadView;
use crate::error::Error;
use crate::region_records::{read_apply_state, read_region_state};
use crate::snapshot::overlaps;

/// Returns the `RegionLocalState` of a live replica with the given merge status.
#[must_use]
pub fn live_region_state(region: &Region, merge: &MergeStatus) -> RegionLocalState {
    let recorded = MergeStatus {
        expects: merge.expects,
        frozen: merge.frozen,
        ..MergeStatus::default()
    };
    let state = match merge.frozen {
        Some(_) => PeerState::Merging,
        None => PeerState::Normal,
    };
    RegionLocalState {
        state: state.into(),
        region: Some(region.clone()),
        merge_state: None,
        strata_merge: (recorded != MergeStatus::default()).then_some(recorded),
    }
}

/// Builds a replica's merge status from the part stored in its `RegionLocalState` and the part
/// stored in its apply state.
#[must_use]
pub fn merge_status(recorded: Option<MergeStatus>, apply: &RaftApplyState) -> MergeStatus {
    let recorded = recorded.unwrap_or_default();
    MergeStatus {
        is_sealed: apply.is_sealed,
        clock_ms: recorded.frozen.map_or(0, |_| apply.region_clock_ms),
        ..recorded
    }
}

/// Reads a replica's region and merge status from a consistent view. Returns `None` if the replica
/// is absent or has a tombstone.
///
/// # Errors
/// Engine errors and `CorruptRecord`.
pub fn read_live_region(
    kv: &impl ReadView,
    region_id: u64,
) -> Result<Option<(Region, MergeStatus)>, Error> {
    let record = read_region_state(kv, region_id)?;
    let Some(record) = record.filter(|record| record.state() != PeerState::Tombstone) else {
        return Ok(None);
    };
    let apply = read_apply_state(kv, region_id)?.unwrap_or_default();
    let status = merge_status(record.strata_merge, &apply);
    Ok(record.region.map(|region| (region, status)))
}

/// Returns whether `newer` proves that `older` was merged into another region. This is the case if
/// `newer` has a different ID and a higher version, and covers the last key of `older`. A region
/// keeps its last key for as long as it exists, so `older` must be gone. Any other overlap proves
/// nothing, because `newer` may have been split off from `older`.
#[must_use]
pub fn supersedes(newer: &Region, older: &Region) -> bool {
    let reaches_end = !ends_before(&newer.end_key, &older.end_key);
    newer.id != older.id
        && newer.range_version() > older.range_version()
        && reaches_end
        && overlaps(newer, older)
}
