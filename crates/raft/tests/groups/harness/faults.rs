//! Deliberate bugs, which tests inject to verify that the checkers work.
//!
//! Each fault breaks a server, a disk or a message, but never the core or a checker. A run with a
//! fault must end with the corresponding violation.

use strata_proto::eraftpb::{Message, MessageType};

/// A deliberate bug in the harness.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A restart loses the vote and keeps the term.
    ForgetVote,
    /// A restart loses the last synced entries, as a disk that ignores fsync would.
    LoseSyncedEntries,
    /// Votes and append responses are sent before the write is synced.
    PromiseBeforeSync,
    /// The service applies every tenth entry twice.
    ApplyTwice,
    /// The service skips every tenth entry.
    SkipEntry,
    /// One server's service applies different data from what was committed.
    ApplyOther,
    /// An append claims that all its entries are committed.
    CommitUncommitted,
    /// Every vote request claims that the candidate's log is longer than any other log.
    ClaimLongLog,
    /// An append's entries are corrupted in transit.
    ChangeEntries,
    /// A server that considers itself the leader serves reads without confirming its leadership
    /// with a quorum.
    ReadWithoutQuorum,
    /// Snapshots are taken, but the log is never compacted.
    NeverCompact,
    /// A snapshot loses its data in transit, but keeps its index.
    EmptySnapshot,
    /// All messages are dropped permanently.
    SilentNetwork,
}

impl Fault {
    /// Modifies a message in transit according to this fault.
    pub fn rewrite(self, message: &mut Message) {
        match (self, message.msg_type()) {
            (Fault::CommitUncommitted, MessageType::MsgAppend) => {
                message.commit = message.index + message.entries.len() as u64;
            }
            (Fault::ClaimLongLog, MessageType::MsgRequestVote | MessageType::MsgRequestPreVote) => {
                message.index = u64::MAX / 2;
                message.log_term = message.term;
            }
            (Fault::ChangeEntries, MessageType::MsgAppend) if message.to.is_multiple_of(2) => {
                for entry in message
                    .entries
                    .iter_mut()
                    .filter(|entry| entry.data.len() >= 8)
                {
                    let mut data = entry.data.to_vec();
                    data[0] ^= 1;
                    entry.data = data.into();
                }
            }
            (Fault::EmptySnapshot, MessageType::MsgSnapshot) => {
                if let Some(snapshot) = message.snapshot.as_mut() {
                    snapshot.data = bytes::Bytes::new();
                }
            }
            _ => {}
        }
    }
}
