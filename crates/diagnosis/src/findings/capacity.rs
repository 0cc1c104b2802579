//! Describes a disk that is nearly full.

use strata_control::space_floor;

use super::advice::{Advisor, next_step};
use super::{Condition, Finding, NodeView, Remedy, RemedyKind, size};

/// The space to free up is rounded up to this, with a margin for the writes until then.
const MIB: u64 = 1 << 20;

/// Adds the figures and the remedy to a `disk-full` finding.
pub(super) fn disk_full(advisor: &Advisor, node: &NodeView, mut found: Finding) -> Finding {
    let (id, disk) = (node.store_id, &node.verdict.measurements);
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
    let enough = reserve.saturating_add(reserve / 4);
    let missing = (enough.saturating_sub(free) / MIB + 2).saturating_mul(MIB);
    found.cause = format!(
        "the disk of node {id} has {} free; the reserve is {}, and the disk counts as full until {} is free{paused}",
        size(free),
        size(reserve),
        size(enough)
    );
    found.help = format!(
        "free up {} MiB on node {id}, by enlarging its disk or deleting keys or other files, but no file of its data directory",
        missing / MIB
    );
    found.remedy.bytes = Some(missing);
    // Moving replicas needs the other nodes, and a node that is added while one is down may not be needed.
    let works = |other: &NodeView| {
        let condition = other.verdict.condition();
        !condition.is_down() && ![Condition::CutLink, Condition::DiskHangs].contains(&condition)
    };
    let moves = match advisor.nodes.iter().all(works) {
        true => advisor.retire(id, None),
        false => Remedy::new(RemedyKind::Wait, None),
    };
    if moves.kind != RemedyKind::Wait {
        found.help += &format!("; otherwise {}", next_step(&moves));
    }
    found.remedy.otherwise.push(moves);
    found
}
