//! Reads that are waiting to receive a read index, or waiting for that index to be applied
//! (`read_index`).

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use crate::request::pending::{PendingRequest, ReadTask};

/// Maximum number of read index rounds in flight. Later reads wait for the next round.
const MAX_ROUNDS: usize = 4;

/// Pending reads of a region.
#[derive(Debug)]
pub(crate) struct Reads {
    /// Makes round contexts unique across restarts of the peer.
    nonce: u128,
    last_round: u64,
    /// Reads that are not in a round yet.
    pub asking: VecDeque<PendingRequest>,
    pub rounds: VecDeque<Round>,
    /// Reads whose read index is known but not applied yet.
    pub confirmed: Vec<(u64, ReadTask)>,
}

#[derive(Debug)]
pub(crate) struct Round {
    pub context: Bytes,
    pub asked_at: Duration,
    pub reads: VecDeque<PendingRequest>,
}

impl Reads {
    pub(crate) fn new(nonce: u128) -> Self {
        Reads {
            nonce,
            last_round: 0,
            asking: VecDeque::new(),
            rounds: VecDeque::new(),
            confirmed: Vec::new(),
        }
    }

    /// Frees the memory of the empty queues.
    pub(crate) fn shrink(&mut self) {
        self.asking.shrink_to_fit();
        self.rounds.shrink_to_fit();
        self.confirmed.shrink_to_fit();
    }

    /// Returns whether no reads are waiting.
    pub(crate) fn is_empty(&self) -> bool {
        self.asking.is_empty() && self.rounds.is_empty() && self.confirmed.is_empty()
    }

    /// Returns whether reads are waiting for a round and another round may be started.
    pub(crate) fn needs_round(&self) -> bool {
        !self.asking.is_empty() && self.rounds.len() < MAX_ROUNDS
    }

    /// Takes all reads without a read index.
    pub(crate) fn take_unconfirmed(&mut self) -> Vec<PendingRequest> {
        let asked = self.rounds.drain(..).flat_map(|round| round.reads);
        asked.chain(self.asking.drain(..)).collect()
    }

    /// Takes all reads that wait for their index to be applied.
    pub(crate) fn take_confirmed(&mut self) -> Vec<ReadTask> {
        self.confirmed.drain(..).map(|(_, read)| read).collect()
    }

    pub(crate) fn next_context(&mut self) -> Bytes {
        self.last_round += 1;
        let mut context = BytesMut::with_capacity(24);
        context.put_u128(self.nonce);
        context.put_u64(self.last_round);
        context.freeze()
    }
}
