//! A node's knowledge of all nodes. It is a state machine without I/O, which turns summaries and
//! clock ticks into findings and events.
//!
//! It records the summaries of all nodes, and whether the other nodes accepted this node's summary.
//! Once a second, it detects unresponsive nodes and other problems, and tracks when each began.
//!
//! Nodes of earlier versions send no summary. They respond to this node's summary, so they count as
//! alive, but their measurements are unknown.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use strata_proto::stratapb::{NodeFigures, NodeSummary, ReplicaGroup};

use super::busy_keys::BusyKeys;
use super::history::{History, Moment};
use crate::findings::{Finding, Freshness, Kind, NodeView, findings};

/// Interval at which a node sends its summary.
pub(super) const SHARE_INTERVAL: Duration = Duration::from_secs(5);
/// Time without a summary after which a node counts as unresponsive. It has missed two summaries by
/// then.
const SILENT_AFTER: Duration = Duration::from_secs(12);
const _: () = assert!(SILENT_AFTER.as_millis() > 2 * SHARE_INTERVAL.as_millis());
/// A finding that recurs within this time counts as the same finding.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// Maximum number of events kept.
const EVENTS_MAX: usize = 200;
/// Maximum number of nodes with a history, which bounds the memory to 8 MiB.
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
    /// When the node last accepted this node's summary.
    reached: Option<Duration>,
    /// Why sending the last summary to the node failed.
    share_error: Option<String>,
    pub(crate) history: History,
}

impl KnownNode {
    /// Returns when the node last sent or accepted a summary, if ever.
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

/// The state of all nodes, with the findings and events derived from it.
pub(crate) struct State {
    own_id: u64,
    started: Duration,
    /// Regions of the bootstrap layout, for nodes that have not sent a summary yet.
    layout: Vec<ReplicaGroup>,
    /// Whether every node has shown a sign of life since startup, or has had enough time to do so.
    pub(crate) is_ready: bool,
    pub(crate) nodes: BTreeMap<u64, KnownNode>,
    pub(crate) findings: Vec<Finding>,
    pub(crate) busy_keys: BusyKeys,
    since: BTreeMap<(Kind, Option<u64>), (Since, String)>,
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
        // A node repeats the key load of a period in several summaries, so add it only once.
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
        known.received_at = Some(now);
    }

    /// Records whether a node accepted this node's summary.
    pub(super) fn on_share_result(
        &mut self,
        now: Duration,
        store_id: u64,
        response: Result<(), String>,
    ) {
        let known = self.nodes.entry(store_id).or_default();
        match response {
            Ok(()) => {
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
        // Report no findings after startup until every node has been heard from, or has timed out.
        self.is_ready |= now >= self.started + SILENT_AFTER
            || self.nodes.values().all(|known| known.last_sign().is_some());
        let found = match self.is_ready {
            true => findings(&self.views(now), Freshness::Lately),
            false => Vec::new(),
        };
        self.remember(now, at_ms, found);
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
            let build = || known.summary.as_ref().map(|summary| summary.build.clone());
            let summary = match known.is_responsive(now) {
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

    /// Returns whether `store_id` is this node's store.
    pub(crate) fn is_own(&self, store_id: u64) -> bool {
        store_id == self.own_id
    }
}

/// Returns how long a finding must last before it is reported, because many problems are transient.
fn grace_period(kind: Kind) -> Duration {
    Duration::from_secs(match kind {
        Kind::DiskFull | Kind::NodeSilent | Kind::CertificateExpiring => 0,
        // Reported immediately, because neither problem resolves itself within seconds.
        Kind::GcHeldUp | Kind::RegionOversized => 0,
        // Certificate and key briefly do not match while they are being replaced.
        Kind::CertificateUnusable => 3,
        // If this machine was paused, the other nodes seem unresponsive until their next summaries
        // arrive, so wait longer than one summary interval.
        Kind::NoMajority | Kind::NoLeader | Kind::DiskHangs => 6,
        Kind::LeadersChange | Kind::BuildsDiffer | Kind::DiskSlow => 5,
        Kind::MemoryShort | Kind::FilesShort | Kind::ClockOff | Kind::TimestampsAhead => 10,
        Kind::NodeUnready | Kind::WritesStall | Kind::HotRange => 20,
        Kind::BadlyPlaced => 5,
        Kind::ReplicaLags => 60,
    })
}

fn note(events: &mut VecDeque<Event>, at_ms: u64, text: String) {
    if events.len() == EVENTS_MAX {
        events.pop_front();
    }
    events.push_back(Event { at_ms, text });
}

/// Returns the events implied by the difference between two summaries of a node.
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
mod tests {
    use super::*;

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn summary(store_id: u64) -> NodeSummary {
        NodeSummary {
            store_id,
            figures: Some(NodeFigures {
                disk_bytes: 10 << 30,
                disk_free_bytes: 5 << 30,
                ..NodeFigures::default()
            }),
            ..NodeSummary::default()
        }
    }

    fn addresses() -> BTreeMap<u64, String> {
        (1..=3).map(|id| (id, format!("host-{id}:1"))).collect()
    }

    /// Advances the state second by second. `sends` selects the nodes that send a summary in each
    /// second.
    fn run(state: &mut State, times: std::ops::Range<u64>, sends: impl Fn(u64, u64) -> bool) {
        for second in times {
            for id in 1..=3 {
                if sends(second, id) {
                    state.on_summary(seconds(second), second * 1000, summary(id));
                }
            }
            state.tick(seconds(second), second * 1000, addresses());
        }
    }

    #[test]
    fn node_outage_and_recovery_are_recorded_as_events() {
        let mut state = State::new(1, Duration::ZERO, Vec::new());
        run(&mut state, 0..100, |second, id| id < 3 || second < 50);
        let found = &state.findings;
        assert_eq!(found.len(), 1, "{found:?}");
        assert_eq!(
            (found[0].kind, found[0].store_id),
            (Kind::NodeSilent, Some(3))
        );
        assert_eq!(found[0].since_ms, Some(61_000));
        run(&mut state, 100..120, |_, _| true);
        assert!(state.findings.is_empty());
        let texts: Vec<_> = state.events.iter().map(|event| &event.text[..9]).collect();
        assert_eq!(texts, ["detected:", "resolved:"]);
        // The node's history is kept, with a gap.
        let hour = state.nodes[&3].history.hour(seconds(119));
        assert!(hour.iter().filter(|moment| !moment[0].is_nan()).count() > 6);
    }

    #[test]
    fn quick_restart_and_cluster_startup_cause_no_findings() {
        let mut state = State::new(1, Duration::ZERO, Vec::new());
        run(&mut state, 0..200, |second, id| {
            second > 8 && !(id == 2 && (50..60).contains(&second))
        });
        assert!(state.findings.is_empty());
        assert!(state.events.is_empty(), "{:?}", state.events);
    }

    #[test]
    fn older_node_without_summaries_counts_as_alive() {
        let mut state = State::new(1, Duration::ZERO, Vec::new());
        for second in 0..100 {
            state.on_share_result(seconds(second), 3, Ok(()));
            run(&mut state, second..second + 1, |_, id| id < 3);
        }
        assert!(state.findings.is_empty());
        assert!(state.nodes[&3].summary.is_none());
        state.on_share_result(seconds(100), 3, Err("connection refused".into()));
        run(&mut state, 100..120, |_, id| id < 3);
        assert!(state.findings[0].cause.contains("(connection refused)"));
    }

    #[test]
    fn flapping_finding_is_reported_once_after_its_grace_period() {
        let mut state = State::new(1, Duration::ZERO, Vec::new());
        let stalled = |second: u64| {
            let mut summary = summary(2);
            summary.figures.as_mut().unwrap().stalled = if second % 7 < 5 { 1.0 } else { 0.0 };
            summary
        };
        for second in 0..200 {
            run(&mut state, second..second + 1, |_, id| id != 2);
            let is_short = second < 60 && second % 30 > 2;
            let report = if is_short {
                summary(2)
            } else {
                stalled(second)
            };
            state.on_summary(seconds(second), second * 1000, report);
            let word = (second < 60).then_some(0);
            assert!(
                word.is_none_or(|none| state.findings.len() == none),
                "{second}"
            );
        }
        state.tick(seconds(200), 200_000, addresses());
        let began = state
            .events
            .iter()
            .filter(|event| event.text.starts_with("detected"));
        assert_eq!(began.count(), 1, "{:?}", state.events);
    }
}
