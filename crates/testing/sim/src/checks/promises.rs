//! Checks that peers keep their promises across crashes: term, vote and acknowledged entries.
//!
//! A Raft message can promise that its sender has persisted some state (Raft paper, figure 2): the
//! current term, a vote, or acknowledged entries. The message may be sent only after that state is
//! synced, so that no crash can break the promise.
//!
//! * On send, the message's promises are recorded for its sender. This also detects a peer that
//!   votes twice in one term, even if the store crashed or was wiped between the votes.
//! * After a crash, the disk must hold the promised term, vote and log.
//! * After a restart, the peer must have recovered that state. Peers that are loaded from disk are
//!   checked at startup. Peers that are created later and peers on a wiped store are checked when
//!   they send their first message.
//!
//! A peer must keep acknowledged entries only while it stays in the same term, because a later
//! leader may replace them.

use std::collections::{BTreeMap, BTreeSet};

use strata_proto::eraftpb::{HardState, MessageType};
use strata_proto::raft_serverpb::{PeerState, RaftMessage};
use strata_storage::{Engines, MemEngine, read_raft_state, read_region_state};

use crate::checks::violation::Violation;

/// The state that a peer must keep across crashes, because it has sent messages that depend on that
/// state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Promise {
    /// The process generation (one run of the store's process) in which the peer was last seen.
    generation: u64,
    term: u64,
    /// The candidate that the peer voted for in `term`, or 0 if unknown.
    vote: u64,
    /// The last index that the peer acknowledged to the leader of `term`.
    acknowledged: u64,
}

/// The state that a peer has recovered after a restart. The checker compares this state with the
/// peer's earlier promises.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecoveredState {
    /// Term and vote.
    pub hard_state: HardState,
    /// Last index of the peer's log.
    pub last_index: u64,
}

/// The promises of all peers in a cluster.
#[derive(Debug, Default)]
pub struct Promises {
    /// The promises, by store, region and peer.
    by_peer: BTreeMap<(u64, u64, u64), Promise>,
    /// The candidate that each peer voted for, by region, voting peer and term.
    votes: BTreeMap<(u64, u64, u64), u64>,
    /// The stores that have lost their data directory, and with it their peers' terms, votes and
    /// logs.
    wiped: BTreeSet<u64>,
}

impl Promise {
    /// Records the process generation in which the peer is seen. Returns whether the generation has
    /// changed, which means that the store has restarted.
    fn enter_generation(&mut self, generation: u64) -> bool {
        assert!(
            generation >= self.generation,
            "a peer was seen in process generation {}, and then in generation {generation}",
            self.generation
        );
        std::mem::replace(&mut self.generation, generation) != generation
    }
}

impl Promises {
    /// Records the promises of a message that a store sends. For the sender's first message after a
    /// restart, also checks its earlier promises against the state that `recovered` returns.
    ///
    /// # Errors
    /// `VotedTwice`, `PromiseBroken`.
    pub fn on_send(
        &mut self,
        (store_id, generation): (u64, u64),
        envelope: &RaftMessage,
        recovered: impl FnOnce() -> Option<RecoveredState>,
    ) -> Result<(), Violation> {
        let Some(message) = &envelope.message else {
            return Ok(());
        };
        let (vote, acknowledged) = match message.msg_type() {
            MessageType::MsgRequestVote => (message.from, 0),
            MessageType::MsgRequestVoteResponse if !message.reject => (message.to, 0),
            MessageType::MsgAppendResponse if !message.reject => (0, message.index),
            MessageType::MsgHeartbeatResponse
            | MessageType::MsgHeartbeat
            | MessageType::MsgAppend => (0, 0),
            // The other message types imply nothing about persisted state. Either they can be sent
            // without a sync, or they carry a term that is not the sender's current term.
            _ => return Ok(()),
        };
        if vote != 0 {
            self.check_vote(envelope.region_id, message.from, message.term, vote)?;
        }
        let key = (store_id, envelope.region_id, message.from);
        let promise = self.by_peer.entry(key).or_insert(Promise {
            generation,
            ..Promise::default()
        });
        if promise.enter_generation(generation)
            && let Some(recovered) = recovered()
        {
            check(key, promise, &recovered)?;
        }
        if message.term > promise.term {
            *promise = Promise {
                generation,
                term: message.term,
                vote,
                acknowledged,
            };
        } else if message.term == promise.term {
            promise.vote = promise.vote.max(vote);
            promise.acknowledged = promise.acknowledged.max(acknowledged);
        }
        Ok(())
    }

    fn check_vote(
        &mut self,
        region_id: u64,
        peer: u64,
        term: u64,
        second: u64,
    ) -> Result<(), Violation> {
        let given = self.votes.entry((region_id, peer, term));
        let first = *given.or_insert(second);
        if first == second {
            return Ok(());
        }
        Err(Violation::VotedTwice {
            region_id,
            peer,
            term,
            first,
            second,
        })
    }

    /// Records that a store has lost its data directory.
    pub fn on_wipe(&mut self, store_id: u64) {
        self.wiped.insert(store_id);
    }

    /// Records that a wiped store's original data directory was restored. The store's peers must
    /// again have the terms, votes and entries that they promised before the wipe.
    pub fn on_return(&mut self, store_id: u64) {
        self.wiped.remove(&store_id);
    }

    /// Checks the promises of all peers of a store against the state of its engines after a crash.
    ///
    /// # Errors
    /// If a record cannot be read.
    pub fn on_crash(
        &self,
        store_id: u64,
        engines: &Engines<MemEngine>,
    ) -> Result<Vec<Violation>, strata_storage::Error> {
        let mut found = Vec::new();
        if self.wiped.contains(&store_id) {
            return Ok(found);
        }
        let of_store = (store_id, 0, 0)..=(store_id, u64::MAX, u64::MAX);
        for (key, promise) in self.by_peer.range(of_store) {
            let (_, region_id, peer_id) = *key;
            let Some(state) = read_region_state(&engines.kv, region_id)? else {
                continue;
            };
            // Skip peers that were destroyed or replaced: once the tombstone is written, the log
            // may be deleted (rule `tombstone-before-log`).
            let peers = state.region.iter().flat_map(|region| &region.peers);
            let present = state.state() != PeerState::Tombstone
                && peers.into_iter().any(|peer| peer.id == peer_id);
            if !present {
                continue;
            }
            let state = read_raft_state(&engines.raft, region_id)?.unwrap_or_default();
            let recovered = RecoveredState {
                hard_state: state.hard_state.unwrap_or_default(),
                last_index: state.last_index,
            };
            found.extend(check(*key, promise, &recovered).err());
        }
        Ok(found)
    }

    /// Checks a peer that a store has loaded at startup.
    ///
    /// # Errors
    /// `PromiseBroken`.
    pub fn on_start(
        &mut self,
        (store_id, generation): (u64, u64),
        (region_id, peer_id): (u64, u64),
        recovered: &RecoveredState,
    ) -> Result<(), Violation> {
        let key = (store_id, region_id, peer_id);
        let Some(promise) = self.by_peer.get_mut(&key) else {
            return Ok(());
        };
        promise.enter_generation(generation);
        check(key, promise, recovered)
    }
}

fn check(
    key: (u64, u64, u64),
    promise: &Promise,
    recovered: &RecoveredState,
) -> Result<(), Violation> {
    let HardState { term, vote, .. } = recovered.hard_state;
    let detail = if term < promise.term {
        format!("was in term {}, but is now in term {term}", promise.term)
    } else if term > promise.term {
        return Ok(());
    } else if promise.vote != 0 && vote != promise.vote {
        let given = promise.vote;
        format!("voted for {given} in term {term}, but recovered a vote for {vote}")
    } else if recovered.last_index < promise.acknowledged {
        let (acknowledged, last) = (promise.acknowledged, recovered.last_index);
        format!(
            "acknowledged entries up to {acknowledged} in term {term}, but its log ends at {last}"
        )
    } else {
        return Ok(());
    };
    Err(broken(key, detail))
}

fn broken((store_id, region_id, peer_id): (u64, u64, u64), detail: String) -> Violation {
    Violation::PromiseBroken {
        region_id,
        store_id,
        peer_id,
        detail,
    }
}

#[cfg(test)]
mod tests {
    use strata_proto::eraftpb::Message;

    use super::*;

    fn message_of(kind: MessageType, term: u64, to: u64, index: u64) -> RaftMessage {
        let mut message = Message {
            term,
            from: 7,
            to,
            index,
            ..Message::default()
        };
        message.set_msg_type(kind);
        RaftMessage {
            region_id: 2,
            message: Some(message),
            ..RaftMessage::default()
        }
    }

    fn recovered(term: u64, vote: u64, last_index: u64) -> RecoveredState {
        RecoveredState {
            hard_state: HardState {
                term,
                vote,
                ..HardState::default()
            },
            last_index,
        }
    }

    #[test]
    fn restarted_peer_must_recover_its_term_vote_and_acknowledged_log() {
        let mut promises = Promises::default();
        let vote = message_of(MessageType::MsgRequestVoteResponse, 6, 8, 0);
        promises.on_send((1, 1), &vote, || None).unwrap();
        let acknowledged = message_of(MessageType::MsgAppendResponse, 6, 8, 30);
        promises.on_send((1, 1), &acknowledged, || None).unwrap();
        for good in [
            recovered(6, 8, 30),
            recovered(6, 8, 31),
            recovered(7, 0, 12),
        ] {
            promises.on_start((1, 2), (2, 7), &good).unwrap();
        }
        for bad in [
            recovered(5, 8, 30),
            recovered(6, 0, 30),
            recovered(6, 9, 30),
            recovered(6, 8, 29),
        ] {
            let found = promises.on_start((1, 3), (2, 7), &bad);
            assert!(found.is_err(), "{bad:?} keeps the promise");
        }
        assert!(
            promises
                .on_start((2, 1), (2, 7), &recovered(0, 0, 0))
                .is_ok()
        );
    }

    #[test]
    fn second_vote_in_a_term_is_detected() {
        let mut promises = Promises::default();
        let vote = |to, term| message_of(MessageType::MsgRequestVoteResponse, term, to, 0);
        promises.on_send((1, 1), &vote(8, 6), || None).unwrap();
        promises.on_send((1, 1), &vote(8, 6), || None).unwrap();
        promises.on_send((1, 1), &vote(9, 7), || None).unwrap();
        let twice = promises.on_send((1, 1), &vote(8, 7), || None);
        assert!(matches!(twice, Err(Violation::VotedTwice { peer: 7, .. })));
        // Votes of different terms may be sent in any order.
        promises.on_send((1, 1), &vote(8, 5), || None).unwrap();
        // A candidate votes for itself.
        let own = message_of(MessageType::MsgRequestVote, 8, 9, 0);
        promises.on_send((1, 1), &own, || None).unwrap();
        assert!(promises.on_send((1, 1), &vote(9, 8), || None).is_err());
        // A wiped store keeps its peer IDs, so its earlier votes still count.
        promises.on_wipe(1);
        assert!(promises.on_send((1, 2), &vote(8, 7), || None).is_err());
    }

    #[test]
    fn recreated_peer_is_checked_on_its_first_message() {
        let mut promises = Promises::default();
        let vote = message_of(MessageType::MsgRequestVoteResponse, 6, 8, 0);
        promises.on_send((1, 1), &vote, || None).unwrap();
        let heartbeat = message_of(MessageType::MsgHeartbeatResponse, 6, 8, 0);
        let lost_vote = || Some(recovered(6, 0, 0));
        assert!(promises.on_send((1, 3), &heartbeat, lost_vote).is_err());
        promises.on_send((1, 3), &heartbeat, lost_vote).unwrap();
    }
}
