//! Turns what happens on the stores into the lines of a walk: the store, the region, one of the
//! [`KINDS`], and details.
//!
//! A walk should change only if its subject does. The printer therefore omits region 1, pulses,
//! reports, ticks, reads, and log writes that need no sync.
//!
//! A `Ready` never leaves its peer, so a `ready` line is derived from the effects that the peer has
//! made of it: entries for the log writer, committed entries, or a snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};

use prost::Message as _;
use strata_checker::txn_history::{CommitKind, CommitRecord};
use strata_proto::eraftpb::{Entry, MessageType};
use strata_proto::raft_serverpb::RaftMessage;
use strata_raftstore::{
    ApplyTask, LogBatch, Notice, RegionResponse, SYSTEM_REGION_ID, StoreEffect, StoreEvent,
};
use strata_sim::{Tap, Tapped};
use strata_storage::{Cf, Change, WriteBatch, keys};
use strata_txn::context_of;

use super::render::{self, Timestamps};

/// The kinds of output lines that a script can choose to show. `docs/walks.md` explains them.
const KINDS: [&str; 9] = [
    "request",
    "ready",
    "send",
    "heartbeat",
    "sync",
    "apply",
    "worker",
    "stream",
    "respond",
];

/// Collects the output lines of a script. All clones of a printer add to the same list.
#[derive(Clone, Default)]
pub struct Printer(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    lines: Vec<String>,
    kinds: Vec<&'static str>,
    /// The stores and regions whose events are printed: `s1` is store 1, `r2` is region 2, and
    /// `s1r2` is that region's replica on that store. If the list is empty, all are printed.
    places: Vec<String>,
    timestamps: Timestamps,
    /// The commit records that stores have applied. Their timestamps are the short numbers that the
    /// script prints, instead of the real ones.
    commits: BTreeSet<CommitRecord>,
    /// The region of each store's latest request, because a response does not name it.
    request_regions: BTreeMap<u64, u64>,
    /// Whether a raw request awaits its response.
    awaits_response: bool,
    /// The highest commit index that was sent, by region and receiving store.
    announced: BTreeMap<(u64, u64), u64>,
    /// The last truncated index that was applied, by store and region.
    truncated: BTreeMap<(u64, u64), u64>,
}

impl Printer {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    pub fn tap(&self) -> Tap {
        let printer = self.clone();
        Tap::new(move |store, tapped| printer.state().on_tapped(store, tapped))
    }

    /// Selects which kinds of lines are printed, and optionally for which stores and regions.
    pub fn show(&self, words: &[&str]) {
        let state = &mut *self.state();
        (state.kinds, state.places) = (Vec::new(), Vec::new());
        for word in words {
            if word.ends_with(|last: char| last.is_ascii_digit()) {
                state.places.push((*word).to_owned());
            } else if *word == "all" {
                (state.kinds).extend(KINDS.iter().filter(|kind| **kind != "heartbeat"));
            } else {
                let kind = KINDS.iter().find(|kind| *kind == word);
                state.kinds.push(kind.expect("a kind of line"));
            }
        }
    }

    /// Prints a line, whichever kinds are selected.
    pub fn print(&self, line: String) {
        self.state().lines.push(line);
    }

    pub fn take_lines(&self) -> Vec<String> {
        std::mem::take(&mut self.state().lines)
    }

    /// Prints a raw request.
    pub fn on_request(&self, store: u64, region_id: u64, text: &str) {
        let mut state = self.state();
        state.awaits_response = true;
        state.on_request(store, region_id, text);
    }

    /// Returns the short number, such as 10 or 20, that the script's output shows instead of a real
    /// timestamp.
    pub fn timestamp(&self, timestamp: u64) -> u64 {
        self.state().timestamps.add(timestamp)
    }

    pub fn commits(&self) -> BTreeSet<CommitRecord> {
        self.state().commits.clone()
    }
}

impl State {
    fn line(&mut self, store: u64, region_id: u64, kind: &str, text: &str) {
        let (store, region) = (format!("s{store}"), format!("r{region_id}"));
        let names = [&store, &region, &format!("{store}{region}")];
        let is_selected =
            self.places.is_empty() || names.iter().any(|name| self.places.contains(name));
        if is_selected && self.kinds.contains(&kind) && region_id != SYSTEM_REGION_ID {
            (self.lines).push(format!("{store} {region} {kind:<7} {text}"));
        }
    }

    fn on_tapped(&mut self, store: u64, tapped: Tapped<'_>) {
        match tapped {
            Tapped::Effects(effects) => {
                for effect in effects {
                    self.on_effect(store, effect);
                }
            }
            Tapped::Event(event) => self.on_event(store, event),
            Tapped::Message(message) => self.on_message(store, message),
            Tapped::LogWrite(batch) => self.on_log_write(store, batch),
            Tapped::Frame(region_id, frame) => {
                self.line(store, region_id, "stream", &render::frame(frame));
            }
            Tapped::FrameReply(region_id, reply) => {
                if let Some(text) = render::frame_reply(reply) {
                    self.line(store, region_id, "stream", &text);
                }
            }
            Tapped::Command {
                request,
                is_from_client,
            } => {
                let region_id = context_of(request).map_or(0, |context| context.region_id);
                let sender = if is_from_client { "" } else { ", from a store" };
                let text = render::command(request, &self.timestamps) + sender;
                self.on_request(store, region_id, &text);
            }
            Tapped::Response(response) => {
                let text = render::response(response, &self.timestamps);
                self.line(store, self.request_regions[&store], "respond", &text);
            }
        }
    }

    fn on_request(&mut self, store: u64, region_id: u64, text: &str) {
        self.request_regions.insert(store, region_id);
        self.line(store, region_id, "request", text);
    }

    fn on_effect(&mut self, store: u64, effect: &StoreEffect) {
        match effect {
            StoreEffect::WriteLog { batch, .. } => {
                for (region_id, entries) in entries_of(&batch.batch) {
                    let text = format!("entries {}", render::entries(&entries));
                    self.line(store, region_id, "ready", &text);
                }
            }
            StoreEffect::Apply(work) => {
                for task in &work.tasks {
                    self.on_apply_task(store, task);
                }
            }
            StoreEffect::Reply {
                result: Ok(RegionResponse::Written(_) | RegionResponse::Regions(_)),
                ..
            } if std::mem::take(&mut self.awaits_response) => {
                self.line(store, self.request_regions[&store], "respond", "ok");
            }
            StoreEffect::SendSnapshot { message, .. } => self.on_message(store, message),
            _ => {}
        }
    }

    fn on_apply_task(&mut self, store: u64, task: &ApplyTask) {
        let text = match task {
            ApplyTask::Entries(task) => {
                let indexes = Vec::from_iter(task.entries.iter().map(|entry| entry.index));
                format!("committed {}", render::indexes(&indexes))
            }
            ApplyTask::BeginInstall { state, .. } => format!("snapshot at {}", state.applied_index),
            _ => return,
        };
        self.line(store, task.region_id(), "ready", &text);
    }

    fn on_event(&mut self, store: u64, event: &StoreEvent) {
        match event {
            StoreEvent::DataWritten(write) => self.on_data_written(store, write.batch()),
            StoreEvent::JobDone(done) => {
                if let Some(text) = render::job(done) {
                    self.line(store, done.region_id(), "worker", &text);
                }
            }
            StoreEvent::Notice(Notice::SnapshotSent { region_id, ok, .. }) => {
                let text = if *ok { "finished" } else { "failed" };
                self.line(store, *region_id, "stream", text);
            }
            _ => {}
        }
    }

    /// Prints a Raft message. A script that shows the lines of kind `send` sees a heartbeat only if
    /// it announces a new commit index.
    fn on_message(&mut self, store: u64, envelope: &RaftMessage) {
        let (Some(message), Some(to)) = (&envelope.message, envelope.to_peer) else {
            return;
        };
        let announced = self.announced.entry((envelope.region_id, to.store_id));
        let announced = announced.or_default();
        let kind = match message.msg_type() {
            MessageType::MsgHeartbeat if message.commit <= *announced => "heartbeat",
            MessageType::MsgHeartbeatResponse => "heartbeat",
            MessageType::MsgHeartbeat | MessageType::MsgAppend => {
                *announced = message.commit.max(*announced);
                "send"
            }
            _ => "send",
        };
        let text = format!("to s{}: {}", to.store_id, render::message(message));
        self.line(store, envelope.region_id, kind, &text);
    }

    fn on_log_write(&mut self, store: u64, write: &LogBatch) {
        if !write.sync {
            return;
        }
        for (region_id, entries) in entries_of(&write.batch) {
            let indexes = Vec::from_iter(entries.iter().map(|entry| entry.index));
            let text = format!("Raft engine: entries {}", render::indexes(&indexes));
            self.line(store, region_id, "sync", &text);
        }
        let changes = write.batch.changes();
        let written = changes.iter().filter_map(|change| match change {
            Change::Put { key, .. } => keys::parse_raft_state(key),
            _ => None,
        });
        for region_id in BTreeSet::from_iter(written) {
            let (first, _) = keys::raft_log_range(region_id);
            let empties = |change: &Change| match change {
                Change::DeleteRange { start, .. } => *start == first,
                _ => false,
            };
            if changes.iter().any(empties) {
                self.line(store, region_id, "sync", "Raft engine: log emptied");
            }
        }
    }

    /// Prints a write batch of the data engine. A batch ends with a region's apply state, which
    /// shows to which region it belongs. In the rare case that regions share a batch, the line
    /// names only the last of them.
    fn on_data_written(&mut self, store: u64, batch: &WriteBatch) {
        let mut parts = Vec::new();
        for change in batch.changes() {
            self.note_commit(change);
            parts.extend(render::change(change, &self.timestamps));
        }
        let Some((region_id, state)) = batch.changes().iter().rev().find_map(render::apply_state)
        else {
            return;
        };
        let before = (self.truncated).insert((store, region_id), state.truncated_index);
        if before.is_some_and(|before| before != state.truncated_index) {
            parts.push(format!("truncated={}", state.truncated_index));
        }
        parts.push(format!("applied={}", state.applied_index));
        self.line(store, region_id, "apply", &parts.join(", "));
    }

    fn note_commit(&mut self, change: &Change) {
        if let Change::Put {
            cf: Cf::Write,
            key,
            value,
        } = change
            && let Some(start_ts) = render::committed_start_ts(&value.joined())
        {
            let (key, commit_ts) = render::mvcc_key(key);
            self.commits.insert(CommitRecord {
                start_ts: self.timestamps.name(start_ts),
                key,
                commit_ts: self.timestamps.name(commit_ts),
                kind: CommitKind::Put,
            });
        }
    }
}

/// Returns the entries in a batch of the Raft engine, by region.
fn entries_of(batch: &WriteBatch) -> BTreeMap<u64, Vec<Entry>> {
    let mut found = BTreeMap::<_, Vec<_>>::new();
    for change in batch.changes() {
        if let Change::Put { key, value, .. } = change
            && let Some((region_id, _)) = keys::parse_raft_log(key)
        {
            let entry = Entry::decode(value.joined()).expect("an entry");
            found.entry(region_id).or_default().push(entry);
        }
    }
    found
}
