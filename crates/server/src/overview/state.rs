//! What this node knows about all nodes of the cluster. This is a state machine without I/O. It
//! turns summaries and clock ticks into findings and events.
//!
//! It records the summaries of all nodes, and whether the other nodes accepted this node's summary.
//! Once a second, it detects unresponsive nodes and other problems, and tracks when each began.
//!
//! Nodes of earlier versions send no summary. They still respond to this node's summary, so they
//! count as alive, but their measurements are unknown. If the link to a node is cut but other nodes
//! can reach it, that node also counts as alive with unknown measurements.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use strata_proto::stratapb::{Connectivity, NodeFigures, NodeSummary, ReplicaGroup};

use super::busy_keys::BusyKeys;
use super::history::{History, Moment};
use crate::findings::{Finding, Freshness, Kind, NodeView, findings};

/// Interval at which a node sends its summary.
pub(super) const SHARE_INTERVAL: Duration = Duration::from_secs(5);
/// A node counts as unresponsive if no summary has arrived from it for this long. By then, two of
/// its summaries are overdue.
const SILENT_AFTER: Duration = Duration::from_secs(12);
const _: () = assert!(SILENT_AFTER.as_millis() > 2 * SHARE_INTERVAL.as_millis());
/// If a finding disappears and then recurs within this time, it is treated as the same finding.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// Maximum number of events kept.
const EVENTS_MAX: usize = 200;
/// Maximum number of nodes for which a history is kept. This bounds the histories to 8 MiB of
/// memory.
const HISTORIES_MAX: usize = 500;

/// An entry in the list of recent events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Event {
    /// Time of the event, in milliseconds since 1970.
    pub(crate) at_ms: u64,
    pub(crate) text: String,
}

/// What is known about one node.
#[derive(Clone, Debug, Default)]
pub(crate) struct KnownNode {
    pub(crate) address: String,
    pub(crate) summary: Option<NodeSummary>,
    /// When the summary arrived.
    pub(crate) received_at: Option<Duration>,
    /// When the remote node last accepted the local node's summary, or was last known to be
    /// reachable through other nodes.
    reached: Option<Duration>,
    /// True if the node runs a version that does not support summaries.
    is_outdated: bool,
    /// The error from the last attempt to send the local node's summary to the remote node.
    share_error: Option<String>,
    pub(crate) history: History,
}

impl KnownNode {
    /// Returns when the node last showed a sign of life, if ever.
    fn last_sign(&self) -> Option<Duration> {
        self.received_at.max(self.reached)
    }

    /// Returns the node's summary, unless it is stale.
    pub(crate) fn summary(&self, now: Duration) -> Option<&NodeSummary> {
        let is_new = self.received_at.is_some_and(|at| now < at + SILENT_AFTER);
        self.summary.as_ref().filter(|_| is_new)
    }

    /// Returns whether the node has recently shown a sign of life.
    pub(crate) fn is_responsive(&self, now: Duration) -> bool {
        self.last_sign().is_some_and(|at| now < at + SILENT_AFTER)
    }
}

/// When a finding was first and last observed.
#[derive(Clone, Copy, Debug)]
struct Since {
    at: Duration,
    at_ms: u64,
    seen: Duration,
    is_reported: bool,
}

/// How another node responded to this node's summary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shared {
    Accepted,
    /// The node's version does not support summaries.
    Unsupported,
}

/// The state of all nodes, with the findings and events derived from it.
pub(crate) struct State {
    own_id: u64,
    started: Duration,
    /// The replica groups with which the cluster was bootstrapped. Until a node has sent a summary,
    /// it is assumed to still hold the replicas that it got at bootstrap.
    layout: Vec<ReplicaGroup>,
    /// Whether every node has been seen alive since this node started, or the wait for the
    /// remaining nodes has timed out.
    pub(crate) is_ready: bool,
    pub(crate) nodes: BTreeMap<u64, KnownNode>,
    pub(crate) findings: Vec<Finding>,
    pub(crate) busy_keys: BusyKeys,
    since: BTreeMap<(Kind, Option<u64>), (Since, String)>,
    /// The kinds of problems that this node itself had at the last tick. This includes problems
    /// that have not been reported yet.
    pub(super) own_problems: BTreeSet<Kind>,
    /// Recent events, oldest first.
    pub(crate) events: VecDeque<Event>,
}

impl State {
    /// Creates the state for a node that starts at `now`.
    pub(crate) fn new(own_id: u64, now: Duration, layout: Vec<ReplicaGroup>) -> Self {
        State {
            own_id,
            started: now,
            layout,
            is_ready: false,
            nodes: BTreeMap::new(),
            findings: Vec::new(),
            busy_keys: BusyKeys::default(),
            since: BTreeMap::new(),
            own_problems: BTreeSet::new(),
            events: VecDeque::new(),
        }
    }

    /// Records a node's summary.
    pub(crate) fn on_summary(&mut self, now: Duration, at_ms: u64, summary: NodeSummary) {
        let known = self.nodes.entry(summary.store_id).or_default();
        let before = known.summary.take();
        for text in changes(before.as_ref(), &summary) {
            note(&mut self.events, at_ms, text);
        }
        // A node repeats the key load of a period in several summaries. Add each period's load only
        // once.
        let period =
            |summary: &NodeSummary| Some((summary.started_ms, summary.key_load.as_ref()?.period));
        let is_new_period = before.as_ref().and_then(period) != period(&summary);
        if let Some(load) = summary
            .key_load
            .as_ref()
            .filter(|load| is_new_period && load.period > 0)
        {
            self.busy_keys.add(now, summary.store_id, load);
        }
        known.summary = Some(summary);
        known.is_outdated = false;
        known.received_at = Some(now);
    }

    /// Records whether a node accepted this node's summary.
    pub(super) fn on_share_result(
        &mut self,
        now: Duration,
        store_id: u64,
        response: Result<Shared, String>,
    ) {
        let known = self.nodes.entry(store_id).or_default();
        match response {
            Ok(shared) => {
                known.is_outdated = shared == Shared::Unsupported;
                known.reached = Some(now);
                known.share_error = None;
            }
            Err(share_error) => known.share_error = Some(share_error),
        }
    }

    /// Updates histories, findings and events. Called once a second.
    pub(crate) fn tick(&mut self, now: Duration, at_ms: u64, addresses: BTreeMap<u64, String>) {
        self.nodes.retain(|id, _| addresses.contains_key(id));
        for (id, address) in addresses {
            self.nodes.entry(id).or_default().address = address;
        }
        for known in self.nodes.values_mut().take(HISTORIES_MAX) {
            if let Some(figures) = known
                .summary(now)
                .and_then(|summary| summary.figures.as_ref())
            {
                known.history.add(now, &moment(figures));
            }
        }
        self.busy_keys.refresh();
        self.follow_connectivity(now);
        // After startup, wait until every node has shown a sign of life or has timed out. Only then
        // report findings.
        self.is_ready |= now >= self.started + SILENT_AFTER
            || self.nodes.values().all(|known| known.last_sign().is_some());
        let found = match self.is_ready {
            true => findings(&self.views(now), Freshness::Lately),
            false => Vec::new(),
        };
        let own = found
            .iter()
            .filter(|finding| finding.store_id == Some(self.own_id));
        self.own_problems = own.map(|finding| finding.kind).collect();
        self.remember(now, at_ms, found);
    }

    fn own_connectivity(&self) -> Option<&Connectivity> {
        let own = self.nodes.get(&self.own_id)?.summary.as_ref()?;
        own.connectivity.as_ref()
    }

    /// Marks the nodes at both ends of each cut link as alive, because other nodes can still reach
    /// them.
    fn follow_connectivity(&mut self, now: Duration) {
        let links = self
            .own_connectivity()
            .into_iter()
            .flat_map(|own| &own.cut_links);
        for id in Vec::from_iter(links.flat_map(|link| [link.one, link.other])) {
            if let Some(known) = self.nodes.get_mut(&id) {
                known.reached = Some(now);
            }
        }
    }

    /// If this node is cut off from the majority, returns the nodes that it cannot reach. The list
    /// stays empty until at least one of those nodes counts as unresponsive. A brief interruption
    /// therefore causes no finding.
    fn lost_with_majority(&self, now: Duration) -> &[u64] {
        // A reverted node exchanges no pulses although its network works.
        let mut summaries = self.nodes.values().filter_map(|known| known.summary(now));
        if summaries.any(|summary| !summary.reverted.is_empty()) {
            return &[];
        }
        let has_timed_out =
            |id| (self.nodes.get(id)).is_some_and(|known| !known.is_responsive(now));
        match self.own_connectivity() {
            Some(own) if own.is_cut_off && own.silent.iter().any(has_timed_out) => &own.silent,
            _ => &[],
        }
    }

    /// Converts the known nodes to the input of `findings`.
    fn views(&self, now: Duration) -> Vec<NodeView> {
        let lost = self.lost_with_majority(now);
        let view = |(id, known): (&u64, &KnownNode)| {
            let of_store = |group: &&ReplicaGroup| group.voters.contains(id);
            let mut groups: Vec<_> = match &known.summary {
                Some(summary) => summary.groups.clone(),
                None => self.layout.iter().filter(of_store).cloned().collect(),
            };
            // Drop groups that include a removed store. They are outdated, because their regions
            // have moved.
            groups.retain(|group| group.voters.iter().all(|id| self.nodes.contains_key(id)));
            let build = || match known.is_outdated {
                true => Some("an earlier version".to_owned()),
                false => known.summary.as_ref().map(|summary| summary.build.clone()),
            };
            let mut summary = match known.is_responsive(now) && !lost.contains(id) {
                // If a node is alive but has no recent summary, only its build is known.
                true => Ok(known.summary(now).cloned().unwrap_or_else(|| NodeSummary {
                    build: build().unwrap_or_default(),
                    ..NodeSummary::default()
                })),
                false => Err(match (&known.share_error, known.last_sign()) {
                    (Some(share_error), _) => share_error.clone(),
                    (None, Some(at)) => {
                        format!("no report for {} s", now.saturating_sub(at).as_secs())
                    }
                    (None, None) => "no report since this node started".to_owned(),
                }),
            };
            // Ignore the link status in the summaries of other nodes. This node's own view of the
            // connectivity covers all links, and is more recent.
            if let Ok(summary) = &mut summary {
                summary.connectivity.take_if(|_| !self.is_own(*id));
                if let Some(own) = &mut summary.connectivity {
                    own.is_cut_off = !lost.is_empty();
                }
            }
            NodeView {
                store_id: *id,
                address: known.address.clone(),
                summary,
                groups,
            }
        };
        self.nodes.iter().map(view).collect()
    }

    /// Records when each finding began. A finding is reported once it has lasted for its grace
    /// period.
    fn remember(&mut self, now: Duration, at_ms: u64, found: Vec<Finding>) {
        self.findings.clear();
        for mut finding in found {
            let key = (finding.kind, finding.store_id);
            let (since, cause) = self.since.entry(key).or_insert_with(|| {
                let since = Since {
                    at: now,
                    at_ms,
                    seen: now,
                    is_reported: false,
                };
                (since, String::new())
            });
            since.seen = now;
            if now < since.at + grace_period(finding.kind) {
                continue;
            }
            if !since.is_reported {
                since.is_reported = true;
                cause.clone_from(&finding.cause);
                note(&mut self.events, at_ms, format!("detected: {cause}"));
            }
            finding.since_ms = Some(since.at_ms);
            self.findings.push(finding);
        }
        let events = &mut self.events;
        self.since.retain(|_, (since, cause)| {
            let stays = now < since.seen + PAUSE_MAX;
            if !stays && since.is_reported {
                note(events, at_ms, format!("resolved: {cause}"));
            }
            stays
        });
    }

    /// Returns whether this node reports that it is cut off.
    pub(crate) fn is_cut_off(&self) -> bool {
        (self.findings.iter()).any(|finding| finding.kind == Kind::CutOff)
    }

    /// Returns the value of the findings metric for `kind`. A node that is cut off cannot know
    /// whether the other nodes are serving, so it also reports `no-majority`. The alert for
    /// `no-majority` fires only if most nodes report it.
    pub(super) fn is_present(&self, kind: Kind, now: Duration) -> bool {
        let since = self.since.get(&(Kind::CutOff, Some(self.own_id)));
        let has_lasted = since.is_some_and(|(since, _)| now >= since.at + grace_period(kind));
        self.findings.iter().any(|finding| finding.kind == kind)
            || kind == Kind::NoMajority && self.is_cut_off() && has_lasted
    }

    /// Returns whether `store_id` is this node's store.
    pub(crate) fn is_own(&self, store_id: u64) -> bool {
        store_id == self.own_id
    }
}

/// Returns how long a finding must last before it is reported. The delay hides transient problems.
fn grace_period(kind: Kind) -> Duration {
    Duration::from_secs(match kind {
        Kind::DiskFull | Kind::NodeSilent | Kind::CertificateExpiring => 0,
        // No grace period is needed, because this finding appears only after another node has timed
        // out.
        Kind::CutOff => 0,
        // After a restart, connections are reopened at different times, so some links briefly
        // appear to be cut.
        Kind::LinkCut => 5,
        // Reported immediately, because these problems do not resolve themselves within seconds.
        Kind::DataDamaged | Kind::ReplicasDiffer | Kind::GcHeldUp | Kind::RegionOversized => 0,
        // While the certificate and key files are being replaced, they briefly do not match.
        Kind::CertificateUnusable => 3,
        // If this machine was paused, the other nodes seem unresponsive until their next summaries
        // arrive, so wait longer than one summary interval.
        Kind::NoMajority | Kind::NoLeader | Kind::DiskHangs => 6,
        Kind::LeadersChange | Kind::BuildsDiffer | Kind::DiskSlow => 5,
        Kind::MemoryShort | Kind::FilesShort | Kind::ClockOff | Kind::TimestampsAhead => 10,
        Kind::NodeUnready | Kind::WritesStall | Kind::HotRange => 20,
        Kind::ReplicasMissing | Kind::BadlyPlaced => 5,
        Kind::ReplicaLags => 60,
        Kind::ConnectionsShort | Kind::CertificateAmbiguous => 0,
    })
}

fn note(events: &mut VecDeque<Event>, at_ms: u64, text: String) {
    if events.len() == EVENTS_MAX {
        events.pop_front();
    }
    events.push_back(Event { at_ms, text });
}

/// Compares two summaries of a node, and returns an event text for each notable change.
fn changes(before: Option<&NodeSummary>, now: &NodeSummary) -> Vec<String> {
    let id = now.store_id;
    let Some(before) = before else {
        return Vec::new();
    };
    if before.started_ms != now.started_ms {
        return vec![format!("node {id} started")];
    }
    let (Some(old), Some(new)) = (&before.figures, &now.figures) else {
        return Vec::new();
    };
    let regions = |count: u64| match count {
        1 => "1 region".to_owned(),
        many => format!("{many} regions"),
    };
    let mut texts = Vec::new();
    if new.leaders > old.leaders {
        let more = regions(new.leaders - old.leaders);
        texts.push(format!(
            "node {id} leads {more} more, {} in all",
            new.leaders
        ));
    }
    if new.snapshots_installed > old.snapshots_installed {
        let more = regions(new.snapshots_installed - old.snapshots_installed);
        texts.push(format!("node {id} received {more} by snapshot"));
    }
    texts
}

/// Extracts the measurements that the history keeps, in the order of [`PLOTS`](super::PLOTS).
fn moment(figures: &NodeFigures) -> Moment {
    let share = |part: u64, whole: u64| match whole {
        0 => f32::NAN,
        whole => part as f32 / whole as f32,
    };
    let used = figures.disk_bytes.saturating_sub(figures.disk_free_bytes);
    [
        figures.calls_per_second as f32,
        (figures.p99_seconds * 1000.0) as f32,
        figures.failures_per_second as f32,
        share(used, figures.disk_bytes) * 100.0,
        figures.cpu as f32,
        (figures.memory_bytes >> 20) as f32,
    ]
}

#[cfg(test)]
mod tests;
