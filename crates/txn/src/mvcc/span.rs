//! A range of engine keys, which a scan narrows as it advances.

use strata_storage::Direction;
use strata_storage::keys::mvcc_key;

/// The engine keys in `[start, end)`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub start: Vec<u8>,
    pub end: Vec<u8>,
}

impl Span {
    /// Shrinks the span so that a scan in this direction starts just past `key`.
    pub(crate) fn skip_past(&mut self, key: &[u8], direction: Direction) {
        match direction {
            Direction::Forward => self.start = after_versions(key),
            Direction::Backward => self.end = mvcc_key(key, None),
        }
    }

    /// Shrinks the span so that a scan in this direction ends with `key`.
    pub(crate) fn stop_at(&mut self, key: &[u8], direction: Direction) {
        match direction {
            Direction::Forward => self.end = after_versions(key),
            Direction::Backward => self.start = mvcc_key(key, None),
        }
    }
}

/// Returns an engine key that sorts after all records of `key`, and before the records of the next
/// key.
fn after_versions(key: &[u8]) -> Vec<u8> {
    let mut after = mvcc_key(key, Some(0));
    after.push(0);
    after
}
