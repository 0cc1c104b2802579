//! What a node knows of all nodes, as a stepped state machine: summaries and time in, findings and events
//! out.
//!
//! Hear   Takes summaries of all nodes, and whether the others accepted this node's own.
//! Look   Once a second, finds silent nodes, problems with the time at which they began, and changes.
//!
//! Nodes of earlier releases send no summary. They answer this node's, so they count as alive; their
//! figures are unknown.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use strata_proto::stratapb::{NodeFigures, NodeSummary, ReplicaGroup};

use super::busy_keys::BusyKeys;
use super::history::{History, Moment};
use crate::findings::{Finding, Freshness, Kind, NodeView, findings};

/// Between two summaries of a node.
pub(super) const SHARE_INTERVAL: Duration = Duration::from_secs(5);
/// Time without a summary after which a node is silent: two of them are missing.
const SILENT_AFTER: Duration = Duration::from_secs(12);
const _: () = assert!(SILENT_AFTER.as_millis() > 2 * SHARE_INTERVAL.as_millis());
/// A finding that returns within this time is the same one.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// Events that are kept.
const EVENTS_MAX: usize = 200;
/// Most nodes with a history, which takes 8 MiB for all.
const HISTORIES_MAX: usize = 500;

/// Something that has happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Event {
    /// In milliseconds since 1970.
    pub(crate) at_ms: u64,
    pub(crate) text: String,
}

/// What is known of a node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Known {
    pub(crate) address: String,
    pub(crate) summary: Option<NodeSummary>,
    /// When the summary came.
    pub(crate) heard: Option<Duration>,
    /// When it last took a summary.
    reached: Option<Duration>,
    /// Why it did not take the last one.
    fault: Option<String>,
    pub(crate) history: History,
}

impl Known {
    /// When the last sign of life came, if there was any.
    fn last_sign(&self) -> Option<Duration> {
        self.heard.max(self.reached)
    }

    /// Its summary, if that is not old.
    pub(crate) fn summary(&self, now: Duration) -> Option<&NodeSummary> {
        let is_new = self.heard.is_some_and(|at| now < at + SILENT_AFTER);
        self.summary.as_ref().filter(|_| is_new)
    }

    /// Whether it has given a sign of life lately.
    pub(crate) fn is_there(&self, now: Duration) -> bool {
        self.last_sign().is_some_and(|at| now < at + SILENT_AFTER)
    }
}

/// Since when a finding holds.
#[derive(Clone, Copy, Debug)]
struct Since {
    at: Duration,
    at_ms: u64,
    seen: Duration,
    is_told: bool,
}

/// See the module.
pub(crate) struct State {
    own_id: u64,
    started: Duration,
    /// Regions of the bootstrap layout, for nodes that have not sent a summary yet.
    layout: Vec<ReplicaGroup>,
    /// True once every node has given a sign of life since the start, or has had enough time for one.
    pub(crate) is_ready: bool,
    pub(crate) nodes: BTreeMap<u64, Known>,
    pub(crate) findings: Vec<Finding>,
    pub(crate) busy_keys: BusyKeys,
    since: BTreeMap<(Kind, Option<u64>), (Since, String)>,
    /// The latest last.
    pub(crate) events: VecDeque<Event>,
}

impl State {
    /// Of a node that starts now.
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

    /// Takes a node's summary.
    pub(crate) fn hear(&mut self, now: Duration, at_ms: u64, summary: NodeSummary) {
        let known = self.nodes.entry(summary.store_id).or_default();
        let before = known.summary.take();
        for text in changes(before.as_ref(), &summary) {
            note(&mut self.events, at_ms, text);
        }
        // Several summaries contain the same period.
        let period = |told: &NodeSummary| Some((told.started_ms, told.key_load.as_ref()?.period));
        let is_news = before.as_ref().and_then(period) != period(&summary);
        if let Some(load) = summary
            .key_load
            .as_ref()
            .filter(|load| is_news && load.period > 0)
        {
            self.busy_keys.add(now, summary.store_id, load);
        }
        known.summary = Some(summary);
        known.heard = Some(now);
    }

    /// A node took a summary of this one, or did not.
    pub(super) fn answered(&mut self, now: Duration, store_id: u64, response: Result<(), String>) {
        let known = self.nodes.entry(store_id).or_default();
        match response {
            Ok(()) => {
                known.reached = Some(now);
                known.fault = None;
            }
            Err(fault) => known.fault = Some(fault),
        }
    }

    /// Updates histories, findings and events. Called once a second.
    pub(crate) fn look(&mut self, now: Duration, at_ms: u64, addresses: BTreeMap<u64, String>) {
        self.nodes.retain(|id, _| addresses.contains_key(id));
        for (id, address) in addresses {
            self.nodes.entry(id).or_default().address = address;
        }
        for known in self.nodes.values_mut().take(HISTORIES_MAX) {
            if let Some(figures) = known.summary(now).and_then(|told| told.figures.as_ref()) {
                known.history.add(now, &moment(figures));
            }
        }
        self.busy_keys.refresh();
        // After a start it takes a while until the first summaries come.
        self.is_ready |= now >= self.started + SILENT_AFTER
            || self.nodes.values().all(|known| known.last_sign().is_some());
        let found = match self.is_ready {
            true => findings(&self.views(now), Freshness::Lately),
            false => Vec::new(),
        };
        self.remember(now, at_ms, found);
    }

    /// The nodes as a finding sees them.
    fn views(&self, now: Duration) -> Vec<NodeView> {
        let view = |(id, known): (&u64, &Known)| {
            let of_store = |group: &&ReplicaGroup| group.voters.contains(id);
            let mut groups: Vec<_> = match &known.summary {
                Some(summary) => summary.groups.clone(),
                None => self.layout.iter().filter(of_store).cloned().collect(),
            };
            // Regions have moved since then if they name a removed store.
            groups.retain(|group| group.voters.iter().all(|id| self.nodes.contains_key(id)));
            let build = || known.summary.as_ref().map(|told| told.build.clone());
            let summary = match known.is_there(now) {
                // Of a node that is alive without a recent summary, only the program is known.
                true => Ok(known.summary(now).cloned().unwrap_or_else(|| NodeSummary {
                    build: build().unwrap_or_default(),
                    ..NodeSummary::default()
                })),
                false => Err(match (&known.fault, known.last_sign()) {
                    (Some(fault), _) => fault.clone(),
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

    /// Records since when each finding holds. It is reported when it has held for a while.
    fn remember(&mut self, now: Duration, at_ms: u64, found: Vec<Finding>) {
        self.findings.clear();
        for mut finding in found {
            let key = (finding.kind, finding.store_id);
            let (since, cause) = self.since.entry(key).or_insert_with(|| {
                let since = Since {
                    at: now,
                    at_ms,
                    seen: now,
                    is_told: false,
                };
                (since, String::new())
            });
            since.seen = now;
            if now < since.at + patience(finding.kind) {
                continue;
            }
            if !since.is_told {
                since.is_told = true;
                cause.clone_from(&finding.cause);
                note(&mut self.events, at_ms, format!("detected: {cause}"));
            }
            finding.since_ms = Some(since.at_ms);
            self.findings.push(finding);
        }
        let events = &mut self.events;
        self.since.retain(|_, (since, cause)| {
            let stays = now < since.seen + PAUSE_MAX;
            if !stays && since.is_told {
                note(events, at_ms, format!("resolved: {cause}"));
            }
            stays
        });
    }

    /// Whether the node itself is the one that asks.
    pub(crate) fn is_own(&self, store_id: u64) -> bool {
        store_id == self.own_id
    }
}

/// How long a finding must hold before it is reported, as many problems pass by themselves.
fn patience(kind: Kind) -> Duration {
    Duration::from_secs(match kind {
        Kind::DiskFull | Kind::NodeSilent | Kind::CertificateExpiring => 0,
        // Neither passes by itself within seconds.
        Kind::GcHeldUp | Kind::RegionOversized => 0,
        // Certificate and key briefly do not match while they are being replaced.
        Kind::CertificateUnusable => 3,
        // A machine that was paused hears the others only with their next summaries.
        Kind::NoMajority | Kind::NoLeader | Kind::DiskHangs => 6,
        Kind::LeadersChange | Kind::BuildsDiffer | Kind::DiskSlow => 5,
        Kind::MemoryShort | Kind::FilesShort | Kind::ClockOff | Kind::TimestampsAhead => 10,
        Kind::NodeUnready | Kind::WritesStall | Kind::HotRange => 20,
        Kind::ReplicaLags => 60,
    })
}

fn note(events: &mut VecDeque<Event>, at_ms: u64, text: String) {
    if events.len() == EVENTS_MAX {
        events.pop_front();
    }
    events.push_back(Event { at_ms, text });
}

/// Events that follow from a new summary.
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

/// The figures of which the past is kept, in the order of [`PLOTS`](super::PLOTS).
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

    /// Runs second by second; `says` tells which nodes send a summary at a time.
    fn run(state: &mut State, times: std::ops::Range<u64>, says: impl Fn(u64, u64) -> bool) {
        for second in times {
            for id in 1..=3 {
                if says(second, id) {
                    state.hear(seconds(second), second * 1000, summary(id));
                }
            }
            state.look(seconds(second), second * 1000, addresses());
        }
    }

    #[test]
    fn node_that_falls_silent_is_found_and_its_return_is_noted() {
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
        // Its past is there, with a gap.
        let hour = state.nodes[&3].history.hour(seconds(119));
        assert!(hour.iter().filter(|moment| !moment[0].is_nan()).count() > 6);
    }

    #[test]
    fn restart_that_is_quick_and_a_start_of_all_are_no_findings() {
        let mut state = State::new(1, Duration::ZERO, Vec::new());
        run(&mut state, 0..200, |second, id| {
            second > 8 && !(id == 2 && (50..60).contains(&second))
        });
        assert!(state.findings.is_empty());
        assert!(state.events.is_empty(), "{:?}", state.events);
    }

    #[test]
    fn node_of_a_released_version_is_there_and_its_figures_are_unknown() {
        let mut state = State::new(1, Duration::ZERO, Vec::new());
        for second in 0..100 {
            state.answered(seconds(second), 3, Ok(()));
            run(&mut state, second..second + 1, |_, id| id < 3);
        }
        assert!(state.findings.is_empty());
        assert!(state.nodes[&3].summary.is_none());
        state.answered(seconds(100), 3, Err("connection refused".into()));
        run(&mut state, 100..120, |_, id| id < 3);
        assert!(state.findings[0].cause.contains("(connection refused)"));
    }

    #[test]
    fn finding_that_passes_by_itself_is_not_told_and_one_that_comes_and_goes_is_one() {
        let mut state = State::new(1, Duration::ZERO, Vec::new());
        let stalled = |second: u64| {
            let mut summary = summary(2);
            summary.figures.as_mut().unwrap().stalled = if second % 7 < 5 { 1.0 } else { 0.0 };
            summary
        };
        for second in 0..200 {
            run(&mut state, second..second + 1, |_, id| id != 2);
            let is_short = second < 60 && second % 30 > 2;
            let said = if is_short {
                summary(2)
            } else {
                stalled(second)
            };
            state.hear(seconds(second), second * 1000, said);
            let word = (second < 60).then_some(0);
            assert!(
                word.is_none_or(|none| state.findings.len() == none),
                "{second}"
            );
        }
        state.look(seconds(200), 200_000, addresses());
        let began = state
            .events
            .iter()
            .filter(|event| event.text.starts_with("detected"));
        assert_eq!(began.count(), 1, "{:?}", state.events);
    }
}
