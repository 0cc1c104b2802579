//! Tracks the deadlines of batched writes. Such a write must be cancelled if it is not proposed
//! within a fixed time.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::Context;
use std::time::{Duration, Instant};

use tokio::time::{Sleep, sleep};

/// Pending writes in order of arrival. All have the same timeout, so one timer is enough.
pub(super) struct LateWrites {
    writes: VecDeque<Write>,
    timer: Pin<Box<Sleep>>,
}

struct Write {
    id: u64,
    order: u64,
    until: Instant,
}

impl LateWrites {
    pub(super) fn new() -> Self {
        LateWrites {
            writes: VecDeque::new(),
            timer: Box::pin(sleep(Duration::ZERO)),
        }
    }

    /// Adds a write. `order` must be greater than that of all earlier writes.
    pub(super) fn add(&mut self, id: u64, order: u64, until: Instant) {
        if let Some(last) = self.writes.back() {
            assert!(
                last.order < order,
                "write {order} came after write {}",
                last.order
            );
        }
        self.writes.push_back(Write { id, order, until });
    }

    /// Removes the writes that have timed out, and returns their IDs. `waits(id, order)` must
    /// return whether that write is still pending. Completed writes are removed too, but their IDs
    /// are not returned. The calling task is woken by the deadline of the next pending write.
    pub(super) fn take(
        &mut self,
        context: &mut Context<'_>,
        waits: impl Fn(u64, u64) -> bool,
    ) -> Vec<u64> {
        let mut late = Vec::new();
        while let Some(write) = self.writes.front() {
            if !waits(write.id, write.order) {
                self.writes.pop_front();
                continue;
            }
            if self.timer.as_mut().poll(context).is_pending() {
                break;
            }
            if Instant::now() < write.until {
                // The timer fired for an earlier write's deadline. Reset it to this write's
                // deadline.
                self.timer.as_mut().reset(write.until.into());
                continue;
            }
            late.push(write.id);
            self.writes.pop_front();
        }
        late
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::task::noop_waker;

    #[tokio::test]
    async fn writes_time_out_in_order_unless_they_have_completed() {
        let mut writes = LateWrites::new();
        let (waker, now) = (noop_waker(), Instant::now());
        let context = &mut Context::from_waker(&waker);
        writes.add(1, 0, now);
        writes.add(2, 1, now);
        writes.add(3, 2, now);
        writes.add(4, 3, now + Duration::from_secs(3600));
        // Sleep until the timer's initial deadline has passed.
        tokio::time::sleep(Duration::from_millis(2)).await;
        assert_eq!(writes.take(context, |id, _| id != 2), [1, 3]);
        assert!(writes.take(context, |_, _| true).is_empty());
        // Simulate that the last write has completed and that a new command has reused its ID. The
        // completed write is recognised by its `order` of 3. `take` must remove it without
        // returning its ID.
        assert!(writes.take(context, |_, order| order != 3).is_empty());
        assert!(writes.writes.is_empty());
    }
}
