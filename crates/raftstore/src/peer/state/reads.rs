//! Reads that wait for a read index, or for it to be applied (`read_index`).

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use crate::request::pending::{PendingRequest, ReadTask};

/// Most read index rounds in flight; later reads wait for the next one.
const MAX_ROUNDS: usize = 4;

/// Pending reads of a region.
#[derive(Debug)]
pub(crate) struct Reads {
    /// Different after every start of a peer.
    nonce: u128,
    last_round: u64,
    /// Reads without a round.
    pub asking: VecDeque<PendingRequest>,
    pub rounds: VecDeque<Round>,
    /// Reads with their read index, which is not applied yet.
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

    /// Whether no read waits.
    pub(crate) fn is_empty(&self) -> bool {
        self.asking.is_empty() && self.rounds.is_empty() && self.confirmed.is_empty()
    }

    /// Whether reads wait for a round, and another one may be started.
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
