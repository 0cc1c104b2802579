//! Decides which queued writes wait for the flood limit (`state::flood_limit`), and which pass.

use std::time::Duration;

use strata_storage::Engine;

use crate::local_regions::SYSTEM_REGION_ID;
use crate::peer::Peer;
use crate::peer::context::StepContext;
use crate::request::RequestBody;
use crate::request::pending::PendingRequest;
use crate::send_queue::SMALL_WRITE_BYTES;

/// The flood limit always allows this fraction of `max_uncommitted_bytes`, up to this size.
const FLOOD_FREE_DIVISOR: u64 = 16;
const FLOOD_FREE_BYTES_MAX: u64 = 512 << 10;
/// The flood limit holds a write for at most this long. The server cancels some after 2 s.
const HOLD_TIME_MAX: Duration = Duration::from_millis(1500);
/// Only this many queued writes are searched for one that can pass.
const SEARCHED_WRITES_MAX: usize = 256;
/// No write passes while this many are in flight. A full `WriteWindow` would keep the held writes
/// waiting until they are refused.
const PASSING_WRITES_MAX: usize = 64;

impl<E: Engine> Peer<E> {
    /// Returns whether the next write waits for the sake of other regions.
    pub(super) fn holds_flood(&self, context: &StepContext<'_>) -> bool {
        let (now, options) = (context.now.monotonic, context.options);
        let free_bytes =
            (options.max_uncommitted_bytes / FLOOD_FREE_DIVISOR).min(FLOOD_FREE_BYTES_MAX) as usize;
        let can_wait = |next: &PendingRequest| {
            let timeout = next.request.header.deadline.saturating_sub(next.arrived);
            now < next.arrived
                + HOLD_TIME_MAX
                    .min(timeout / 2)
                    .min(options.max_write_wait * 3 / 4)
        };
        let flood = self.window.flood.as_ref();
        flood.is_some_and(|flood| flood.holds(now, self.writes.bytes(), free_bytes))
            && self.writes.front().is_some_and(can_wait)
            && self.writes.len() < options.max_parked_requests / 2
            && self.region.id != SYSTEM_REGION_ID
    }

    /// Proposes one small transactional write despite the limit. Returns whether it did.
    ///
    /// The senders of [`Changes`](crate::Changes) rely on no order. Raw writes keep theirs.
    pub(super) fn pass_flood(&mut self, context: &mut StepContext<'_>) -> bool {
        // Without a large write in flight, the wait is short, and passing could keep a probe from
        // ever starting.
        if self.window.oldest_entry_bytes() <= context.options.shared_entry_bytes
            || self.window.inflight_writes() >= PASSING_WRITES_MAX
        {
            return false;
        }
        let now = context.now.monotonic;
        let can_pass = |write: &PendingRequest| {
            matches!(write.request.body, RequestBody::Changes(_))
                && write.bytes <= SMALL_WRITE_BYTES
                && context.throttle.is_due(now, write.ticket)
                && write.abort_reason(now).is_none()
                && self.check_term(write).is_none()
        };
        let Some(position) = self
            .writes
            .iter()
            .take(SEARCHED_WRITES_MAX)
            .position(can_pass)
        else {
            return false;
        };
        self.writes.shift(position, 0);
        let group = Vec::from_iter(self.writes.pop_front());
        let is_proposed = self.propose_group(context, group);
        if !is_proposed {
            // The oldest write must stay first, because its age ends the hold.
            self.writes.shift(0, position);
        }
        is_proposed
    }
}
