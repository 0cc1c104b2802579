//! A write batch for the data engine that can be read while it is being built.
//!
//! Each command in a batch must see the writes of earlier commands. The RocksDB binding has no
//! `WriteBatchWithIndex`, so this module keeps its own index over the pending changes. A read
//! checks those first, then the engine. The index is updated only when a command reads, so blind
//! writes, which are the common case, do not pay for it.
//!
//! A small entry can write many bytes: a one-byte append rewrites the whole value. To limit the
//! batch's size, a large value is dropped from the batch when a later change replaces it. Many
//! appends to one key therefore leave a single value in the batch.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::sync::OnceLock;

use bytes::Bytes;
use strata_storage::{
    Cf, Change, Direction, EngineError, PutValue, ReadView, Visitor, WriteBatch, keys,
};

use crate::system::{SystemView, SystemViewError, SystemWrites, system_bounds};

/// Minimum size at which an overwritten value is dropped from the batch. Dropping a smaller value
/// would save little space, because the batch stores a deletion of the key in its place.
const SUPERSEDED_BYTES_MIN: usize = 4 << 10;

/// The latest pending change to a key: its position in the batch, and the value (`None` for a
/// deletion).
type PointChange = (usize, Option<PutValue>);

struct RangeChange {
    position: usize,
    cf: Cf,
    start: Bytes,
    end: Bytes,
}

/// Pending changes, with an index over them.
#[derive(Default)]
pub(crate) struct Overlay {
    batch: WriteBatch,
    /// Number of changes that have been indexed so far.
    indexed: usize,
    points: BTreeMap<(Cf, Bytes), PointChange>,
    ranges: Vec<RangeChange>,
    /// Number of changes before the current entry.
    entry_start: usize,
    /// Batch positions of values from earlier entries that the current entry has overwritten. These
    /// values stay in the batch until the current entry ends, because they are needed if the entry
    /// is undone.
    superseded: Vec<usize>,
}

impl Overlay {
    /// Returns the batch, so that the caller can append changes.
    pub(crate) fn batch_mut(&mut self) -> &mut WriteBatch {
        &mut self.batch
    }

    /// Returns the total size of the pending keys and values.
    pub(crate) fn bytes(&self) -> usize {
        self.batch.approximate_bytes()
    }

    /// Begins a log entry. The entry's changes can be undone until `end_entry` is called.
    pub(crate) fn begin_entry(&mut self) {
        self.entry_start = self.batch.len();
    }

    /// Ends the current entry, and keeps its changes.
    pub(crate) fn end_entry(&mut self) {
        for position in self.superseded.drain(..) {
            self.batch.supersede(position);
        }
    }

    /// Removes the changes of the current entry. The next read rebuilds the index.
    pub(crate) fn undo_entry(&mut self) {
        let mut batch = std::mem::take(&mut self.batch);
        batch.truncate(self.entry_start);
        *self = Overlay {
            batch,
            ..Overlay::default()
        };
    }

    /// Returns the finished batch.
    pub(crate) fn into_batch(self) -> WriteBatch {
        self.batch
    }

    /// Returns a key's value, taking pending changes into account.
    pub(crate) fn get(
        &mut self,
        engine: &impl ReadView,
        cf: Cf,
        key: &[u8],
    ) -> Result<Option<Bytes>, EngineError> {
        self.index();
        self.lookup(engine, cf, key)
    }

    /// Returns a view of the system region's records that includes pending changes.
    pub(crate) fn system_view<'a, V: ReadView>(
        &'a mut self,
        engine: &'a V,
    ) -> OverlaySystemView<'a, V> {
        self.index();
        OverlaySystemView {
            overlay: self,
            engine,
            damage: OnceLock::new(),
        }
    }

    /// Appends the writes of a system command.
    pub(crate) fn add_system_writes(&mut self, writes: &SystemWrites) {
        for (key, value) in writes.operations() {
            match value {
                Some(value) => self.batch.put(Cf::Raft, keys::system(key), value.clone()),
                None => self.batch.delete(Cf::Raft, keys::system(key)),
            }
        }
    }

    fn index(&mut self) {
        let mut superseded = Vec::new();
        let is_large = |value: &PutValue| value.bytes() >= SUPERSEDED_BYTES_MIN;
        for (position, change) in self.batch.changes().iter().enumerate().skip(self.indexed) {
            match change {
                Change::Put { cf, key, value } => {
                    let point = (position, Some(value.clone()));
                    let before = self.points.insert((*cf, key.clone()), point);
                    if let Some((earlier, Some(value))) = before
                        && is_large(&value)
                    {
                        superseded.push(earlier);
                    }
                }
                Change::Delete { cf, key } => {
                    self.points.insert((*cf, key.clone()), (position, None));
                }
                Change::DeleteRange { cf, start, end } => self.ranges.push(RangeChange {
                    position,
                    cf: *cf,
                    start: start.clone(),
                    end: end.clone(),
                }),
            }
        }
        for position in superseded {
            match position < self.entry_start {
                true => self.superseded.push(position),
                false => self.batch.supersede(position),
            }
        }
        self.indexed = self.batch.len();
    }

    fn lookup(
        &self,
        engine: &impl ReadView,
        cf: Cf,
        key: &[u8],
    ) -> Result<Option<Bytes>, EngineError> {
        let removed = self.last_removal(cf, key);
        // The map has owned keys, so a lookup must copy the key. Keys are short.
        let point = self.points.get(&(cf, Bytes::copy_from_slice(key)));
        match (point, removed) {
            (Some((position, _)), Some(removal)) if removal > *position => Ok(None),
            (Some((_, value)), _) => Ok(value.as_ref().map(PutValue::joined)),
            (None, Some(_)) => Ok(None),
            (None, None) => engine.get(cf, key),
        }
    }

    /// Returns the position of the last range deletion that covers a key.
    fn last_removal(&self, cf: Cf, key: &[u8]) -> Option<usize> {
        self.ranges
            .iter()
            .rev()
            .find(|range| range.cf == cf && range.start <= key && key < range.end)
            .map(|range| range.position)
    }
}

/// A view of the system region's records through an overlay.
pub(crate) struct OverlaySystemView<'a, V> {
    overlay: &'a Overlay,
    engine: &'a V,
    /// The error of the first read that failed on a damaged file. It is kept here because the
    /// system region's state machine converts errors to text, which loses their type.
    damage: OnceLock<EngineError>,
}

impl<V> OverlaySystemView<'_, V> {
    /// Returns the error of a read that failed on a damaged file, if any.
    pub(crate) fn into_damage(self) -> Option<EngineError> {
        self.damage.into_inner()
    }

    fn note(&self, error: &EngineError) {
        if error.damage().is_some() {
            self.damage.get_or_init(|| error.clone());
        }
    }
}

impl<V: ReadView + Send + Sync> SystemView for OverlaySystemView<'_, V> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, SystemViewError> {
        let found = self
            .overlay
            .lookup(self.engine, Cf::Raft, &keys::system(key));
        Ok(found.inspect_err(|error| self.note(error))?)
    }

    /// Merges the pending changes into the engine's scan. System records are only written and
    /// deleted individually, so range deletions can be ignored.
    fn scan(
        &self,
        start: &[u8],
        end: &[u8],
        reverse: bool,
        visit: Visitor<'_>,
    ) -> Result<(), SystemViewError> {
        let (lower, upper) = system_bounds(start, end);
        if lower >= upper {
            return Ok(());
        }
        let bounds = (
            Bound::Included((Cf::Raft, Bytes::from(lower.clone()))),
            Bound::Excluded((Cf::Raft, Bytes::from(upper.clone()))),
        );
        let pending = self.overlay.points.range(bounds);
        let pending: Box<dyn Iterator<Item = _>> = if reverse {
            Box::new(pending.rev())
        } else {
            Box::new(pending)
        };
        let pending = pending.map(|((_, key), (_, value))| (key, value));
        let mut merge = Merge {
            pending: pending.peekable(),
            reverse,
            stopped: false,
        };
        let direction = if reverse {
            Direction::Backward
        } else {
            Direction::Forward
        };
        self.engine
            .scan(
                Cf::Raft,
                &lower,
                Some(&upper),
                direction,
                &mut |key, value| merge.engine_pair(key, value, visit),
            )
            .inspect_err(|error| self.note(error))?;
        merge.finish(visit);
        Ok(())
    }
}

/// Interleaves pending records with the results of an engine scan. A pending record hides the
/// stored record with the same key.
struct Merge<'a, I: Iterator<Item = (&'a Bytes, &'a Option<PutValue>)>> {
    pending: std::iter::Peekable<I>,
    reverse: bool,
    stopped: bool,
}

impl<'a, I: Iterator<Item = (&'a Bytes, &'a Option<PutValue>)>> Merge<'a, I> {
    fn engine_pair(&mut self, key: &[u8], value: &[u8], visit: Visitor<'_>) -> ControlFlow<()> {
        let reverse = self.reverse;
        let comes_first = |pending: &Bytes| {
            if reverse {
                &pending[..] > key
            } else {
                &pending[..] < key
            }
        };
        while let Some((pending, written)) =
            self.pending.next_if(|(pending, _)| comes_first(pending))
        {
            self.show(pending, written, visit)?;
        }
        if let Some((pending, written)) = self.pending.next_if(|(pending, _)| pending[..] == *key) {
            return self.show(pending, written, visit);
        }
        self.emit(key, value, visit)
    }

    fn finish(mut self, visit: Visitor<'_>) {
        while !self.stopped
            && let Some((pending, written)) = self.pending.next()
        {
            // The result can be ignored, because `show` sets `stopped` if the visitor breaks.
            let _ = self.show(pending, written, visit);
        }
    }

    fn show(
        &mut self,
        key: &[u8],
        written: &Option<PutValue>,
        visit: Visitor<'_>,
    ) -> ControlFlow<()> {
        match written {
            Some(value) => self.emit(key, &value.joined(), visit),
            None => ControlFlow::Continue(()),
        }
    }

    fn emit(&mut self, key: &[u8], value: &[u8], visit: Visitor<'_>) -> ControlFlow<()> {
        let Some(suffix) = keys::parse_system(key) else {
            return ControlFlow::Continue(());
        };
        let flow = visit(suffix, value);
        self.stopped = flow.is_break();
        flow
    }
}

#[cfg(test)]
mod tests;
