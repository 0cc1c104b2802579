//! The state of one replica, and its role transitions.
//!
//! `step` receives messages. Each of the other modules implements both sides of one part of the
//! protocol: `election`, `replication`, `snapshot`, `heartbeat`, `read`, `transfer` and
//! `membership`. `raw_node` is the driver's interface and builds the Readys.
//!
//! There are two outgoing queues. Messages that depend on durable state (vote requests, votes and
//! append responses) wait until that state is synced. All others are sent immediately.
//!
//! Invariants
//! * Only a leader has progress, pending reads, heartbeat rounds and a transferee.
//! * A leader's own match index is its persisted index, not its last index in memory.

mod election;
mod heartbeat;
mod membership;
mod read;
mod replication;
mod snapshot;
mod step;
mod transfer;

use std::time::Duration;

use bytes::Bytes;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use strata_planted_faults::planted;
use strata_proto::eraftpb::{Entry, HardState, Message, MessageType};

use crate::conf_change::Membership;
use crate::config::Config;
use crate::error::Error;
use crate::log::RaftLog;
use crate::read_queue::ReadQueue;
use crate::rounds::Rounds;
use crate::status::Counts;
use crate::storage::Storage;
use crate::tracker::{Ballot, Tracker};
use crate::types::{Index, NO_PEER, PeerId, ReadState, Role, SoftState, Term, entry_bytes};

/// Context that marks a vote request as part of a leader transfer. The leader released its lease
/// when it sent `MsgTimeoutNow`, so voters need not withhold their votes.
pub const CAMPAIGN_TRANSFER: &[u8] = b"CampaignTransfer";

/// State of one replica.
pub(crate) struct Replica<S> {
    pub id: PeerId,
    pub config: Config,
    pub log: RaftLog<S>,
    pub tracker: Tracker,

    term: Term,
    vote: PeerId,
    role: Role,
    leader: Option<PeerId>,

    /// The latest time that the driver supplied. It never decreases.
    now: Duration,
    /// When this replica last heard from a leader, in this term or an earlier one.
    last_contact: Option<Duration>,
    /// End of the quiet period after startup, during which this replica neither votes nor
    /// campaigns.
    quiet_until: Duration,
    /// Ticks since the last message from a leader, the last vote or the last campaign. On a leader,
    /// ticks since the last quorum check.
    election_elapsed: usize,
    heartbeat_elapsed: usize,
    election_timeout: usize,
    /// Number of ticks that it took to sync this replica's vote. It extends the election timeout,
    /// because the other voters' disks may be just as slow.
    vote_sync_ticks: usize,
    /// The seed for the random election timeouts, and the current position in the random stream.
    /// The generator itself is not stored, because it is rarely needed and would add 320 bytes to
    /// every replica.
    seed: u64,
    random_position: u64,

    /// Index of the first entry of this leader's term.
    term_start: Index,
    /// Index that the leader must apply before it accepts another membership change or a similar
    /// command, such as a split.
    pending_conf_index: Index,
    /// Total size of this leader's uncommitted proposals. A proposal counts from when the leader
    /// accepts it until a Ready returns it as committed.
    uncommitted_bytes: u64,
    rounds: Rounds,
    /// Start of the lease: the send time of the latest heartbeat round that a quorum has
    /// acknowledged.
    lease_from: Option<Duration>,
    reads: ReadQueue,
    transferee: Option<PeerId>,
    /// Ticks since the transferee was chosen.
    transfer_elapsed: usize,
    /// Whether this leader has told a transferee to campaign in this term. If so, it has no lease
    /// for the rest of the term.
    timeout_now_sent: bool,
    /// Number of vote requests that were ignored because a leader may hold a lease.
    votes_withheld: u64,

    pub messages: Vec<Message>,
    pub messages_after_sync: Vec<Message>,
    pub read_states: Vec<ReadState>,
}

impl<S: Storage> Replica<S> {
    pub fn new(config: &Config, storage: S, now: Duration) -> Result<Self, Error> {
        config.check()?;
        let state = storage.initial_state()?;
        let membership = Membership::from_conf_state(&state.conf_state)?;
        let truncated = storage.first_index()?.saturating_sub(1);
        let last = storage.last_index()?;
        let applied = config.applied.max(truncated);
        // Raise the commit index to the applied index. The saved commit index may be lower, because
        // a change of the commit index alone does not cause a sync. Raising it is safe, because
        // applied and compacted entries are always committed.
        let committed = state.hard_state.commit.max(applied);
        if committed > last {
            return Err(Error::CorruptState(format!(
                "truncated {truncated}, applied {applied}, committed {committed}, last {last}"
            )));
        }
        let log = RaftLog::new(storage, committed, applied, config.sync_changes)?;
        let (term, last_term) = (state.hard_state.term, log.last().term);
        if term < last_term {
            return Err(Error::CorruptState(format!(
                "term {term}, term of the last entry {last_term}"
            )));
        }
        // The planted fault skips the period after startup in which a replica must not vote. The
        // replica may then break a lease that it helped to renew just before the restart.
        let quiet = if config.quiet_after_start && !planted!(LeaseForgottenAfterRestart) {
            config.election_timeout
        } else {
            Duration::ZERO
        };
        // Mix the ID into the seed, so that replicas with the same seed get different timeouts.
        let seed = config.seed ^ config.id.wrapping_mul(0x9E37_79B9_7F4A_7C15);
        let mut replica = Self {
            id: config.id,
            config: config.clone(),
            log,
            tracker: Tracker::new(membership, config.max_inflight_messages),
            term,
            // The planted fault forgets the vote, which allows two votes in a term (section 5.2).
            vote: match planted!(VoteTwiceAfterRestart) {
                true => NO_PEER,
                false => state.hard_state.vote,
            },
            role: Role::Follower,
            leader: None,
            now,
            last_contact: None,
            quiet_until: now.saturating_add(quiet),
            election_elapsed: 0,
            heartbeat_elapsed: 0,
            election_timeout: 0,
            vote_sync_ticks: 0,
            seed,
            random_position: 0,
            term_start: 0,
            pending_conf_index: 0,
            uncommitted_bytes: 0,
            rounds: Rounds::default(),
            lease_from: None,
            reads: ReadQueue::default(),
            transferee: None,
            transfer_elapsed: 0,
            timeout_now_sent: false,
            votes_withheld: 0,
            messages: Vec::new(),
            messages_after_sync: Vec::new(),
            read_states: Vec::new(),
        };
        replica.restart_election_timer();
        Ok(replica)
    }

    pub fn is_leader(&self) -> bool {
        self.role == Role::Leader
    }

    pub fn transferee(&self) -> Option<PeerId> {
        self.transferee
    }

    pub fn has_pending_change(&self) -> bool {
        self.pending_conf_index > self.log.applied()
    }

    pub fn counts(&self) -> Counts {
        Counts {
            votes_withheld: self.votes_withheld,
            conflicts: self.log.conflicts(),
        }
    }

    pub fn soft_state(&self) -> SoftState {
        SoftState {
            leader: self.leader,
            role: self.role,
        }
    }

    pub fn hard_state(&self) -> HardState {
        HardState {
            term: self.term,
            vote: self.vote,
            commit: self.log.committed(),
        }
    }

    /// Advances the time to `now`. An earlier time is ignored.
    pub fn set_now(&mut self, now: Duration) {
        self.now = self.now.max(now);
    }

    /// Advances the election and heartbeat timers by one tick.
    pub fn tick(&mut self) {
        match self.role {
            Role::Leader => self.tick_leader(),
            Role::Follower | Role::PreCandidate | Role::Candidate => self.tick_election(),
        }
    }

    /// Returns how many of the next ticks would do nothing but advance the timers.
    pub fn idle_ticks(&self) -> usize {
        let before = |due: usize, elapsed: usize| due.saturating_sub(elapsed.saturating_add(1));
        match self.role {
            Role::Leader if self.transferee.is_some() => 0,
            Role::Leader => before(self.config.heartbeat_ticks, self.heartbeat_elapsed)
                .min(before(self.config.election_ticks, self.election_elapsed)),
            Role::Follower | Role::PreCandidate | Role::Candidate if self.awaits_vote_sync() => 0,
            Role::Follower | Role::PreCandidate | Role::Candidate => {
                before(self.campaign_timeout(), self.election_elapsed)
            }
        }
    }

    /// Advances the timers by `ticks` idle ticks.
    pub fn skip_ticks(&mut self, ticks: usize) {
        self.election_elapsed += ticks;
        if self.is_leader() {
            self.heartbeat_elapsed += ticks;
            self.transfer_elapsed = self.transfer_elapsed.saturating_add(ticks);
        }
    }

    /// Starts the election timer again, with a new random timeout.
    fn restart_election_timer(&mut self) {
        self.election_elapsed = 0;
        self.vote_sync_ticks = 0;
        let range = self.config.election_ticks..self.config.election_ticks_max;
        let mut random = ChaCha8Rng::seed_from_u64(self.seed);
        random.set_word_pos(self.random_position.into());
        self.election_timeout = random.random_range(range);
        self.random_position = random.get_word_pos() as u64;
    }

    /// Clears the state of the current role. If `term` is new, also adopts it and clears the vote.
    fn reset(&mut self, term: Term) {
        if term != self.term {
            assert!(term > self.term, "term {} -> {term}", self.term);
            self.term = term;
            self.vote = NO_PEER;
            self.timeout_now_sent = false;
        }
        self.leader = None;
        self.heartbeat_elapsed = 0;
        self.restart_election_timer();
        self.tracker.take_votes(Ballot::PreVote);
        self.tracker.take_votes(Ballot::Vote);
        self.tracker.stop_progress();
        self.transferee = None;
        self.rounds = Rounds::default();
        self.lease_from = None;
        self.reads.clear();
        self.pending_conf_index = 0;
        self.uncommitted_bytes = 0;
    }

    fn become_follower(&mut self, term: Term, leader: Option<PeerId>) {
        self.reset(term);
        self.role = Role::Follower;
        self.leader = leader;
    }

    /// Becomes leader and appends an empty entry of its term, so that entries of earlier terms can
    /// be committed (section 5.4.2).
    fn become_leader(&mut self) {
        assert_eq!(
            self.role,
            Role::Candidate,
            "only a candidate can become leader"
        );
        assert_eq!(
            self.vote, self.id,
            "term {}: a leader votes for itself",
            self.term
        );
        assert!(
            self.tracker.is_voter(self.id) && !self.log.awaits_snapshot(),
            "term {}: peer {} leads, of voters {:?}, applied {}",
            self.term,
            self.id,
            self.tracker.membership().voters,
            self.log.applied()
        );
        let votes = self.tracker.take_votes(Ballot::Vote);
        self.reset(self.term);
        self.role = Role::Leader;
        self.leader = Some(self.id);
        let last = self.log.last_index();
        self.tracker.start_progress(last + 1);
        // The votes count for the first quorum check. A distant follower with a slow disk may
        // respond to neither the first append nor the first heartbeat before that check.
        for (id, granted) in votes {
            if let Some(progress) = self.tracker.progress_mut(id) {
                progress.recent_active = granted;
            }
        }
        let persisted = self.log.persisted();
        if let Some(own) = self.tracker.progress_mut(self.id) {
            own.become_replicate();
            own.maybe_update(persisted);
        }
        // Any unapplied entry may be a membership change. Instead of scanning for one, refuse new
        // changes until all existing entries are applied.
        self.pending_conf_index = last;
        self.term_start = last + 1;
        self.append_own(Entry::default());
    }

    /// Appends `entry` to the leader's log, with the current term and the next index.
    fn append_own(&mut self, entry: Entry) -> Index {
        let entry = self.assign_term_and_index(entry);
        let index = entry.index;
        self.log.push(entry);
        index
    }

    /// Sets the entry's term to the current term, and its index to the next index.
    fn assign_term_and_index(&self, entry: Entry) -> Entry {
        assert_eq!(
            self.role,
            Role::Leader,
            "term {}: only a leader creates entries",
            self.term
        );
        Entry {
            term: self.term,
            index: self.log.last_index() + 1,
            ..entry
        }
    }

    /// Appends a proposal if it fits within the limit on uncommitted bytes. The limit does not
    /// apply if the entry is empty, or if no other proposal is uncommitted.
    fn append_proposal(&mut self, entry: Entry) -> Result<Index, Error> {
        let entry = self.assign_term_and_index(entry);
        let total = self.uncommitted_bytes.saturating_add(entry_bytes(&entry));
        let allowed = entry.data.is_empty()
            || self.uncommitted_bytes == 0
            || total <= self.config.max_uncommitted_bytes;
        if !allowed {
            return Err(Error::ProposalDropped);
        }
        self.uncommitted_bytes = total;
        let index = entry.index;
        self.log.push(entry);
        Ok(index)
    }

    /// Subtracts the size of the committed `entries` from `uncommitted_bytes`, saturating at 0.
    /// Saturation is needed because `entries` may include entries that the leader generated itself,
    /// which were never added to the count.
    pub fn release_uncommitted(&mut self, entries: &[Entry]) {
        if self.uncommitted_bytes == 0 {
            return;
        }
        for entry in entries.iter().filter(|e| e.index > self.term_start) {
            let bytes = entry_bytes(entry);
            self.uncommitted_bytes = self.uncommitted_bytes.saturating_sub(bytes);
        }
    }

    /// Appends a command to the leader's log.
    pub fn propose(&mut self, entry: Entry) -> Result<Index, Error> {
        self.check_proposal()?;
        self.append_proposal(entry)
    }

    fn check_proposal(&self) -> Result<(), Error> {
        if !self.is_leader() {
            return Err(Error::NotLeader {
                leader: self.leader,
            });
        }
        if self.transferee.is_some() {
            return Err(Error::ProposalDropped);
        }
        Ok(())
    }

    /// Creates a message to `to` in the current term.
    fn message(&self, to: PeerId, msg_type: MessageType) -> Message {
        Message {
            msg_type: msg_type as i32,
            to,
            from: self.id,
            term: self.term,
            // List every field, because `..Default::default()` would build a whole message first.
            log_term: 0,
            index: 0,
            entries: Vec::new(),
            commit: 0,
            snapshot: None,
            reject: false,
            reject_hint: 0,
            context: Bytes::new(),
            request_snapshot: 0,
            deprecated_priority: 0,
            priority: 0,
        }
    }

    /// Queues a message that can be sent immediately, because it does not depend on a sync.
    fn send(&mut self, message: Message) {
        self.messages.push(message);
    }

    /// Queues a message that is sent only after all current state is synced.
    fn send_after_sync(&mut self, message: Message) {
        // The planted fault acknowledges entries before they are synced (figure 2).
        if planted!(AcknowledgeBeforeSync) && message.msg_type() == MessageType::MsgAppendResponse {
            return self.send(message);
        }
        self.messages_after_sync.push(message);
    }

    /// Handles a new persisted index. A leader updates its own match index and tries to commit.
    pub fn on_persisted(&mut self) {
        if !self.is_leader() {
            return;
        }
        let persisted = self.log.persisted();
        if let Some(own) = self.tracker.progress_mut(self.id) {
            own.maybe_update(persisted);
            assert!(
                own.matched == persisted || planted!(OwnLogCountedBeforeSync),
                "the leader's own match index is {}, persisted {persisted}",
                own.matched
            );
        }
        self.maybe_commit();
    }

    /// Records that the driver has applied all entries up to `index`.
    pub fn applied_to(&mut self, index: Index) {
        self.log.applied_to(index);
        self.maybe_leave_joint();
    }

    /// Returns the end of this leader's lease on the driver's clock, or `None` if it has no lease.
    /// Local reads are linearizable until the lease ends.
    pub fn lease_until(&self) -> Option<Duration> {
        let valid = self.is_leader()
            && self.config.check_quorum
            && self.config.leases
            // A transfer ends the lease. The planted fault keeps the lease.
            && (!self.timeout_now_sent || planted!(LeaseReadAfterTransfer))
            && self.log.applied() >= self.term_start;
        let from = self.lease_from.filter(|_| valid)?;
        Some(from.saturating_add(self.config.lease()))
    }

    /// Completes a local read by queueing its read state.
    fn complete_local_read(&mut self, index: Index, request_context: Bytes) {
        self.read_states.push(ReadState {
            index,
            request_context,
        });
    }
}
