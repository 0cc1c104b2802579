//! Reports the regions that would lose their majority if one zone failed.

use strata_proto::stratapb::NodeSummary;

use super::{Finding, Kind, finding, have, named};

/// Returns the finding about badly placed regions, if the summary lists any. Only the scheduler's
/// leader lists such regions in its summary.
pub(super) fn badly_placed(summary: &NodeSummary) -> Option<Finding> {
    let scheduling = summary.scheduling.as_ref()?;
    let placed = scheduling.badly_placed.as_ref()?;
    let paused = match scheduling.paused {
        true => ", but scheduling is paused",
        false => "",
    };
    let cause = format!(
        "{} no majority without one zone, such as zone {}; a better placement exists{paused}",
        have(placed.regions),
        placed.zone.escape_debug()
    );
    Some(Finding {
        regions: named(placed.region_ids.clone()),
        ..finding(Kind::BadlyPlaced, None, cause)
    })
}
