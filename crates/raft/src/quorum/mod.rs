//! Majority and joint quorums.
//!
//! Quorums decide elections (from votes), the commit index (from match indexes), the latest
//! confirmed heartbeat round, and whether a leader is still in contact with its group. The caller
//! supplies a function that returns each member's vote or number.
//!
//! A joint quorum needs a majority of both memberships (Raft paper, section 6).

mod joint;
mod majority;

pub use joint::Joint;
pub use majority::Majority;

/// State of a vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoteResult {
    /// The outcome depends on votes that have not arrived yet.
    Pending,
    /// So many voters have voted no that the vote can no longer be won.
    Lost,
    /// A quorum has voted yes.
    Won,
}
