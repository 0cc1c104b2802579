//! The event queue, ordered by simulated time.
//!
//! Invariant: events are popped in time order. Events with the same time are popped in the order in
//! which they were pushed. The same seed therefore gives the same run.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

/// A queue of events, ordered by simulation time.
#[derive(Debug)]
pub struct EventQueue<T> {
    /// Sifting moves many entries, so the heap holds only small ones that refer to `events`.
    heap: BinaryHeap<Reverse<Entry>>,
    events: Vec<Option<T>>,
    /// The empty slots of `events`.
    free: Vec<usize>,
    /// Number of events pushed so far.
    pushed: u64,
    now: Duration,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    at_nanos: u64,
    number: u64,
    slot: usize,
}

/// Saturates after 584 years, which no run reaches.
fn nanos(time: Duration) -> u64 {
    time.as_nanos().try_into().unwrap_or(u64::MAX)
}

impl<T> EventQueue<T> {
    /// Creates an empty queue at time zero.
    #[must_use]
    pub fn new() -> Self {
        EventQueue {
            heap: BinaryHeap::new(),
            events: Vec::new(),
            free: Vec::new(),
            pushed: 0,
            now: Duration::ZERO,
        }
    }

    /// Returns the time to which [`Self::pop_until`] has advanced.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.now
    }

    /// Adds an event that happens `delay` from now.
    pub fn push(&mut self, delay: Duration, event: T) {
        self.pushed += 1;
        let slot = self.free.pop().unwrap_or_else(|| {
            self.events.push(None);
            self.events.len() - 1
        });
        self.events[slot] = Some(event);
        self.heap.push(Reverse(Entry {
            at_nanos: nanos(self.now + delay),
            number: self.pushed,
            slot,
        }));
    }

    /// Pops the next event and advances the time to it. If no event is due by `until`, advances the
    /// time to `until` and returns `None`.
    pub fn pop_until(&mut self, until: Duration) -> Option<T> {
        let due = self
            .heap
            .peek()
            .is_some_and(|entry| entry.0.at_nanos <= nanos(until));
        if !due {
            self.now = self.now.max(until);
            return None;
        }
        let entry = self.heap.pop()?.0;
        let at = Duration::from_nanos(entry.at_nanos);
        assert!(
            at >= self.now,
            "an event due at {at:?} is popped at {:?}",
            self.now
        );
        self.now = at;
        self.free.push(entry.slot);
        self.events[entry.slot].take()
    }
}

impl<T> Default for EventQueue<T> {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_popped_by_time_then_insertion_order() {
        let mut queue = EventQueue::new();
        let ms = Duration::from_millis;
        queue.push(ms(2), "c");
        queue.push(ms(1), "a");
        queue.push(ms(1), "b");
        assert_eq!(queue.pop_until(ms(5)), Some("a"));
        assert_eq!(queue.now(), ms(1));
        queue.push(ms(0), "now");
        assert_eq!(queue.pop_until(ms(5)), Some("b"));
        assert_eq!(queue.pop_until(ms(5)), Some("now"));
        assert_eq!(queue.pop_until(ms(1)), None);
        assert_eq!(queue.pop_until(ms(5)), Some("c"));
        assert_eq!(queue.pop_until(ms(5)), None);
        assert_eq!(queue.now(), ms(5));
    }
}
