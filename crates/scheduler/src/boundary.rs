//! How long each region boundary is protected from merges.
//!
//! A region's end key never changes, so the boundary at that key is treated as a property of the
//! region. Merging the region into its right neighbour removes both the region and the boundary.
//!
//! | origin | protection from automatic merges | `strata region merge` |
//! |---|---|---|
//! | the bound of a key space or a keyspace | permanent | refuses |
//! | bootstrap, or a requested split | permanent | removes it |
//! | a split by size, or for a restore | one `scheduler.merge-delay` | removes it |
//! | a split by load | [`LOAD_DELAYS`] merge delays | removes it |

use std::time::Duration;

use strata_proto::metapb::Region;
use strata_raftstore::SplitCause;
use strata_storage::bootstrap::{FIRST_ALLOCATED_ID, is_fixed_boundary};

/// The protection deadline of a boundary that automatic merges must never remove.
pub(crate) const FOREVER: u64 = u64::MAX;
/// How long a boundary is protected after a split by load, as a multiple of the merge delay. With
/// the default delay, the protection lasts a day and a half. A load that recurs daily therefore
/// renews the protection before it expires.
pub(crate) const LOAD_DELAYS: u32 = 36;

/// Returns the time until which a split's new boundaries are protected from automatic merges, in
/// milliseconds since 1970. The duration depends on the `cause` of the split.
#[must_use]
pub fn keep_until_ms(cause: SplitCause, wall_ms: u64, merge_delay: Duration) -> u64 {
    let time = match cause {
        SplitCause::Size => merge_delay,
        SplitCause::Load => merge_delay * LOAD_DELAYS,
    };
    wall_ms.saturating_add(time.as_millis() as u64)
}

/// Returns the time until which the boundary at a region's end key is protected from automatic
/// merges.
pub(crate) fn kept_until_ms(region: &Region) -> u64 {
    // Bootstrap regions are protected permanently, and are recognised by their IDs. Their records
    // cannot set `strata_keep_until_ms`, because nodes of all versions must create identical
    // bootstrap regions.
    match region.id < FIRST_ALLOCATED_ID || is_fixed_boundary(&region.end_key) {
        true => FOREVER,
        false => region.strata_keep_until_ms,
    }
}
