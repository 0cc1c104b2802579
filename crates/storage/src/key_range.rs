//! Half-open ranges of engine keys.

use crate::engine::Direction;

/// The engine keys in `[start, end)`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRange {
    /// First key.
    pub start: Vec<u8>,
    /// End key (exclusive).
    pub end: Vec<u8>,
}

/// Returns the smallest key after `key`.
pub(crate) fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

impl KeyRange {
    pub(crate) fn new(start: &[u8], end: &[u8]) -> Self {
        Self {
            start: start.to_vec(),
            end: end.to_vec(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.start >= self.end
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        &self.start[..] <= key && key < &self.end[..]
    }

    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        self.start < other.end && other.start < self.end
    }

    /// Returns the bounds in the form that scans expect.
    pub(crate) fn bounds(&self) -> (&[u8], Option<&[u8]>) {
        (&self.start, Some(&self.end))
    }

    /// Narrows the range to the keys that a scan in `direction` visits before it reaches `key`.
    /// Does nothing if `key` is outside the range.
    pub(crate) fn stop_at(&mut self, key: &[u8], direction: Direction) {
        match direction {
            _ if !self.contains(key) => {}
            Direction::Forward => self.end = key.to_vec(),
            Direction::Backward => self.start = successor(key),
        }
    }

    /// Narrows the range to the part that remains after a scan has visited `key`.
    pub(crate) fn resume_after(&mut self, key: &[u8], direction: Direction) {
        match direction {
            Direction::Forward => self.start = successor(key),
            Direction::Backward => self.end = key.to_vec(),
        }
    }
}
