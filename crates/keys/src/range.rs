//! The arithmetic of half-open ranges. An empty end is unbounded.

/// Returns whether `key` is before the end of a range.
#[inline]
#[must_use]
pub fn is_before(key: &[u8], end: &[u8]) -> bool {
    end.is_empty() || key < end
}

/// Returns whether one range ends before another, given their ends.
#[inline]
#[must_use]
pub fn ends_before(end: &[u8], other_end: &[u8]) -> bool {
    !end.is_empty() && is_before(end, other_end)
}

/// Returns whether `key` is in `[start, end)`.
#[inline]
#[must_use]
pub fn range_contains(start: &[u8], end: &[u8], key: &[u8]) -> bool {
    start <= key && is_before(key, end)
}

/// Returns the smallest key after `key`.
#[inline]
#[must_use]
pub fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// Returns the smallest key after all keys that start with `prefix`. If there is none, the result
/// is empty, and therefore unbounded.
#[must_use]
pub fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    match prefix.iter().rposition(|byte| *byte != u8::MAX) {
        Some(last) => [&prefix[..last], &[prefix[last] + 1]].concat(),
        None => Vec::new(),
    }
}

/// The keys in `[start, end)`. `K` owns or borrows bytes. Both bounds have the same form.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyRange<K> {
    /// The first key.
    pub start: K,
    /// The first key after the range, or empty if the range is unbounded.
    pub end: K,
}

impl KeyRange<Vec<u8>> {
    /// Returns the keys that start with `prefix`.
    #[must_use]
    pub fn with_prefix(prefix: &[u8]) -> Self {
        Self::new(prefix.to_vec(), prefix_end(prefix))
    }
}

impl<K: AsRef<[u8]>> KeyRange<K> {
    /// Creates a range.
    pub fn new(start: K, end: K) -> Self {
        Self { start, end }
    }

    /// Returns the start and the end.
    pub fn into_pair<T: From<K>>(self) -> (T, T) {
        (self.start.into(), self.end.into())
    }

    /// Returns whether the range has no keys.
    pub fn is_empty(&self) -> bool {
        !is_before(self.start.as_ref(), self.end.as_ref())
    }

    /// Returns whether the range contains a key.
    pub fn contains(&self, key: &[u8]) -> bool {
        range_contains(self.start.as_ref(), self.end.as_ref(), key)
    }

    /// Returns the keys that are in both ranges, if there are any.
    pub fn intersection(mut self, other: Self) -> Option<Self> {
        if self.start.as_ref() < other.start.as_ref() {
            self.start = other.start;
        }
        if ends_before(other.end.as_ref(), self.end.as_ref()) {
            self.end = other.end;
        }
        (!self.is_empty()).then_some(self)
    }

    /// Sorts ranges, and joins those that overlap or touch.
    pub fn union(bounds: impl IntoIterator<Item = (K, K)>) -> impl Iterator<Item = Self> {
        let mut bounds = Vec::from_iter(bounds);
        bounds.sort_by(|one, other| one.0.as_ref().cmp(other.0.as_ref()));
        bounds.dedup_by(|next, kept| {
            let end = kept.1.as_ref();
            let touches = end.is_empty() || next.0.as_ref() <= end;
            if touches && ends_before(end, next.1.as_ref()) {
                std::mem::swap(&mut kept.1, &mut next.1);
            }
            touches
        });
        bounds.into_iter().map(|(start, end)| Self { start, end })
    }
}
