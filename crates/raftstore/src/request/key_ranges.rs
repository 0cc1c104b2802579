//! A set of key ranges. Access control uses it to restrict the keys that a caller may access.

use std::sync::Arc;

use bytes::Bytes;
use strata_keys::{ends_before, is_before};

/// Disjoint half-open ranges of keys, in the form in which clients send keys. An empty end is
/// unbounded.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyRanges(Arc<[(Bytes, Bytes)]>);

impl KeyRanges {
    /// Creates the set. The ranges must be disjoint, and none may be empty.
    pub fn new(ranges: impl IntoIterator<Item = (Bytes, Bytes)>) -> Self {
        let mut ranges = Vec::from_iter(ranges);
        ranges.sort_unstable();
        KeyRanges(ranges.into())
    }

    /// Returns the set of all keys.
    #[must_use]
    pub fn all() -> Self {
        KeyRanges::new([(Bytes::new(), Bytes::new())])
    }

    /// Returns whether the set has no keys.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the position of the first range that ends after `key`.
    fn first_after(&self, key: &[u8]) -> usize {
        self.0.partition_point(|(_, end)| !is_before(key, end))
    }

    /// Returns the position of the range that contains a key.
    #[must_use]
    pub fn position(&self, key: &[u8]) -> Option<usize> {
        let position = self.first_after(key);
        let (start, _) = self.0.get(position)?;
        (start[..] <= *key).then_some(position)
    }

    /// Returns whether the set contains a key.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.position(key).is_some()
    }

    /// Returns whether the set contains all keys of `[start, end)`.
    #[must_use]
    pub fn covers(&self, start: &[u8], end: &[u8]) -> bool {
        let mut next = start;
        for (from, to) in self.clip(start, end, false) {
            if from != next {
                return false;
            }
            if to == end {
                return true;
            }
            next = to;
        }
        !is_before(start, end)
    }

    /// Returns the parts of `[start, end)` that are in the set, in the order of a scan. No part is
    /// empty.
    pub fn clip<'a>(
        &'a self,
        start: &'a [u8],
        end: &'a [u8],
        reverse: bool,
    ) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        let later = &self.0[self.first_after(start)..];
        let count = later.partition_point(|(from, _)| is_before(start.max(&from[..]), end));
        (0..count).map(move |nth| {
            let (from, to) = &later[if reverse { count - 1 - nth } else { nth }];
            let ends_first = ends_before(to, end);
            (start.max(&from[..]), if ends_first { &to[..] } else { end })
        })
    }
}
