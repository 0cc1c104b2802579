//! Queue of a region's writes that are not proposed yet, with their size in bytes.

use std::collections::VecDeque;

use crate::request::pending::PendingRequest;

/// Writes in arrival order. `bytes` is always the total size of `requests`.
#[derive(Debug, Default)]
pub(crate) struct WriteQueue {
    requests: VecDeque<PendingRequest>,
    bytes: usize,
    /// Whether the flood limit has held writes back since the queue was last empty.
    pub was_held: bool,
}

impl WriteQueue {
    pub(crate) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.requests.len()
    }

    /// Returns the encoded size of all commands.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn front(&self) -> Option<&PendingRequest> {
        self.requests.front()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &PendingRequest> {
        self.requests.iter()
    }

    /// Moves one request to another position.
    pub(crate) fn shift(&mut self, from: usize, to: usize) {
        let pending = self.requests.remove(from).expect("a queued write");
        self.requests.insert(to, pending);
    }

    pub(crate) fn push_back(&mut self, pending: PendingRequest) {
        self.bytes += pending.bytes;
        self.requests.push_back(pending);
    }

    pub(crate) fn pop_front(&mut self) -> Option<PendingRequest> {
        let pending = self.requests.pop_front()?;
        assert!(
            pending.bytes <= self.bytes,
            "dequeued a write of {} bytes from a queue of {} bytes",
            pending.bytes,
            self.bytes
        );
        self.bytes -= pending.bytes;
        Some(pending)
    }

    /// Puts requests back at the front of the queue, in their original order.
    pub(crate) fn put_back(&mut self, taken: Vec<PendingRequest>) {
        for pending in taken.into_iter().rev() {
            self.bytes += pending.bytes;
            self.requests.push_front(pending);
        }
    }

    /// Takes all requests.
    pub(crate) fn take(&mut self) -> VecDeque<PendingRequest> {
        self.bytes = 0;
        std::mem::take(&mut self.requests)
    }
}
