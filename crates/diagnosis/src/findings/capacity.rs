//! Describes a disk that is nearly full.

use strata_control::space_floor;

use super::advice::{Advisor, next_step};
use super::{Condition, Finding, NodeView, Remedy, RemedyKind, size};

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
    found.remedy = Remedy::free_space(id, enough.saturating_sub(free));
    found.cause = format!(
        "the disk of node {id} has {} free; the reserve is {}, and the disk counts as full until {} is free{paused}",
        size(free),
        size(reserve),
        size(enough)
    );
    found.help = next_step(&found.remedy)
        + ", by enlarging its disk or deleting keys or other files, but no file of its data directory";
    // The alternative to freeing space is to move replicas off the full disk. That needs the other
    // nodes, so if one of them has failed, the advice is to wait until it is repaired. A reverted
    // node is an exception, unless a majority depends on it: the operator cannot repair it, and its
    // rebuild may itself be waiting for these moves.
    let works = |other: &NodeView| match other.verdict.condition() {
        Condition::Reverted => advisor.needed.is_empty(),
        Condition::CutLink | Condition::DiskHangs => false,
        // A lost store that is being drained needs no repair, and its drain may be waiting for this store's.
        _ if advisor.standing.draining.contains(&other.store_id) => advisor.needed.is_empty(),
        condition => !condition.is_down(),
    };
    let moves = match advisor.nodes.iter().all(works) {
        true => advisor.retire(id, None),
        false => Remedy::new(RemedyKind::Wait, None),
    };
    match moves.kind {
        RemedyKind::Wait => {}
        RemedyKind::FreeSpace => {
            found.help += &format!(
                "; to move replicas to other nodes instead, first {}",
                next_step(&moves)
            )
        }
        _ => found.help += &format!("; otherwise {}", next_step(&moves)),
    }
    found.remedy.otherwise.push(moves);
    found
}
