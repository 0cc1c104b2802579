//! Describes a disk that is nearly full.

use strata_control::space_floor;
use strata_proto::stratapb::StoreMeasurements;

use super::size;

/// Returns the cause of a `disk-full` finding.
pub(super) fn disk_full(id: u64, disk: &StoreMeasurements) -> String {
    let (free, reserve) = (disk.free_bytes, disk.reserve_bytes);
    // Replicas pause when the free space falls below `floor`, and resume only when it reaches 1.25
    // times `floor`.
    let floor = space_floor(reserve);
    let paused = match free < floor.saturating_add(floor / 4) {
        true => format!(
            "; below {}, replicas pause, and deleting keys may not free this disk: enlarge it, or \
             add a node with `strata node --join`, to which its replicas then move",
            size(floor)
        ),
        false => String::new(),
    };
    let enough = size(reserve.saturating_add(reserve / 4));
    let (free, reserve) = (size(free), size(reserve));
    format!(
        "the disk of node {id} has {free} free; the reserve is {reserve}, and the disk counts as \
         full until {enough} is free{paused}"
    )
}
