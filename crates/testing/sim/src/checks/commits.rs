//! Checks each commit against the disks of the voters, when the leader first announces it.
//!
//! * A leader's commit index never decreases within its term.
//! * A committed entry is on the disks of a majority of the voters, or of both majorities in a
//!   joint membership (Raft paper, 5.3).
//! * A leader's commit index advances only to entries of its own term (5.4.2).
//! * Given the persisted logs, a voter that lacks the committed entry cannot win an election (5.4).
//!   For an entry of an earlier term, being on a majority does not guarantee this (figure 8).
//!
//! An incorrect commit rarely causes a data loss that a client notices, so this check detects the
//! commit itself.
//!
//! A commit is not checked if the membership has changed since the leader last announced a commit
//! index, because the entry may have been committed by a quorum of the earlier membership.

use std::collections::BTreeMap;

use prost::Message as _;
use strata_proto::eraftpb::{Entry, Message, MessageType};
use strata_proto::metapb::{Peer, PeerRole, Region};
use strata_proto::raft_serverpb::{PeerState, RaftMessage};
use strata_raft::EntryId;
use strata_storage::{
    Cf, MemDurable, ReadView, keys, read_apply_state, read_raft_state, read_region_state,
};

use crate::checks::violation::Violation;

/// The last commit index that a leader has announced.
#[derive(Clone, Copy, Debug)]
struct LeaderCommit {
    conf_ver: u64,
    commit: u64,
}

/// Tracks the commit indexes that leaders announce in their append messages.
#[derive(Debug, Default)]
pub struct Commits {
    /// The last announced commit index, by region and term.
    by_term: BTreeMap<(u64, u64), LeaderCommit>,
    /// The term and commit index of the last append, by region and receiving peer. Each peer has
    /// its own record, because a leader may send appends to different peers out of order.
    sent: BTreeMap<(u64, u64), (u64, u64)>,
}

/// The disk of a voter's store.
#[derive(Clone, Copy, Debug)]
pub enum VoterDisk<'a> {
    /// The synced state of both engines.
    Present {
        /// The Raft engine.
        raft: MemDurable<'a>,
        /// The data engine.
        kv: MemDurable<'a>,
    },
    /// The store has lost its data directory.
    Lost {
        /// Last index of the lost log.
        last_index: u64,
    },
}

/// The persisted log of a voter.
#[derive(Clone, Copy, Debug)]
struct Voter {
    store_id: u64,
    role: PeerRole,
    /// The last entry of the log.
    last: EntryId,
    /// Whether the log contains the committed entry.
    entry: Held,
}

/// What a voter's log holds at a given index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Held {
    /// The log has no entry at the index.
    No,
    /// The log has an entry with this term.
    Entry(u64),
    /// The entry was applied, and has been compacted or is covered by a snapshot.
    Applied,
    /// The voter has lost its log and will not vote again. Its store has either lost the data
    /// directory, or removed the peer in a membership change that the leader has not applied yet.
    Lost,
    /// The voter never had the entry, and never will. It has lost its data directory and will not
    /// vote again, and its log had not reached the index.
    Never,
}

impl Commits {
    /// Checks that an append's commit index is at least that of the previous append to the same
    /// peer in the same term.
    ///
    /// # Errors
    /// `CommitWentBack`.
    pub fn check_order(&mut self, envelope: &RaftMessage) -> Result<(), Violation> {
        let appended = |message: &&Message| message.msg_type() == MessageType::MsgAppend;
        let Some(message) = envelope.message.as_ref().filter(appended) else {
            return Ok(());
        };
        let region_id = envelope.region_id;
        let last = self.sent.entry((region_id, message.to)).or_default();
        let (term, commit) = *last;
        if message.term < term {
            return Ok(());
        }
        *last = (message.term, message.commit);
        if message.term == term && message.commit < commit {
            return Err(Violation::CommitWentBack {
                region_id,
                term,
                from: commit,
                to: message.commit,
            });
        }
        Ok(())
    }

    /// Returns the commit index in a leader's append message, if that index has advanced and can be
    /// checked. `region` is the leader's copy of the region's metadata.
    ///
    /// The first append of a term is not checked, because it carries the commit index that the
    /// leader already had when it was elected. Heartbeats are ignored, because their commit index
    /// is capped to the follower's log.
    pub fn on_send(&mut self, envelope: &RaftMessage, region: &Region) -> Option<u64> {
        let message = envelope.message.as_ref()?;
        if message.msg_type() != MessageType::MsgAppend {
            return None;
        }
        let conf_ver = region.region_epoch.unwrap_or_default().conf_ver;
        // Skip a message whose membership is newer than `region`. This happens when a leader
        // removes itself: it never publishes the new membership, but its last messages carry the
        // new epoch.
        if envelope
            .region_epoch
            .is_some_and(|sent| sent.conf_ver > conf_ver)
        {
            return None;
        }
        let key = (envelope.region_id, message.term);
        let now = LeaderCommit {
            conf_ver,
            commit: message.commit,
        };
        let known = self.by_term.entry(key).or_insert(now);
        if message.commit <= known.commit {
            return None;
        }
        let same = known.conf_ver == conf_ver;
        *known = now;
        same.then_some(message.commit)
    }
}

/// Checks the commit of `index` by the leader of `term`. `disk` returns the disk of a store, or
/// `None` if the store does not exist.
///
/// # Errors
/// `CommitNotHeld`, `CommitOfEarlierTerm`, `CommitNotSafe`.
pub fn check_commit<'a>(
    region: &Region,
    (term, index): (u64, u64),
    disk: impl Fn(u64) -> Option<VoterDisk<'a>>,
) -> Result<(), Violation> {
    let region_id = region.id;
    let voters: Vec<Voter> = region
        .peers
        .iter()
        .filter(|peer| peer.role() != PeerRole::Learner)
        .map(|peer| Voter::read(peer, region, index, disk(peer.store_id)))
        .collect();
    let terms = voters.iter().filter_map(|voter| match voter.entry {
        Held::Entry(term) => Some(term),
        Held::No | Held::Applied | Held::Lost | Held::Never => None,
    });
    // Take the highest term that any voter has at this index: it is the committed entry's term. A
    // voter may still hold an entry of an earlier term, but never one of a later term.
    let entry_term = terms.max();
    let holds = |voter: &Voter| match voter.entry {
        Held::No | Held::Never => false,
        Held::Entry(term) => Some(term) == entry_term,
        Held::Applied | Held::Lost => true,
    };
    if !has_majority(&voters, holds) {
        return Err(Violation::CommitNotHeld {
            region_id,
            term,
            index,
            disks: show(&voters),
        });
    }
    if let Some(entry_term) = entry_term.filter(|of| *of < term) {
        return Err(Violation::CommitOfEarlierTerm {
            region_id,
            term,
            index,
            entry_term,
        });
    }
    let silent = |voter: &Voter| matches!(voter.entry, Held::Lost | Held::Never);
    let lacking = |voter: &&Voter| !holds(voter) && !silent(voter);
    for candidate in voters.iter().filter(lacking) {
        let votes = |voter: &Voter| !silent(voter) && voter.last <= candidate.last;
        if has_majority(&voters, votes) {
            return Err(Violation::CommitNotSafe {
                region_id,
                term,
                index,
                store_id: candidate.store_id,
                disks: show(&voters),
            });
        }
    }
    Ok(())
}

impl Voter {
    fn read(peer: &Peer, region: &Region, index: u64, disk: Option<VoterDisk<'_>>) -> Self {
        let (store_id, role) = (peer.store_id, peer.role());
        let voter = |last, entry| Voter {
            store_id,
            role,
            last,
            entry,
        };
        let (raft, kv) = match disk {
            Some(VoterDisk::Present { raft, kv }) => (raft, kv),
            Some(VoterDisk::Lost { last_index }) if last_index < index => {
                return voter(EntryId::default(), Held::Never);
            }
            Some(VoterDisk::Lost { .. }) | None => return voter(EntryId::default(), Held::Lost),
        };
        if was_removed(&kv, region) {
            return voter(EntryId::default(), Held::Lost);
        }
        let region_id = region.id;
        let log = read_raft_state(&raft, region_id).ok().flatten();
        let applied = read_apply_state(&kv, region_id).ok().flatten();
        let truncated = applied.map_or(EntryId::default(), |state| EntryId {
            term: state.truncated_term,
            index: state.truncated_index,
        });
        let end = log.map_or(0, |state| state.last_index);
        let last = term_at(&raft, region_id, end).map(|term| EntryId { term, index: end });
        // If the stored log ends before the truncated index, treat the truncated index as the end
        // of the log. This can happen during a snapshot install, which writes the data engine
        // before the Raft engine.
        let last = last.unwrap_or_default().max(truncated);
        let entry = match term_at(&raft, region_id, index) {
            _ if truncated.index >= index => Held::Applied,
            Some(term) if index <= end => Held::Entry(term),
            _ => Held::No,
        };
        voter(last, entry)
    }
}

/// Returns whether the store has destroyed its peer of `region` at a later `conf_ver` than the one
/// in `region`.
pub(crate) fn was_removed(kv: &MemDurable<'_>, region: &Region) -> bool {
    let conf_ver = |region: &Region| region.region_epoch.unwrap_or_default().conf_ver;
    let state = read_region_state(kv, region.id).ok().flatten();
    state.is_some_and(|state| {
        let gone = state.region.as_ref().map_or(0, conf_ver);
        state.state() == PeerState::Tombstone && gone > conf_ver(region)
    })
}

/// Returns the term of the entry at an index.
fn term_at(raft: &MemDurable<'_>, region_id: u64, index: u64) -> Option<u64> {
    let stored = raft.get(Cf::RaftLog, &keys::raft_log(region_id, index));
    let entry = Entry::decode(stored.ok().flatten()?).ok()?;
    Some(entry.term)
}

/// Formats the logs of the voters on one line.
fn show(voters: &[Voter]) -> String {
    let one = |voter: &Voter| {
        let (store, last) = (voter.store_id, voter.last);
        format!(
            "{store}: {:?}, end ({}, {})",
            voter.entry, last.term, last.index
        )
    };
    voters.iter().map(one).collect::<Vec<_>>().join("; ")
}

/// Returns whether the voters that satisfy `chosen` form a majority. In a joint membership, they
/// must be a majority of both the old and the new voters.
fn has_majority(voters: &[Voter], chosen: impl Fn(&Voter) -> bool) -> bool {
    let majority = |votes: &dyn Fn(PeerRole) -> bool| {
        let of = voters.iter().filter(|voter| votes(voter.role));
        let (all, yes) = of.fold((0, 0), |(all, yes), voter| {
            (all + 1, yes + usize::from(chosen(voter)))
        });
        yes > all / 2
    };
    let incoming = |role| matches!(role, PeerRole::Voter | PeerRole::IncomingVoter);
    let outgoing = |role| matches!(role, PeerRole::Voter | PeerRole::DemotingVoter);
    let joint = voters.iter().any(|voter| voter.role != PeerRole::Voter);
    majority(&incoming) && (!joint || majority(&outgoing))
}

#[cfg(test)]
mod tests {
    use strata_proto::metapb::RegionEpoch;

    use super::*;

    fn voter(last: (u64, u64), entry: Held) -> Voter {
        Voter {
            store_id: 1,
            role: PeerRole::Voter,
            last: EntryId {
                term: last.0,
                index: last.1,
            },
            entry,
        }
    }

    #[test]
    fn decreasing_commit_index_is_detected() {
        let mut commits = Commits::default();
        let append = |term, commit| RaftMessage {
            region_id: 2,
            message: Some(Message {
                msg_type: MessageType::MsgAppend.into(),
                term,
                commit,
                ..Message::default()
            }),
            ..RaftMessage::default()
        };
        assert_eq!(commits.check_order(&append(6, 8)), Ok(()));
        // A new leader may have a lower commit index, and messages of an old leader are ignored.
        assert_eq!(commits.check_order(&append(7, 6)), Ok(()));
        assert_eq!(commits.check_order(&append(6, 5)), Ok(()));
        let back = commits.check_order(&append(7, 5));
        assert!(matches!(
            back,
            Err(Violation::CommitWentBack { from: 6, to: 5, .. })
        ));
    }

    /// A leader that removes itself commits with the remaining voters, while its store still shows
    /// the old membership.
    #[test]
    fn commit_is_not_checked_against_a_membership_that_the_leader_has_left() {
        let epoch = |conf_ver| {
            Some(RegionEpoch {
                conf_ver,
                version: 1,
            })
        };
        let shown = Region {
            region_epoch: epoch(4),
            ..Region::default()
        };
        let append = |conf_ver, commit| RaftMessage {
            region_epoch: epoch(conf_ver),
            message: Some(Message {
                msg_type: MessageType::MsgAppend.into(),
                commit,
                ..Message::default()
            }),
            ..RaftMessage::default()
        };
        let mut commits = Commits::default();
        assert_eq!(commits.on_send(&append(4, 7), &shown), None);
        assert_eq!(commits.on_send(&append(4, 8), &shown), Some(8));
        assert_eq!(commits.on_send(&append(5, 9), &shown), None);
    }

    #[test]
    fn majorities_are_counted_on_both_sides_of_a_joint_membership() {
        let yes = |voter: &Voter| voter.entry == Held::Applied;
        let (has, lacks) = (voter((5, 9), Held::Applied), voter((5, 8), Held::No));
        assert!(has_majority(&[has, has, lacks], yes));
        assert!(!has_majority(&[has, lacks], yes));
        let role = |role, voter| Voter { role, ..voter };
        let joint = [
            role(PeerRole::Voter, has),
            role(PeerRole::DemotingVoter, lacks),
            role(PeerRole::IncomingVoter, has),
        ];
        assert!(!has_majority(&joint, yes));
    }
}
