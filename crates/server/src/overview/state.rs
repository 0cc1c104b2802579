//! What this node knows about all nodes of the cluster. This is a state machine without I/O. It
//! turns verdicts, summaries and clock ticks into findings and events.
//!
//! A node has no summary here if it runs an early version, or if its link to this node is cut. Its
//! measurements are then unknown.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use strata_control::{Condition, Diagnosis, Verdict};
use strata_proto::stratapb::{NodeFigures, NodeSummary, ReplicaGroup, UsageReport};

use super::busy_keys::BusyKeys;
use super::history::{History, Moment};
use crate::findings::{Finding, Kind, NodeView, findings};
use crate::key_names::KeyNames;

/// Interval at which a node sends its summary.
pub(super) const SHARE_INTERVAL: Duration = Duration::from_secs(5);
/// A summary is shown for this long. By then, two newer ones are overdue.
const SUMMARY_LIFETIME: Duration = Duration::from_secs(12);
const _: () = assert!(SUMMARY_LIFETIME.as_millis() > 2 * SHARE_INTERVAL.as_millis());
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
    pub(crate) verdict: Verdict,
    /// True if the node runs a version that does not support summaries.
    is_outdated: bool,
    pub(crate) history: History,
}

impl KnownNode {
    /// Returns the node's summary, unless it is stale.
    pub(crate) fn summary(&self, now: Duration) -> Option<&NodeSummary> {
        let age = now.saturating_sub(self.received_at?);
        let worst = self.verdict.problems.first();
        let has_stopped_since =
            worst.is_some_and(|worst| worst.condition == Condition::Silent && worst.age < age);
        self.summary
            .as_ref()
            .filter(|_| age < SUMMARY_LIFETIME && !has_stopped_since)
    }

    /// Returns whether the node is known to respond to this node or to others.
    pub(crate) fn is_responsive(&self) -> bool {
        !matches!(
            self.verdict.condition(),
            Condition::Unknown | Condition::Unreachable | Condition::Silent
        )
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

/// The state of all nodes, with the findings and events derived from it.
pub(crate) struct State {
    own_id: u64,
    started: Duration,
    /// The replica groups with which the cluster was bootstrapped. Until a node has sent a summary,
    /// it is assumed to still hold the replicas that it got at bootstrap.
    layout: Vec<ReplicaGroup>,
    /// Whether each running node has sent a summary, or has had time to.
    pub(crate) is_ready: bool,
    pub(crate) nodes: BTreeMap<u64, KnownNode>,
    pub(crate) findings: Vec<Finding>,
    pub(crate) busy_keys: BusyKeys,
    pub(crate) key_names: KeyNames,
    since: BTreeMap<(Kind, Option<u64>), (Since, String)>,
    /// The kinds of problems that this node itself had at the last tick. This includes problems
    /// that have not been reported yet.
    own_problems: BTreeSet<Kind>,
    has_own_news: bool,
    /// Recent findings and restarts, oldest first.
    pub(crate) events: VecDeque<Event>,
    /// What users have changed. Each list has its own limit, so that none displaces another.
    pub(crate) actions: VecDeque<Event>,
    /// The moves of leaders and replicas.
    pub(crate) moves: VecDeque<Event>,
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
            key_names: KeyNames::new(None),
            since: BTreeMap::new(),
            own_problems: BTreeSet::new(),
            has_own_news: false,
            events: VecDeque::new(),
            actions: VecDeque::new(),
            moves: VecDeque::new(),
        }
    }

    /// Records a node's summary.
    pub(crate) fn on_summary(&mut self, now: Duration, at_ms: u64, summary: NodeSummary) {
        let known = self.nodes.entry(summary.store_id).or_default();
        let before = known.summary.take();
        match &before {
            Some(before) if before.started_ms != summary.started_ms => {
                note(
                    &mut self.events,
                    at_ms,
                    format!("node {} started", summary.store_id),
                );
            }
            Some(before) => {
                for text in moves(before, &summary) {
                    note(&mut self.moves, at_ms, text);
                }
            }
            None => {}
        }
        let same_process = before.as_ref().filter(|before| before.boot == summary.boot);
        let seen = same_process
            .and_then(|before| before.actions.last())
            .map_or(0, |last| last.number);
        for action in summary.actions.iter().filter(|action| action.number > seen) {
            note(&mut self.actions, action.at_ms, action.text.clone());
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

    /// Records that a node's version does not support summaries.
    pub(super) fn on_outdated(&mut self, store_id: u64) {
        self.nodes.entry(store_id).or_default().is_outdated = true;
    }

    /// Updates the list of nodes and their histories. Called once a second.
    pub(crate) fn tick(&mut self, now: Duration, addresses: BTreeMap<u64, String>) {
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
    }

    /// Updates the findings and events.
    pub(crate) fn evaluate(&mut self, now: Duration, at_ms: u64, diagnosis: Diagnosis) {
        for (id, known) in &mut self.nodes {
            known.verdict = diagnosis.stores.get(id).cloned().unwrap_or_default();
            // A reverted node sends no pulses, so only its summary carries its own verdict.
            if known
                .summary(now)
                .is_some_and(|summary| !summary.reverted.is_empty())
            {
                known.verdict.mark_reverted(*id);
            }
        }
        let is_known = |known: &KnownNode| {
            known.received_at.is_some() || known.is_outdated || known.verdict.condition().is_down()
        };
        self.is_ready |= now >= self.started + SUMMARY_LIFETIME
            || !self.nodes.is_empty() && self.nodes.values().all(is_known);
        let found = findings(&self.views(now), &diagnosis.cut_links, &self.key_names);
        let own = found
            .iter()
            .filter(|finding| finding.store_id == Some(self.own_id));
        let own = own.map(|finding| finding.kind).collect();
        self.has_own_news |= self.own_problems != own;
        self.own_problems = own;
        self.remember(now, at_ms, found);
    }

    /// Returns whether a problem of this node has begun or ended since the last call.
    pub(super) fn take_own_news(&mut self) -> bool {
        std::mem::take(&mut self.has_own_news)
    }

    /// Converts the known nodes to the input of `findings`.
    fn views(&self, now: Duration) -> Vec<NodeView> {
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
            // If a node is alive but has no recent summary, only its build is known.
            let substitute = || {
                known.is_responsive().then(|| NodeSummary {
                    build: build().unwrap_or_default(),
                    ..NodeSummary::default()
                })
            };
            let summary = known.summary(now).cloned().or_else(substitute);
            NodeView {
                store_id: *id,
                address: known.address.clone(),
                verdict: known.verdict.clone(),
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
            if !since.is_reported && now >= since.at + alert_delay(finding.kind) {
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

    /// Returns the most recently received usage. That of a former leader may still be present.
    pub(crate) fn usage(&self, now: Duration) -> Option<&UsageReport> {
        let nodes = self.nodes.values();
        let all = nodes
            .filter_map(|known| Some((known.received_at, known.summary(now)?.usage.as_ref()?)));
        Some(all.max_by_key(|(received_at, _)| *received_at)?.1)
    }

    /// Returns whether this node reports that it is cut off.
    pub(crate) fn is_cut_off(&self) -> bool {
        (self.findings.iter()).any(|finding| finding.kind == Kind::CutOff)
    }

    /// Returns the value of the findings metric for `kind`. A node that is cut off cannot know
    /// whether the other nodes are serving, so it also reports `no-majority`. The alert for
    /// `no-majority` fires only if most nodes report it.
    pub(super) fn is_present(&self, kind: Kind, now: Duration) -> bool {
        self.findings.iter().any(|finding| {
            let since = self.since.get(&(finding.kind, finding.store_id));
            (finding.kind == kind || (finding.kind, kind) == (Kind::CutOff, Kind::NoMajority))
                && since.is_some_and(|(since, _)| now >= since.at + alert_delay(kind))
        })
    }

    /// Returns whether `store_id` is this node's store.
    pub(crate) fn is_own(&self, store_id: u64) -> bool {
        store_id == self.own_id
    }
}

/// Returns how long a finding must last before it is reported. The delay hides transient problems.
fn grace_period(kind: Kind) -> Duration {
    Duration::from_secs(match kind {
        // These follow from verdicts, which have their own thresholds.
        Kind::NoMajority | Kind::CutOff | Kind::NodeSilent | Kind::LinkCut | Kind::NodeStuck => 0,
        Kind::RegionBlocked
        | Kind::ReplicaLags
        | Kind::DiskHangs
        | Kind::DiskSlow
        | Kind::DiskFull => 0,
        // Reported immediately, because these problems do not resolve themselves within seconds.
        Kind::DataDamaged | Kind::ReplicasDiffer | Kind::GcHeldUp | Kind::RegionOversized => 0,
        // `strata status` reports it at once too.
        Kind::RestoreIncomplete => 0,
        // Each backup has its own limit.
        Kind::BackupBehind
        | Kind::QuotaExceeded
        | Kind::CopyRefused
        | Kind::LockOld
        | Kind::ApiUndecided => 0,
        // While the certificate and key files are being replaced, they briefly do not match.
        Kind::CertificateUnusable => 3,
        // A new leader may be known only from the next summary.
        Kind::NoLeader => 6,
        Kind::LeadersChange | Kind::BuildsDiffer => 5,
        Kind::MemoryShort | Kind::FilesShort | Kind::ClockOff | Kind::TimestampsAhead => 10,
        Kind::NodeUnready | Kind::WritesStall | Kind::HotRange => 20,
        Kind::ReplicasMissing | Kind::BadlyPlaced => 5,
        // The measurements have their own thresholds.
        Kind::LinkSlow => 0,
        // After a restart or a join, the scheduler needs time to place replicas and leaders.
        Kind::ZoneCritical | Kind::LeadersMisplaced => 30,
        Kind::ConnectionsShort | Kind::CertificateAmbiguous | Kind::CertificateExpiring => 0,
    })
}

/// Returns how long a finding must last to become an event and a metric. A quick restart or a brief
/// stall must not wake anybody up.
fn alert_delay(kind: Kind) -> Duration {
    Duration::from_secs(match kind {
        Kind::NoMajority | Kind::CutOff | Kind::NodeSilent => 15,
        Kind::RegionBlocked | Kind::DiskHangs => 6,
        _ => 0,
    })
}

fn note(events: &mut VecDeque<Event>, at_ms: u64, text: String) {
    if events.len() == EVENTS_MAX {
        events.pop_front();
    }
    events.push_back(Event { at_ms, text });
}

/// Compares two summaries of a node, and returns what has moved to it.
fn moves(before: &NodeSummary, now: &NodeSummary) -> Vec<String> {
    let id = now.store_id;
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
