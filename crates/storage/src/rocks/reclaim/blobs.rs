//! Frees the space of blobs that are deleted, overwritten or expired.
//!
//! 1. Sample. Tables of references are tiny, so RocksDB rarely compacts them, and their dead blobs
//!    are not yet counted as garbage. A table's marks tell how many there are.
//! 2. Drop the dead references. That compaction writes no blob, and reads blobs only for expiry.
//! 3. Move the remaining blobs out of the files with the most garbage, which RocksDB then deletes.
//!    Its own collector is not used, because it moves the oldest files, even without garbage.
//!
//! Once idle, blob files take at most `4/3 * 10/9` times their live data, unless they are small
//! compared with the tables that would have to be rewritten.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{ControlFlow, Range};
use std::{fs, io};

use bytes::Bytes;
use strata_keys::successor;

use super::GARBAGE_PART;
use super::tables::compaction_inputs;
use crate::engine::{Cf, Engine as _, EngineError, ReadView as _};
use crate::engine_range::EngineRange;
use crate::expiry::ExpiredRange;
use crate::raw_value;
use crate::rocks::blobs::{BlobFile, BlobTable, FAMILIES, Layout};
use crate::rocks::corruption::is_damage;
use crate::rocks::engine::RocksEngine;
use crate::rocks::verify::VerifyError;

/// Maximum number of keys that are looked up to find a table's deleted blobs.
const SAMPLED_KEYS: u64 = 128;
/// Maximum number of blobs that are read, once per table, to find expiry times.
const SAMPLED_VALUES: u64 = 32;
/// Number of tables that a round samples even if its time is up, and the most that it samples.
const SAMPLED_TABLES: Range<usize> = 4..32;
/// References are dropped once more than `1 / DEAD_PART` of a table's blobs are dead.
const DEAD_PART: u64 = 10;
/// One step moves at most this much, or as much as it may have to rewrite in tables.
const STEP_BYTES: u64 = 512 << 20;
/// Each table counts as at least this much for that limit, because it gets its own new blob file.
const STEP_TABLE_BYTES: u64 = 16 << 20;
/// A smaller blob file is merged with others. Each flush may leave one.
const SMALL_FILE_BYTES: u64 = 8 << 20;
/// Number of small files that are tolerated, besides two per table. A step may write one per table.
const SMALL_FILES_MAX: usize = 64;
/// Minimum number of rounds between two reports of a failure: ten minutes by default.
const REPORT_ROUNDS: u32 = 60;

/// What sampling has found. RocksDB numbers the tables and blob files of all families together.
#[derive(Default)]
pub(super) struct BlobSurveys {
    by_table: BTreeMap<u64, Survey>,
    round: u64,
    /// The files that are affected by damage. They are left alone until a restart.
    unreadable: BTreeSet<u64>,
    steps: BTreeMap<Cf, Step>,
    /// Why a sample or rewrite of the latest round failed.
    pub(super) failure: Option<EngineError>,
    rounds_until_report: u32,
}

impl BlobSurveys {
    /// Returns the latest round's error, unless one was returned recently. Call this at the end
    /// of a round, so that one unreadable file does not end that round early.
    pub(super) fn report_failure(&mut self) -> Result<(), EngineError> {
        self.rounds_until_report = self.rounds_until_report.saturating_sub(1);
        match self.failure.take() {
            Some(error) if self.rounds_until_report == 0 => {
                self.rounds_until_report = REPORT_ROUNDS;
                Err(error)
            }
            _ => Ok(()),
        }
    }
}

/// The files that are being emptied. They free nothing until every table is done, so choosing more
/// files before that could fill the disk.
#[derive(Default)]
struct Step {
    files: BTreeSet<u64>,
    done_tables: BTreeSet<u64>,
    /// Engine snapshots with a lower number may have kept old versions in those files.
    next_snapshot: u64,
}

struct Survey {
    round: u64,
    /// The layout's version and the number of entries in the memtable, which reveal any change.
    state: (u64, u64),
    range: EngineRange,
    /// The size of the blobs that are known to be deleted or overwritten.
    dead_bytes: u64,
    /// The size of the blobs that newer tables have in `range`. They may or may not be overwrites.
    newer_bytes: u64,
    /// Engine snapshots with a lower number may still see those blobs.
    next_snapshot: u64,
    /// Sampled keys that expire, with their expiry times and the bytes that they stand for.
    /// `None` if the sample has failed, and must be repeated.
    expiries: Option<Vec<(Bytes, u64, u64)>>,
}

impl Survey {
    /// Returns whether it is worthwhile to compact the table's range, which rewrites `cost` bytes.
    fn is_due(&self, table: &BlobTable, cost: u64) -> bool {
        let dead_bytes = self.dead_bytes + self.newer_bytes.saturating_sub(cost);
        is_worthwhile(dead_bytes.min(table.marks.total()), table, cost)
    }

    fn is_expiry_due(&self, table: &BlobTable, clock_ms: impl Fn(&[u8]) -> Option<u64>) -> bool {
        let passed = self
            .expiries
            .iter()
            .flatten()
            .filter(|(key, at_ms, _)| Some(*at_ms) <= clock_ms(key));
        is_worthwhile(passed.map(|(_, _, bytes)| bytes).sum(), table, table.bytes)
    }
}

fn is_worthwhile(dead_bytes: u64, table: &BlobTable, rewritten_bytes: u64) -> bool {
    dead_bytes > table.marks.total() / DEAD_PART + rewritten_bytes / GARBAGE_PART
}

/// How much free space reclamation may use, and how urgent it is.
#[derive(Clone, Copy)]
pub(super) enum Space {
    Ample,
    /// The disk is nearly full, and has at most this many bytes free.
    Short(u64),
}

fn live(file: &BlobFile) -> u64 {
    file.bytes.saturating_sub(file.garbage_bytes)
}

/// Chooses the files that the next step empties, using at most `space` bytes.
fn choose_files(
    layout: &Layout,
    skipped: &BTreeSet<u64>,
    space: u64,
    is_urgent: bool,
) -> Vec<BlobFile> {
    let mut files = layout.files.clone();
    files.retain(|file| !skipped.contains(&file.number));
    let tables = || layout.tables.iter().map(|table| table.bytes);
    let bytes: u64 = files.iter().map(|file| file.bytes).chain(tables()).sum();
    let garbage: u64 = files.iter().map(|file| file.garbage_bytes).sum();
    let is_due = is_urgent || garbage > bytes / GARBAGE_PART;
    let part = if is_urgent { DEAD_PART } else { GARBAGE_PART };
    let is_small = |file: &BlobFile| file.bytes < SMALL_FILE_BYTES;
    let is_fragmented = files.iter().filter(|file| is_small(file)).count()
        > SMALL_FILES_MAX + 2 * layout.tables.len();
    files.retain(|file| {
        is_due && file.garbage_bytes > file.bytes / part || is_fragmented && is_small(file)
    });

    files.sort_by_key(|file| live(file) * 100 / file.bytes.max(1));

    let mut left =
        space.min(STEP_BYTES.max(tables().map(|bytes| bytes.max(STEP_TABLE_BYTES)).sum()));
    files.retain(|file| {
        left.checked_sub(live(file))
            .map(|rest| left = rest)
            .is_some()
    });
    files.sort_by_key(|file| file.number);
    files
}

impl RocksEngine {
    /// Samples the tables whose blobs may have died. Returns the ranges with expired blobs.
    pub(super) fn survey_blobs(
        &self,
        now_ms: u64,
        proceed: &mut dyn FnMut() -> bool,
    ) -> Result<Vec<ExpiredRange>, EngineError> {
        let mut surveys = self.inner.surveys.blobs.lock();
        surveys.round += 1;
        surveys.failure = None;
        let layouts = FAMILIES.map(|cf| (cf, self.inner.complete_layout(cf)));
        let tables = || layouts.iter().flat_map(|(_, layout)| &layout.tables);
        let live = BTreeSet::from_iter(tables().map(|table| table.number));
        surveys.by_table.retain(|number, _| live.contains(number));
        let mut due = Vec::new();
        for (cf, layout) in &layouts {
            let state = (
                layout.version,
                self.inner
                    .property(*cf, "rocksdb.num-entries-active-mem-table"),
            );
            for (index, table) in layout.tables.iter().enumerate() {
                let known = surveys.by_table.get(&table.number);
                if known.is_none_or(|known| known.state != state || known.expiries.is_none())
                    && !surveys.unreadable.contains(&table.number)
                {
                    // Compactions may replace all tables between two rounds, so prefer no key range.
                    let turn = (known.map(|known| known.round), table.number.reverse_bits());
                    due.push((turn, *cf, state, table, &layout.tables[..index]));
                }
            }
        }
        due.sort_by_key(|(turn, ..)| *turn);
        for (count, (_, cf, state, table, newer)) in (0..SAMPLED_TABLES.end).zip(due) {
            if count >= SAMPLED_TABLES.start && !proceed() {
                break;
            }
            let Some(range) = table.marks.range() else {
                if let Err(error) = self.check_openable(table) {
                    surveys.failure = Some(error);
                }
                continue;
            };
            let newer_bytes = newer
                .iter()
                .map(|t| t.marks.between(&range.start, &range.end));
            let dead_bytes = match self.sample_deleted(cf, table) {
                Err(EngineError::Corruption { .. }) => {
                    surveys.unreadable.insert(table.number);
                    continue;
                }
                deleted => table.marks.shadowed_bytes + deleted?,
            };
            let known = surveys.by_table.remove(&table.number);
            // Keep waiting for the same snapshots, or a series of them could block this forever.
            let waiting = known.as_ref().filter(|known| known.is_due(table, 0));
            let survey = Survey {
                round: surveys.round,
                state,
                dead_bytes,
                newer_bytes: newer_bytes.sum(),
                range,
                next_snapshot: waiting.map_or(self.inner.clocks.next_snapshot(), |known| {
                    known.next_snapshot
                }),
                expiries: known.and_then(|known| known.expiries).or_else(|| {
                    self.sample_expiries(cf, table)
                        .inspect_err(|error| surveys.failure = Some(error.clone()))
                        .ok()
                }),
            };
            surveys.by_table.insert(table.number, survey);
        }
        let expired = tables().filter_map(|table| {
            let survey = surveys.by_table.get(&table.number)?;
            let times = survey.expiries.iter().flatten().map(|(_, at_ms, _)| *at_ms);
            Some(ExpiredRange {
                expired_at_ms: times.filter(|at_ms| *at_ms <= now_ms).max()?,
                range: survey.range.clone(),
                is_due: survey.is_expiry_due(table, |_| Some(now_ms)),
            })
        });
        Ok(expired.collect())
    }

    /// Finds out why a table has no marks. A missing table is no error, because a compaction may
    /// have deleted it.
    fn check_openable(&self, table: &BlobTable) -> Result<(), EngineError> {
        let name = format!("{:06}.sst", table.number);
        let path = self.inner.db.path().join(name);
        match fs::File::open(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(EngineError::ReadFailed {
                engine: self.inner.kind,
                detail: format!("cannot open {}: {error}", path.display()),
            }),
            _ => Ok(()),
        }
    }

    /// Estimates the size of a table's blobs whose keys are deleted, or now have inline values.
    fn sample_deleted(&self, cf: Cf, table: &BlobTable) -> Result<u64, EngineError> {
        let mut deleted = table.marks.total();
        for (key, bytes) in table.marks.sample(SAMPLED_KEYS) {
            self.scan_inline(cf, key, Some(&successor(key)), &mut |_, value| {
                if value.is_empty() {
                    deleted = deleted.saturating_sub(bytes);
                }
                ControlFlow::Break(())
            })?;
        }
        Ok(deleted)
    }

    fn sample_expiries(
        &self,
        cf: Cf,
        table: &BlobTable,
    ) -> Result<Vec<(Bytes, u64, u64)>, EngineError> {
        let mut expiries = Vec::new();
        if !matches!(cf, Cf::Raw | Cf::Raw2) {
            return Ok(expiries);
        }
        let mut options = rocksdb::ReadOptions::default();
        options.fill_cache(false);
        for (key, bytes) in table.marks.sample(SAMPLED_VALUES) {
            let value = match self.inner.get(cf, key, &options) {
                // The read has recorded the damage, which must not stop reclamation elsewhere.
                Err(EngineError::Corruption { .. }) => None,
                value => value?,
            };
            let at_ms = value.and_then(|value| raw_value::decode(&value).ok()?.expires_at_ms);
            expiries.extend(at_ms.map(|at_ms| (key.clone(), at_ms, bytes)));
        }
        Ok(expiries)
    }

    /// Frees what `survey_blobs` has found, and any other garbage. Returns the number of steps.
    pub(super) fn reclaim_blobs(
        &self,
        space: Space,
        proceed: &mut dyn FnMut() -> bool,
    ) -> Result<u64, EngineError> {
        let surveys = &mut *self.inner.surveys.blobs.lock();
        let mut steps = 0;
        for cf in FAMILIES
            .into_iter()
            .filter(|cf| !self.inner.detector.is_suspended(*cf))
        {
            for table in self
                .inner
                .layout(cf)
                .tables
                .iter()
                .take_while(|_| proceed())
            {
                steps += u64::from(self.drop_references(cf, table, surveys, space)?);
            }
            while proceed() && self.move_blobs(cf, surveys, space, proceed) {
                steps += 1;
                // Urgent steps move more than they free, so the caller first checks the disk again.
                if matches!(space, Space::Short(_)) {
                    return Ok(steps);
                }
            }
        }
        Ok(steps)
    }

    fn usable_bytes(&self, space: Space) -> u64 {
        match space {
            Space::Ample => self.free_bytes() / 2,
            Space::Short(free_bytes) => self.free_bytes().min(free_bytes) / 2,
        }
    }

    /// Compacts a table if enough of its blobs are dead. Returns whether it did.
    fn drop_references(
        &self,
        cf: Cf,
        table: &BlobTable,
        surveys: &mut BlobSurveys,
        space: Space,
    ) -> Result<bool, EngineError> {
        let inner = &self.inner;
        let Some(survey) = surveys.by_table.get(&table.number) else {
            return Ok(false);
        };
        let clocks = inner.clocks.usable();
        let mut is_compacted = false;
        if survey.is_expiry_due(table, |key| clocks.as_ref()?(cf, key))
            && table.bytes <= self.usable_bytes(space)
            && !surveys.unreadable.contains(&table.number)
        {
            match inner.rewrite(cf, table, &[]) {
                Ok(()) => is_compacted = true,
                Err(error) if is_damage(&error) => drop(surveys.unreadable.insert(table.number)),
                Err(error) if self.is_disk_failure(cf, table, &error) => {
                    surveys.failure = Some(EngineError::ReclamationFailed(error));
                }
                Err(_) => {}
            }
        }
        if survey.is_due(table, table.bytes)
            && !inner.clocks.has_snapshot_below(survey.next_snapshot)
            && (is_compacted || self.has_table(cf, table))
        {
            let EngineRange { start, end } = &survey.range;
            let tables = self.tables(cf)?;
            let inputs = compaction_inputs(&tables, &survey.range);
            let cost = self.pressure().memtable_bytes + inputs.iter().map(|t| t.bytes).sum::<u64>();
            if survey.is_due(table, cost) && cost <= self.usable_bytes(space) {
                inner
                    .db
                    .compact_range_cf(inner.handle(cf)?, Some(start), Some(end));
                // The call returns no status. Counting a failure would starve other reclamation.
                is_compacted |= !self.has_table(cf, table);
            }
        }
        Ok(is_compacted)
    }

    /// Starts or continues a step of moving blobs. Returns whether a file has become unused.
    fn move_blobs(
        &self,
        cf: Cf,
        surveys: &mut BlobSurveys,
        space: Space,
        proceed: &mut dyn FnMut() -> bool,
    ) -> bool {
        let layout = self.inner.layout(cf);
        // Tables are replaced one at a time.
        let largest = layout.tables.iter().map(|table| table.bytes).max();
        let usable = self
            .usable_bytes(space)
            .saturating_sub(largest.unwrap_or(0));
        let step = surveys.steps.entry(cf).or_default();
        let mut files = layout.files.clone();
        files.retain(|file| {
            step.files.contains(&file.number) && !surveys.unreadable.contains(&file.number)
        });
        if files.is_empty() || files.iter().map(live).sum::<u64>() > usable {
            files = choose_files(
                &layout,
                &surveys.unreadable,
                usable,
                matches!(space, Space::Short(_)),
            );
            *step = Step {
                files: files.iter().map(|file| file.number).collect(),
                ..Step::default()
            };
        }
        if self.inner.clocks.has_snapshot_below(step.next_snapshot) {
            return false;
        }
        let tables = BTreeSet::from_iter(layout.tables.iter().map(|table| table.number));
        step.done_tables.retain(|number| tables.contains(number));
        let numbers = Vec::from_iter(files.iter().map(|file| file.number));
        for table in layout.tables.iter().take_while(|_| proceed()) {
            if Some(&table.oldest_file) > numbers.last() {
                step.done_tables.insert(table.number);
            }
            if step.done_tables.contains(&table.number) {
                continue;
            }
            match self.inner.rewrite(cf, table, &numbers) {
                Ok(()) => drop(step.done_tables.insert(table.number)),
                Err(error) if error.starts_with("Shutdown") => break,
                Err(error) if is_damage(&error) && self.has_table(cf, table) => {
                    // RocksDB does not name a corrupt blob file.
                    let verify = |file| self.verify_blobs(&self.inner.locate(file));
                    let damaged = files
                        .iter()
                        .take_while(|_| !error.contains(".sst"))
                        .find(|file| matches!(verify(file), Err(VerifyError::Damaged(_))));
                    if let Some(file) = damaged {
                        surveys.unreadable.insert(file.number);
                        break;
                    }
                    self.inner.detector.damage.record(error);
                    step.done_tables.insert(table.number);
                }
                Err(error) if self.is_disk_failure(cf, table, &error) => {
                    // The step waits for the fault to end, because a part of it would only take space.
                    surveys.failure = Some(EngineError::ReclamationFailed(error));
                    break;
                }
                // Usually, a compaction has taken the table. The next round finds its output.
                Err(_) => {}
            }
        }
        if tables.is_subset(&step.done_tables) {
            step.next_snapshot = self.inner.clocks.next_snapshot();
        }
        let layout = self.inner.layout(cf);
        let left = layout
            .files
            .iter()
            .filter(|file| numbers.binary_search(&file.number).is_ok());
        left.count() < numbers.len()
    }

    /// Tells a failed rewrite from one that has lost its table to a compaction.
    fn is_disk_failure(&self, cf: Cf, table: &BlobTable, error: &str) -> bool {
        error.starts_with("IO error") && self.has_table(cf, table)
    }

    fn has_table(&self, cf: Cf, table: &BlobTable) -> bool {
        self.inner
            .layout(cf)
            .tables
            .iter()
            .any(|live| live.number == table.number)
    }
}
