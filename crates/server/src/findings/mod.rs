//! Diagnoses cluster problems from the verdicts and summaries of the nodes, and gives advice.
//!
//! One pure function, [`findings`], serves the web page, `strata why` and `strata status`. Its
//! input includes unresponsive nodes, so it also works during an outage without a scheduler.

mod backups;
mod callers;
mod capacity;
mod certificates;
mod health;
mod kind;
mod quotas;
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
use strata_raftstore::SYSTEM_REGION_ID;

use crate::key_names::KeyNames;

pub use backups::describe_backups;
pub use kind::Kind;
pub use quotas::describe_old_versions;
pub use strata_control::Condition;
pub(crate) use transactions::{newest_gc, uses_transactions};
pub use units::{lasting, size};
pub use zones::describe_topology;

/// Maximum number of replica groups in a summary. A limit is needed, because in a cluster with many
/// stores each region may form its own group.
const GROUPS_MAX: usize = 200;
/// Maximum number of region IDs listed in a group.
pub(crate) const REGIONS_NAMED: usize = 8;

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

/// A replica, as reported by its store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaReport {
    /// The region's ID. Region 1 holds the scheduler's state.
    pub region_id: u64,
    /// Stores whose replicas vote.
    pub voters: Vec<u64>,
    /// The leader's store, if this replica knows the leader.
    pub leader: Option<u64>,
    /// Term of this replica.
    pub term: u64,
}

/// The JSON form of a [`ReplicaGroup`]: the replicas of a store with the same voters and leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupReport {
    /// Stores whose replicas vote.
    pub voters: Vec<u64>,
    /// The leader's store, if there is a leader.
    pub leader: Option<u64>,
    /// Number of regions.
    pub regions: u64,
    /// A sample of the regions.
    pub region_ids: Vec<u64>,
}

impl From<ReplicaGroup> for GroupReport {
    fn from(group: ReplicaGroup) -> Self {
        GroupReport {
            voters: group.voters,
            leader: Some(group.leader).filter(|id| *id != 0),
            regions: group.regions,
            region_ids: group.region_ids,
        }
    }
}

/// The JSON form of a [`StoreVerdict`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerdictReport {
    /// The name of the store's most severe [`Condition`].
    pub condition: String,
    /// The evidence. Empty if the store is up.
    pub reason: String,
    /// How long the problem has been known.
    pub age_ms: u64,
}

impl From<StoreVerdict> for VerdictReport {
    fn from(
        StoreVerdict {
            condition,
            reason,
            age_ms,
        }: StoreVerdict,
    ) -> Self {
        VerdictReport {
            condition,
            reason,
            age_ms,
        }
    }
}

/// The state of one node, as seen by another node.
#[derive(Clone, Debug, PartialEq)]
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
}

/// A problem that affects users now or may affect them soon, together with advice on fixing it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The kind of problem.
    pub kind: Kind,
    /// The affected node, or `None` if the finding concerns the whole cluster.
    pub store_id: Option<u64>,
    /// The symptom that users may notice.
    pub notice: String,
    /// The cause, with the measurement that shows it.
    pub cause: String,
    /// The recommended action.
    pub help: String,
    /// A sample of the affected regions.
    pub regions: Vec<u64>,
    /// When the problem began, in milliseconds since 1970, if known.
    pub since_ms: Option<u64>,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}; {}", self.notice, self.cause, self.help)
    }
}

/// Groups a store's replicas by voters and leader, for its summary.
#[must_use]
pub fn groups(replicas: impl IntoIterator<Item = ReplicaReport>) -> Vec<ReplicaGroup> {
    // Skip uninitialized peers. They have no list of voters until their snapshot arrives.
    let replicas = replicas
        .into_iter()
        .filter(|replica| !replica.voters.is_empty());
    merge_groups(replicas.map(|replica| ReplicaGroup {
        voters: replica.voters,
        leader: replica.leader.unwrap_or(0),
        regions: 1,
        region_ids: vec![replica.region_id],
    }))
}

/// Combines the groups that have the same voters and leader, and keeps at most `GROUPS_MAX` of
/// them. Leaderless groups come first, then those with the most regions.
pub(crate) fn merge_groups(parts: impl IntoIterator<Item = ReplicaGroup>) -> Vec<ReplicaGroup> {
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
pub fn findings(nodes: &[NodeView], cut_links: &[CutLink], names: &KeyNames) -> Vec<Finding> {
    let mut found = Vec::from_iter(health::cut_links(nodes, cut_links));
    // A node that is cut off cannot know whether the others are serving.
    let is_cut_off = nodes
        .iter()
        .any(|node| node.verdict.condition() == Condition::CutOff);
    let at_risk = if is_cut_off {
        BTreeMap::new()
    } else {
        check_regions(nodes, &mut found)
    };
    for node in nodes {
        health::add(
            nodes,
            node,
            at_risk.get(&node.store_id).copied().unwrap_or(0),
            &mut found,
        );
        if let Some(summary) = &node.summary {
            check_node(node, summary, &mut found);
        }
    }
    check_cluster(nodes, names, &mut found);
    callers::add(nodes, &mut found);
    replicas::add(nodes, &mut found);
    certificates::add(nodes, &mut found);
    found.sort_by_key(|finding| (finding.kind, finding.store_id));
    found.dedup_by_key(|finding| (finding.kind, finding.store_id, finding.regions.clone()));
    found
}

fn finding(kind: Kind, store_id: Option<u64>, cause: String) -> Finding {
    let (notice, help) = kind.words();
    Finding {
        kind,
        store_id,
        notice: notice.to_owned(),
        cause,
        help: help.to_owned(),
        regions: Vec::new(),
        since_ms: None,
    }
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

/// The regions that share one set of voters, according to one store's summary.
#[derive(Clone, Debug, Default)]
struct VoterGroup {
    regions: u64,
    /// Number of regions that have a leader.
    led: u64,
    /// A sample of the regions without a leader.
    leaderless: Vec<u64>,
    named: Vec<u64>,
}

impl VoterGroup {
    /// `strata status` and the table of nodes do not count region 1 among other regions.
    fn counted(&self) -> u64 {
        self.regions - u64::from(self.regions > 1 && self.named.contains(&SYSTEM_REGION_ID))
    }
}

/// Finds regions without a majority or without a leader. Returns a count for each unresponsive
/// store: how many of its regions would lose their majority if one more store failed.
fn check_regions(nodes: &[NodeView], found: &mut Vec<Finding>) -> BTreeMap<u64, u64> {
    let (down, up): (Vec<_>, Vec<_>) = nodes
        .iter()
        .partition(|node| node.verdict.condition().is_down());
    let responding = BTreeSet::from_iter(up.iter().map(|node| node.store_id));
    // If several stores report the same set of voters, treat the report with the most regions as
    // the most up to date. Break ties by the number of regions that have a leader.
    let mut by_voters: BTreeMap<Vec<u64>, VoterGroup> = BTreeMap::new();
    for summary in up.iter().flat_map(|node| &node.summary) {
        let mut own: BTreeMap<Vec<u64>, VoterGroup> = BTreeMap::new();
        for group in &summary.groups {
            let held = own.entry(group.voters.clone()).or_default();
            held.regions = held.regions.saturating_add(group.regions);
            held.named.extend(&group.region_ids);
            if group.leader == 0 {
                held.leaderless.extend(&group.region_ids);
            } else {
                held.led = held.led.saturating_add(group.regions);
            }
        }
        for (voters, held) in own {
            let known = by_voters.entry(voters).or_default();
            if (held.regions, held.led) > (known.regions, known.led) {
                *known = held;
            }
        }
    }
    // Add the regions whose voters are all unresponsive. They are known only from earlier
    // summaries.
    for node in down {
        let mut own: BTreeMap<&[u64], VoterGroup> = BTreeMap::new();
        for group in &node.groups {
            if !group.voters.iter().any(|store| responding.contains(store)) {
                let held = own.entry(&group.voters).or_default();
                held.regions = held.regions.saturating_add(group.regions);
                held.named.extend(&group.region_ids);
            }
        }
        for (voters, held) in own {
            let known = by_voters.entry(voters.to_vec()).or_default();
            if held.regions > known.regions {
                *known = held;
            }
        }
    }
    let (mut stuck, mut missing) = (VoterGroup::default(), BTreeSet::new());
    let mut leaderless = VoterGroup::default();
    let mut last_majorities: BTreeMap<u64, u64> = BTreeMap::new();
    let mut has_any_majority = false;
    for (voters, held) in by_voters {
        let (present, absent): (Vec<u64>, Vec<u64>) =
            voters.iter().partition(|store| responding.contains(store));
        let majority = voters.len() / 2 + 1;
        if present.len() < majority {
            stuck.regions = stuck.regions.saturating_add(held.regions);
            stuck.named.extend(held.named);
            missing.extend(absent);
            continue;
        }
        has_any_majority |= held.named != [SYSTEM_REGION_ID];
        if held.led < held.regions {
            let more = held.regions - held.led;
            leaderless.regions = leaderless.regions.saturating_add(more);
            leaderless.named.extend(&held.leaderless);
        }
        if present.len() == majority {
            for store in absent {
                let last = last_majorities.entry(store).or_default();
                *last = last.saturating_add(held.counted());
            }
        }
    }
    if stuck.regions > 0 {
        let one = listed(&missing, "or");
        let cause = format!("{} no majority without node {one}", have(stuck.counted()));
        let mut outage = finding(Kind::NoMajority, None, cause);
        outage.regions = named(stuck.named);
        // Without a summary, a responding node may serve regions that are not known here.
        if !has_any_majority
            && up.iter().all(|node| {
                node.summary
                    .as_ref()
                    .is_some_and(|own| own.figures.is_some())
            })
        {
            "no key can be read or written".clone_into(&mut outage.notice);
        }
        found.push(outage);
    }
    if leaderless.regions > 0 {
        let regions = have(leaderless.counted());
        let cause = format!("{regions} no leader although a majority is available");
        found.push(Finding {
            regions: named(leaderless.named),
            ..finding(Kind::NoLeader, None, cause)
        });
    }
    last_majorities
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
    let mut add = |kind, cause| found.push(finding(kind, Some(id), cause));
    if !summary.fault.is_empty() && summary.damage.is_empty() && summary.reverted.is_empty() {
        let cause = format!("node {id} is not serving requests: {}", summary.fault);
        add(Kind::NodeUnready, cause);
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
    let figures = reports
        .clone()
        .filter_map(|(_, summary)| summary.figures.as_ref());
    let (mut elections, mut leaders, mut most) = (0u64, 0u64, 1);
    for figures in figures {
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
    let summaries = reports.clone().map(|(_, summary)| summary);
    found.extend(hot_range(reports.clone(), names));
    found.extend(newest_gc(summaries.clone()).and_then(|gc| transactions::gc_held_up(gc, names)));
    found.extend(newest_gc(summaries.clone()).and_then(backups::behind));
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
