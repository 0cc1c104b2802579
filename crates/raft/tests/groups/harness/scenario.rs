//! The test API of MIT 6.824, on top of a simulated group.
//!
//! A scenario starts with `begin`. It then injects faults, and proposes commands that a given
//! number of servers must apply. Finally, [`Scenario::end`] runs the shared checkers.
//!
//! Each scenario has a baseline, which is taken from published runs of the original test. The
//! baseline sets a minimum duration, and may also limit the RPCs per committed command.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::RngExt;
use strata_proto::eraftpb::MessageType;
use strata_raft::{Index, PeerId, Role, Term};

use super::group::{Group, log_range};
use super::options::{Options, SNAPSHOT_INTERVAL};
use super::service::CommandId;
use crate::final_checks::{
    check_acknowledged, check_log_limits, check_logs_match, check_replicas_equal,
};
use crate::rules::Violation;

/// The longest time that an election may take in MIT 6.824. The scenarios wait in multiples of this
/// time.
pub const RAFT_ELECTION_TIMEOUT: Duration = Duration::from_millis(1_000);
/// Maximum log size in the snapshot scenarios, as in 6.824.
const LOG_BYTES_MAX: usize = 2_000;
/// Maximum log length in the snapshot scenarios. It allows for one snapshot interval, plus a burst
/// of up to 15 commands, plus the empty entries of new leaders.
const LOG_ENTRIES_MAX: usize = 3 * SNAPSHOT_INTERVAL as usize;
/// Timeout for committing one command, and for all servers to converge. It is three times as long
/// as the timeout in MIT 6.824, because few elections succeed in the unreliable Figure 8 scenario.
/// In that scenario, most responses are up to two seconds late. In addition, pre-vote doubles the
/// number of round trips per election.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(30);
/// Polling interval of a waiting client.
const POLL: Duration = Duration::from_millis(20);

/// Limits for a scenario, taken from published runs of the original MIT 6.824 test.
#[derive(Clone, Copy, Debug)]
pub struct Baseline {
    /// Minimum duration of the scenario in seconds. If two runs of the original test were
    /// published, the longer duration is used.
    pub seconds: f64,
    /// Limit on RPCs per command, as a ratio `(calls, commands)`. The numbers come from the most
    /// efficient published run.
    pub limit: Option<(u64, u64)>,
}

impl Baseline {
    /// Creates a baseline with only a minimum duration.
    pub fn seconds(seconds: f64) -> Self {
        Self {
            seconds,
            limit: None,
        }
    }

    /// Creates a baseline that also allows at most `calls` RPCs per `commands` commands.
    pub fn limited(seconds: f64, calls: u64, commands: u64) -> Self {
        Self {
            seconds,
            limit: Some((calls, commands)),
        }
    }
}

/// A background command, which is proposed again until it commits.
#[derive(Clone, Copy, Debug, Default)]
struct Pending {
    proposed: Option<(Index, CommandId)>,
    since: Duration,
    retry_at: Duration,
}

/// A running scenario.
pub struct Scenario {
    /// The simulated group.
    pub group: Group,
    title: &'static str,
    baseline: Baseline,
    connected: BTreeSet<PeerId>,
    /// The commands that were reported to a client as committed.
    acknowledged: BTreeMap<Index, CommandId>,
    background: Vec<Pending>,
}

impl Scenario {
    /// Starts `servers` servers for the scenario called `title`. The title determines the seed.
    pub fn begin(title: &'static str, servers: u64, baseline: Baseline) -> Self {
        let options = Options::new(servers, seed_for(title));
        Self::with_options(title, options, baseline)
    }

    /// Like `begin`, but the services take snapshots.
    pub fn begin_with_snapshots(title: &'static str, servers: u64, baseline: Baseline) -> Self {
        let mut options = Options::new(servers, seed_for(title));
        options.snapshot_interval = Some(SNAPSHOT_INTERVAL);
        Self::with_options(title, options, baseline)
    }

    fn with_options(title: &'static str, options: Options, baseline: Baseline) -> Self {
        let group = Group::new(options);
        let connected = group.ids().into_iter().collect();
        Self {
            group,
            title,
            baseline,
            connected,
            acknowledged: BTreeMap::new(),
            background: Vec::new(),
        }
    }

    /// Returns the number of servers.
    pub fn servers(&self) -> usize {
        self.group.servers.len()
    }

    /// Returns the ID of the server that is `steps` positions after server `id`, wrapping around.
    pub fn after(&self, id: PeerId, steps: u64) -> PeerId {
        (id - 1 + steps) % self.servers() as u64 + 1
    }

    /// Returns a random server.
    pub fn any(&mut self) -> PeerId {
        let servers = self.servers() as u64;
        self.group.rng.random_range(1..=servers)
    }

    /// Returns a random number below `end`.
    pub fn random(&mut self, end: u64) -> u64 {
        self.group.rng.random_range(0..end)
    }

    /// Advances simulated time. Background clients keep running.
    pub fn sleep(&mut self, span: Duration) {
        let end = self.group.now + span;
        while self.group.now < end {
            let step = if self.background.is_empty() {
                span
            } else {
                POLL
            };
            self.group.run(step.min(end - self.group.now));
            self.check_violations();
            self.poll_background();
        }
    }

    /// Like `sleep`, but in milliseconds.
    pub fn sleep_ms(&mut self, ms: u64) {
        self.sleep(Duration::from_millis(ms));
    }

    fn check_violations(&self) {
        if let Some(violation) = self.group.history.violations.first() {
            panic!("{violation}");
        }
    }

    /// Waits for exactly one leader among the connected servers and returns it.
    pub fn check_one_leader(&mut self) -> PeerId {
        for _ in 0..10 {
            let wait = 450 + self.random(100);
            self.sleep_ms(wait);
            let leaders = self.connected_leaders();
            if let Some((&term, &leader)) = leaders.last_key_value() {
                assert!(term > 0, "server {leader} leads term 0");
                return leader;
            }
        }
        panic!("expected one leader among {:?}, got none", self.connected);
    }

    fn connected_leaders(&self) -> BTreeMap<Term, PeerId> {
        let mut leaders = BTreeMap::new();
        for (id, term) in self.group.leaders() {
            if self.connected.contains(&id) {
                let other = leaders.insert(term, id);
                assert_eq!(other, None, "term {term} has two leaders, {id} is one");
            }
        }
        leaders
    }

    /// Asserts that all connected servers have the same term, and returns it.
    pub fn check_terms(&self) -> Term {
        let terms: BTreeSet<Term> = self
            .connected
            .iter()
            .filter_map(|id| self.group.process(*id))
            .map(|process| process.view.term)
            .collect();
        assert_eq!(terms.len(), 1, "servers disagree on the term: {terms:?}");
        *terms.first().expect("one term")
    }

    /// Asserts that no connected server considers itself the leader.
    pub fn check_no_leader(&self) {
        let leaders = self.connected_leaders();
        assert!(leaders.is_empty(), "expected no leader, got {leaders:?}");
    }

    /// Proposes a command on one server, without letting time pass.
    pub fn start(&mut self, id: PeerId) -> Option<(Index, CommandId, Term)> {
        self.start_sized(id, 0)
    }

    /// Like `start`, but adds `padding` bytes to the command.
    pub fn start_sized(&mut self, id: PeerId, padding: usize) -> Option<(Index, CommandId, Term)> {
        let (index, command) = self.group.propose(id, padding).ok()?;
        let term = self.group.process(id)?.view.term;
        Some((index, command, term))
    }

    /// Returns how many running servers have applied a command at `index`, and that command.
    pub fn n_committed(&self, index: Index) -> (usize, Option<CommandId>) {
        let mut count = 0;
        let mut first = None;
        for server in self.group.servers.values() {
            let Some(process) = &server.process else {
                continue;
            };
            let commands = &process.service.commands;
            let Ok(at) = commands.binary_search_by_key(&index, |applied| applied.index) else {
                continue;
            };
            let command = commands[at].command;
            assert_eq!(
                *first.get_or_insert(command),
                command,
                "servers differ at index {index}"
            );
            count += 1;
        }
        (count, first)
    }

    /// Proposes a command, waits until at least `expected` servers have applied it, and returns its
    /// index. With `retry`, it proposes again if a leader loses the command.
    pub fn one(&mut self, expected: usize, retry: bool) -> Index {
        self.one_sized(expected, retry, 0)
    }

    /// Like `one`, but adds `padding` bytes to the command.
    pub fn one_sized(&mut self, expected: usize, retry: bool, padding: usize) -> Index {
        let deadline = self.group.now + AGREEMENT_TIMEOUT;
        while self.group.now < deadline {
            let Some((index, command)) = self.propose_anywhere(padding) else {
                self.sleep_ms(50);
                continue;
            };
            let attempt_deadline = self.group.now + Duration::from_secs(2);
            while self.group.now < attempt_deadline {
                let (count, found) = self.n_committed(index);
                if count >= expected && found == Some(command) {
                    self.acknowledged.insert(index, command);
                    return index;
                }
                self.sleep(POLL);
            }
            assert!(
                retry,
                "command {command} at {index} was not agreed on by {expected}"
            );
        }
        panic!("no agreement of {expected} servers within {AGREEMENT_TIMEOUT:?}");
    }

    fn propose_anywhere(&mut self, padding: usize) -> Option<(Index, CommandId)> {
        let connected: Vec<PeerId> = self.connected.iter().copied().collect();
        // Try the server with the highest term first. An old leader that has just reconnected does
        // not know yet that it was replaced. It would accept the command but never commit it.
        let mut order: Vec<(Term, PeerId)> = connected
            .into_iter()
            .filter_map(|id| Some((self.group.process(id)?.view.term, id)))
            .collect();
        order.sort_unstable();
        order
            .into_iter()
            .rev()
            .find_map(|(_, id)| self.group.propose(id, padding).ok())
    }

    /// Waits until at least `expected` servers have applied `index`, and returns the command at
    /// that index. Returns `None` if any server's term exceeds `term`, because the command may then
    /// be lost.
    pub fn wait(&mut self, index: Index, expected: usize, term: Option<Term>) -> Option<CommandId> {
        let mut pause = Duration::from_millis(10);
        for _ in 0..30 {
            if self.n_committed(index).0 >= expected {
                break;
            }
            self.sleep(pause);
            pause = (pause * 2).min(Duration::from_secs(1));
            let mut processes = self
                .group
                .servers
                .values()
                .filter_map(|server| server.process.as_ref());
            if term.is_some_and(|term| processes.any(|process| process.view.term > term)) {
                return None;
            }
        }
        let (count, command) = self.n_committed(index);
        assert!(
            count >= expected,
            "only {count} of {expected} have applied {index}"
        );
        let command = command?;
        self.acknowledged.insert(index, command);
        Some(command)
    }

    /// Records that a client was told that `command` is committed at `index`.
    pub fn acknowledge(&mut self, index: Index, command: CommandId) {
        self.acknowledged.insert(index, command);
    }

    /// Starts a background client that retries one command until it commits.
    pub fn one_in_background(&mut self) {
        self.background.push(Pending::default());
        self.poll_background();
    }

    /// Waits until all background clients are done.
    pub fn wait_for_background(&mut self) {
        let deadline = self.group.now + AGREEMENT_TIMEOUT;
        while !self.background.is_empty() {
            assert!(
                self.group.now < deadline,
                "clients wait: {:?}",
                self.background
            );
            self.sleep(POLL);
        }
    }

    fn poll_background(&mut self) {
        let now = self.group.now;
        for mut client in std::mem::take(&mut self.background) {
            if let Some((index, command)) = client.proposed {
                if self.n_committed(index).1 == Some(command) {
                    self.acknowledged.insert(index, command);
                    continue;
                }
                if now - client.since >= Duration::from_secs(2) {
                    client.proposed = None;
                }
            } else if now >= client.retry_at {
                client.proposed = self.propose_anywhere(0);
                client.since = now;
                client.retry_at = now + Duration::from_millis(50);
            }
            self.background.push(client);
        }
    }

    /// Disconnects a server from all others.
    pub fn disconnect(&mut self, id: PeerId) {
        self.connected.remove(&id);
        self.group.network.disconnected.insert(id);
    }

    /// Reconnects a server.
    pub fn connect(&mut self, id: PeerId) {
        self.connected.insert(id);
        self.group.network.disconnected.remove(&id);
    }

    /// Returns whether the server is connected.
    pub fn is_connected(&self, id: PeerId) -> bool {
        self.connected.contains(&id)
    }

    /// Crashes a server. It stays disconnected until `connect`.
    pub fn crash(&mut self, id: PeerId) {
        self.disconnect(id);
        self.group.crash(id);
    }

    /// Starts a server from its disk, crashing it first if it is up. A disconnected server stays
    /// disconnected.
    pub fn restart(&mut self, id: PeerId) {
        self.group.crash(id);
        self.group.start(id);
    }

    /// Restarts a server and reconnects it.
    pub fn restart_and_connect(&mut self, id: PeerId) {
        self.restart(id);
        self.connect(id);
    }

    /// Brings every server up and connects it.
    pub fn heal(&mut self) {
        for id in self.group.ids() {
            if !self.group.is_up(id) {
                self.group.start(id);
            }
            self.connect(id);
        }
    }

    /// Ends the scenario: runs for the rest of the baseline duration, runs the checkers, and prints
    /// statistics.
    pub fn end(mut self) {
        let least = Duration::from_secs_f64(self.baseline.seconds);
        let left = least.saturating_sub(self.group.now);
        self.sleep(left);
        self.check_agreement();
        self.check_limits();
        let (counters, commands) = (&self.group.counters, self.group.history.commands());
        println!("Test {} ...", self.title);
        println!(
            "  ... Passed -- {:5.1} {:2} {:5} {:8} {:4}",
            self.group.now.as_secs_f64(),
            self.servers(),
            counters.calls,
            counters.bytes,
            commands
        );
        println!(
            "      {} of them without pre-votes, empty entries and idle heartbeats",
            counters.busy_calls
        );
        let kinds: Vec<String> = counters
            .busy_by_kind
            .iter()
            .filter_map(|(kind, count)| {
                let kind = MessageType::try_from(*kind).ok()?;
                Some(format!("{} {count}", kind.as_str_name()))
            })
            .collect();
        println!("      {}", kinds.join(", "));
        if let Some((calls, for_commands)) = self.baseline.limit {
            assert!(
                counters.busy_calls * for_commands <= calls * commands,
                "{} calls for {commands} commands are more than {calls} for {for_commands}",
                counters.busy_calls
            );
        }
    }

    /// Waits for the servers to converge, then checks that each server has applied every
    /// acknowledged command exactly once.
    fn check_agreement(&mut self) {
        let deadline = self.group.now + AGREEMENT_TIMEOUT;
        while !self.is_settled() {
            let ranges: Vec<_> = self.group.disks.values().map(log_range).collect();
            assert!(
                self.group.now < deadline,
                "servers do not become equal: {ranges:?}"
            );
            self.sleep(POLL);
        }
        let ids = self.group.ids();
        self.pass(check_acknowledged(&self.group, &ids, &self.acknowledged));
        self.pass(check_replicas_equal(&self.group, &ids));
        self.pass(check_logs_match(&self.group));
    }

    fn pass(&self, checked: Result<(), Violation>) {
        if let Err(violation) = checked {
            panic!("{violation}");
        }
    }

    /// Returns whether all servers are up and have applied the leader's whole log.
    fn is_settled(&self) -> bool {
        let processes: Option<Vec<_>> = self
            .group
            .servers
            .values()
            .map(|server| server.process.as_ref())
            .collect();
        let Some(processes) = processes else {
            return false;
        };
        let digests: BTreeSet<u64> = processes
            .iter()
            .map(|process| process.service.digest)
            .collect();
        let leader = processes
            .iter()
            .find(|process| process.view.role == Role::Leader);
        // Equal digests are not enough, because they are also equal if nothing was ever committed.
        // The leader must also have applied its whole log.
        digests.len() == 1
            && leader.is_none_or(|process| {
                process.node.storage().current(|log| log.last_index())
                    == process.service.applied.index
            })
    }

    /// If snapshots are enabled, asserts that no log exceeds the limits on bytes and entries.
    pub fn check_limits(&self) {
        if self.group.options.snapshot_interval.is_none() {
            return;
        }
        let ids = self.group.ids();
        self.pass(check_log_limits(
            &self.group,
            &ids,
            LOG_ENTRIES_MAX,
            LOG_BYTES_MAX,
        ));
        let most = self.group.log_entries_max;
        assert!(most <= 2 * LOG_ENTRIES_MAX, "a log once had {most} entries");
    }
}

impl Drop for Scenario {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "failed at {:?}; repeat with RAFT_GROUP_SEED={}",
                self.group.now, self.group.options.seed
            );
        }
    }
}

/// Returns a scenario's seed, which is `RAFT_GROUP_SEED` if set, or else a hash of its title.
fn seed_for(title: &str) -> u64 {
    let fixed = super::service::digest(0, title.as_bytes());
    std::env::var("RAFT_GROUP_SEED")
        .ok()
        .and_then(|seed| seed.parse().ok())
        .unwrap_or(fixed)
}
