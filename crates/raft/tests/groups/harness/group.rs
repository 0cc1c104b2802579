//! The simulation of one group: virtual time, events, crashes and restarts.
//!
//! Each step delivers the earliest event to its server, and then executes the server's Readys
//! (`pump`). A proposal does not produce a Ready immediately, so all proposals between two events
//! share one Ready, as they would on a busy store.
//!
//! The `pump` module executes Readys, syncs writes and applies entries. The `checkers` module
//! verifies the invariants.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use strata_proto::eraftpb::{ConfChangeV2, ConfState, Message, MessageType};
use strata_raft::{Error, Index, PeerId, RawNode, Role, SnapshotStatus, Storage, Term};

use super::disk::Disk;
use super::faults::Fault;
use super::network::{Counters, Network, SendContext, is_request, render};
use super::options::{Options, TICK};
use super::server::{Clock, Process, Server};
use super::service::{CommandId, command};
use crate::checkers::History;

/// Something that happens to a server at some time.
#[derive(Debug)]
pub enum Event {
    /// The server's clock ticks.
    Tick,
    /// A message arrives.
    Deliver(Box<Message>),
    /// All writes up to this sequence number become durable.
    Synced(u64),
    /// The service applies its pending entries.
    Apply,
    /// A request to the given peer failed. The boolean is true if the request carried a snapshot.
    Failed(PeerId, bool),
    /// The snapshot that was sent to the given peer has arrived.
    SnapshotDelivered(PeerId),
}

/// A scheduled event and the server that it is addressed to.
#[derive(Debug)]
struct Scheduled {
    server: PeerId,
    /// The server's incarnation when the event was scheduled. `None` for an event that is delivered
    /// even if the server has restarted since then, such as a message.
    incarnation: Option<u64>,
    event: Event,
}

/// A simulated group.
pub struct Group {
    /// Settings of the simulation.
    pub options: Options,
    /// Simulated time since the start.
    pub now: Duration,
    /// All servers by id, up or down.
    pub servers: BTreeMap<PeerId, Server>,
    /// Handles to the servers' disks, for the checkers.
    pub disks: BTreeMap<PeerId, Disk>,
    /// Faults of the network.
    pub network: Network,
    /// Counts of the messages sent.
    pub counters: Counters,
    /// The events so far, and any violations.
    pub history: History,
    /// Source of all randomness.
    pub rng: ChaCha8Rng,
    /// Number of messages that the core refused. A refusal does not stop the run.
    pub refused: u64,
    /// Highest number of entries that any log held.
    pub log_entries_max: usize,
    events: BTreeMap<(Duration, u64), Scheduled>,
    event_number: u64,
    touched: BTreeSet<PeerId>,
    next_command: CommandId,
    next_read: u64,
    /// Whether events are printed.
    pub traced: bool,
}

impl Group {
    /// Creates a group and starts all its servers, with empty logs.
    pub fn new(options: Options) -> Self {
        let mut group = Self {
            now: Duration::ZERO,
            servers: BTreeMap::new(),
            disks: BTreeMap::new(),
            network: Network {
                latency_us: (1_000, 1_000),
                ..Network::default()
            },
            counters: Counters::default(),
            history: History::new(),
            rng: ChaCha8Rng::seed_from_u64(options.seed),
            refused: 0,
            log_entries_max: 0,
            events: BTreeMap::new(),
            event_number: 0,
            touched: BTreeSet::new(),
            next_command: 0,
            next_read: 0,
            traced: std::env::var_os("RAFT_LAB_TRACE").is_some(),
            options,
        };
        let voters = group.options.voters.clone();
        let conf_state = ConfState {
            voters: voters.clone(),
            ..ConfState::default()
        };
        for id in voters {
            group.add_server(id, conf_state.clone());
        }
        group
    }

    /// Adds a server with the membership `conf_state`, and starts it. A server that joins later
    /// starts with an empty membership.
    pub fn add_server(&mut self, id: PeerId, conf_state: ConfState) {
        let disk = Disk::new(conf_state, self.options.snapshot_every);
        // Prefer the slowest and fastest clock rates, because they are the most likely to break a
        // lease.
        let drift = self.options.drift_ppm;
        let rate_ppm = match self.rng.random_range(0..3) {
            0 => 1_000_000 - drift,
            1 => 1_000_000 + drift,
            _ => 1_000_000 - drift + self.rng.random_range(0..=2 * drift),
        };
        let clock = Clock {
            offset: Duration::from_millis(self.rng.random_range(0..1_000_000)),
            rate_ppm,
        };
        self.disks.insert(id, disk.clone());
        let server = Server {
            id,
            disk,
            clock,
            incarnation: 0,
            paused_until: Duration::ZERO,
            process: None,
        };
        self.servers.insert(id, server);
        self.start(id);
    }

    /// Returns the IDs of all servers.
    pub fn ids(&self) -> Vec<PeerId> {
        self.servers.keys().copied().collect()
    }

    /// Returns a server's in-memory state, if it is up.
    pub fn process(&self, id: PeerId) -> Option<&Process> {
        self.servers[&id].process.as_ref()
    }

    /// Returns a server's in-memory state mutably, if it is up.
    pub fn process_mut(&mut self, id: PeerId) -> Option<&mut Process> {
        self.servers
            .get_mut(&id)
            .and_then(|server| server.process.as_mut())
    }

    /// Returns whether the server is up.
    pub fn is_up(&self, id: PeerId) -> bool {
        self.process(id).is_some()
    }

    /// Returns the ID and term of each running server that considers itself the leader.
    pub fn leaders(&self) -> Vec<(PeerId, Term)> {
        let processes = self
            .servers
            .values()
            .filter_map(|server| Some((server.id, server.process.as_ref()?)));
        processes
            .filter(|(_, process)| process.view.role == Role::Leader)
            .map(|(id, process)| (id, process.view.term))
            .collect()
    }

    /// Pauses a server for `span`. Its clock keeps running.
    pub fn pause(&mut self, id: PeerId, span: Duration) {
        let until = self.now + span;
        let server = self.servers.get_mut(&id).expect("the server exists");
        server.paused_until = server.paused_until.max(until);
    }

    /// Proposes a new command on a server. Nothing is sent before the next event.
    pub fn propose(&mut self, id: PeerId, padding: usize) -> Result<(Index, CommandId), Error> {
        self.next_command += 1;
        let number = self.next_command;
        let process = self.process_mut(id).ok_or(Error::ProposalDropped)?;
        let index = process
            .node
            .propose(Bytes::new(), command(number, padding))?;
        self.touch(id);
        Ok((index, number))
    }

    /// Proposes a membership change on a server.
    pub fn propose_conf_change(
        &mut self,
        id: PeerId,
        change: ConfChangeV2,
    ) -> Result<Index, Error> {
        let process = self.process_mut(id).ok_or(Error::ProposalDropped)?;
        let index = process.node.propose_conf_change(Bytes::new(), change)?;
        self.touch(id);
        Ok(index)
    }

    /// Requests a read index from a server. The checkers later compare the result with the group's
    /// commit index at the time of this request.
    pub fn read(&mut self, id: PeerId) {
        self.next_read += 1;
        let number = self.next_read;
        let floor = self.history.committed_index();
        let trusting = self.options.fault == Some(Fault::ReadWithoutQuorum);
        let Some(process) = self.process_mut(id) else {
            return;
        };
        if trusting && process.view.role == Role::Leader {
            let index = process.view.commit;
            return self.history.on_read(id, floor, index);
        }
        if process
            .node
            .read_index(Bytes::copy_from_slice(&number.to_be_bytes()))
            .is_ok()
        {
            process.reads.insert(number, floor);
        }
        self.touch(id);
    }

    /// Asks a leader to transfer its leadership.
    pub fn transfer(&mut self, id: PeerId, to: PeerId) {
        if let Some(process) = self.process_mut(id) {
            process.node.transfer_leader(to);
            self.touch(id);
        }
    }

    /// Runs for `span` of simulated time. Stops at the first violation, because later events are
    /// meaningless.
    pub fn run(&mut self, span: Duration) {
        let end = self.now + span;
        while self.history.violations.is_empty() && self.step(end) {}
        self.now = end;
    }

    /// Processes the next event. Returns false if none is due by `end`.
    pub fn step(&mut self, end: Duration) -> bool {
        self.pump_touched();
        let Some(entry) = self.events.first_entry() else {
            return false;
        };
        if entry.key().0 > end {
            return false;
        }
        let ((at, _), scheduled) = entry.remove_entry();
        self.now = at;
        self.history.now = at;
        self.dispatch(scheduled);
        self.pump_touched();
        self.check_leases();
        true
    }

    fn dispatch(&mut self, scheduled: Scheduled) {
        let id = scheduled.server;
        let server = &self.servers[&id];
        let stale = scheduled
            .incarnation
            .is_some_and(|process| process != server.incarnation);
        if server.process.is_none() || stale {
            if let Event::Deliver(message) = &scheduled.event {
                self.on_undelivered(message);
            }
            return;
        }
        if server.paused_until > self.now {
            return self.postpone(scheduled);
        }
        let clock = server.clock;
        let local = clock.read(self.now);
        match scheduled.event {
            Event::Tick => {
                self.schedule(clock.simulated(TICK), id, true, Event::Tick);
                self.with_node(id, |node| _ = node.tick(local));
            }
            Event::Deliver(message) => self.deliver(*message, local),
            Event::Synced(sequence) => self.on_synced(id, sequence),
            Event::Apply => self.on_apply(id),
            Event::Failed(to, snapshot) => self.with_node(id, |node| {
                node.report_unreachable(to);
                if snapshot {
                    node.report_snapshot(to, SnapshotStatus::Failure);
                }
            }),
            Event::SnapshotDelivered(to) => {
                self.with_node(id, |node| node.report_snapshot(to, SnapshotStatus::Finish));
            }
        }
    }

    /// Defers an event until its paused server resumes. All ticks that the server misses are
    /// replaced by a single tick.
    fn postpone(&mut self, scheduled: Scheduled) {
        let wake = self.servers[&scheduled.server].paused_until;
        self.event_number += 1;
        self.events.insert((wake, self.event_number), scheduled);
    }

    fn deliver(&mut self, message: Message, local: Duration) {
        if !self.network.is_open(message.from, message.to) {
            return self.on_undelivered(&message);
        }
        let id = message.to;
        if message.msg_type() == MessageType::MsgSnapshot {
            self.schedule(
                Duration::ZERO,
                message.from,
                false,
                Event::SnapshotDelivered(id),
            );
        }
        self.trace(|| render(&message));
        let process = self
            .process_mut(id)
            .expect("only a live server gets events");
        if process.node.step(local, message).is_err() {
            self.refused += 1;
        }
        self.observe(id, false);
        self.touch(id);
    }

    fn on_undelivered(&mut self, message: &Message) {
        let after = Duration::from_millis(self.rng.random_range(0..100));
        self.report_failure(message, after);
    }

    fn report_failure(&mut self, message: &Message, after: Duration) {
        let snapshot = message.msg_type() == MessageType::MsgSnapshot;
        // A failed snapshot is always reported to its sender. Other failures are reported only if
        // `reports_failures` is set.
        if !self.options.reports_failures && !snapshot {
            return;
        }
        let (caller, called) = match is_request(message.msg_type()) {
            true => (message.from, message.to),
            false => (message.to, message.from),
        };
        self.schedule(after, caller, false, Event::Failed(called, snapshot));
    }

    /// Passes a message to the network.
    pub fn send(&mut self, mut message: Message) {
        let from = message.from;
        self.history.on_send(&message, &self.disks[&from]);
        if let Some(fault) = self.options.fault {
            fault.rewrite(&mut message);
            if fault == Fault::SilentNetwork {
                return;
            }
        }
        let context = self.send_context(&message);
        self.counters.on_send(&message, context);
        if !self.servers.contains_key(&message.to) {
            return;
        }
        let fate = self.network.fate(&message, &mut self.rng);
        if let Some(after) = fate.failure {
            self.report_failure(&message, after);
        }
        for flight in fate.arrivals {
            self.schedule(
                flight,
                message.to,
                false,
                Event::Deliver(Box::new(message.clone())),
            );
        }
    }

    fn send_context(&self, message: &Message) -> SendContext {
        self.disks[&message.from].current(|log| SendContext {
            commit_is_no_op: message.commit == log.last_index()
                && log
                    .entry(message.commit)
                    .is_some_and(|entry| entry.data.is_empty()),
        })
    }

    /// Runs `call` on the replica of a running server, then reports the server's state to the
    /// checkers.
    pub fn with_node(&mut self, id: PeerId, call: impl FnOnce(&mut RawNode<Disk>)) {
        if let Some(process) = self.process_mut(id) {
            call(&mut process.node);
            self.observe(id, false);
            self.touch(id);
        }
    }

    /// Reports a server's current state to the checkers. `written` says whether the server's Ready
    /// has been written. A follower's new commit index is reported only after that write. Before
    /// the write, the index may cover entries that are not on the follower's disk yet.
    pub fn observe(&mut self, id: PeerId, written: bool) {
        let server = self.servers.get_mut(&id).expect("the server exists");
        let Some(process) = server.process.as_mut() else {
            return;
        };
        let (old, mut new) = (process.view, process.read_view());
        if !written && new.role != Role::Leader {
            new.commit = old.commit;
        }
        process.view = new;
        if old != new {
            if self.traced {
                eprintln!("{:9.3} {id}: {new:?}", self.now.as_secs_f64());
            }
            self.history
                .on_view(id, old, new, &self.disks, &process.service.conf_state);
        }
    }

    /// Prints an event if `RAFT_LAB_TRACE=1` is set, for debugging.
    pub fn trace(&self, what: impl FnOnce() -> String) {
        if self.traced {
            eprintln!("{:9.3} {}", self.now.as_secs_f64(), what());
        }
    }

    /// Marks a server so that its Readys are processed before time advances.
    pub fn touch(&mut self, id: PeerId) {
        self.touched.insert(id);
    }

    /// Removes a crashed server from the servers whose Readys are waiting to be processed.
    pub fn untouch(&mut self, id: PeerId) {
        self.touched.remove(&id);
    }

    fn pump_touched(&mut self) {
        while let Some(id) = self.touched.pop_first() {
            self.pump(id);
        }
    }

    /// Schedules an event. If `own` is set, the event belongs to the server's current incarnation,
    /// and is discarded if the server crashes.
    pub fn schedule(&mut self, after: Duration, server: PeerId, own: bool, event: Event) {
        let incarnation = own.then(|| self.servers[&server].incarnation);
        self.event_number += 1;
        let key = (self.now + after, self.event_number);
        self.events.insert(
            key,
            Scheduled {
                server,
                incarnation,
                event,
            },
        );
    }

    fn check_leases(&mut self) {
        let mut holders = Vec::new();
        for server in self.servers.values() {
            let Some(process) = &server.process else {
                continue;
            };
            if process.view.role != Role::Leader {
                continue;
            }
            let local = server.clock.read(self.now);
            if process
                .node
                .lease_until()
                .is_some_and(|until| local < until)
            {
                holders.push((server.id, process.service.applied.index));
            }
        }
        self.history.on_leases(&holders);
    }
}

/// Returns the first and last index of a disk's log, for failure messages.
pub fn log_range(disk: &Disk) -> (Index, Index) {
    (
        disk.first_index().unwrap_or(0),
        disk.last_index().unwrap_or(0),
    )
}
