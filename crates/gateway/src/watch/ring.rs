//! The latest batches of a feed, numbered consecutively.
//!
//! The watchers of a feed read at different speeds. If the feed waited for the slowest, one caller
//! could delay all others, and if it kept every batch, its memory would grow without limit. It
//! therefore keeps only the latest ones. Each watcher has a [`Cursor`], and must catch up from the
//! cluster if its next batch is gone.

use std::collections::VecDeque;
use std::sync::Arc;

use super::batch::Batch;
use crate::problem::Problem;

/// The limits on a ring's number of batches and on their total size. The latest batch does not
/// count towards the size, so that a batch of any size can be delivered.
const BATCHES_MAX: usize = 32;
const BYTES_MAX: usize = 4 << 20;

#[derive(Default)]
pub(super) struct Ring {
    batches: VecDeque<Arc<Batch>>,
    first_number: usize,
    /// The number of the latest batch with an erasure.
    pub(super) erasure_number: Option<usize>,
    /// The end of the latest batch, or the beginning of the feed.
    pub(super) resolved_ts: u64,
    /// The timestamp of the latest change in any batch so far, so that a read at or after it sees
    /// them all.
    pub(super) changed_ts: u64,
    /// Whether the feed has run its first round.
    pub(super) has_begun: bool,
    /// Why the feed has ended.
    pub(super) failure: Option<Problem>,
}

/// A watcher's place in a ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Cursor {
    /// The number of the next batch.
    pub(super) number: usize,
    /// The watcher has all events up to this timestamp, which may be ahead of the feed.
    pub(super) position: u64,
}

/// What a watcher does next.
pub(super) enum Step {
    Send(Arc<Batch>),
    /// The ring lacks the watcher's next events, so it must read them from the cluster. That holds
    /// even if its position is after a batch that it has missed, because the batch may have had an
    /// erasure, which no watcher may skip.
    CatchUp,
    Fail(Problem),
    Wait,
}

impl Ring {
    /// Adds a batch, and drops the oldest ones beyond the ring's limits. If memory `is_scarce`, it
    /// drops all earlier batches.
    pub(super) fn push(&mut self, batch: Batch, is_scarce: bool) {
        assert_eq!(batch.from_ts, self.resolved_ts, "batches are contiguous");
        self.resolved_ts = batch.to_ts;
        let mut bytes: usize = self.batches.iter().map(|batch| batch.text.len()).sum();
        while (is_scarce || bytes > BYTES_MAX || self.batches.len() >= BATCHES_MAX)
            && let Some(oldest) = self.batches.pop_front()
        {
            bytes -= oldest.text.len();
            self.first_number += 1;
        }
        if batch.has_erasure() {
            self.erasure_number = Some(self.number_after(u64::MAX));
        }
        self.batches.push_back(Arc::new(batch));
    }

    /// Returns the number of the first batch that ends after `position`, or of the next one.
    pub(super) fn number_after(&self, position: u64) -> usize {
        self.first_number
            + self
                .batches
                .partition_point(|batch| batch.to_ts <= position)
    }

    pub(super) fn step(&self, cursor: Cursor) -> Step {
        let index = cursor.number.checked_sub(self.first_number);
        let batch = index.and_then(|index| self.batches.get(index));
        let from_ts = batch.map_or(self.resolved_ts, |batch| batch.from_ts);
        let is_behind = index.is_none() || cursor.position < from_ts;
        match (batch, self.failure.clone()) {
            (Some(batch), _) if !is_behind => Step::Send(batch.clone()),
            // A watcher that joins a stalled feed is ahead of it. If the feed's position is garbage
            // collected, the watcher's changes may still be stored, and `gone` would make it discard
            // its copy. It resumes instead, which checks its own position.
            (_, Some(failure)) => Step::Fail(failure.retry_if(cursor.position > self.resolved_ts)),
            _ if is_behind => Step::CatchUp,
            _ => Step::Wait,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::problem::Code;

    fn push(ring: &mut Ring, bytes: usize, is_scarce: bool) {
        let batch = Batch {
            from_ts: ring.resolved_ts,
            to_ts: ring.resolved_ts + 10,
            text: vec![0; bytes].into(),
            lines: Vec::new(),
        };
        ring.push(batch, is_scarce);
    }

    fn step(ring: &Ring, number: usize, position: u64) -> String {
        match ring.step(Cursor { number, position }) {
            Step::Send(batch) => format!("send to {}", batch.to_ts),
            Step::CatchUp => "catch up".into(),
            Step::Fail(problem) => format!("{:?}", problem.code),
            Step::Wait => "wait".into(),
        }
    }

    #[test]
    fn watcher_catches_up_exactly_if_the_ring_lacks_its_events() {
        let mut ring = Ring {
            resolved_ts: 100,
            ..Ring::default()
        };
        assert_eq!(step(&ring, 0, 99), "catch up");
        assert_eq!(step(&ring, 0, 100), "wait");
        push(&mut ring, 1, false);
        push(&mut ring, 1, false);
        assert_eq!(step(&ring, ring.number_after(99), 99), "catch up");
        assert_eq!(step(&ring, ring.number_after(109), 109), "send to 110");
        assert_eq!(step(&ring, ring.number_after(110), 110), "send to 120");
        push(&mut ring, 1, true);
        assert_eq!(step(&ring, 1, 110), "catch up");
        assert_eq!(step(&ring, 1, 150), "catch up");
        ring.failure = Some(Code::Denied.because(""));
        assert_eq!(step(&ring, 2, 120), "send to 130");
        assert_eq!(step(&ring, 3, 130), "Denied");
    }

    #[test]
    fn watcher_ahead_of_a_lost_feed_resumes_but_a_denial_applies_to_all() {
        let mut ring = Ring::default();
        push(&mut ring, 1, false);
        push(&mut ring, 1, true);
        ring.failure = Some(Code::Gone.because(""));
        assert_eq!(step(&ring, 0, 0), "Gone");
        assert_eq!(step(&ring, 2, 20), "Gone");
        assert_eq!(step(&ring, 1, 21), "send to 20");
        assert_eq!(step(&ring, 2, 21), "Unavailable");
        assert_eq!(step(&ring, 0, 21), "Unavailable");
        ring.failure = Some(Code::Denied.because(""));
        assert_eq!(step(&ring, 2, 21), "Denied");
    }

    #[test]
    fn ring_remembers_an_erasure_but_no_stall() {
        let mut ring = Ring::default();
        for lines in [
            vec![(0, 0)],
            vec![(u64::MAX, 0), (0, 0)],
            vec![(u64::MAX, 0)],
        ] {
            ring.push(
                Batch {
                    lines,
                    ..Batch::default()
                },
                true,
            );
        }
        assert_eq!(ring.erasure_number, Some(1));
    }

    #[test]
    fn ring_is_bounded_in_batches_and_bytes() {
        let mut ring = Ring::default();
        (0..100).for_each(|_| push(&mut ring, 1, false));
        assert_eq!(ring.batches.len(), BATCHES_MAX);
        (0..3).for_each(|_| push(&mut ring, BYTES_MAX, false));
        assert_eq!(ring.batches.len(), 2);
    }
}
