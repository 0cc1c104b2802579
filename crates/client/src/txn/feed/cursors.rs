//! The cursors of a feed, by key, and the arithmetic of ranges.

use std::collections::BTreeMap;

use bytes::Bytes;
use strata_keys::{KeyRange, is_before};
use strata_proto::metapb::Region;
use strata_proto::stratapb::FeedCursor;

/// A half-open range. An empty end is unbounded.
pub(super) type Span = (Bytes, Bytes);

pub(super) fn span_of(region: &Region) -> Span {
    (region.start_key.clone(), region.end_key.clone())
}

pub(super) fn intersection(one: &Span, other: &Span) -> Option<Span> {
    let common = KeyRange::new(&one.0, &one.1).intersection(KeyRange::new(&other.0, &other.1))?;
    Some((common.start.clone(), common.end.clone()))
}

/// Sorts spans, and joins those that overlap or touch.
pub(super) fn union(spans: impl Iterator<Item = Span>) -> Vec<Span> {
    KeyRange::union(spans).map(KeyRange::into_pair).collect()
}

/// Returns whether two regions have the same log and range.
pub(super) fn is_same(one: &Region, other: &Region) -> bool {
    let version = |region: &Region| region.region_epoch.map(|epoch| epoch.version);
    one.id == other.id && version(one) == version(other)
}

/// Cursors by the start key of their region. No two overlap.
#[derive(Debug, Clone, Default)]
pub(super) struct Cursors(BTreeMap<Bytes, FeedCursor>);

impl Cursors {
    /// Adds cursors, each of which replaces those that it overlaps.
    pub(super) fn extend(&mut self, cursors: impl IntoIterator<Item = FeedCursor>) {
        for cursor in cursors {
            let Some((start, end)) = cursor.region.as_ref().map(span_of) else {
                continue;
            };
            let first = self
                .at(&start)
                .map_or(&start, |(region, _)| &region.start_key);
            let later = self.0.range(first.clone()..).map(|(key, _)| key.clone());
            for key in Vec::from_iter(later.take_while(|key| is_before(key, &end))) {
                self.0.remove(&key);
            }
            self.0.insert(start, cursor);
        }
    }

    /// Returns the cursor whose region contains a key in the format of region boundaries.
    pub(super) fn at(&self, key: &Bytes) -> Option<(&Region, &FeedCursor)> {
        let (_, cursor) = self.0.range::<Bytes, _>(..=key).next_back()?;
        let region = cursor.region.as_ref()?;
        is_before(key, &region.end_key).then_some((region, cursor))
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &FeedCursor> {
        self.0.values()
    }

    pub(super) fn into_values(self) -> impl Iterator<Item = FeedCursor> {
        self.0.into_values()
    }
}
