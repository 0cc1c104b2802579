//! What the cluster page shows: the [`Observer`]'s findings, and the history of the nodes' figures.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use strata_diagnosis::Observer;
use strata_diagnosis::observer::{Event, note};
use strata_proto::stratapb::{NodeFigures, NodeSummary};

use super::busy_keys::BusyKeys;
use super::history::{History, Moment};

/// Maximum number of nodes for which a history is kept. This bounds the histories to 8 MiB of
/// memory.
const HISTORIES_MAX: usize = 500;

/// The state of all nodes.
pub(crate) struct State {
    observer: Observer,
    pub(crate) histories: BTreeMap<u64, History>,
    pub(crate) busy_keys: BusyKeys,
    /// What users have changed. Each list has its own limit, so that none displaces another.
    pub(crate) actions: VecDeque<Event>,
    /// The moves of leaders and replicas.
    pub(crate) moves: VecDeque<Event>,
    /// Whether access control is enabled, so that browsers can log in.
    pub(crate) has_login: bool,
}

impl Deref for State {
    type Target = Observer;

    fn deref(&self) -> &Observer {
        &self.observer
    }
}

impl DerefMut for State {
    fn deref_mut(&mut self) -> &mut Observer {
        &mut self.observer
    }
}

impl State {
    pub(crate) fn new(observer: Observer) -> Self {
        State {
            observer,
            histories: BTreeMap::new(),
            busy_keys: BusyKeys::default(),
            actions: VecDeque::new(),
            moves: VecDeque::new(),
            has_login: false,
        }
    }

    /// Records a node's summary.
    pub(crate) fn on_summary(&mut self, now: Duration, at_ms: u64, summary: NodeSummary) {
        let known = self.observer.nodes.get(&summary.store_id);
        let before = known.and_then(|known| known.summary.as_ref());
        if let Some(before) = before.filter(|before| before.started_ms == summary.started_ms) {
            for text in moves(before, &summary) {
                note(&mut self.moves, at_ms, text);
            }
        }
        let same_process = before.filter(|before| before.boot == summary.boot);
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
        let is_new_period = before.and_then(period) != period(&summary);
        if let Some(load) = summary
            .key_load
            .as_ref()
            .filter(|load| is_new_period && load.period > 0)
        {
            self.busy_keys.add(now, summary.store_id, load);
        }
        self.observer.on_summary(now, at_ms, summary);
    }

    /// Adds the nodes' current figures to the time series that the cluster page plots. Called once
    /// a second.
    pub(crate) fn tick(&mut self, now: Duration) {
        let nodes = &self.observer.nodes;
        self.histories.retain(|id, _| nodes.contains_key(id));
        for (id, known) in nodes.iter().take(HISTORIES_MAX) {
            let history = self.histories.entry(*id).or_default();
            if let Some(figures) = known
                .summary(now)
                .and_then(|summary| summary.figures.as_ref())
            {
                history.add(now, &moment(figures));
            }
        }
        self.busy_keys.refresh();
    }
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
        strata_server::latency_ms(figures.p99_seconds),
        figures.failures_per_second as f32,
        share(used, figures.disk_bytes) * 100.0,
        figures.cpu as f32,
        (figures.memory_bytes >> 20) as f32,
    ]
}
