//! Basic types of the protocol: index, term, peer, entry id, role.
//!
//! Indexes, terms and peer IDs are plain integer aliases, as in messages. Index 0 and term 0
//! precede a group's first entry. Peer ID 0 appears only in messages and hard states, where it
//! means "no leader" or "no vote".

use bytes::Bytes;
use prost::Message as _;
use strata_proto::eraftpb::Entry;

/// Position of an entry in the log, starting at 1. Index 0 precedes the first entry.
pub type Index = u64;

/// Number of an election. At most one leader exists in a term.
pub type Term = u64;

/// ID of a replica within its group. It is never 0, and is never reused after removal.
pub type PeerId = u64;

/// The peer ID that means "no peer" in messages and hard states.
pub const NO_PEER: PeerId = 0;

/// Term and index of one entry. By the Log Matching property (Raft paper, section 5.3), two logs
/// that contain the same ID are identical up to that entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntryId {
    /// Term in which a leader created the entry. This field comes first so that IDs sort by term
    /// and then by index, which is how section 5.4.1 compares logs.
    pub term: Term,
    /// Position in the log.
    pub index: Index,
}

impl EntryId {
    /// Returns the ID of `entry`.
    #[inline]
    pub fn of(entry: &Entry) -> Self {
        Self {
            term: entry.term,
            index: entry.index,
        }
    }
}

/// Role of a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// Accepts entries from a leader, and votes in elections.
    #[default]
    Follower,
    /// Checks whether it could win an election, without raising its term (Raft thesis, 9.6).
    PreCandidate,
    /// Requests votes in its term.
    Candidate,
    /// Replicates its log to the others.
    Leader,
}

/// The part of the state that is not saved: leader and role.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SoftState {
    /// The leader of the current term, if this replica knows it.
    pub leader: Option<PeerId>,
    /// Role of this replica.
    pub role: Role,
}

/// The result of `read_index`. Once the state machine has applied `index`, a local read is
/// linearizable as of the time of the request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadState {
    /// Index that has to be applied before the read.
    pub index: Index,
    /// The context given to `read_index`.
    pub request_context: Bytes,
}

/// The outcome of a snapshot transfer, as reported by the driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotStatus {
    /// The follower has received the whole snapshot.
    Finish,
    /// The snapshot was not delivered. The leader probes the follower again, and sends another
    /// snapshot if needed.
    Failure,
}

/// Upper bound on an entry's encoded size, excluding data and context: six fields, each with a
/// one-byte tag and a varint of up to ten bytes.
const ENTRY_OVERHEAD_MAX: usize = 66;

/// Returns an entry's encoded length, which is the size that all limits in this crate use.
#[inline]
pub fn entry_bytes(entry: &Entry) -> u64 {
    entry.encoded_len() as u64
}

/// Truncates `entries` to the longest prefix that fits in `max_bytes`. The first entry is kept
/// regardless of its size, so that a reader always makes progress.
pub fn limit_entries(entries: &mut Vec<Entry>, max_bytes: u64) {
    let keep = count_within(entries, max_bytes);
    entries.truncate(keep);
}

/// Returns how many of `entries` fit in `max_bytes`, but at least one unless the slice is empty.
#[inline]
pub fn count_within(entries: &[Entry], max_bytes: u64) -> usize {
    if entries_bytes_bound(entries) <= max_bytes {
        return entries.len();
    }
    let mut bytes = 0u64;
    for (at, entry) in entries.iter().enumerate() {
        bytes = bytes.saturating_add(entry_bytes(entry));
        if at > 0 && bytes > max_bytes {
            return at;
        }
    }
    entries.len()
}

/// Returns an upper bound on the total size of `entries`. The bound is much cheaper to compute than
/// the exact size.
#[inline]
fn entries_bytes_bound(entries: &[Entry]) -> u64 {
    let own = |entry: &Entry| ENTRY_OVERHEAD_MAX + entry.data.len() + entry.context.len();
    entries.iter().map(|entry| own(entry) as u64).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: Index, bytes: usize) -> Entry {
        Entry {
            term: 1,
            index,
            data: Bytes::from(vec![0; bytes]),
            ..Entry::default()
        }
    }

    #[test]
    fn size_limit_always_keeps_the_first_entry() {
        let mut entries = vec![entry(1, 1000), entry(2, 1)];
        limit_entries(&mut entries, 0);
        assert_eq!(entries.len(), 1);
        limit_entries(&mut entries, u64::MAX);
        assert_eq!(entries.len(), 1);
        let mut none = Vec::new();
        limit_entries(&mut none, 0);
        assert!(none.is_empty());
    }

    #[test]
    fn size_limit_counts_encoded_bytes() {
        let all = vec![entry(1, 10), entry(2, 10), entry(3, 10)];
        let one = entry_bytes(&all[0]);
        assert_eq!(count_within(&all, 2 * one), 2);
        assert_eq!(count_within(&all, 2 * one - 1), 1);
        assert_eq!(count_within(&all, 3 * one), 3);
    }

    #[test]
    fn entry_size_bound_holds_even_when_all_fields_are_at_their_maximum() {
        let largest = Entry {
            entry_type: -1,
            term: u64::MAX,
            index: u64::MAX,
            data: Bytes::from(vec![0; 1 << 20]),
            sync_log: true,
            context: Bytes::from(vec![0; 1 << 20]),
        };
        for entry in [largest, Entry::default(), entry(1, 10)] {
            let entries = [entry.clone(), entry];
            let bytes: u64 = entries.iter().map(entry_bytes).sum();
            let bound = entries_bytes_bound(&entries);
            assert!(bytes <= bound, "{bytes} bytes, bound {bound}");
        }
    }

    #[test]
    fn entry_ids_sort_by_term_first() {
        let old = EntryId { term: 1, index: 9 };
        let new = EntryId { term: 2, index: 3 };
        assert!(new > old);
    }
}
