//! One replica of the Raft core, with the newest log entries in memory.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use strata_proto::eraftpb::{ConfState, Entry, HardState, Message, Snapshot};
use strata_raft::{Config, PeerId, RaftState, RawNode, Role, Storage, StorageError};

/// The replicas' ids.
pub const PEERS: [u64; 3] = [1, 2, 3];
/// The fixed time that is passed with every input. The replicas are never ticked, so nothing times
/// out.
const NOW: Duration = Duration::from_secs(1);
/// Minimum number of entries that the log retains. The log is compacted when it reaches twice this
/// length. The number of in-flight or unapplied entries always stays below this minimum.
const KEPT_ENTRIES: usize = 1024;

/// A summary of the applied entries, to compare replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// Number of non-empty entries that were applied.
    pub entries: u64,
    /// A hash of each entry's first byte, in order.
    hash: u64,
}

/// One replica.
pub struct Replica {
    node: RawNode<Log>,
    log: Log,
    /// Summary of the applied entries.
    pub applied: Applied,
}

impl Replica {
    /// Creates a replica with an empty log. It uses the same Raft limits as a real store, except
    /// for the number of in-flight messages.
    pub fn new(id: PeerId) -> Self {
        let config = Config {
            id,
            max_bytes_per_message: 1 << 20,
            max_inflight_messages: 1024,
            max_uncommitted_bytes: 16 << 20,
            max_committed_bytes_per_ready: 1 << 20,
            // A real store uses this setting too.
            lazy_commit: true,
            quiet_after_start: false,
            ..Config::default()
        };
        let log = Log::default();
        let node = RawNode::new(&config, log.clone(), NOW).expect("the config is valid");
        Self {
            node,
            log,
            applied: Applied::default(),
        }
    }

    /// Starts an election.
    pub fn campaign(&mut self) {
        self.node.campaign(NOW).expect("the replica may campaign");
    }

    /// Returns whether this replica is the leader.
    pub fn leads(&self) -> bool {
        self.node.soft_state().role == Role::Leader
    }

    /// Passes `message` to the replica's Raft core.
    pub fn step(&mut self, message: Message) {
        self.node.step(NOW, message).expect("the message is valid");
    }

    /// Proposes a command. This replica must be the leader.
    pub fn propose(&mut self, data: Bytes) {
        self.node
            .propose(Bytes::new(), data)
            .expect("the replica is the leader");
    }

    /// Executes the next Ready, if there is one.
    pub fn handle_ready(&mut self, send: &mut impl FnMut(u64, Message)) {
        if !self.node.has_ready() {
            return;
        }
        let mut ready = self.node.ready(NOW);
        for message in ready.messages.drain(..) {
            send(message.to, message);
        }
        self.log.append(ready.entries.drain(..));
        for message in ready.persisted_messages.drain(..) {
            send(message.to, message);
        }
        let committed = std::mem::take(&mut ready.committed_entries);
        self.apply(&committed);
        let light = self.node.advance(ready);
        for message in light.messages {
            send(message.to, message);
        }
        if !light.committed_entries.is_empty() {
            self.apply(&light.committed_entries);
            self.node.advance_apply();
        }
    }

    /// Adds entries to the summary, skipping empty entries.
    fn apply(&mut self, entries: &[Entry]) {
        for first in entries.iter().filter_map(|entry| entry.data.first()) {
            self.applied.entries += 1;
            self.applied.hash = self.applied.hash.rotate_left(5) ^ u64::from(*first);
        }
    }
}

/// A shared handle to one replica's log. The driver writes through one clone, and the Raft core
/// reads through another.
#[derive(Clone, Default)]
struct Log(Rc<RefCell<LogState>>);

#[derive(Default)]
struct LogState {
    entries: Vec<Entry>,
    /// Index and term of the entry that precedes the first retained entry.
    truncated: (u64, u64),
}

impl Log {
    /// Writes entries, overwriting the log from the first entry's index onwards.
    fn append(&self, entries: impl IntoIterator<Item = Entry>) {
        let mut kept = self.0.borrow_mut();
        for entry in entries {
            let at = (entry.index - kept.truncated.0 - 1) as usize;
            assert!(at <= kept.entries.len(), "a gap before {}", entry.index);
            kept.entries.truncate(at);
            kept.entries.push(entry);
            if kept.entries.len() > 2 * KEPT_ENTRIES {
                let last = &kept.entries[KEPT_ENTRIES - 1];
                kept.truncated = (last.index, last.term);
                kept.entries.drain(..KEPT_ENTRIES);
            }
        }
    }
}

impl Storage for Log {
    fn initial_state(&self) -> Result<RaftState, StorageError> {
        Ok(RaftState {
            hard_state: HardState::default(),
            conf_state: ConfState {
                voters: PEERS.to_vec(),
                ..ConfState::default()
            },
        })
    }

    fn entries(&self, low: u64, high: u64, max_bytes: u64) -> Result<Vec<Entry>, StorageError> {
        let kept = self.0.borrow();
        let first = kept.truncated.0 + 1;
        if low < first {
            return Err(StorageError::Compacted);
        }
        let range = (low - first) as usize..(high - first) as usize;
        let range = kept.entries.get(range).ok_or(StorageError::Unavailable)?;
        Ok(range[..strata_raft::count_within(range, max_bytes)].to_vec())
    }

    fn term(&self, index: u64) -> Result<u64, StorageError> {
        let kept = self.0.borrow();
        if index == kept.truncated.0 {
            return Ok(kept.truncated.1);
        }
        let at = index.checked_sub(kept.truncated.0 + 1);
        let at = at.ok_or(StorageError::Compacted)?;
        let entry = kept.entries.get(at as usize);
        entry
            .map(|entry| entry.term)
            .ok_or(StorageError::Unavailable)
    }

    fn first_index(&self) -> Result<u64, StorageError> {
        Ok(self.0.borrow().truncated.0 + 1)
    }

    fn last_index(&self) -> Result<u64, StorageError> {
        let kept = self.0.borrow();
        Ok(kept.truncated.0 + kept.entries.len() as u64)
    }

    fn snapshot(&self, _request_index: u64, _to: PeerId) -> Result<Snapshot, StorageError> {
        Err(StorageError::SnapshotTemporarilyUnavailable)
    }
}
