//! Half-open ranges of engine keys.

use strata_keys::successor;

/// The order in which a scan visits keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Ascending, from the start of the range.
    Forward,
    /// Descending, from the end of the range.
    Backward,
}

/// The engine keys in `[start, end)`.
///
/// Unlike a [`strata_keys::KeyRange`], it is always bounded, so that a deletion cannot reach beyond
/// its part of the engine. [`Self::of_data`] converts an unbounded end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EngineRange {
    /// First key.
    pub start: Vec<u8>,
    /// End key (exclusive).
    pub end: Vec<u8>,
}

impl EngineRange {
    /// Returns the data keys between two region boundaries. An empty `end` is unbounded.
    #[must_use]
    pub fn of_data(start: &[u8], end: &[u8]) -> Self {
        let (start, end) = crate::keys::data_range(start, end);
        Self { start, end }
    }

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys;

    #[test]
    fn unbounded_end_covers_all_data_and_nothing_else() {
        let range = EngineRange::of_data(b"", b"");
        assert!(range.contains(&keys::data_key(&[0xff; 32])));
        assert!(!range.contains(&keys::store_ident()));
        assert!(!range.contains(&[keys::DATA_PREFIX + 1]));
    }
}
