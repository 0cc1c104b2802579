//! One simulated server: a replica with its disk, clock and service.
//!
//! A server that is down has only a disk and a clock. Its in-memory state is a [`Process`], which a
//! crash destroys.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use strata_proto::eraftpb::{Entry, Message};
use strata_raft::{Index, PeerId, RawNode};

use super::disk::{Checkpoint, Disk};
use super::service::Service;
use crate::rules::View;

/// A server's clock, with its own offset and drift.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// The clock's reading at simulated time 0.
    pub offset: Duration,
    /// The clock's rate in parts per million. 1,050,000 is 5 % fast.
    pub rate_ppm: u64,
}

impl Clock {
    /// Returns the clock's reading at simulated time `now`.
    pub fn read(&self, now: Duration) -> Duration {
        let shown = now.as_nanos() as u64 / 1_000 * self.rate_ppm / 1_000_000;
        self.offset + Duration::from_micros(shown)
    }

    /// Returns how much simulated time passes while this clock advances by `span`.
    pub fn simulated(&self, span: Duration) -> Duration {
        Duration::from_micros(span.as_micros() as u64 * 1_000_000 / self.rate_ppm)
    }
}

/// Work that is waiting for a write to be synced.
#[derive(Debug)]
pub struct Unsynced {
    /// Sequence number of the write on the disk.
    pub sequence: u64,
    /// Number of the Ready.
    pub ready: u64,
    /// Messages to send after the sync.
    pub messages: Vec<Message>,
    /// A snapshot for the service to install after the sync.
    pub install: Option<Rc<Checkpoint>>,
}

/// What a server holds in memory while it is up.
pub struct Process {
    /// The Raft core.
    pub node: RawNode<Disk>,
    /// The replicated state machine.
    pub service: Service,
    /// Readys whose write is not synced, oldest first.
    pub unsynced: VecDeque<Unsynced>,
    /// Committed entries that the service has not applied yet.
    pub to_apply: VecDeque<Entry>,
    /// Whether an apply event is scheduled.
    pub apply_scheduled: bool,
    /// The state that was last reported to the checkers.
    pub view: View,
    /// For each pending read, the group's highest committed index at the time when the read was
    /// requested.
    pub reads: BTreeMap<u64, Index>,
}

/// One server, up or down.
pub struct Server {
    /// The server's peer ID.
    pub id: PeerId,
    /// The disk, which survives crashes.
    pub disk: Disk,
    /// The clock, which keeps running while the server is down.
    pub clock: Clock,
    /// Number of times that the server was started. Events for earlier incarnations are discarded.
    pub incarnation: u64,
    /// Simulated time until which the process is paused.
    pub paused_until: Duration,
    /// The in-memory state, or `None` while the server is down.
    pub process: Option<Process>,
}

impl Process {
    /// Returns the core's role, term and commit index.
    pub fn read_view(&self) -> View {
        let hard_state = self.node.hard_state();
        View {
            role: self.node.soft_state().role,
            term: hard_state.term,
            commit: hard_state.commit,
        }
    }
}
