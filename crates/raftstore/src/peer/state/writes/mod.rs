//! Decides which writes of a region are admitted, held in its queue, or refused.
//!
//! | limit | measures | a write beyond it is |
//! |---|---|---|
//! | queue | `max_parked_requests` writes, `max_queued_write_bytes` | refused on arrival |
//! | estimated wait (`window`, [`Throttle`]) | `max_write_wait`, or half of the time to its deadline | refused on arrival |
//! | `window` | the time to apply the writes in flight | held |
//! | [`Throttle`] | the shard's write rate | held |
//! | `flood_limit` | the bytes in flight | held, unless it is small and transactional |
//! | age | `max_write_wait` or `park_time`, whichever is longer | refused |
//!
//! Invariant: the flood limit causes no refusal. The bytes that it keeps out of the log do not count
//! against the queue. It releases a write before that is too old, and before the queue is too long.

mod flood_limit;
mod window;

use std::collections::VecDeque;
use std::time::Duration;

use crate::error::Error;
use crate::options::StoreOptions;
use crate::request::RequestBody;
use crate::request::pending::PendingRequest;
use crate::send_queue::SMALL_WRITE_BYTES;
use crate::throttle::Throttle;
use window::WriteWindow;

/// Minimum backoff that is suggested to a refused client.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
/// A write is accepted regardless of its deadline if its estimated wait is below this duration.
/// This allows for errors in the estimate.
const WAIT_ALWAYS_ACCEPTED: Duration = Duration::from_millis(500);
/// The flood limit always allows this fraction of `max_uncommitted_bytes`, up to this size.
const FLOOD_FREE_DIVISOR: u64 = 16;
const FLOOD_FREE_BYTES_MAX: u64 = 512 << 10;
/// The flood limit holds a write for at most this long. The server cancels some after 2 s.
const HOLD_TIME_MAX: Duration = Duration::from_millis(1500);
/// Only this many queued writes are searched for one that can pass a flood.
const SEARCHED_WRITES_MAX: usize = 256;
/// No write passes while this many are in flight. A full window would keep the held writes waiting
/// until they are refused.
const PASSING_WRITES_MAX: usize = 64;

/// Which queued writes may be proposed.
pub(crate) enum Turn {
    /// None of them.
    Held,
    /// The oldest ones, as far as the throttle allows.
    Oldest,
    /// Only the one at this position, which passes a flood.
    Passing(usize),
}

/// A region's writes, from their arrival until they are applied.
#[derive(Debug, Default)]
pub(crate) struct Writes {
    /// The writes that are not proposed yet, in arrival order.
    queue: VecDeque<PendingRequest>,
    /// The total size of `queue`.
    bytes: usize,
    /// Whether the flood limit has held writes since the queue was last empty.
    was_held: bool,
    window: WriteWindow,
}

// The limits.
impl Writes {
    /// Checks whether a write may join the queue. `throttle_wait` is how long the throttle would hold it.
    pub(crate) fn admit(
        &mut self,
        now: Duration,
        options: &StoreOptions,
        write: &PendingRequest,
        throttle_wait: Option<Duration>,
    ) -> Result<(), Error> {
        let mut max_bytes = options.max_queued_write_bytes;
        self.was_held &= !self.is_empty();
        if let Some(flood) = self.window.flood.as_ref().filter(|_| self.was_held) {
            let inflight_max =
                options.max_uncommitted_bytes as usize + options.max_apply_backlog_bytes;
            max_bytes += inflight_max.saturating_sub(flood.inflight_bytes());
        }
        if self.len() >= options.max_parked_requests
            || (self.bytes > 0 && self.bytes + write.bytes > max_bytes)
        {
            return Err(busy(options));
        }
        let wait = (self.window.wait(now, self.len())).max(throttle_wait.unwrap_or_default());
        // The other half leaves time to execute the write, and a margin in case the wait was
        // underestimated.
        let left = write.request.header.deadline.saturating_sub(now) / 2;
        let max_wait = options.max_write_wait.min(left.max(WAIT_ALWAYS_ACCEPTED));
        if wait > max_wait {
            let excess = (wait - max_wait).min(options.max_write_wait);
            return Err(Error::ServerIsBusy {
                reason: "the region receives writes faster than it can execute them",
                backoff_ms: excess.max(BACKOFF_MIN).as_millis() as u64,
            });
        }
        Ok(())
    }

    /// Decides which writes a leader in `term` may propose now.
    pub(crate) fn turn(
        &mut self,
        now: Duration,
        options: &StoreOptions,
        throttle: &Throttle,
        term: u64,
    ) -> Turn {
        if self.window.is_full(now) {
            return Turn::Held;
        }
        if !self.holds_flood(now, options) {
            return Turn::Oldest;
        }
        self.was_held = true;
        // Without a large write in flight, the wait is short, and passing could keep a probe from
        // ever starting.
        if self.window.oldest_entry_bytes() <= options.shared_entry_bytes
            || self.window.inflight_writes() >= PASSING_WRITES_MAX
        {
            return Turn::Held;
        }
        // The senders of `Changes` rely on no order. Raw writes keep theirs.
        let can_pass = |write: &PendingRequest| {
            matches!(&write.request.body, RequestBody::Changes(changes) if changes.term == term)
                && write.bytes <= SMALL_WRITE_BYTES
                && throttle.is_due(now, write.ticket)
                && write.abort_reason(now).is_none()
        };
        let mut searched = self.queue.iter().take(SEARCHED_WRITES_MAX);
        searched
            .position(can_pass)
            .map_or(Turn::Held, Turn::Passing)
    }

    /// Returns whether the oldest write waits for the sake of other regions.
    fn holds_flood(&self, now: Duration, options: &StoreOptions) -> bool {
        let free_bytes =
            FLOOD_FREE_BYTES_MAX.min(options.max_uncommitted_bytes / FLOOD_FREE_DIVISOR);
        let can_wait = |next: &PendingRequest| {
            let timeout = next.request.header.deadline.saturating_sub(next.arrived);
            let hold = (timeout / 2).min(options.max_write_wait * 3 / 4);
            now < next.arrived + hold.min(HOLD_TIME_MAX) && !is_exempt(next)
        };
        let flood = self.window.flood.as_ref();
        flood.is_some_and(|flood| flood.holds(now, self.bytes, free_bytes as usize))
            && self.front().is_some_and(can_wait)
            && self.len() < options.max_parked_requests / 2
    }

    /// Returns the age at which a queued write is refused, and its error.
    pub(crate) fn expiry(options: &StoreOptions) -> (Duration, Error) {
        (options.park_time.max(options.max_write_wait), busy(options))
    }
}

// The queue, and the writes in flight.
impl Writes {
    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.queue.len()
    }

    pub(crate) fn front(&self) -> Option<&PendingRequest> {
        self.queue.front()
    }

    pub(crate) fn push_back(&mut self, write: PendingRequest) {
        self.bytes += write.bytes;
        self.queue.push_back(write);
    }

    pub(crate) fn remove(&mut self, position: usize) -> PendingRequest {
        let write = self.queue.remove(position).expect("a queued write");
        assert!(
            write.bytes <= self.bytes,
            "dequeued a write of {} bytes from a queue of {} bytes",
            write.bytes,
            self.bytes
        );
        self.bytes -= write.bytes;
        write
    }

    /// Returns writes to the position from which they were removed. The oldest write must stay first,
    /// because its age ends a hold.
    pub(crate) fn put_back(&mut self, position: usize, removed: Vec<PendingRequest>) {
        for write in removed.into_iter().rev() {
            self.bytes += write.bytes;
            self.queue.insert(position, write);
        }
    }

    /// Takes all queued writes.
    pub(crate) fn take(&mut self) -> VecDeque<PendingRequest> {
        self.bytes = 0;
        std::mem::take(&mut self.queue)
    }

    /// Records that the writes of a turn have become the entry at `index`.
    pub(crate) fn on_proposed(
        &mut self,
        now: Duration,
        turn: &Turn,
        index: u64,
        group: &[PendingRequest],
    ) {
        let bytes = group.iter().map(|write| write.bytes).sum();
        self.window.on_proposed(index, group.len(), bytes, now);
        if let (Turn::Oldest, Some(flood)) = (turn, &mut self.window.flood) {
            flood.start_probe_if_due(now);
        }
    }

    /// Records that all entries up to `index` have been applied.
    pub(crate) fn on_applied(&mut self, index: u64, now: Duration) {
        self.window.on_applied(index, now);
    }

    /// Forgets the writes in flight, which belong to an earlier term.
    pub(crate) fn on_leader_change(&mut self) {
        self.window.clear();
    }

    /// Frees the memory that an idle region does not need.
    pub(crate) fn shrink(&mut self) {
        self.window.shrink();
        self.queue.shrink_to_fit();
    }
}

/// Returns whether neither the throttle nor the flood limit holds a write. Those of region 1 are small,
/// and timestamps wait for them.
pub(crate) fn is_exempt(write: &PendingRequest) -> bool {
    matches!(write.request.body, RequestBody::SystemWrite(_))
}

fn busy(options: &StoreOptions) -> Error {
    Error::ServerIsBusy {
        reason: "the region has too many uncommitted or unapplied writes",
        backoff_ms: options.park_time.as_millis() as u64,
    }
}
