//! The event queue, ordered by simulated time.
//!
//! Invariant: events are popped in time order. Events with the same time are popped in the order in
//! which they were pushed. The same seed therefore gives the same run.

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;
use std::time::Duration;

/// A queue of events, ordered by simulation time.
#[derive(Debug)]
pub struct EventQueue<T> {
    heap: BinaryHeap<Reverse<Entry<T>>>,
    /// Number of events pushed so far.
    pushed: u64,
    now: Duration,
}

#[derive(Debug)]
struct Entry<T> {
    at: Duration,
    number: u64,
    event: T,
}

impl<T> EventQueue<T> {
    /// Creates an empty queue at time zero.
    #[must_use]
    pub fn new() -> Self {
        EventQueue {
            heap: BinaryHeap::new(),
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
        self.heap.push(Reverse(Entry {
            at: self.now + delay,
            number: self.pushed,
            event,
        }));
    }

    /// Pops the next event and advances the time to it. If no event is due by `until`, advances the
    /// time to `until` and returns `None`.
    pub fn pop_until(&mut self, until: Duration) -> Option<T> {
        let due = self.heap.peek().is_some_and(|entry| entry.0.at <= until);
        if !due {
            self.now = self.now.max(until);
            return None;
        }
        let entry = self.heap.pop()?.0;
        assert!(
            entry.at >= self.now,
            "an event due at {:?} is popped at {:?}",
            entry.at,
            self.now
        );
        self.now = entry.at;
        Some(entry.event)
    }
}

impl<T> Default for EventQueue<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> PartialEq for Entry<T> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl<T> Eq for Entry<T> {}

impl<T> PartialOrd for Entry<T> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<T> Ord for Entry<T> {
    fn cmp(&self, other: &Self) -> Ordering {
        (self.at, self.number).cmp(&(other.at, other.number))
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
