//! The Raft consensus algorithm for one group, as a pure state machine.
//!
//! A [`RawNode`] is one replica. Its driver feeds it ticks, messages, proposals and the time, and
//! receives [`Ready`]s that say what to write, send and apply. This crate uses no clock, thread,
//! disk or socket, and its randomness comes from a seed in [`Config`], so the same inputs always
//! produce the same outputs.
//!
//! ```text
//! step, tick, propose        replica: election, replication, heartbeat, read,
//!        |                            snapshot, transfer, membership
//!        v                   log: storage, unstable tail, writes in flight
//!   Ready: write, send,      tracker: membership, votes, progress of each member
//!          apply             quorum: majority and joint quorum decisions
//! ```
//!
//! Guarantees (Raft paper, figure 3):
//! * There is at most one leader per term.
//! * A leader never overwrites its own entries.
//! * Logs that share an entry share all preceding entries.
//! * A committed entry is in the log of every later leader.
//! * Replicas apply the same entries in the same order.
//!
//! Additional guarantees:
//! * A replica applies an entry only once it is committed and locally synced.
//! * A lease starts when the leader sends a heartbeat round, not when a quorum acknowledges it.
//! * The period for which a replica withholds its vote is measured by the clock, not in ticks.
//!
//! In comments, "the paper" is Ongaro and Ousterhout, "In Search of an Understandable Consensus
//! Algorithm (Extended Version)", and "the thesis" is Ongaro, "Consensus: Bridging Theory and
//! Practice". A bare section number refers to the paper.

mod conf_change;
mod config;
mod error;
mod log;
mod mem_storage;
mod progress;
mod quorum;
mod raw_node;
mod read_queue;
mod ready;
mod replica;
mod rounds;
mod status;
mod storage;
mod tracker;
mod types;

pub use conf_change::{Membership, conf_change_of, conf_change_to_v2};
pub use config::Config;
pub use error::{ConfChangeError, Error};
pub use mem_storage::MemStorage;
pub use progress::{Inflights, Progress, ProgressState};
pub use quorum::{Joint, Majority, VoteResult};
pub use raw_node::RawNode;
pub use ready::{LightReady, Ready};
pub use replica::CAMPAIGN_TRANSFER;
pub use status::{Counts, Status};
pub use storage::{RaftState, Storage, StorageError};
pub use types::{
    EntryId, Index, NO_PEER, PeerId, ReadState, Role, SnapshotStatus, SoftState, Term,
    count_within, entry_bytes, limit_entries,
};

#[cfg(feature = "planted-faults")]
pub use strata_planted as planted;
pub use strata_planted::planted;
