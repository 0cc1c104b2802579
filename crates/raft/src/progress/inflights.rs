//! The window of appends in flight to one follower.
//!
//! Each append is recorded by its last index, and a response frees all appends up to the
//! acknowledged index. Indexes are added in ascending order, so the window is a queue. It allocates
//! memory only as it fills.

use std::collections::VecDeque;

use crate::types::Index;

/// The last index of each unacknowledged append.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inflights {
    sent: VecDeque<Index>,
    limit: usize,
}

impl Inflights {
    /// Creates an empty window for at most `limit` appends.
    pub fn new(limit: usize) -> Self {
        Self {
            sent: VecDeque::new(),
            limit,
        }
    }

    /// Changes the limit, which may then be below the number of appends in flight.
    pub(crate) fn set_limit(&mut self, limit: usize) {
        self.limit = limit;
    }

    /// Returns how many more appends fit into the window.
    pub(crate) fn available(&self) -> usize {
        self.limit.saturating_sub(self.sent.len())
    }

    /// Returns whether the window has reached its limit.
    #[inline]
    pub fn is_full(&self) -> bool {
        self.sent.len() >= self.limit
    }

    /// Returns the number of appends in flight.
    pub fn len(&self) -> usize {
        self.sent.len()
    }

    /// Returns whether no append is in flight.
    pub fn is_empty(&self) -> bool {
        self.sent.is_empty()
    }

    /// Records an append whose last entry is `last`.
    ///
    /// # Panics
    /// If the window is full, or `last` does not exceed the previous index. Check `is_full` first.
    #[inline]
    pub fn add(&mut self, last: Index) {
        assert!(
            !self.is_full(),
            "inflights overflow: {} of {}",
            self.sent.len(),
            self.limit
        );
        if let Some(&before) = self.sent.back() {
            assert!(
                last > before,
                "inflights out of order: {last} after {before}"
            );
        }
        self.sent.push_back(last);
    }

    /// Frees every append whose last entry is at or before `index`.
    #[inline]
    pub fn free_to(&mut self, index: Index) {
        while self.sent.front().is_some_and(|&last| last <= index) {
            self.sent.pop_front();
        }
    }

    /// Frees the oldest append.
    pub fn free_first(&mut self) {
        self.sent.pop_front();
    }

    /// Empties the window.
    pub fn clear(&mut self) {
        self.sent.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn appends_are_freed_up_to_the_acknowledged_index() {
        let mut window = Inflights::new(3);
        for last in [3, 5, 9] {
            assert!(!window.is_full());
            window.add(last);
        }
        assert!(window.is_full());
        window.free_to(2);
        assert_eq!(window.len(), 3);
        window.free_to(6);
        assert_eq!(window.len(), 1);
        assert!(!window.is_full());
        window.add(10);
        window.free_first();
        assert_eq!(window.len(), 1);
        window.free_to(10);
        assert!(window.is_empty());
    }

    #[test]
    #[should_panic(expected = "inflights overflow: 1 of 1")]
    fn adding_to_a_full_window_panics() {
        let mut window = Inflights::new(1);
        window.add(1);
        window.add(2);
    }

    #[test]
    #[should_panic(expected = "inflights out of order: 4 after 4")]
    fn adding_out_of_order_panics() {
        let mut window = Inflights::new(2);
        window.add(4);
        window.add(4);
    }
}
