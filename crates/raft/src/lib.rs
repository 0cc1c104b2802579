//! The Raft consensus algorithm for one group, as a pure state machine.
//!
//! A [`RawNode`] is one replica. Its driver feeds it ticks, messages, proposals and the time, and
//! receives [`Ready`]s that say what to write, send and apply. This crate uses no clock, thread,
//! disk or socket, and its randomness comes from a seed in [`Config`], so the same inputs always
//! produce the same outputs.
//!
//! # How Raft works
//! Replicas that apply the same commands in the same order reach the same state. Raft makes a group
//! agree on that order, the *log*, although replicas crash and messages are lost or delayed. Every
//! decision needs a majority, or *quorum*. Any two majorities share a replica, so a later decision
//! always involves someone who knows the earlier one. A group of three tolerates one failure.
//!
//! ## Elections
//! Time is divided into numbered *terms*. A follower that receives nothing from a leader for a while
//! starts the next term, and requests votes. Each replica votes once per term, so at most one
//! candidate wins. The timeouts are random, which makes ties rare. A leader that learns of a higher
//! term steps down. With *pre-vote*, a replica first asks whether it could win, so that one which
//! was merely disconnected does not depose a working leader.
//!
//! ## Replication
//! The leader appends each command to its log as an *entry*, and sends it to the followers. An entry
//! of the leader's term is *committed* once a quorum has it on disk, and with it all earlier entries.
//! Only committed entries are applied. Here, each entry is shown by its term:
//!
//! ```text
//! index                 1  2  3  4
//! A, leader of term 2   1  1  2  2     entry 4 is only on A, and may still be lost
//! B                     1  1  2        entry 3 is on a quorum, so it is committed
//! C, leader of term 1   1  1  1        C was disconnected before it could send its entry 3
//! ```
//!
//! An append names the index and term of the preceding entry, and a follower rejects it unless they
//! match its log. When C returns, A therefore goes back to index 2, and replaces what follows.
//!
//! If A fails first, C must not win, because it lacks a committed entry. A replica therefore refuses
//! its vote if the candidate's log ends in an older term than its own, or in the same term but
//! earlier. B refuses C, and C votes for B.
//!
//! ## Reads, snapshots and membership
//! * A leader may have been replaced without knowing it. Before a read, it confirms with a quorum
//!   that it still leads ([`RawNode::read_index`]). Or it relies on a *lease*: the time for which
//!   its followers have promised not to vote.
//! * Applied entries are eventually deleted. A follower that still needs them receives a *snapshot*
//!   of the state instead.
//! * The membership changes through the log too. While several voters change, decisions need a
//!   majority of both the old and the new ones (*joint consensus*). A *learner* receives the log,
//!   but does not count towards a quorum.
//!
//! # Example
//! Three replicas elect a leader and apply a command. A vector stands in for the network.
//!
//! ```
//! use std::time::Duration;
//! use bytes::Bytes;
//! use strata_raft::{Config, MemStorage, RawNode, Role};
//!
//! let mut now = Duration::ZERO;
//! let mut replicas = Vec::new();
//! for id in 1..=3 {
//!     let disk = MemStorage::new_with_conf_state(vec![1, 2, 3], []);
//!     let config = Config { id, seed: id, ..Config::default() };
//!     replicas.push((id, RawNode::new(&config, disk.clone(), now)?, disk));
//! }
//! let mut network = Vec::new();
//! let mut command = Some(Bytes::from("x = 1"));
//! let mut applied = Vec::new();
//!
//! for _ in 0..100 {
//!     now += Duration::from_millis(50);
//!     for (id, node, disk) in &mut replicas {
//!         // Inputs change only the replica's memory.
//!         node.tick(now);
//!         if node.status().soft_state.role == Role::Leader && let Some(data) = command.take() {
//!             node.propose(Bytes::new(), data)?;
//!         }
//!         while node.has_ready() {
//!             let mut ready = node.ready(now);
//!             // 1. Send the messages that promise nothing about this disk.
//!             network.append(&mut ready.messages);
//!             // 2. Write the entries, term and vote. A real driver syncs them, and also
//!             //    installs `ready.snapshot`.
//!             disk.append(&ready.entries);
//!             if let Some(hard_state) = ready.hard_state {
//!                 disk.set_hard_state(hard_state);
//!             }
//!             // 3. Only now send votes and acknowledgements, which must survive a crash.
//!             network.append(&mut ready.persisted_messages);
//!             // 4. Report the write, which may commit more entries.
//!             let committed = std::mem::take(&mut ready.committed_entries);
//!             let more = node.advance_append(ready);
//!             network.extend(more.messages);
//!             if let Some(commit) = more.commit_index {
//!                 let mut hard_state = disk.hard_state();
//!                 hard_state.commit = commit;
//!                 disk.set_hard_state(hard_state);
//!             }
//!             // 5. Apply the entries in order. Each leader starts its term with an empty one.
//!             for entry in committed.into_iter().chain(more.committed_entries) {
//!                 if !entry.data.is_empty() {
//!                     applied.push((*id, entry.data));
//!                 }
//!             }
//!             node.advance_apply();
//!         }
//!     }
//!     for message in network.drain(..) {
//!         let (_, node, _) = &mut replicas[message.to as usize - 1];
//!         node.step(now, message)?;
//!     }
//! }
//!
//! applied.sort();
//! assert_eq!(applied, [1, 2, 3].map(|id| (id, Bytes::from("x = 1"))));
//! # Ok::<(), strata_raft::Error>(())
//! ```
//!
//! `tests/core_smoke.rs` adds snapshots, reads and membership changes to such a driver. The scripts
//! in `testdata/` show single situations, message by message.
//!
//! # Structure and guarantees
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
//!
//! # Performance
//!
//! Per-batch overhead dominates, so messages are stepped by reference, rare fields are boxed, and a
//! `Ready`'s vectors are reused. Follower progress is a sorted vector, and size limits are first
//! checked against a cheap bound. Small functions are `#[inline]`, because the generic core is
//! compiled in dependent crates. Entries are not read into a caller-supplied vector, because the
//! store hands them off and has none to reuse.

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
pub use strata_planted_faults as planted;
pub use strata_planted_faults::planted;
