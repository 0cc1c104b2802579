//! Diagnoses cluster problems from the verdicts and summaries of the nodes, and gives advice.
//!
//! [`findings`] is a pure function. Its input includes unresponsive nodes, so it also works during an
//! outage without a scheduler. A [`Finding`] has a symptom, a cause and a [`Remedy`].

mod advice;
mod backups;
mod callers;
mod capacity;
pub(crate) mod certificates;
mod health;
mod kind;
mod outside;
mod quotas;
mod regions;
mod remedy;
mod replicas;
#[cfg(test)]
mod tests;
mod transactions;
mod units;
mod zones;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};
use strata_control::Verdict;
use strata_proto::stratapb::{CutLink, NodeSummary, ReplicaGroup, StoreVerdict, Version1Use};

use crate::evidence::Standing;
use crate::flags::Flags;
use crate::key_names::KeyNames;
use crate::pages::Unknown;
use advice::Advisor;

pub use backups::describe_backups;
pub(crate) use callers::connections_short;
pub use kind::Kind;
pub use outside::removed;
pub use quotas::describe_old_versions;
pub use remedy::{Remedy, RemedyKind};
pub use strata_control::Condition;
pub use transactions::{newest_gc, uses_transactions};
pub use units::{lasting, size};
pub use zones::describe_topology;

/// Maximum number of replica groups in a summary. A limit is needed, because in a cluster with many
/// stores each region may form its own group.
const GROUPS_MAX: usize = 200;
/// Maximum number of region IDs listed in a group.
pub const REGIONS_NAMED: usize = 8;

/// A node is reported if its memory usage exceeds this fraction of the memory limit.
const MEMORY_SHARE: f64 = 0.9;
/// A node is reported if its open files exceed this fraction of the open file limit.
const FILES_SHARE: f64 = 0.9;
/// A node is reported if its writes are stalled for more than this fraction of the time.
const STALLED_SHARE: f64 = 0.3;
/// If a single key receives more than this share of a busy region's requests, that key is reported
/// as the cause.
const SINGLE_KEY_SHARE: f64 = 0.5;
/// Leaders count as unstable if there are more than this many elections per region in five minutes.
/// For comparison, restarting all nodes causes three elections per region.
const ELECTIONS_PER_REGION: u64 = 6;

/// The JSON form of a [`StoreVerdict`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerdictReport {
    /// The name of the store's most severe [`Condition`].
    pub condition: String,
    /// The evidence. Empty if the store is up.
    pub reason: String,
    /// How long the problem has been known.
    pub age_ms: u64,
    /// The fields of newer versions.
    #[serde(flatten)]
    pub unknown: Unknown,
}

impl From<StoreVerdict> for VerdictReport {
    fn from(verdict: StoreVerdict) -> Self {
        VerdictReport {
            condition: verdict.condition,
            reason: verdict.reason,
            age_ms: verdict.age_ms,
            unknown: Unknown::new(),
        }
    }
}

/// The state of one node, as seen by another node.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeView {
    /// The node's store ID.
    pub store_id: u64,
    /// The node's address.
    pub address: String,
    /// The node's health.
    pub verdict: Verdict,
    /// The node's latest summary, unless it is outdated.
    pub summary: Option<NodeSummary>,
    /// The node's replicas according to its last response, if known.
    pub groups: Vec<ReplicaGroup>,
    /// The node's command line when it last ran. Empty if that is not known.
    pub flags: Flags,
    /// The last summary from the node's address, if the observer refused it, for example because it
    /// had another cluster ID. It shows which flag is wrong. The observer records such summaries
    /// only until its own cluster has bootstrapped.
    pub refused: Option<NodeSummary>,
}

impl NodeView {
    /// Returns whether the node itself says that it is not serving.
    fn is_unready(&self) -> bool {
        self.summary.as_ref().is_some_and(|it| !it.fault.is_empty())
    }

    fn has(&self, condition: Condition) -> bool {
        let mut problems = self.verdict.problems.iter();
        problems.any(|problem| problem.condition == condition)
    }
}

/// A problem that affects users now or may affect them soon, together with advice on fixing it.
///
/// In a page, which a newer release may have written, `K` also admits kinds that this one does not know.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Finding<K = Kind> {
    /// The kind of problem.
    pub kind: K,
    /// The affected node, or `None` if the finding concerns the whole cluster.
    pub store_id: Option<u64>,
    /// The symptom that users may notice.
    pub notice: String,
    /// The cause, with the measurement that shows it.
    pub cause: String,
    /// What the operator should do about the problem, as text for a person.
    pub help: String,
    /// What the operator should do about the problem, as data that a script can follow.
    pub remedy: Remedy,
    /// The kind of the finding that explains this one, and whose remedy it shares.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub caused_by: Option<K>,
    /// A sample of the affected regions.
    pub regions: Vec<u64>,
    /// When the problem began, in milliseconds since 1970, if known.
    pub since_ms: Option<u64>,
    /// The fields of newer versions.
    #[serde(flatten)]
    pub unknown: Unknown,
}

impl<K> Finding<K> {
    /// Returns the same finding with another type of kind.
    pub(crate) fn with_kinds<L>(self, kind: L, caused_by: Option<L>) -> Finding<L> {
        Finding {
            kind,
            store_id: self.store_id,
            notice: self.notice,
            cause: self.cause,
            help: self.help,
            remedy: self.remedy,
            caused_by,
            regions: self.regions,
            since_ms: self.since_ms,
            unknown: self.unknown,
        }
    }
}

impl Finding {
    fn advise(self, remedy: Remedy, help: String) -> Self {
        Finding {
            remedy,
            help,
            ..self
        }
    }
}

/// Links each consequence to its cause, and sorts the findings so that the first is the one to act on first.
///
/// A finding that causes others is ranked like the most severe of them, and they are listed right
/// after it. Findings for which waiting may suffice come after those with a definite remedy,
/// because they may clear only once such a remedy is applied.
pub(crate) fn arrange(found: &mut Vec<Finding>) {
    let (mut roots, mut urgency) = (Vec::new(), Vec::from_iter(found.iter().map(|one| one.kind)));
    for place in 0..found.len() {
        let (kind, store_id) = (found[place].kind, found[place].store_id);
        let explains = |cause: &Finding| {
            // A lagging replica is explained only by a problem of its own node, or by one that
            // names no node. Other findings, such as a blocked region, can be caused by a problem
            // of any node.
            let is_near = kind != Kind::ReplicaLags || [None, store_id].contains(&cause.store_id);
            kind.causes().contains(&cause.kind) && is_near
        };
        let root = found.iter().position(explains).unwrap_or(place);
        if root != place {
            (found[place].caused_by, found[place].remedy) =
                (Some(found[root].kind), found[root].remedy.clone());
        }
        urgency[root] = urgency[root].min(kind);
        roots.push(root);
    }
    let mut all = Vec::from_iter(found.drain(..).zip(roots));
    all.sort_by_key(|(one, root)| {
        let is_serious = urgency[*root] <= Kind::RestoreIncomplete;
        let needs_time = one.remedy.choices().any(|it| it.kind == RemedyKind::Wait);
        let is_vague = one.remedy.kind == RemedyKind::Manual && !is_serious;
        (
            needs_time || is_vague,
            !is_serious,
            needs_time,
            urgency[*root],
            *root,
            one.caused_by,
        )
    });
    found.extend(all.into_iter().map(|(one, _)| one));
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}; {}", self.notice, self.cause, self.help)
    }
}

/// Combines the groups that have the same voters and leader, and keeps at most `GROUPS_MAX` of
/// them. Leaderless groups come first, then those with the most regions.
pub fn merge_groups(parts: impl IntoIterator<Item = ReplicaGroup>) -> Vec<ReplicaGroup> {
    let mut found: BTreeMap<(Vec<u64>, u64), ReplicaGroup> = BTreeMap::new();
    for mut part in parts {
        part.voters.sort_unstable();
        let group = found
            .entry((part.voters.clone(), part.leader))
            .or_insert_with(|| ReplicaGroup {
                voters: part.voters,
                leader: part.leader,
                ..ReplicaGroup::default()
            });
        group.regions += part.regions;
        part.region_ids.append(&mut group.region_ids);
        group.region_ids = named(part.region_ids);
    }
    let mut groups: Vec<_> = found.into_values().collect();
    groups.sort_by_key(|group| (group.leader != 0, std::cmp::Reverse(group.regions)));
    groups.truncate(GROUPS_MAX);
    groups
}

/// Returns all findings, most severe first. The list is empty if the cluster is healthy.
#[must_use]
pub fn findings(
    nodes: &[NodeView],
    standing: &Standing,
    cut_links: &[CutLink],
    names: &KeyNames,
) -> Vec<Finding> {
    let mut advisor = Advisor {
        nodes,
        standing,
        needed: BTreeSet::new(),
    };
    let own = nodes.iter().find(|node| node.store_id == standing.own_id);
    let mut found = own
        .and_then(|own| outside::findings(&advisor, own))
        .unwrap_or_else(|| {
            let mut found = Vec::from_iter(health::cut_links(nodes, cut_links));
            check_members(&mut advisor, &mut found);
            found
        });
    for node in nodes {
        if let Some(summary) = &node.summary {
            check_node(node, summary, &mut found);
        }
    }
    check_cluster(nodes, names, &mut found);
    callers::add(nodes, &mut found);
    replicas::add(&advisor, &mut found);
    certificates::add(nodes, &mut found);
    found.sort_by_key(|finding| (finding.kind, finding.store_id));
    found.dedup_by_key(|finding| (finding.kind, finding.store_id, finding.regions.clone()));
    found
}

/// Adds the findings about the members of a working cluster, and about their regions.
fn check_members(advisor: &mut Advisor, found: &mut Vec<Finding>) {
    let (nodes, mut at_risk) = (advisor.nodes, BTreeMap::new());
    if nodes.iter().any(|node| node.has(Condition::CutOff)) {
        // A node that is cut off cannot know whether the others are serving.
        let is_missing = |node: &&NodeView| {
            let condition = node.verdict.condition();
            condition == Condition::Unknown || condition > Condition::CutOff
        };
        advisor.needed = nodes
            .iter()
            .filter(is_missing)
            .map(|node| node.store_id)
            .collect();
    } else {
        (advisor.needed, at_risk) = regions::check(nodes, found);
    }
    for node in nodes {
        let at_risk = at_risk.get(&node.store_id).copied().unwrap_or(0);
        health::add(advisor, node, at_risk, found);
    }
    let is_outage = |one: &Finding| matches!(one.kind, Kind::NoMajority | Kind::CutOff);
    if let Some(place) = found.iter().position(is_outage) {
        let mut outage = found.remove(place);
        advisor.end_outage(&mut outage, found);
        found.push(outage);
    }
}

pub(crate) fn finding(kind: Kind, store_id: Option<u64>, cause: String) -> Finding {
    let (notice, help) = kind.words();
    Finding {
        kind,
        store_id,
        notice: notice.to_owned(),
        cause,
        help: help.to_owned(),
        remedy: Remedy::new(kind.usual_remedy(), store_id),
        caused_by: None,
        regions: Vec::new(),
        since_ms: None,
        unknown: Unknown::new(),
    }
}

/// Returns one finding about the whole cluster with all `causes`, unless there are none.
fn combined(kind: Kind, causes: impl Iterator<Item = String>) -> Option<Finding> {
    let causes = Vec::from_iter(causes);
    (!causes.is_empty()).then(|| finding(kind, None, causes.join("; ")))
}

fn have(regions: u64) -> String {
    match regions {
        1 => "1 region has".to_owned(),
        many => format!("{many} regions have"),
    }
}

fn listed(ids: &BTreeSet<u64>, word: &str) -> String {
    let ids: Vec<String> = ids.iter().map(u64::to_string).collect();
    match &ids[..] {
        [] => String::new(),
        [one] => one.clone(),
        [first @ .., last] => format!("{} {word} {last}", first.join(", ")),
    }
}

fn named(mut regions: Vec<u64>) -> Vec<u64> {
    regions.sort_unstable();
    regions.dedup();
    regions.truncate(REGIONS_NAMED);
    regions
}

/// Adds the findings that follow from a single node's summary.
fn check_node(node: &NodeView, summary: &NodeSummary, found: &mut Vec<Finding>) {
    let id = node.store_id;
    let explains = |other: &Finding| {
        other.kind == Kind::NotBootstrapped
            || (other.kind, other.store_id) == (Kind::NodeRefused, Some(id))
    };
    let is_explained =
        !summary.damage.is_empty() || !summary.reverted.is_empty() || found.iter().any(explains);
    if !summary.fault.is_empty() && !is_explained {
        let cause = format!("node {id} is not serving requests: {}", summary.fault);
        found.push(finding(Kind::NodeUnready, Some(id), cause));
    }
    let Some(figures) = &summary.figures else {
        return;
    };
    let mut add = |kind, cause| found.push(finding(kind, Some(id), cause));
    if figures.stalled > STALLED_SHARE {
        let percent = figures.stalled * 100.0;
        let cause = format!(
            "flushes or compactions recently stalled writes on node {id} for {percent:.0} % of \
             the time"
        );
        add(Kind::WritesStall, cause);
    }
    let (memory, limit) = (figures.memory_bytes, figures.memory_limit_bytes);
    if limit > 0 && memory as f64 > limit as f64 * MEMORY_SHARE {
        let cause = format!(
            "node {id} is using {} of {} of memory",
            size(memory),
            size(limit)
        );
        add(Kind::MemoryShort, cause);
    }
    let (files, limit) = (figures.open_files, figures.open_files_max);
    if limit > 0 && files as f64 > limit as f64 * FILES_SHARE {
        let cause = format!("node {id} has {files} open files; the limit is {limit}");
        add(Kind::FilesShort, cause);
    }
    let ahead = figures.clock_ahead_seconds;
    if ahead.abs() > strata_raftstore::WALL_SKEW_REPORTED.as_secs_f64() {
        let (seconds, word) = (ahead.abs(), if ahead > 0.0 { "ahead of" } else { "behind" });
        let cause = format!("the wall clock of node {id} is {seconds:.0} s {word} most others");
        add(Kind::ClockOff, cause);
    }
}

/// Finds a region that receives most of the cluster's calls, if splitting does not reduce its load.
/// The region's load is compared with the load of the whole cluster, because a busy region is not a
/// bottleneck if other nodes are equally busy.
fn hot_range<'a>(
    summaries: impl Iterator<Item = (u64, &'a NodeSummary)> + Clone,
    names: &KeyNames,
) -> Option<Finding> {
    let calls = |summary: &NodeSummary| {
        summary
            .figures
            .map_or(0.0, |figures| figures.calls_per_second)
    };
    let all: f64 = summaries.clone().map(|(_, summary)| calls(summary)).sum();
    let mut busy =
        summaries.filter_map(|(id, summary)| Some((id, summary.busy_region.as_ref()?, summary)));
    let (id, busy, summary) =
        busy.find(|(_, busy, summary)| busy.share * calls(summary) * 2.0 > all)?;
    let percent = |share: f64| format!("{:.0} %", share * 100.0);
    let why = if busy.needs_plain_keys && summary.api_v1() == Version1Use::Transactional {
        "it cannot be split: its raw keys share their first eight bytes, and API v1 is transactional".to_owned()
    } else if busy.needs_plain_keys {
        "its keys share a long prefix, so it is split only on request: `strata region split`, which \
         permanently reserves API v1 for raw keys"
            .to_owned()
    } else if busy.busiest_share > SINGLE_KEY_SHARE {
        let share = percent(busy.busiest_share);
        let key = names.boundary(&busy.busiest_key);
        format!("splitting does not help: {share} of that is for the key {key}")
    } else {
        "splitting does not help: its hot keys keep changing, as sequential keys do".to_owned()
    };
    let cause = format!(
        "region {} receives {} of the requests on node {id}, {:.0} per second, and {why}",
        busy.region_id,
        percent(busy.share),
        busy.requests_per_second,
    );
    Some(Finding {
        regions: vec![busy.region_id],
        ..finding(Kind::HotRange, Some(id), cause)
    })
}

/// Adds the findings that need the summaries of several nodes.
fn check_cluster(nodes: &[NodeView], names: &KeyNames, found: &mut Vec<Finding>) {
    let reports = nodes.iter().filter_map(|node| {
        let summary = node.summary.as_ref()?;
        Some((node.store_id, summary))
    });
    let summaries = reports.clone().map(|(_, summary)| summary);
    let (mut elections, mut leaders, mut most) = (0u64, 0u64, 1);
    for figures in summaries.clone().flat_map(|summary| &summary.figures) {
        elections = elections.saturating_add(figures.elections_lately);
        leaders = leaders.saturating_add(figures.leaders);
        most = figures.regions.max(most);
    }
    // Estimate the number of regions as the larger of two values: the total number of leaders, and
    // the highest region count of any store. The number of leaders alone would be too low during an
    // outage.
    let regions = leaders.max(most);
    if elections > regions.saturating_mul(ELECTIONS_PER_REGION) {
        let cause = format!("{elections} elections in five minutes for {regions} regions");
        found.push(finding(Kind::LeadersChange, None, cause));
    }
    found.extend(hot_range(reports.clone(), names));
    if let Some(gc) = newest_gc(summaries.clone()) {
        found.extend(transactions::gc_held_up(gc, names));
        found.extend(backups::behind(gc));
    }
    found.extend(summaries.clone().find_map(backups::incomplete_restore));
    found.extend(transactions::timestamps_ahead(reports.clone()));
    found.extend(summaries.clone().find_map(zones::badly_placed));
    summaries
        .clone()
        .for_each(|summary| zones::add(summary, found));
    found.extend(summaries.clone().find_map(quotas::exceeded));
    found.extend(transactions::api_v1(summaries.clone()));
    found.extend(transactions::old_locks(summaries.clone(), names));
    transactions::amend_disk_advice(summaries, found);
    let mut builds: BTreeMap<&str, BTreeSet<u64>> = BTreeMap::new();
    for (store_id, summary) in reports.filter(|(_, summary)| !summary.build.is_empty()) {
        builds.entry(&summary.build).or_default().insert(store_id);
    }
    if builds.len() > 1 {
        let each = builds.iter().map(|(build, stores)| {
            let word = if stores.len() == 1 { "node" } else { "nodes" };
            format!("{word} {}: {build}", listed(stores, "and"))
        });
        let each = each.collect::<Vec<_>>().join("; ");
        let cause = format!("the nodes run different builds ({each})");
        found.push(finding(Kind::BuildsDiffer, None, cause));
    }
}
