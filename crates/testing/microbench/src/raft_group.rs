//! The Raft core alone: three replicas in one thread and in memory.
//!
//! In each round, every replica steps its messages and then processes one Ready. The leader also
//! proposes. Messages go directly into the recipients' inboxes.

use bytes::Bytes;
use strata_proto::eraftpb::Message;

use crate::paths::HotPath;
use crate::raft_replica::{PEERS, Replica};

/// Size of one proposal.
const PAYLOAD_BYTES: usize = 256;
/// Number of payloads. They are slices of one buffer, just as real requests are slices of a socket
/// buffer.
const PAYLOADS: usize = 4096;
/// Maximum number of rounds to wait for an election, or for the last entries to be applied.
const CLOSING_ROUNDS: u64 = 10;
/// Index of the leader in `replicas`.
const LEADER: usize = 0;

/// Benchmarks the whole path of an entry, from its proposal until all replicas have applied it.
pub struct RaftCommit {
    replicas: Vec<Replica>,
    inboxes: [Vec<Message>; PEERS.len()],
    /// Scratch buffer for the messages of the replica being stepped. It is reused to avoid
    /// allocations.
    taken: Vec<Message>,
    payloads: Bytes,
    /// Number of proposals per Ready of the leader.
    batch: u64,
    proposed: u64,
}

impl RaftCommit {
    /// Creates a group and elects a leader. `batch` is the number of proposals per Ready of the
    /// leader.
    pub fn new(batch: u64) -> Self {
        let payloads: Vec<u8> = (0..PAYLOADS * PAYLOAD_BYTES)
            .map(|at| (at / PAYLOAD_BYTES % 251) as u8)
            .collect();
        let mut group = Self {
            replicas: PEERS.map(Replica::new).into(),
            inboxes: Default::default(),
            taken: Vec::new(),
            payloads: Bytes::from(payloads),
            batch,
            proposed: 0,
        };
        group.replicas[LEADER].campaign();
        for _ in 0..CLOSING_ROUNDS {
            group.round(0, false);
        }
        assert!(group.replicas[LEADER].leads(), "no leader was elected");
        group
    }

    /// Runs one round with `batch` proposals, plus an empty proposal if `empty` is set.
    fn round(&mut self, batch: u64, empty: bool) {
        for at in 0..self.replicas.len() {
            let replica = &mut self.replicas[at];
            std::mem::swap(&mut self.taken, &mut self.inboxes[at]);
            for message in self.taken.drain(..) {
                replica.step(message);
            }
            if at == LEADER {
                for _ in 0..batch {
                    let from = self.proposed as usize % PAYLOADS * PAYLOAD_BYTES;
                    replica.propose(self.payloads.slice(from..from + PAYLOAD_BYTES));
                    self.proposed += 1;
                }
                if empty {
                    replica.propose(Bytes::new());
                }
            }
            let inboxes = &mut self.inboxes;
            replica.handle_ready(&mut |to, message| inboxes[to as usize - 1].push(message));
        }
    }
}

impl HotPath for RaftCommit {
    fn run(&mut self, operations: u64) -> anyhow::Result<()> {
        let end = self.proposed + operations;
        while self.proposed < end {
            self.round(self.batch.min(end - self.proposed), false);
        }
        for _ in 0..CLOSING_ROUNDS {
            if self.replicas.iter().any(|one| one.applied.entries < end) {
                // Propose an empty entry, because followers learn the commit index only from the
                // next append.
                self.round(0, true);
            }
        }
        Ok(())
    }

    fn check(&self, operations: u64) -> anyhow::Result<()> {
        let applied = self.replicas[LEADER].applied;
        anyhow::ensure!(
            applied.entries == operations,
            "{} entries of {operations} are applied",
            applied.entries
        );
        let same = self.replicas.iter().all(|one| one.applied == applied);
        anyhow::ensure!(same, "the replicas have applied different entries");
        Ok(())
    }
}
