//! How long each region boundary stays.
//!
//! A region's end key never changes, so the boundary at that key belongs to the region, and a merge
//! removes both together.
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

/// The protection of a boundary that no automatic merge removes.
pub(crate) const FOREVER: u64 = u64::MAX;
/// The number of merge delays for which a split by load protects its boundaries. By default, that
/// is a day and a half, so that a daily load returns in time to renew the protection.
pub(crate) const LOAD_DELAYS: u32 = 36;

/// Returns until when a split with this cause protects its boundaries, in milliseconds since 1970.
#[must_use]
pub fn keep_until_ms(cause: SplitCause, wall_ms: u64, merge_delay: Duration) -> u64 {
    let time = match cause {
        SplitCause::Size => merge_delay,
        SplitCause::Load => merge_delay * LOAD_DELAYS,
    };
    wall_ms.saturating_add(time.as_millis() as u64)
}

/// Returns until when no automatic merge removes a region's end key.
pub(crate) fn kept_until_ms(region: &Region) -> u64 {
    // Bootstrap regions are recognised by their IDs. They cannot carry a mark, because nodes of all
    // versions must create identical ones.
    match region.id < FIRST_ALLOCATED_ID || is_fixed_boundary(&region.end_key) {
        true => FOREVER,
        false => region.strata_keep_until_ms,
    }
}
