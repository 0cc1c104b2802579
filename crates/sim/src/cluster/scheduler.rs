//! The scheduler of a simulated cluster. The production code makes the decisions, and this module
//! provides its timers and messaging.
//!
//! * The store that leads region 1 reads the region's records and keeps a [`LeaderState`] for its
//!   term.
//! * Each store runs an [`Agent`], which reports to that leader and executes the leader's steps.
//! * The leader replicates its updates by writing to region 1. The outcome of a write may stay
//!   unknown.
//! * The region directory must cover every key at all times. At the end of the run, its record of
//!   each region must match the region's leader.
//!
//! All nodes do this work in periodic rounds, and any fault can occur between two rounds. Reports
//! arrive immediately, unless the link is cut.

use std::collections::BTreeMap;
use std::time::Duration;

use strata_proto::metapb::{Region, Store};
use strata_proto::pdpb::RegionHeartbeatRequest;
use strata_proto::stratapb::{
    ClusterDecisions, RegionReports, RegionReportsReply, StoreCondition, Version1Use,
};
use strata_raftstore::{KNOWN_LEVEL, RegionResponse, RequestBody, SYSTEM_REGION_ID, StoreEvent};
use strata_scheduler::{
    Action, Agent, LeaderState, RegionDirectory, SystemState, Update, read_response, set_level,
};

use crate::checks::violation::Violation;
use crate::clients::calls::{CallId, CallOptions};
use crate::clients::client::AttemptResult;
use crate::cluster::{Cluster, Event};
use crate::faults::store_changes::StoreChange;

/// Interval between rounds of scheduler work. Real nodes check who leads region 1 at the same
/// interval.
const INTERVAL: Duration = Duration::from_millis(50);
/// The setting `scheduler.store-down-time`, as a number of report intervals.
const DOWN_REPORTS: u32 = 3;

/// The scheduler's soft state on all nodes.
#[derive(Default)]
pub(crate) struct Scheduler {
    leading: BTreeMap<u64, Leading>,
    /// Each store's agent, with the process generation that it belongs to.
    agents: BTreeMap<u64, (u64, Agent)>,
    /// Whether API v1 keys are raw or transactional, as far as each store has learned. Stores
    /// persist this mode, so it survives restarts.
    pub(crate) v1: BTreeMap<u64, Version1Use>,
    /// Users' requests to change stores or move peers that the scheduler has neither finished nor
    /// refused.
    pub(crate) changes: Vec<StoreChange>,
}

/// The scheduler state of a store that leads region 1.
struct Leading {
    generation: u64,
    term: u64,
    /// The scheduler's state, or `None` while the records are being read.
    leader_state: Option<LeaderState>,
    /// Pending calls to region 1. Each write is paired with the update that it replicates, and the
    /// initial read with `None`.
    calls: Vec<(CallId, Option<Update>)>,
}

impl Cluster {
    /// Buffers a store's reports for the scheduler.
    pub(crate) fn keep_reports(&mut self, id: u64, reports: Vec<RegionHeartbeatRequest>) {
        if !self.options.scheduler {
            return;
        }
        self.agent_of(id).on_reports(reports);
    }

    fn agent_of(&mut self, id: u64) -> &mut Agent {
        let generation = self.store(id).generation;
        let (agent_generation, agent) = self.scheduler.agents.entry(id).or_default();
        if std::mem::replace(agent_generation, generation) != generation {
            *agent = Agent::default();
        }
        agent
    }

    /// Returns the scheduler on the store that leads region 1, and that store's monotonic time.
    pub(crate) fn leader_state(&self) -> Option<(&LeaderState, Duration)> {
        let id = self.leader_of(SYSTEM_REGION_ID)?;
        let leader_state = self.scheduler.leading.get(&id)?.leader_state.as_ref()?;
        Some((
            leader_state,
            self.store(id).clock.monotonic(self.queue.now()),
        ))
    }

    /// Calls the scheduler of a store, if it has one, and replicates the updates that the call
    /// returns.
    pub(crate) fn with_leader_state<T>(
        &mut self,
        id: u64,
        call: impl FnOnce(&mut LeaderState, Duration) -> (T, Vec<Update>),
    ) -> Option<T> {
        let local = self.store(id).clock.monotonic(self.queue.now());
        let (result, updates) = call(
            self.scheduler.leading.get_mut(&id)?.leader_state.as_mut()?,
            local,
        );
        for update in updates {
            let call = self.write_update(id, update);
            self.scheduler.leading.get_mut(&id)?.calls.push(call);
        }
        Some(result)
    }

    fn tick_leader(&mut self, id: u64) {
        let (Some(settings), Some(system)) = (
            self.options.scheduling,
            self.store(id).entry(SYSTEM_REGION_ID),
        ) else {
            return;
        };
        let bootstrap_stores = self.options.stores as usize;
        let ended = self.with_leader_state(id, |leader_state, now| {
            // The cluster level is raised only when every bootstrap store has a record.
            let level = if leader_state.stores().len() >= bootstrap_stores {
                KNOWN_LEVEL
            } else {
                0
            };
            let known = ClusterDecisions {
                in_use: level,
                ..ClusterDecisions::default()
            };
            (
                leader_state.take_ended(),
                leader_state.tick(now, &settings, (*system.region).clone(), &known),
            )
        });
        if let Some(ended) = ended {
            self.counters.operators += ended
                .iter()
                .filter(|operator| operator.outcome == strata_scheduler::OperatorOutcome::Finished)
                .count() as u64;
            self.submit_store_changes(id, &settings);
        }
    }

    /// Runs one round of scheduler work on all nodes.
    pub(crate) fn on_scheduler(&mut self) {
        let now = self.queue.now();
        let up = |cluster: &Cluster, id: &u64| {
            let store = cluster.store(*id);
            store.is_up() && store.paused_until <= now && !store.is_wiped()
        };
        for id in self.store_ids() {
            if up(self, &id) {
                self.sync_with_system_leadership(id);
                self.take_responses(id);
                self.tick_leader(id);
            }
        }
        for id in self.store_ids() {
            if up(self, &id) {
                self.send_reports(id, up);
            }
        }
        self.serve_timestamps();
        self.queue.push(INTERVAL, Event::Scheduler);
    }

    /// Returns the leader and term of region 1, as known to a store.
    fn system_leader(&self, id: u64) -> Option<(u64, u64)> {
        let Some(entry) = self.store(id).entry(SYSTEM_REGION_ID) else {
            // A store without a peer of region 1 asks the other stores.
            let leader = self.leader_of(SYSTEM_REGION_ID)?;
            return self.system_leader(leader);
        };
        let leader = entry.leader()?;
        Some((leader.store_id, entry.view.term()))
    }

    /// Starts loading a [`LeaderState`] if the store leads region 1 in a new term, and drops the
    /// state if the store no longer leads.
    fn sync_with_system_leadership(&mut self, id: u64) {
        let generation = self.store(id).generation;
        let term = self.system_leader(id).filter(|(leader, _)| *leader == id);
        let Some((_, term)) = term else {
            self.scheduler.leading.remove(&id);
            return;
        };
        let held = self.scheduler.leading.get(&id);
        if held.is_some_and(|held| (held.generation, held.term) == (generation, term)) {
            return;
        }
        let calls = vec![(self.read_records(id), None)];
        let leading = Leading {
            generation,
            term,
            leader_state: None,
            calls,
        };
        self.scheduler.leading.insert(id, leading);
    }

    fn read_records(&mut self, id: u64) -> CallId {
        let options = CallOptions::default();
        self.call(id, SYSTEM_REGION_ID, RequestBody::SystemRead, &options)
    }

    /// Handles the responses to the scheduler leader's calls to region 1.
    fn take_responses(&mut self, id: u64) {
        let Some(mut leading) = self.scheduler.leading.remove(&id) else {
            return;
        };
        let local = self.store(id).clock.monotonic(self.queue.now());
        let down_time = self.options.store.report_interval * DOWN_REPORTS;
        for (call, update) in std::mem::take(&mut leading.calls) {
            let Some(result) = self.take_result(call) else {
                leading.calls.push((call, update));
                continue;
            };
            match (update, result) {
                (None, AttemptResult::Responded(RegionResponse::System(view))) => {
                    match SystemState::load(&*view, &self.layout) {
                        Ok(state) => {
                            self.open_timestamps(id, leading.term, state.reserved_until_ms);
                            leading.leader_state =
                                Some(LeaderState::new(id, local, down_time, state));
                        }
                        Err(error) => return self.store_failed(id, error.to_string()),
                    }
                }
                (None, _) => leading.calls.push((self.read_records(id), None)),
                (Some(update), result) => {
                    let response = match result {
                        AttemptResult::Responded(RegionResponse::SystemWritten(response)) => {
                            read_response(response).ok()
                        }
                        _ => None,
                    };
                    let leader_state = leading.leader_state.as_mut();
                    let next = leader_state
                        .and_then(|leader_state| leader_state.on_response(update, response).next);
                    leading
                        .calls
                        .extend(next.map(|next| self.write_update(id, next)));
                }
            }
            self.check_holes(leading.leader_state.as_ref());
        }
        self.scheduler.leading.insert(id, leading);
    }

    fn check_holes(&mut self, leader_state: Option<&LeaderState>) {
        if let Some(key) =
            leader_state.and_then(|leader_state| leader_state.directory().first_hole())
        {
            let key = key.escape_ascii();
            let detail = format!("no region holds the key \"{key}\"");
            self.checker.report(Violation::Directory(detail));
        }
    }

    fn send_reports(&mut self, id: u64, up: impl Fn(&Cluster, &u64) -> bool) {
        if id > self.options.stores && self.store_state(id).is_none() {
            // The store has not joined yet.
            return;
        }
        // Like a real node, a store asks the other stores if its own peer of region 1 knows no
        // working leader.
        let own = self
            .system_leader(id)
            .filter(|(leader, _)| up(self, leader) && self.scheduler.leading.contains_key(leader));
        let Some((leader, term)) =
            own.or_else(|| self.system_leader(self.leader_of(SYSTEM_REGION_ID)?))
        else {
            return;
        };
        if let Some(action) = self.agent_of(id).on_leader((leader, term)) {
            return self.execute_action(id, action);
        }
        let local = self.store(id).clock.monotonic(self.queue.now());
        let condition = StoreCondition {
            incarnation: id,
            spare_bytes: 1 << 40,
            ..StoreCondition::default()
        };
        let requested_v1 = match self.version1_use(id) {
            Version1Use::Undecided => self.splits_of(id).requested_v1,
            _ => Version1Use::Undecided,
        };
        let is_urgent = requested_v1 != Version1Use::Undecided;
        let Some(message) = self.agent_of(id).next_message(local, condition, is_urgent) else {
            return;
        };
        let message = RegionReports {
            store_id: id,
            store: Some(Store {
                start_timestamp: self.store(id).generation as i64,
                ..record(id)
            }),
            followed_level: KNOWN_LEVEL,
            wished_v1: requested_v1.into(),
            ..message
        };
        let members = self.store_ids();
        let known = ClusterDecisions {
            level: KNOWN_LEVEL,
            in_use: KNOWN_LEVEL,
            ..ClusterDecisions::default()
        };
        let report = |leader_state: &mut LeaderState, now| {
            let outcome = leader_state.on_reports(now, message.clone(), members, &known);
            let reply = RegionReportsReply {
                term,
                ..outcome.reply
            };
            ((reply, outcome.decisions.v1()), outcome.updates)
        };
        let arrives = up(self, &leader) && !self.network.is_cut(id, leader);
        let reply = arrives
            .then(|| self.with_leader_state(leader, report))
            .flatten();
        let Some((reply, v1)) = reply.filter(|_| !self.network.is_cut(leader, id)) else {
            return self.agent_of(id).on_failure(message);
        };
        if v1 != Version1Use::Undecided {
            self.scheduler.v1.insert(id, v1);
        }
        let interval = self.options.store.report_interval;
        for action in self.agent_of(id).on_reply(local, interval, reply) {
            self.execute_action(id, action);
        }
    }

    fn execute_action(&mut self, id: u64, action: Action) {
        match action {
            Action::ReportAll => self.enqueue(id, StoreEvent::ReportAll),
            Action::Deliver(message) => self.inject(id, *message),
            Action::Request {
                region_id,
                epoch,
                body,
            } => {
                self.check_step(region_id, epoch, &body);
                self.call_and_forget(id, region_id, Some(epoch), body);
            }
        }
    }

    fn write_update(&mut self, leader: u64, update: Update) -> (CallId, Option<Update>) {
        let body = RequestBody::SystemWrite(update.command(KNOWN_LEVEL));
        let call = self.call(leader, SYSTEM_REGION_ID, body, &CallOptions::default());
        (call, Some(update))
    }

    /// Describes how the scheduler's region directory differs from the leaders' versions of the
    /// regions, if it does.
    pub(crate) fn directory_error(&self) -> Option<String> {
        let Some((leader_state, _)) = self.leader_state() else {
            return Some("the scheduler has no leader".to_owned());
        };
        let regions = self.regions.iter();
        let mut regions = regions.filter(|region| region.id != SYSTEM_REGION_ID);
        regions.find_map(|region| self.differs(leader_state.directory(), region.id))
    }

    fn differs(&self, directory: &RegionDirectory, region_id: u64) -> Option<String> {
        let Some(entry) = self.leader_entry(region_id) else {
            return Some(format!("region {region_id} has no leader"));
        };
        let (own, known): (&Region, _) = (&entry.region, directory.by_id(region_id));
        let found = directory.find(&own.start_key);
        (known != Some(own) || found != Some(own)).then(|| {
            format!("lookup by ID returns {known:?}, by key {found:?}, but the leader has {own:?}")
        })
    }
}

/// Returns the record that a store reports about itself.
pub(crate) fn record(id: u64) -> Store {
    let mut store = Store {
        id,
        address: format!("store-{id}:1"),
        ..Store::default()
    };
    set_level(&mut store, KNOWN_LEVEL);
    store
}
