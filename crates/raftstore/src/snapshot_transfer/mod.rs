//! Sends a snapshot's files to another store over a dedicated stream.
//!
//! ```text
//! leader's store                        follower's store
//! SnapshotSender   -- offer ---------->  SnapshotReceiver checks need and capacity
//!                  <------- progress --  synced length of each file (rule `same-snapshot`)
//!                  -- chunk ---------->  verified and appended; synced periodically
//!                  <---------- taken --  bytes received; the sender's window advances
//!                  -- end ------------>  files are synced, verified and renamed
//!                  <----------- done --  the Raft message goes to the shard
//! ```
//!
//! * The offer is the Raft message, whose data is the snapshot's metadata. If the receiver already
//!   has the whole snapshot, the stream finishes immediately.
//! * At most [`WINDOW_CHUNKS`] chunks are in flight, which limits memory use on both sides.
//! * The receiver may refuse any frame. Before the stream ends, the receiver syncs the bytes that
//!   it has received. The kind of refusal indicates whether a retry can succeed.
//! * If the receiver has already applied the snapshot's entries, it responds with `done` instead of
//!   a refusal, so that the leader stops offering the snapshot.
//! * After a stream breaks or is refused, [`SendRetry`] allows a new stream, which resumes the
//!   transfer. Retries stop once there has been no progress for too long.
//!
//! Both sides are state machines: they take a frame and the time, and return a frame. They block
//! only on the disk. Their host (the server or the simulator) must keep a stream's frames in order.
//! A lost or duplicated frame ends the stream with a refusal that names the problem.
//!
//! Invariants:
//! * The Raft message is returned only once the snapshot is complete and synced.
//! * All input from the other side is validated, and none of it can cause a panic.
//!
//! See also: `strata_storage::snapshot` (files) and the server (sockets and threads).

mod rate;
mod receiver;
mod refusal;
mod retry;
mod sender;
mod slots;
#[cfg(test)]
mod tests;

use std::time::Duration;

use strata_storage::snapshot::CHUNK_BYTES;

pub use rate::RateLimit;
pub use receiver::{Received, SnapshotReceiver};
pub use refusal::refusal;
pub use retry::SendRetry;
pub use sender::{NextFrame, SendError, SnapshotSender};
pub use slots::{ReceiveSlots, SlotRefused};

/// Maximum amount of data in flight, measured in full-size chunks.
pub const WINDOW_CHUNKS: u64 = 8;

/// Settings of a snapshot transfer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransferOptions {
    /// Maximum size of a chunk, between 1 and [`CHUNK_BYTES`].
    pub chunk_bytes: usize,
    /// The sender or receiver ends the stream if it receives nothing for this long.
    pub stall_time: Duration,
    /// Delay before the first retry. It doubles up to `retry_pause_max`, and progress resets it.
    pub retry_pause_min: Duration,
    /// Maximum delay before a retry.
    pub retry_pause_max: Duration,
    /// A transfer is abandoned after this long without progress.
    pub send_timeout: Duration,
}

impl Default for TransferOptions {
    fn default() -> Self {
        TransferOptions {
            chunk_bytes: CHUNK_BYTES,
            stall_time: Duration::from_secs(10),
            retry_pause_min: Duration::from_millis(100),
            retry_pause_max: Duration::from_secs(2),
            send_timeout: Duration::from_secs(60),
        }
    }
}
