//! One raw node with its disk, its clock, and what it has sent and applied.
//!
//! `settle` is a minimal driver: it writes, syncs, applies and advances every Ready immediately,
//! and collects the messages in `outbox`. Membership changes are applied to the node as they
//! commit.

use std::time::Duration;

use bytes::Bytes;
use strata_proto::eraftpb::{
    ConfChangeSingle, ConfChangeType, ConfChangeV2, Entry, EntryType, HardState, Message,
    MessageType, Snapshot,
};
use strata_raft::{
    Config, Error, Index, PeerId, Progress, RawNode, ReadState, Ready, Role, Status, Storage as _,
    Term, conf_change_of,
};

use super::disk::Disk;

/// Duration of one tick.
pub const TICK: Duration = Duration::from_millis(50);
/// Minimum election timeout in all tests. Actual timeouts are 10 to 19 ticks.
pub const ELECTION_TICKS: usize = 10;
/// The minimum election timeout as a duration.
pub const ELECTION_TIMEOUT: Duration = Duration::from_millis(50 * ELECTION_TICKS as u64);
/// The time at the start of each test. It is not 0, so that an event at the start of a test can be
/// distinguished from one that never happened.
pub const START: Duration = Duration::from_secs(100);

/// Returns settings for basic Raft as in the paper: no pre-vote, no quorum check, and no
/// withholding of votes after a start.
pub fn config(id: PeerId) -> Config {
    Config {
        id,
        election_ticks: ELECTION_TICKS,
        election_ticks_max: 2 * ELECTION_TICKS,
        heartbeat_ticks: 1,
        election_timeout: ELECTION_TIMEOUT,
        check_quorum: false,
        pre_vote: false,
        quiet_after_start: false,
        seed: id,
        ..Config::default()
    }
}

/// A raw node with its driver state.
pub struct Node {
    pub id: PeerId,
    pub raw: RawNode<Disk>,
    pub disk: Disk,
    pub config: Config,
    pub now: Duration,
    /// Sent messages that the test has not taken yet.
    pub outbox: Vec<Message>,
    /// Entries applied since the start, in order.
    pub applied: Vec<Entry>,
    /// Snapshots installed since the start.
    pub installed: Vec<Snapshot>,
    pub reads: Vec<ReadState>,
}

impl Node {
    pub fn new(config: Config, disk: Disk) -> Node {
        let raw = RawNode::new(&config, disk.clone(), START).expect("the node starts");
        Node {
            id: config.id,
            raw,
            disk,
            config,
            now: START,
            outbox: Vec::new(),
            applied: Vec::new(),
            installed: Vec::new(),
            reads: Vec::new(),
        }
    }

    /// Creates a fresh node `id` in a group of `voters`.
    pub fn of(id: PeerId, voters: &[PeerId]) -> Node {
        Node::new(config(id), Disk::with_voters(voters))
    }

    /// Creates a node in `term` that has voted for `vote` (0 for none). Its entries have the given
    /// `terms`, and are committed up to `commit`.
    pub fn at(
        id: PeerId,
        voters: &[PeerId],
        term: Term,
        vote: PeerId,
        terms: &[Term],
        commit: Index,
    ) -> Node {
        Node::new(config(id), disk_at(voters, term, vote, terms, commit))
    }

    pub fn status(&self) -> Status {
        self.raw.status()
    }

    pub fn role(&self) -> Role {
        self.status().soft_state.role
    }

    pub fn term(&self) -> Term {
        self.status().hard_state.term
    }

    pub fn vote(&self) -> PeerId {
        self.status().hard_state.vote
    }

    pub fn commit(&self) -> Index {
        self.status().hard_state.commit
    }

    pub fn leader(&self) -> Option<PeerId> {
        self.status().soft_state.leader
    }

    pub fn first_index(&self) -> Index {
        self.status().first_index
    }

    pub fn last_index(&self) -> Index {
        self.status().last_index
    }

    /// Returns this leader's progress for `id`.
    pub fn progress(&self, id: PeerId) -> Progress {
        let progress = self.status().progress;
        let found = progress.into_iter().find(|(peer, _)| *peer == id);
        found
            .unwrap_or_else(|| panic!("node {} has no progress of {id}", self.id))
            .1
    }

    /// Returns the sorted voters of the applied membership.
    pub fn voters(&self) -> Vec<PeerId> {
        let mut voters = self.status().conf_state.voters;
        voters.sort_unstable();
        voters
    }

    /// Returns the sorted learners of the applied membership.
    pub fn learners(&self) -> Vec<PeerId> {
        let mut learners = self.status().conf_state.learners;
        learners.sort_unstable();
        learners
    }

    /// Returns the index and term of every saved entry.
    pub fn log(&self) -> Vec<(Index, Term)> {
        self.disk
            .content()
            .entries
            .iter()
            .map(|e| (e.index, e.term))
            .collect()
    }

    /// Returns the data of the applied commands.
    pub fn applied_data(&self) -> Vec<String> {
        let normal = self.applied.iter().filter(|e| is_command(e));
        normal
            .map(|e| String::from_utf8_lossy(&e.data).into_owned())
            .collect()
    }

    /// Advances the clock by `elapsed`, without ticking.
    pub fn pass(&mut self, elapsed: Duration) {
        self.now += elapsed;
    }

    pub fn tick(&mut self) {
        self.now += TICK;
        self.raw.tick(self.now);
        self.settle();
    }

    pub fn ticks(&mut self, count: usize) {
        for _ in 0..count {
            self.tick();
        }
    }

    /// Advances the clock until any lease has expired, then campaigns.
    pub fn campaign(&mut self) {
        self.pass(ELECTION_TIMEOUT);
        self.raw.campaign(self.now).expect("the node may campaign");
        self.settle();
    }

    /// Steps a message, and panics if the node refuses it.
    pub fn step(&mut self, message: Message) {
        let shown = format!("{message:?}");
        if let Err(error) = self.try_step(message) {
            panic!("node {} refuses {shown}: {error}", self.id);
        }
    }

    pub fn try_step(&mut self, message: Message) -> Result<(), Error> {
        let result = self.raw.step(self.now, message);
        self.settle();
        result
    }

    pub fn propose(&mut self, data: &str) -> Result<Index, Error> {
        let result = self
            .raw
            .propose(Bytes::new(), Bytes::copy_from_slice(data.as_bytes()));
        self.settle();
        result
    }

    pub fn propose_change(&mut self, change: ConfChangeV2) -> Result<Index, Error> {
        let result = self.raw.propose_conf_change(Bytes::new(), change);
        self.settle();
        result
    }

    /// Takes the messages sent since the last call.
    pub fn sent(&mut self) -> Vec<Message> {
        self.settle();
        std::mem::take(&mut self.outbox)
    }

    /// Takes the sent messages of one type, and drops the rest.
    pub fn sent_of(&mut self, kind: MessageType) -> Vec<Message> {
        let mut sent = self.sent();
        sent.retain(|m| m.msg_type() == kind);
        sent
    }

    /// Makes the node campaign and grants it just enough votes to win. The messages that it has
    /// sent so far are dropped, so no follower acknowledges the new leader's empty entry.
    pub fn lead(&mut self) {
        self.campaign();
        for voter in self.voters() {
            if self.role() != Role::Leader && voter != self.id {
                let term = self.term();
                self.step(vote_response(voter, self.id, term, false));
            }
        }
        assert_eq!(self.role(), Role::Leader, "node {} did not win", self.id);
        self.sent();
    }

    /// Makes every other voter acknowledge the leader's whole log, and drops the resulting
    /// messages.
    pub fn acknowledge_all(&mut self) {
        for voter in self.voters() {
            if voter != self.id {
                self.step(append_response(
                    voter,
                    self.id,
                    self.term(),
                    self.last_index(),
                ));
            }
        }
        self.sent();
    }

    /// Restarts the node from its synced state.
    pub fn restart(&mut self) {
        self.disk.crash();
        let mut config = self.config.clone();
        config.applied = self.applied.last().map_or(0, |e| e.index);
        let truncated = self.disk.first_index().expect("the disk is readable") - 1;
        config.applied = config.applied.max(truncated);
        self.raw = RawNode::new(&config, self.disk.clone(), self.now).expect("the node restarts");
        self.outbox.clear();
        self.reads.clear();
    }

    /// Executes all pending Readys.
    pub fn settle(&mut self) {
        while self.raw.has_ready() {
            let ready = self.raw.ready(self.now);
            self.execute(ready);
        }
    }

    fn execute(&mut self, mut ready: Ready) {
        self.outbox.append(&mut ready.messages);
        self.reads.append(&mut ready.read_states);
        self.write(&ready);
        self.outbox.append(&mut ready.persisted_messages);
        let committed = std::mem::take(&mut ready.committed_entries);
        self.apply(committed);
        let mut light = self.raw.advance(ready);
        self.outbox.append(&mut light.messages);
        if let Some(commit) = light.commit_index {
            let mut hard_state = self.disk.content().hard_state;
            hard_state.commit = commit;
            self.disk.set_hard_state(hard_state);
            self.disk.sync();
        }
        let applied = light.committed_entries.last().map(|e| e.index);
        self.apply(light.committed_entries);
        if let Some(applied) = applied {
            self.raw.advance_apply_to(applied);
        }
    }

    fn write(&mut self, ready: &Ready) {
        if let Some(snapshot) = &ready.snapshot {
            self.disk.install(snapshot);
            self.installed.push(snapshot.clone());
        }
        self.disk.append(&ready.entries);
        if let Some(hard_state) = ready.hard_state {
            self.disk.set_hard_state(hard_state);
        }
        self.disk.sync();
    }

    fn apply(&mut self, entries: Vec<Entry>) {
        for entry in entries {
            // Ignore an invalid change. Every replica refuses it in the same way.
            if let Ok(Some(change)) = conf_change_of(&entry)
                && let Ok(conf_state) = self.raw.apply_conf_change(&change)
            {
                self.disk.set_conf_state(conf_state);
                self.disk.sync();
            }
            self.applied.push(entry);
        }
    }

    /// Creates a snapshot at the applied index and compacts the log up to it.
    pub fn compact_at_applied(&mut self) {
        let applied = self.status().applied;
        self.disk.make_snapshot(applied, self.status().conf_state);
        self.disk.compact(applied);
        self.disk.sync();
    }
}

/// Returns whether `entry` is a command, and not a leader's empty entry or a membership change.
pub fn is_command(entry: &Entry) -> bool {
    entry.entry_type() == EntryType::EntryNormal && !entry.data.is_empty()
}

/// Creates the disk that [`Node::at`] starts from.
pub fn disk_at(voters: &[PeerId], term: Term, vote: PeerId, terms: &[Term], commit: Index) -> Disk {
    let disk = Disk::with_terms(voters, terms);
    disk.set_hard_state(HardState { term, vote, commit });
    disk.sync();
    disk
}

/// Returns a message of type `kind`, to be completed with struct update syntax.
pub fn message(kind: MessageType, from: PeerId, to: PeerId, term: Term) -> Message {
    Message {
        msg_type: kind.into(),
        from,
        to,
        term,
        ..Message::default()
    }
}

/// Returns an append message that carries `entries`, each given as `(index, term)`. The
/// `(index, log_term)` argument identifies the entry before them.
pub fn append(
    from: PeerId,
    to: PeerId,
    term: Term,
    (index, log_term): (Index, Term),
    entries: &[(Index, Term)],
    commit: Index,
) -> Message {
    Message {
        index,
        log_term,
        commit,
        entries: entries_of(entries),
        ..message(MessageType::MsgAppend, from, to, term)
    }
}

/// Returns empty entries with these indexes and terms.
pub fn entries_of(ids: &[(Index, Term)]) -> Vec<Entry> {
    let entries = ids.iter().map(|&(index, term)| Entry {
        index,
        term,
        ..Entry::default()
    });
    entries.collect()
}

/// Returns a response in which `from` acknowledges all entries up to `index`.
pub fn append_response(from: PeerId, to: PeerId, term: Term, index: Index) -> Message {
    Message {
        index,
        ..message(MessageType::MsgAppendResponse, from, to, term)
    }
}

/// Returns a response to a vote request.
pub fn vote_response(from: PeerId, to: PeerId, term: Term, reject: bool) -> Message {
    Message {
        reject,
        ..message(MessageType::MsgRequestVoteResponse, from, to, term)
    }
}

/// Returns a membership change for one peer.
pub fn change(kind: ConfChangeType, peer: PeerId) -> ConfChangeV2 {
    changes(&[(kind, peer)])
}

/// Returns a membership change for several peers in one entry.
pub fn changes(list: &[(ConfChangeType, PeerId)]) -> ConfChangeV2 {
    let singles = list.iter().map(|&(kind, node_id)| ConfChangeSingle {
        change_type: kind.into(),
        node_id,
    });
    ConfChangeV2 {
        changes: singles.collect(),
        ..ConfChangeV2::default()
    }
}
