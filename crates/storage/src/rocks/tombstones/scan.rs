//! Scans that skip known empty ranges and discover new ones.
//!
//! A scan starts with a limit on the number of consecutive tombstones that it may skip. The limit
//! costs nothing unless it is reached. A scan that reaches the limit resumes with the limit lifted.
//! Afterwards, it records the run of tombstones as an empty range, so that later scans can skip it.

use std::ops::ControlFlow;

use super::SKIPPED_MAX;
use crate::engine::{Cf, Direction, EngineError, Visitor, first_of};
use crate::engine_range::EngineRange;
use crate::rocks::snapshot::RocksSnapshot;

/// RocksDB's value for no limit on skipped keys.
const UNLIMITED: u64 = 0;

impl RocksSnapshot {
    /// Implements [`ReadView::scan`](crate::ReadView::scan) for user data.
    pub(in crate::rocks) fn scan_data(
        &self,
        cf: Cf,
        (start, end): (&[u8], &[u8]),
        direction: Direction,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        let mut last: Option<Vec<u8>> = None;
        let range = EngineRange::new(start, end);
        let limited = self.scan_parts(cf, range, direction, SKIPPED_MAX, &mut |key, value| {
            key.clone_into(last.get_or_insert_default());
            visit(key, value)
        });
        if !matches!(limited, Err(EngineError::TooManyDeleted { .. })) {
            return limited;
        }
        let mut rest = EngineRange::new(start, end);
        if let Some(last) = last {
            rest.resume_after(&last, direction);
        }
        self.scan_parts(cf, rest.clone(), direction, UNLIMITED, visit)?;
        let engine = self.engine();
        engine.empty_ranges.probe(cf, rest.clone(), direction, || {
            let now = RocksSnapshot::take(engine);
            first_of(|visit| now.scan_parts(cf, rest, direction, UNLIMITED, visit))
        })
    }

    /// Scans the parts of a range that are not known to be empty.
    fn scan_parts(
        &self,
        cf: Cf,
        mut rest: EngineRange,
        direction: Direction,
        skipped_max: u64,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        let (engine, epoch) = (self.engine(), self.epoch());
        let mut flow = ControlFlow::Continue(());
        while flow.is_continue()
            && let Some(part) = engine
                .empty_ranges
                .next_part(cf, &mut rest, direction, epoch)
        {
            let mut options = self.read_options();
            options.set_max_skippable_internal_keys(skipped_max);
            engine.scan(cf, part.bounds(), direction, options, &mut |key, value| {
                flow = visit(key, value);
                flow
            })?;
        }
        Ok(())
    }
}
