//! Turns verdicts into findings. Summaries only add details.

use strata_control::{Condition, Problem, old_words};
use strata_planted_faults::planted;
use strata_proto::stratapb::{CutLink, NodeSummary, RepairRemedy};

use super::advice::Advisor;
use super::{Finding, Kind, NodeView, Remedy, RemedyKind, VerdictReport, capacity, finding};

/// Maximum number of cut links that the finding names.
const LINKS_NAMED: usize = 4;
/// If at least this many snapshots have been sent to a lagging replica, its finding mentions their
/// number.
const REPEATED_SNAPSHOTS: u64 = 3;
const UNREACHABLE: &str = "check that the node listens on this address and not only on loopback, and check its firewall and certificate";
const REBUILDS: &str = "the node rebuilds its data once that is safe";
const RECOVERY: &str = "start any stopped nodes, or put the newest data directories back; if they are lost, stop all \
    nodes, run `strata backup salvage` on all directories, and restore the archive into a new cluster; if you \
    reverted these nodes on purpose, stop the one that has seen a later state, and see `strata debug clear-reverted --help`";

/// Returns the kind of finding that reports a condition.
pub(super) fn kind_of(condition: Condition) -> Option<Kind> {
    Some(match condition {
        Condition::Up | Condition::Unknown | Condition::Stopping => return None,
        Condition::SlowLink => Kind::LinkSlow,
        Condition::Lagging => Kind::ReplicaLags,
        Condition::Blocked => Kind::RegionBlocked,
        Condition::CutLink => Kind::LinkCut,
        Condition::DiskFull => Kind::DiskFull,
        Condition::DiskSlow => Kind::DiskSlow,
        Condition::ApplyStuck | Condition::ShardStuck => Kind::NodeStuck,
        Condition::DiskHangs => Kind::DiskHangs,
        Condition::Damaged | Condition::Reverted => Kind::DataDamaged,
        Condition::CutOff => Kind::CutOff,
        Condition::Unreachable | Condition::Silent => Kind::NodeSilent,
    })
}

impl VerdictReport {
    /// Returns the finding for a store that is up but has a problem, without the details that only
    /// the nodes' summaries have.
    #[must_use]
    pub fn impairment(&self, store_id: u64) -> Option<Finding> {
        use Condition::*;
        let all = [
            Lagging, Blocked, CutLink, DiskFull, DiskSlow, ApplyStuck, DiskHangs, Damaged,
        ];
        let condition = all.into_iter().find(|one| one.name() == self.condition)?;
        Some(finding(
            kind_of(condition)?,
            Some(store_id),
            self.reason.clone(),
        ))
    }
}

/// Adds the findings for a node's problems. `at_risk` regions have only a bare majority without it.
pub(super) fn add(advisor: &Advisor, node: &NodeView, at_risk: u64, found: &mut Vec<Finding>) {
    let (nodes, id, measurements) = (advisor.nodes, node.store_id, &node.verdict.measurements);
    let none = NodeSummary::default();
    let summary = node.summary.as_ref().unwrap_or(&none);
    for Problem {
        condition, reason, ..
    } in &node.verdict.problems
    {
        let Some(kind) = kind_of(*condition) else {
            continue;
        };
        let mut new = finding(kind, Some(blamed(id)), reason.clone());
        let outage = found
            .iter_mut()
            .find(|other| matches!(other.kind, Kind::NoMajority | Kind::CutOff));
        match condition {
            Condition::CutLink => continue,
            Condition::DiskFull if planted!(FullDiskUnreported) => continue,
            // Do not report a blocked region if an outage already explains it, or if the node has a
            // cut link. In the second case, the region may work, with a leader on the other side of
            // that link.
            Condition::Blocked if outage.is_some() || node.has(Condition::CutLink) => continue,
            Condition::Blocked => new.regions.push(measurements.waiting_region_id),
            Condition::DiskFull if measurements.reserve_bytes > 0 => {
                new = capacity::disk_full(advisor, node, new)
            }
            Condition::DiskHangs if advisor.needed.is_empty() => {
                new.remedy = new.remedy.or(advisor.retire(id, None))
            }
            Condition::Silent => new = advisor.silent(node, new.cause),
            // A node is also cut off if the others' host names do not resolve, or if a certificate
            // is rejected. That looks like a failed network, so the finding quotes a connection
            // error.
            Condition::CutOff => {
                let lost = nodes.iter().filter(|other| other.has(Condition::Unknown));
                let mut errors = lost.map(|other| other.verdict.link.error());
                if let Some(error) = errors.find(|error| !error.is_empty()) {
                    new.cause += &format!(" ({error})");
                }
            }
            Condition::Lagging => describe_lag(nodes, &mut new),
            Condition::Damaged if !summary.damage.is_empty() => {
                let effect = if summary.fault.is_empty() {
                    "serves only what it can read"
                } else {
                    "has stopped serving"
                };
                new.cause += &format!(", and {effect} ({})", summary.damage);
            }
            Condition::Reverted => {
                if let Some(outage) = outage.filter(|outage| outage.kind == Kind::NoMajority) {
                    RECOVERY.clone_into(&mut outage.help);
                }
                new.cause += &format!(", and no longer votes ({})", summary.reverted);
                REBUILDS.clone_into(&mut new.help);
            }
            Condition::Unreachable => {
                new = new.advise(
                    Remedy::new(RemedyKind::RepairNetwork, Some(id)),
                    UNREACHABLE.to_owned(),
                )
            }
            _ => {}
        }
        match (kind, at_risk) {
            (Kind::DataDamaged, _) => {
                if !summary.repair.is_empty() {
                    new.help.clone_from(&summary.repair);
                }
                if advisor.needed.contains(&id) {
                    new.remedy.kind = RemedyKind::RestoreDirectory;
                } else if advisor.standing.is_paused {
                    new.remedy = advisor.let_moves_proceed();
                } else if repair_remedy(summary) == RepairRemedy::Replace {
                    new.remedy = advisor.retire(id, None);
                } else if advisor.needs_spare(node) {
                    new.remedy = Remedy::new(RemedyKind::AddNode, None).by(advisor.join(None));
                }
            }
            (Kind::NodeSilent, 1) => {
                new.cause += "; 1 region becomes unavailable if another node fails"
            }
            (Kind::NodeSilent, 2..) => {
                new.cause +=
                    &format!("; {at_risk} regions become unavailable if another node fails")
            }
            _ => {}
        }
        found.push(new);
    }
}

/// Returns `store_id`, unless a test has planted a fault.
fn blamed(store_id: u64) -> u64 {
    match planted!(AnotherStoreBlamed) {
        true => store_id % 3 + 1,
        false => store_id,
    }
}

fn repair_remedy(summary: &NodeSummary) -> RepairRemedy {
    match summary.repair_remedy() {
        RepairRemedy::Unstated => old_words::repair_remedy(&summary.repair),
        stated => stated,
    }
}

fn describe_lag(nodes: &[NodeView], finding: &mut Finding) {
    let summaries = nodes.iter().flat_map(|node| &node.summary);
    let lags = summaries.flat_map(|summary| &summary.lagging);
    let own = lags.filter(|lag| Some(lag.store_id) == finding.store_id);
    if let Some(lag) = own.max_by_key(|lag| lag.entries) {
        finding.regions.push(lag.region_id);
        if lag.needs_snapshot && lag.snapshots_sent >= REPEATED_SNAPSHOTS {
            finding.cause += &format!(
                "; region {} has sent {} snapshots",
                lag.region_id, lag.snapshots_sent
            );
        }
    }
}

/// Returns one finding for all links, because a failed switch can cut hundreds of them.
pub(super) fn cut_links(nodes: &[NodeView], links: &[CutLink]) -> Option<Finding> {
    let address = |id| Some(&nodes.iter().find(|node| node.store_id == id)?.address);
    let mut named = links.iter().filter_map(|&CutLink { one, other }| {
        let (one, other) = (blamed(one), blamed(other));
        let (here, there) = (address(one)?, address(other)?);
        Some(format!(
            "the link between node {one} at {here} and node {other} at {there} is cut"
        ))
    });
    let causes = Vec::from_iter(named.by_ref().take(LINKS_NAMED));
    let more = match named.count() {
        0 => String::new(),
        more => format!("; and {more} more"),
    };
    (!causes.is_empty()).then(|| finding(Kind::LinkCut, None, causes.join("; ") + &more))
}
