//! Checks the safety properties of Raft (figure 3 of the paper) on every message and applied entry.
//!
//! * Log matching: if two peers have an entry with the same index and term, the entries are equal,
//!   and their preceding entries have the same term.
//! * Leader completeness: an entry that was applied in some term is in the logs of the leaders of
//!   all later terms.
//! * State machine safety: no two peers apply different entries at the same index, and no peer
//!   skips an index or applies an index twice.
//!
//! The checker sees every append that a store sends and every entry that an apply shard receives.
//! For each entry, it keeps a hash and a few numbers.
//!
//! Other modules check leaders (`online`), votes and acknowledgements (`promises`), and commit
//! indexes (`commits`).

use std::collections::BTreeMap;

use strata_proto::eraftpb::{Entry, Message, MessageType};
use strata_proto::raft_serverpb::RaftMessage;

use crate::checks::violation::Violation;

/// Checks Raft's safety properties against a record of all entries that were sent or applied.
#[derive(Debug, Default)]
pub(crate) struct RaftChecker {
    logs: BTreeMap<u64, Log>,
    /// The process generation and the last applied index, by store and region.
    applied: BTreeMap<(u64, u64), (u64, u64)>,
}

/// The entries of a region.
#[derive(Debug, Default)]
struct Log {
    /// The log index of the first slot.
    base: u64,
    slots: Vec<Slot>,
}

#[derive(Clone, Debug, Default)]
struct Slot {
    /// The entries sent at this index, one per term. Usually there is only one.
    sent: Vec<Sent>,
    applied: Option<Applied>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Sent {
    term: u64,
    /// Term of the previous entry.
    before: u64,
    hash: u32,
}

#[derive(Clone, Copy, Debug)]
struct Applied {
    term: u64,
    hash: u32,
    /// The term that the first peer to apply the entry was in when it applied the entry. The entry
    /// was committed in this term or earlier.
    peer_term: u64,
    store_id: u64,
}

impl Log {
    fn slot(&mut self, index: u64) -> &mut Slot {
        if self.slots.is_empty() {
            self.base = index;
        }
        if index < self.base {
            let more = (self.base - index) as usize;
            self.slots.splice(0..0, vec![Slot::default(); more]);
            self.base = index;
        }
        let place = (index - self.base) as usize;
        if place >= self.slots.len() {
            self.slots.resize(place + 1, Slot::default());
        }
        &mut self.slots[place]
    }

    fn applied(&self, index: u64) -> Option<Applied> {
        let place = index.checked_sub(self.base)?;
        self.slots.get(place as usize)?.applied
    }
}

fn hash(entry: &Entry) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&[entry.entry_type as u8]);
    hasher.update(&entry.data);
    hasher.finalize()
}

impl RaftChecker {
    /// Checks a message that a store sends.
    pub fn on_send(&mut self, envelope: &RaftMessage) -> Option<Violation> {
        let message = envelope.message.as_ref()?;
        match message.msg_type() {
            MessageType::MsgAppend => self.on_entries(envelope.region_id, message),
            _ => None,
        }
    }

    fn on_entries(&mut self, region_id: u64, message: &Message) -> Option<Violation> {
        let log = self.logs.entry(region_id).or_default();
        let mut before = message.log_term;
        let mut found = None;
        let lacks = |applied: Option<Applied>, index: u64, term: u64| {
            applied
                .filter(|applied| applied.term != term && applied.peer_term < message.term)
                .map(|applied| Violation::LeaderIncomplete {
                    region_id,
                    leader: message.from,
                    leader_term: message.term,
                    index,
                    term,
                    applied: applied.term,
                })
        };
        if before != 0 {
            found = found.or(lacks(log.applied(message.index), message.index, before));
        }
        for entry in &message.entries {
            let sent = Sent {
                term: entry.term,
                before,
                hash: hash(entry),
            };
            let slot = log.slot(entry.index);
            match slot.sent.iter().find(|other| other.term == entry.term) {
                None => slot.sent.push(sent),
                Some(other) if *other == sent => {}
                Some(_) => {
                    found = found.or(Some(Violation::LogsDiffer {
                        region_id,
                        index: entry.index,
                        term: entry.term,
                    }));
                }
            }
            found = found.or(lacks(slot.applied, entry.index, entry.term));
            before = entry.term;
        }
        found
    }

    /// Checks the entries that an apply shard receives. `term` is the current term of the store's
    /// peer.
    pub fn on_apply(
        &mut self,
        store: (u64, u64),
        region_id: u64,
        term: u64,
        entries: &[Entry],
    ) -> Option<Violation> {
        let (store_id, generation) = store;
        let mut found = None;
        for entry in entries {
            let last = self
                .applied
                .insert((store_id, region_id), (generation, entry.index));
            if let Some((before, last)) = last
                && before == generation
                && entry.index != last + 1
            {
                found = found.or(Some(Violation::AppliedOutOfOrder {
                    region_id,
                    store_id,
                    last,
                    next: entry.index,
                }));
            }
            let own = Applied {
                term: entry.term,
                hash: hash(entry),
                peer_term: term,
                store_id,
            };
            let slot = self.logs.entry(region_id).or_default().slot(entry.index);
            let first = *slot.applied.get_or_insert(own);
            if (first.term, first.hash) != (own.term, own.hash) {
                found = found.or(Some(Violation::AppliedDiffer {
                    region_id,
                    index: entry.index,
                    first: (first.store_id, first.term),
                    second: (store_id, own.term),
                }));
            }
        }
        found
    }

    /// Records that a store has installed a snapshot of a region, or has created or destroyed its
    /// peer. The store may then resume applying at any index.
    pub fn on_replaced(&mut self, store_id: u64, region_id: u64) {
        self.applied.remove(&(store_id, region_id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use strata_proto::metapb::Peer;

    fn envelope(message: Message) -> RaftMessage {
        RaftMessage {
            region_id: 2,
            from_peer: Some(Peer {
                id: message.from,
                store_id: message.from,
                ..Peer::default()
            }),
            message: Some(message),
            ..RaftMessage::default()
        }
    }

    fn entry(index: u64, term: u64, data: &'static str) -> Entry {
        Entry {
            index,
            term,
            data: data.into(),
            ..Entry::default()
        }
    }

    /// Builds a leader's append whose previous entry has index 5 and term 5.
    fn append(leader: u64, term: u64, commit: u64, entries: &[Entry]) -> RaftMessage {
        envelope(Message {
            msg_type: MessageType::MsgAppend.into(),
            from: leader,
            term,
            log_term: 5,
            index: 5,
            commit,
            entries: entries.to_vec(),
            ..Message::default()
        })
    }

    #[test]
    fn different_entries_with_the_same_index_and_term_are_detected() {
        let mut checker = RaftChecker::default();
        let first = [entry(6, 6, "a"), entry(7, 6, "b")];
        assert_eq!(checker.on_send(&append(1, 6, 5, &first)), None);
        assert_eq!(checker.on_send(&append(1, 6, 6, &first)), None);
        // The same index may hold a different entry with a later term.
        assert_eq!(checker.on_send(&append(2, 7, 5, &[entry(6, 7, "c")])), None);
        let other = checker.on_send(&append(2, 7, 5, &[entry(6, 6, "x")]));
        assert!(matches!(
            other,
            Some(Violation::LogsDiffer { index: 6, .. })
        ));
        let other_prefix = [entry(6, 7, "c"), entry(7, 6, "b")];
        let before = checker.on_send(&append(2, 7, 5, &other_prefix));
        assert!(matches!(
            before,
            Some(Violation::LogsDiffer { index: 7, .. })
        ));
    }

    #[test]
    fn leader_that_lacks_an_applied_entry_is_detected() {
        let mut checker = RaftChecker::default();
        assert_eq!(checker.on_apply((1, 1), 2, 7, &[entry(6, 6, "a")]), None);
        // Not a violation: the entry was applied in term 7, so only leaders of later terms must
        // have it.
        assert_eq!(checker.on_send(&append(3, 7, 5, &[entry(6, 5, "z")])), None);
        assert_eq!(checker.on_send(&append(2, 8, 5, &[entry(6, 6, "a")])), None);
        let lacking = checker.on_send(&append(3, 9, 5, &[entry(6, 9, "")]));
        assert!(matches!(
            lacking,
            Some(Violation::LeaderIncomplete {
                leader: 3,
                index: 6,
                ..
            })
        ));
    }

    #[test]
    fn diverging_or_skipped_applied_entries_are_detected() {
        let mut checker = RaftChecker::default();
        let two = [entry(6, 6, "a"), entry(7, 6, "b")];
        assert_eq!(checker.on_apply((1, 1), 2, 6, &two), None);
        assert_eq!(checker.on_apply((2, 1), 2, 6, &two[..1]), None);
        let other = checker.on_apply((2, 1), 2, 6, &[entry(7, 6, "c")]);
        assert!(matches!(
            other,
            Some(Violation::AppliedDiffer { index: 7, .. })
        ));
        let gap = checker.on_apply((1, 1), 2, 6, &[entry(9, 6, "d")]);
        assert!(matches!(
            gap,
            Some(Violation::AppliedOutOfOrder {
                last: 7,
                next: 9,
                ..
            })
        ));
        // After a restart or a snapshot, applying may resume at any index.
        assert_eq!(checker.on_apply((1, 3), 2, 6, &two), None);
        checker.on_replaced(1, 2);
        assert_eq!(checker.on_apply((1, 3), 2, 6, &[entry(12, 6, "e")]), None);
    }
}
