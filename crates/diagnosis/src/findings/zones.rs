//! Reports which losses of nodes, hosts and zones the cluster would survive, where its leaders are,
//! and which links are slow.

use std::collections::BTreeMap;

use strata_proto::stratapb::link_quality::Problem;
use strata_proto::stratapb::{CriticalDomain, LinkQuality, NodeSummary, Survival, Topology};

use super::{Finding, Kind, finding, have, named};

/// Maximum number of links that a finding names.
const LINKS_NAMED: usize = 4;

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

/// Adds the findings from the scheduler's topology that no earlier finding explains.
pub(super) fn add(summary: &NodeSummary, found: &mut Vec<Finding>) {
    let Some(topology) = summary
        .scheduling
        .as_ref()
        .and_then(|all| all.topology.as_ref())
    else {
        return;
    };
    let is_explained = found.iter().any(|other| {
        [Kind::BadlyPlaced, Kind::ReplicasMissing].contains(&other.kind)
            || !other.kind.is_tolerable()
    });
    if let Some(survival) = &topology.survival
        && let Some(zones) = &survival.zones
        && let Some(worst) = zones.critical.first()
        && zones.count > 1
        && !is_explained
    {
        let cause = format!(
            "the cluster does not survive the loss of {}",
            domain("zone", worst)
        );
        found.push(finding(Kind::ZoneCritical, None, cause));
    }
    if let Some(zone) = topology.leader_zones.first()
        && topology.misplaced_leaders > 0
    {
        let cause = format!(
            "{} a leader outside zone {}",
            have(topology.misplaced_leaders),
            zone.escape_debug()
        );
        found.push(finding(Kind::LeadersMisplaced, None, cause));
    }
    found.extend(bad_links(&topology.bad_links, found));
}

fn bad_links(links: &[LinkQuality], found: &[Finding]) -> Option<Finding> {
    let is_blamed = |id| {
        found
            .iter()
            .any(|other| (other.kind, other.store_id) == (Kind::LinkSlow, Some(id)))
    };
    let mut causes = BTreeMap::new();
    for link in links {
        let (one, other) = (
            link.from_store_id.min(link.to_store_id),
            link.from_store_id.max(link.to_store_id),
        );
        let problem = match link.problem() {
            _ if is_blamed(one) || is_blamed(other) => continue,
            Problem::None => continue,
            Problem::Slow => format!("is slow: a round trip takes {}", time(link.distance_us)),
            Problem::Lossy => "loses or delays packets".to_owned(),
            Problem::Saturated => "is saturated with their own traffic".to_owned(),
        };
        causes.insert(
            (one, other),
            format!("the link between nodes {one} and {other} {problem}"),
        );
    }
    let more = if causes.len() > LINKS_NAMED {
        "; and more"
    } else {
        ""
    };
    let causes = Vec::from_iter(causes.into_values().take(LINKS_NAMED));
    (!causes.is_empty()).then(|| finding(Kind::LinkSlow, None, causes.join("; ") + more))
}

/// Returns the lines that `strata status` and the page show.
#[must_use]
pub fn describe_topology(topology: &Topology) -> Vec<String> {
    let survives = topology
        .survival
        .as_ref()
        .map_or("unknown".to_owned(), survives);
    let mut lines = vec![format!("survives: {survives}")];
    let trips = Vec::from_iter(topology.round_trips.iter().map(|trip| {
        format!(
            "{} to {} {}",
            trip.zone.escape_debug(),
            trip.other_zone.escape_debug(),
            time(trip.distance_us)
        )
    }));
    if !trips.is_empty() {
        lines.push(format!("round trips: {}", trips.join(", ")));
    }
    if !topology.leader_zones.is_empty() {
        lines.push(format!(
            "leader zone: {}",
            topology.leader_zones.join(", then ").escape_debug()
        ));
    }
    lines
}

fn survives(survival: &Survival) -> String {
    let mut text = match survival.nodes {
        ..0 => return "nothing: a region has already lost its majority".to_owned(),
        0 => return "no loss of a node".to_owned(),
        1 => "any 1 node".to_owned(),
        nodes => format!("any {nodes} nodes"),
    };
    for (kind, domains) in [("host", &survival.hosts), ("zone", &survival.zones)] {
        let Some(domains) = domains else { continue };
        let critical = Vec::from_iter(domains.critical.iter().map(|one| domain(kind, one)));
        text += &match critical.is_empty() {
            true => format!("; any 1 {kind}"),
            false => format!("; not {}", critical.join(" or ")),
        };
    }
    text
}

fn domain(kind: &str, domain: &CriticalDomain) -> String {
    let regions = match domain.regions {
        0 => None,
        1 => Some("1 region".to_owned()),
        many => Some(format!("{many} regions")),
    };
    let stopped = regions
        .as_deref()
        .into_iter()
        .chain(domain.stops_scheduler.then_some("the scheduler"));
    format!(
        "{kind} {} ({})",
        domain.name.escape_debug(),
        Vec::from_iter(stopped).join(" and ")
    )
}

fn time(microseconds: u32) -> String {
    let decimals = usize::from(microseconds < 10_000);
    format!("{:.decimals$} ms", f64::from(microseconds) / 1e3)
}
