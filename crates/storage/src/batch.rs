//! A write batch: changes to one engine that take effect atomically.
//!
//! The batch is a plain list, so code without I/O can build it, tests can compare it, and any
//! engine can write it. A batch can also be read before it is written, which lets a command see the
//! writes of earlier commands in the same batch. Changes take effect in the order in which they
//! were added.

use bytes::Bytes;
use strata_proto::scattered::Scattered;

use crate::engine::Cf;

/// Bytes counted for each change in addition to its keys and value.
const CHANGE_OVERHEAD_BYTES: usize = 16;

/// The value of a put.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PutValue {
    /// One buffer.
    Whole(Bytes),
    /// A large value and its header, which only the engine copies.
    Scattered(Box<Scattered>),
}

impl PutValue {
    /// Returns the size of the value.
    #[must_use]
    #[inline]
    pub fn bytes(&self) -> usize {
        match self {
            Self::Whole(value) => value.len(),
            Self::Scattered(value) => value.len(),
        }
    }

    /// Returns the value as one buffer, which copies a scattered value.
    #[must_use]
    pub fn joined(&self) -> Bytes {
        match self {
            Self::Whole(value) => value.clone(),
            Self::Scattered(value) => value.slices().collect::<Vec<_>>().concat().into(),
        }
    }
}

impl<T: Into<Bytes>> From<T> for PutValue {
    fn from(value: T) -> Self {
        Self::Whole(value.into())
    }
}

/// One change in a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Writes a value.
    Put {
        /// Column family.
        cf: Cf,
        /// Engine key.
        key: Bytes,
        /// Value; may be empty.
        value: PutValue,
    },
    /// Removes a key; nothing happens if it is absent.
    Delete {
        /// Column family.
        cf: Cf,
        /// Engine key.
        key: Bytes,
    },
    /// Removes all keys in `[start, end)`.
    DeleteRange {
        /// Column family.
        cf: Cf,
        /// First key removed.
        start: Bytes,
        /// Exclusive end of the range. Invariant: `start < end`.
        end: Bytes,
    },
}

impl Change {
    /// Returns whether the change deletes user data other than locks and the index of expiring versions.
    #[must_use]
    pub fn deletes_data(&self) -> bool {
        !matches!(self, Change::Put { .. })
            && self.cf().holds_user_data()
            && !matches!(self.cf(), Cf::Lock | Cf::Lock2 | Cf::Expiry | Cf::Expiry2)
    }

    /// Returns the column family that is changed.
    #[must_use]
    pub fn cf(&self) -> Cf {
        match self {
            Self::Put { cf, .. } | Self::Delete { cf, .. } | Self::DeleteRange { cf, .. } => *cf,
        }
    }

    fn bytes(&self) -> usize {
        CHANGE_OVERHEAD_BYTES
            + match self {
                Self::Put { key, value, .. } => key.len() + value.bytes(),
                Self::Delete { key, .. } => key.len(),
                Self::DeleteRange { start, end, .. } => start.len() + end.len(),
            }
    }
}

/// An ordered list of changes to one engine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteBatch {
    changes: Vec<Change>,
    /// Approximate total size of `changes`.
    bytes: usize,
}

impl WriteBatch {
    /// Creates an empty batch.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Writes `value` under `key`.
    pub fn put(&mut self, cf: Cf, key: impl Into<Bytes>, value: impl Into<PutValue>) {
        self.push(Change::Put {
            cf,
            key: key.into(),
            value: value.into(),
        });
    }

    /// Removes `key`.
    pub fn delete(&mut self, cf: Cf, key: impl Into<Bytes>) {
        self.push(Change::Delete {
            cf,
            key: key.into(),
        });
    }

    /// Removes all keys in `[start, end)`. An empty or inverted range adds nothing.
    pub fn delete_range(&mut self, cf: Cf, start: impl Into<Bytes>, end: impl Into<Bytes>) {
        let (start, end) = (start.into(), end.into());
        if start < end {
            self.push(Change::DeleteRange { cf, start, end });
        }
    }

    /// Appends the changes of `other` to this batch.
    pub fn append(&mut self, other: WriteBatch) {
        self.bytes += other.bytes;
        self.changes.extend(other.changes);
    }

    /// Replaces the put at `position` with a delete of the same key, to free the memory of the
    /// put's value. Call this only if a later change in the batch overwrites that key.
    ///
    /// # Panics
    /// If the change at `position` is not a put.
    pub fn supersede(&mut self, position: usize) {
        let change = &mut self.changes[position];
        let Change::Put { cf, key, value } = change else {
            panic!("change {position} of a batch is superseded but is not a put: {change:?}");
        };
        self.bytes -= value.bytes();
        *change = Change::Delete {
            cf: *cf,
            key: std::mem::take(key),
        };
    }

    /// Removes all changes after the first `len`.
    pub fn truncate(&mut self, len: usize) {
        let removed = self.changes.drain(len.min(self.changes.len())..);
        self.bytes -= removed.map(|change| change.bytes()).sum::<usize>();
    }

    /// Returns the changes in order.
    #[must_use]
    pub fn changes(&self) -> &[Change] {
        &self.changes
    }

    /// Returns the number of changes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.changes.len()
    }

    /// Returns whether the batch has no changes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Returns the size of all keys and values, plus a small overhead for each change.
    #[must_use]
    pub fn approximate_bytes(&self) -> usize {
        self.bytes
    }

    /// Removes all changes but keeps the allocated capacity.
    pub fn clear(&mut self) {
        self.changes.clear();
        self.bytes = 0;
    }

    pub(crate) fn push(&mut self, change: Change) {
        self.bytes += change.bytes();
        self.changes.push(change);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_counts_bytes_and_keeps_order() {
        let mut first = WriteBatch::new();
        first.put(Cf::Raw, "za", "1");
        let mut second = WriteBatch::new();
        second.delete(Cf::Raw, "za");
        second.delete_range(Cf::Raw, "zb", "zd");
        let total = first.approximate_bytes() + second.approximate_bytes();
        first.append(second);
        assert_eq!(first.len(), 3);
        assert_eq!(first.approximate_bytes(), total);
        assert!(matches!(first.changes()[0], Change::Put { .. }));
        assert!(matches!(first.changes()[2], Change::DeleteRange { .. }));
        first.clear();
        assert!(first.is_empty());
        assert_eq!(first.approximate_bytes(), 0);
    }

    #[test]
    fn superseded_put_is_replaced_by_a_delete() {
        let mut batch = WriteBatch::new();
        batch.put(Cf::Raw, "za", "long before");
        batch.put(Cf::Raw, "za", "now");
        batch.supersede(0);
        let mut expected = WriteBatch::new();
        expected.delete(Cf::Raw, "za");
        expected.put(Cf::Raw, "za", "now");
        assert_eq!(batch, expected);
    }

    #[test]
    fn batch_drops_empty_and_inverted_ranges() {
        let mut batch = WriteBatch::new();
        batch.delete_range(Cf::Raw, "b", "b");
        batch.delete_range(Cf::Raw, "b", "a");
        assert!(batch.is_empty());
    }
}
