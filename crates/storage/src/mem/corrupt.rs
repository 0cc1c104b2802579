//! Simulated corruption of the in-memory engine.
//!
//! A corrupt key range represents a corrupt block of an SST file. As in RocksDB, a get within the
//! range fails, and a scan fails when it reaches the range. Writes succeed, and the first failed
//! read is recorded as damage. Unlike in RocksDB, a key stays unreadable after it is overwritten.

use std::ops::ControlFlow;
use std::sync::Arc;

use parking_lot::RecursiveRwLock;

use super::{MemEngine, Shared, family};
use crate::damage::Damage;
use crate::engine::{Cf, Direction, EngineError, Visitor};
use crate::engine_range::EngineRange;

pub(super) type CorruptRanges = Arc<RecursiveRwLock<Vec<(Cf, EngineRange)>>>;

type Bounds<'a> = (&'a [u8], Option<&'a [u8]>);

impl MemEngine {
    /// Makes the keys in `[start, end)` unreadable. They stay unreadable after a crash.
    pub fn corrupt(&self, cf: Cf, start: &[u8], end: &[u8]) {
        let range = EngineRange::new(start, end);
        self.shared.corrupt.write().push((cf, range));
    }

    /// Returns whether any keys are unreadable, even if no read has failed yet.
    #[must_use]
    pub fn is_corrupt(&self) -> bool {
        !self.shared.corrupt.read().is_empty()
    }

    /// Like [`MemEngine::kill`], but the new engine has no corrupt ranges and no recorded damage.
    #[must_use]
    pub fn restored(&self) -> Self {
        let durable = std::mem::take(&mut self.kill().shared.state.write().durable);
        let intact = (Damage::default(), CorruptRanges::default());
        Self::with_state(self.shared.kind, durable, intact)
    }

    /// Scans `[start, end)` forward for the simulator's invariant checks. The scan ignores
    /// simulated corruption, and records no damage.
    ///
    /// # Errors
    /// The errors of [`ReadView::scan`](crate::ReadView::scan), except `Corruption`.
    pub fn inspect(
        &self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        let state = self.shared.state.read();
        self.shared.check_readable(&state, cf)?;
        let (family, range) = (&state.visible[cf.position()], (start, Some(end)));
        let _: ControlFlow<()> = family::scan(family, range, Direction::Forward, visit);
        Ok(())
    }
}

impl Shared {
    /// Fails if a key is in a corrupt range.
    pub(super) fn check_key(&self, cf: Cf, key: &[u8]) -> Result<(), EngineError> {
        let corrupt = self.corrupt.read();
        match corrupt
            .iter()
            .any(|(of, range)| *of == cf && range.contains(key))
        {
            true => Err(self.record_corruption(cf)),
            false => Ok(()),
        }
    }

    /// Runs `scan` up to the first corrupt range in the scan's direction. Returns an error if the
    /// scan reaches that range.
    pub(super) fn scan_to_corruption(
        &self,
        cf: Cf,
        (start, end): Bounds<'_>,
        direction: Direction,
        scan: impl FnOnce(Bounds<'_>) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        let corrupt = self.corrupt.read();
        let overlapping = corrupt.iter().filter(|(of, range)| {
            let from = start.max(&range.start[..]);
            *of == cf && from < &range.end[..] && end.is_none_or(|end| from < end)
        });
        let ranges = overlapping.map(|(_, range)| (&range.start[..], &range.end[..]));
        let readable = match direction {
            Direction::Forward => ranges.map(|(from, _)| (start, Some(from))).min(),
            Direction::Backward => ranges.map(|(_, to)| (to, end)).max(),
        };
        match scan(readable.unwrap_or((start, end))).is_continue() && readable.is_some() {
            true => Err(self.record_corruption(cf)),
            false => Ok(()),
        }
    }

    fn record_corruption(&self, cf: Cf) -> EngineError {
        let detail = format!("Corruption: block checksum mismatch in {cf}.sst");
        self.damage.record(&detail);
        let engine = self.kind;
        EngineError::Corruption { engine, detail }
    }
}
