//! One column family in memory. Its copies share their nodes, which makes a snapshot cheap.

use std::ops::{Bound, ControlFlow};

use bytes::Bytes;

use crate::batch::Change;
use crate::engine::{Direction, Visitor};

pub(super) type Family = imbl::OrdMap<Bytes, Bytes>;

pub(super) fn scan(
    family: &Family,
    (start, end): (&[u8], Option<&[u8]>),
    direction: Direction,
    visit: Visitor<'_>,
) -> ControlFlow<()> {
    if end.is_some_and(|end| end <= start) {
        return ControlFlow::Continue(());
    }
    let upper = end.map_or(Bound::Unbounded, Bound::Excluded);
    let mut range = family.range::<_, [u8]>((Bound::Included(start), upper));
    let show = |(key, value): (&Bytes, &Bytes)| visit(key, value);
    match direction {
        Direction::Forward => range.try_for_each(show),
        Direction::Backward => range.rev().try_for_each(show),
    }
}

/// Applies changes to the families of an engine.
pub(super) fn apply<'a>(families: &mut [Family], changes: impl IntoIterator<Item = &'a Change>) {
    for change in changes {
        let family = &mut families[change.cf().position()];
        match change {
            Change::Put { key, value, .. } => {
                family.insert(key.clone(), value.joined());
            }
            Change::Delete { key, .. } => {
                family.remove(key);
            }
            Change::DeleteRange { start, end, .. } => {
                for (key, _) in family.clone().range::<_, Bytes>(start..end) {
                    family.remove(key);
                }
            }
        }
    }
}
