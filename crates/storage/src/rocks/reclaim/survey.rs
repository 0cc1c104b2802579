//! Estimates the garbage in each table's range by sampling, and compacts where that is worthwhile.
//!
//! 1. Survey: a new table's range is divided into spans of live keys. File space outside the spans
//!    counts as deleted data. A few entries at both ends of each span are read, to estimate when
//!    the span's data expires.
//! 2. Verify: that estimate may be biased. In a time series, for example, the ends of a span are
//!    its oldest and newest points. A range that appears to have expired is therefore read in full.
//!    This gives an unbiased sample, and shows how much space a compaction needs.
//! 3. Compact: the estimates only select the range. The compaction filter alone decides which
//!    values are dropped.
//!
//! Unlike a table property, sampling also works for tables from snapshots and earlier releases.
//!
//! RocksDB's periodic compaction was rejected, because it also rewrites data without a TTL.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use strata_keys::successor;

use super::GARBAGE_PART;
use super::blobs::{BlobSurveys, Space};
use super::postpone::Postponement;
use super::sample::{Sample, Sampler};
use super::tables::{Table, compaction_inputs, entry_bytes, widened};
use crate::batch::{Change, WriteBatch};
use crate::engine::{Cf, Direction, Engine as _, EngineError, ReadView as _};
use crate::engine_range::EngineRange;
use crate::expiry::{ExpiredRange, may_drop};
use crate::live_spans::live_spans_by;
use crate::rocks::engine::RocksEngine;
use crate::rocks::inline::InlineScan;

/// Minimum number of spans (subranges) into which a table's key range is divided for sampling.
const SPANS: u64 = 8;
/// A table's expiry times are sampled only if the table holds at least `1 / OWN_PART` of all bytes
/// in its key range. If it holds less, most of the range's data is in other tables, which are
/// surveyed separately. Reading such a range in full could also mean reading the whole store.
const OWN_PART: u64 = 6;
/// A table's large values are extracted if more than `1 / LARGE_PART` of its samples find one.
const LARGE_PART: usize = 10;
/// Maximum number of entries read from each end of a span.
const END_ENTRIES_MAX: usize = 8;
/// At each end of a key span, sampling stops after reading this many bytes of values.
const END_BYTES_MAX: usize = 32 << 10;
/// Sampling stops after this many consecutive tombstones.
const SAMPLE_SKIPPED_MAX: u64 = 4096;
/// Tables of the lock column families are sampled only if they have at least this size. Each flush
/// writes a small lock table that contains mostly tombstones. Compacting that table would trigger
/// another flush, which would write another such table.
const LOCK_TABLE_BYTES_MIN: u64 = 1 << 20;
/// Maximum number of deleted ranges remembered between two calls of `find_garbage`. Further ranges
/// are merged into the last one.
const DELETED_RANGES_MAX: usize = 256;

/// Garbage estimates (surveys) for an engine's tables. Each takes at most a few KiB of memory.
#[derive(Default)]
pub(crate) struct Surveys {
    by_table: Mutex<BTreeMap<String, Survey>>,
    /// Ranges deleted since the last survey. Their tombstones may still be in a memtable, which
    /// surveys do not see.
    deleted: Mutex<Vec<EngineRange>>,
    /// The size on disk of those ranges.
    deleted_bytes: AtomicU64,
    postponement: Mutex<Postponement>,
    pub(super) blobs: Mutex<BlobSurveys>,
}

impl Surveys {
    /// Pauses the compactions of garbage that was found by sampling, until the guard is dropped.
    /// The caller can then run its own compaction without competing with them for free space.
    pub fn pause(&self) -> impl Drop {
        self.by_table.lock()
    }

    /// Records the range tombstones of a batch that was written.
    pub fn on_written(&self, engine: &RocksEngine, batch: &WriteBatch) {
        let mut deleted = self.deleted.lock();
        for change in batch.changes() {
            let Change::DeleteRange { cf, start, end } = change else {
                continue;
            };
            if cf.holds_user_data() {
                let bytes = engine.inner.table_bytes(*cf, start, end).unwrap_or(0)
                    + engine.inner.known_layout(*cf).between(start, end);
                self.deleted_bytes.fetch_add(bytes, Ordering::Relaxed);
            }
            let range = EngineRange::new(start, end);
            match deleted.get_mut(DELETED_RANGES_MAX - 1) {
                _ if !cf.holds_user_data() => {}
                Some(last) => {
                    last.start = range.start.min(std::mem::take(&mut last.start));
                    last.end = range.end.max(std::mem::take(&mut last.end));
                }
                None => deleted.push(range),
            }
        }
    }
}

struct Survey {
    cf: Cf,
    range: EngineRange,
    /// The disk space that the keys in `range` occupy across all tables, including the surveyed
    /// table.
    bytes: u64,
    deleted_bytes: u64,
    /// A lower bound on the bytes that a compaction frees.
    certain_bytes: u64,
    samples: Vec<Sample>,
    /// Whether much of the table consists of values that belong in blob files.
    has_large_values: bool,
    /// Engine snapshots with a number below this one were taken before the survey. They may still
    /// see the deleted data, so compaction waits until they are released.
    next_snapshot: u64,
    /// The table's position in the queue for resampling. Set only if a range that overlaps the
    /// table was deleted after the survey.
    stale_turn: Option<u64>,
}

/// Whether sampling reads only the two ends of each key span, or the whole span.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Depth {
    Ends,
    Whole,
}

impl Survey {
    /// Estimates the bytes that a compaction would free. `clock_ms` returns the region clock that
    /// applies to a key.
    fn garbage(&self, clock_ms: impl Fn(&[u8]) -> Option<u64>) -> u64 {
        let expired = self.samples.iter().map(|sample| {
            let clock_ms = clock_ms(&sample.key);
            let passed = sample
                .expiries_ms
                .iter()
                .filter(|at| Some(**at) <= clock_ms);
            passed.count() as u64 * sample.bytes_each
        });
        self.deleted_bytes + expired.sum::<u64>()
    }
}

fn is_worthwhile(garbage_bytes: u64, compacted_bytes: u64) -> bool {
    garbage_bytes > compacted_bytes / GARBAGE_PART
}

impl RocksEngine {
    /// Implements [`Engine::find_garbage`](crate::Engine::find_garbage).
    pub(in crate::rocks) fn survey_tables(
        &self,
        now_ms: u64,
        proceed: &mut dyn FnMut() -> bool,
    ) -> Result<Vec<ExpiredRange>, EngineError> {
        let surveys = &self.inner.surveys;
        let deleted_bytes = surveys.deleted_bytes.swap(0, Ordering::Relaxed);
        surveys.postponement.lock().on_round(deleted_bytes);
        let can_flush = self.pressure().memtable_bytes <= self.free_bytes() / 2;
        let deleted = match can_flush {
            true => std::mem::take(&mut *surveys.deleted.lock()),
            false => Vec::new(),
        };
        if !deleted.is_empty() {
            self.flush()?;
        }
        let mut known = surveys.by_table.lock();
        let mut previous = std::mem::take(&mut *known);
        // Resample the existing tables that overlap a deleted range. Sampling only the newly
        // flushed table, which holds the tombstones, would not be enough. Its key range also spans
        // all other recent writes, and the deleted data would be too small a share of that range to
        // trigger a compaction.
        let turn = previous
            .values()
            .filter_map(|survey| survey.stale_turn)
            .max();
        for survey in previous.values_mut() {
            if deleted.iter().any(|range| range.overlaps(&survey.range)) {
                survey.stale_turn.get_or_insert(turn.unwrap_or(0) + 1);
            }
        }
        let mut due = Vec::new();
        for cf in Cf::DATA.into_iter().chain([Cf::Journal]) {
            for table in self.tables(cf)? {
                if matches!(cf, Cf::Lock | Cf::Lock2) && table.bytes < LOCK_TABLE_BYTES_MIN {
                    continue;
                }
                let survey = previous.remove(&table.name);
                let turn = survey.as_ref().map_or(Some(0), |survey| survey.stale_turn);
                known.extend(survey.map(|survey| (table.name.clone(), survey)));
                due.extend(turn.map(|turn| (turn, cf, table)));
            }
        }
        // Sample new tables before those that are due for resampling. Within each group, take older
        // files first, because RocksDB soon replaces many of the newest files.
        due.sort_by_cached_key(|(turn, _, table)| (*turn, table.name.len(), table.name.clone()));
        for (_, cf, table) in due.into_iter().take_while(|_| proceed()) {
            let survey = self.survey(cf, &table, Depth::Ends)?;
            known.insert(table.name, survey);
        }
        let mut expired_blobs = self.survey_blobs(now_ms, proceed)?;
        expired_blobs
            .iter_mut()
            .for_each(|expired| expired.is_due &= can_flush);
        let expired = known.values().filter_map(|survey| {
            let expiries = survey.samples.iter().flat_map(|sample| &sample.expiries_ms);
            let passed = expiries.copied().filter(|at_ms| *at_ms <= now_ms);
            Some(ExpiredRange {
                expired_at_ms: passed.max()?,
                range: survey.range.clone(),
                is_due: can_flush && is_worthwhile(survey.garbage(|_| Some(now_ms)), survey.bytes),
            })
        });
        Ok(expired.chain(expired_blobs).collect())
    }

    /// Implements [`Engine::compact_garbage`](crate::Engine::compact_garbage).
    pub(in crate::rocks) fn compact_surveyed(
        &self,
        proceed: &mut dyn FnMut() -> bool,
    ) -> Result<u64, EngineError> {
        let postponement = &self.inner.surveys.postponement;
        if postponement.lock().is_active(self.free_bytes()) {
            return Ok(0);
        }
        let clocks = self.inner.clocks.usable();
        let garbage = |survey: &Survey| survey.garbage(|key| clocks.as_ref()?(survey.cf, key));
        let mut known = self.inner.surveys.by_table.lock();
        let mut due: Vec<_> = known.iter_mut().collect();
        due.retain(|(_, survey)| {
            is_worthwhile(garbage(survey), survey.bytes)
                && !self.inner.clocks.has_snapshot_below(survey.next_snapshot)
        });
        // Compact the smallest ranges first, because they need little free space. Afterwards, a
        // wider range often no longer needs to be compacted.
        due.sort_by_key(|(_, survey)| survey.bytes);
        let mut compactions = 0;
        for (name, survey) in due.into_iter().take_while(|_| proceed()) {
            let tables = self.tables(survey.cf)?;
            let Some(table) = tables.iter().find(|table| table.name == *name) else {
                continue;
            };
            // The cost is the full size of all overlapping tables, because compaction rewrites them
            // entirely.
            let overlapping = tables.iter().filter(|t| t.range().overlaps(&survey.range));
            let cost = overlapping.map(|t| t.bytes).fold(survey.bytes, u64::max);
            // On a nearly full disk, underestimating a compaction could use up the last free space.
            // The estimate then includes all tables that the compaction might rewrite.
            let inputs = match *self.inner.is_held.lock() {
                true => compaction_inputs(&tables, &widened(&tables, &survey.range)),
                false => compaction_inputs(&tables, &survey.range),
            };
            let input_bytes: u64 = inputs.iter().map(|input| input.bytes).sum();
            let fits = |freed| {
                input_bytes.saturating_sub(freed) + self.pressure().memtable_bytes
                    <= self.free_bytes() / 2
            };
            if !is_worthwhile(garbage(survey), cost) || !fits(garbage(survey)) {
                continue;
            }
            *survey = self.survey(survey.cf, table, Depth::Whole)?;
            if is_worthwhile(garbage(survey), cost.max(survey.bytes)) && fits(survey.certain_bytes)
            {
                let handle = self.inner.handle(survey.cf)?;
                let (first, last) = (Some(&table.start), Some(&table.end));
                self.inner.db.compact_range_cf(handle, first, last);
                compactions += 1;
            }
        }
        compactions += self.reclaim_blobs(Space::Ample, proceed)?;
        let has_large_values = |table: &Table| {
            known
                .get(&table.name)
                .is_some_and(|survey| survey.has_large_values)
        };
        compactions += self.reshape_tables(has_large_values, proceed)?;
        if proceed() {
            *postponement.lock() = Postponement::default();
        }
        self.inner.surveys.blobs.lock().report_failure()?;
        Ok(compactions)
    }

    fn survey(&self, cf: Cf, table: &Table, depth: Depth) -> Result<Survey, EngineError> {
        let range = table.range();
        let bytes = self.inner.table_bytes(cf, &range.start, &range.end)?;
        let spans = live_spans_by(
            self,
            |engine, cf, start, end| engine.inner.table_bytes(cf, start, end),
            &[cf],
            (&range.start, &range.end),
            SPANS,
        );
        let mut survey = Survey {
            cf,
            range,
            bytes,
            deleted_bytes: 0,
            certain_bytes: 0,
            samples: Vec::new(),
            has_large_values: false,
            next_snapshot: self.inner.clocks.next_snapshot(),
            stale_turn: None,
        };
        let spans = match spans {
            // Leave long runs of point tombstones to RocksDB, which is configured to compact them
            // (`TOMBSTONES_MAX`).
            Err(EngineError::TooManyDeleted { .. }) => return Ok(survey),
            spans => spans?,
        };
        survey.deleted_bytes = bytes.saturating_sub(spans.iter().map(|span| span.bytes).sum());
        survey.certain_bytes = survey.deleted_bytes;
        let starts = Vec::from_iter(
            spans
                .iter()
                .map(|span| &span.first[..])
                .chain([&table.start[..]]),
        );
        survey.has_large_values =
            self.inner.find_large_inline(cf, &table.name, &starts) > starts.len() / LARGE_PART;
        // Sample expiry times only for raw values, because no other values expire. Also skip a
        // table that holds only a small share of its key range (see `OWN_PART`).
        if !matches!(cf, Cf::Raw | Cf::Raw2) || table.bytes < bytes / OWN_PART {
            return Ok(survey);
        }
        for span in spans {
            let mut sampler = Sampler::new(&span);
            let keys = EngineRange::new(&span.first, &successor(&span.last));
            match depth {
                Depth::Ends => self.sample_ends(cf, &keys, &mut sampler)?,
                Depth::Whole => {
                    let kept = self.sample_whole(cf, &keys, &mut sampler)?;
                    survey.certain_bytes += span.bytes.saturating_sub(kept);
                }
            }
            survey.samples.extend(sampler.finish(span));
        }
        Ok(survey)
    }

    fn sample_ends(
        &self,
        cf: Cf,
        keys: &EngineRange,
        sampler: &mut Sampler,
    ) -> Result<(), EngineError> {
        for direction in [Direction::Forward, Direction::Backward] {
            let (mut entries, mut bytes) = (0, 0);
            let mut visit = |key: &[u8], value: &[u8]| {
                sampler.add(key, value);
                (entries, bytes) = (entries + 1, bytes + value.len());
                match entries < END_ENTRIES_MAX && bytes < END_BYTES_MAX {
                    true => ControlFlow::Continue(()),
                    false => ControlFlow::Break(()),
                }
            };
            let scan = InlineScan {
                fills_cache: false,
                ..InlineScan::search(direction, SAMPLE_SKIPPED_MAX)
            };
            match self.inner.scan_inline(cf, keys.bounds(), scan, &mut visit) {
                Err(EngineError::TooManyDeleted { .. }) => {}
                scanned => scanned?,
            }
        }
        Ok(())
    }

    /// Samples every entry in `keys`. Returns the uncompressed size of the entries that a
    /// compaction would keep.
    fn sample_whole(
        &self,
        cf: Cf,
        keys: &EngineRange,
        sampler: &mut Sampler,
    ) -> Result<u64, EngineError> {
        let (clocks, mut kept) = (self.inner.clocks.usable(), 0);
        self.scan_inline(cf, &keys.start, Some(&keys.end), &mut |key, value| {
            sampler.add(key, value);
            if !clocks
                .as_deref()
                .is_some_and(|c| may_drop(c, cf, key, value))
            {
                kept += entry_bytes(key, value);
            }
            ControlFlow::Continue(())
        })?;
        Ok(kept)
    }
}
