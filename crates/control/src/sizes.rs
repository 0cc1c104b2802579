//! Estimates the bytes and keys of a scope in some regions.
//!
//! RocksDB knows how much of its files a range takes. Keys are extrapolated from samples. Memtables
//! are read in full, because RocksDB's estimate for them assumes that all values have the same size.

use std::ops::{AddAssign, ControlFlow};

use bytes::Bytes;
use strata_access::scope_ranges;
use strata_keys::{memcomparable, successor};
use strata_proto::metapb::Region;
use strata_proto::stratapb::UsageScope;
use strata_storage::{Cf, Direction, Engine, EngineError, EngineRange, ReadView, keys, live_spans};
use strata_txn::leaves_value;

/// Approximate number of samples in each column family of a scope.
const SAMPLES: usize = 8;
/// A sample ends after this many bytes, which must span several blocks.
const SAMPLE_BYTES: u64 = 128 << 10;
/// A value of this size counts only in part. Otherwise, a few of them in a memtable would end a
/// sample before it spans the megabyte to which the size of blobs is known.
const LARGE_BYTES: usize = 4 << 10;
const LARGE_DIVISOR: usize = 64;
/// Maximum number of tombstones to skip in the search for a range's first key.
const DELETED_MAX: u64 = 10_000;

/// An amount of data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    pub bytes: u64,
    pub keys: u64,
}

impl AddAssign for Size {
    fn add_assign(&mut self, more: Size) {
        self.bytes += more.bytes;
        self.keys += more.keys;
    }
}

impl Size {
    /// Returns how many keys there are in `bytes` of similar data.
    fn keys_in(self, bytes: u64) -> u64 {
        (self.keys as f64 * bytes as f64 / self.bytes.max(1) as f64) as u64
    }
}

/// Returns the raw and the transactional range of a scope, in the format of region boundaries.
pub(crate) fn scope_boundaries(scope: &UsageScope) -> [(Bytes, Bytes); 2] {
    let encode = |key: Bytes| match key.is_empty() {
        true => key,
        false => memcomparable::encode(&key).into(),
    };
    let encoded = |(start, end)| (encode(start), encode(end));
    let [raw, txn] = scope_ranges(scope);
    match scope.keyspace_id {
        None => [raw, encoded(txn)],
        Some(_) => [encoded(raw), encoded(txn)],
    }
}

/// The engine keys of some regions, as ascending ranges that do not touch.
pub(crate) struct RegionRanges(Vec<EngineRange>);

impl RegionRanges {
    pub(crate) fn new<'a>(regions: impl Iterator<Item = &'a Region>) -> Self {
        let mut ranges =
            Vec::from_iter(regions.map(|one| EngineRange::of_data(&one.start_key, &one.end_key)));
        ranges.sort_unstable_by(|one, other| one.start.cmp(&other.start));
        ranges.dedup_by(|next, run| {
            let touches = next.start <= run.end;
            if touches && next.end > run.end {
                run.end = std::mem::take(&mut next.end);
            }
            touches
        });
        RegionRanges(ranges)
    }

    /// Returns the ranges of a scope in each column family. Locks are short-lived, and are omitted.
    pub(crate) fn of(&self, scope: &UsageScope) -> [(Cf, Vec<EngineRange>); 3] {
        let [raw, txn] = &scope_boundaries(scope);
        let families = match scope.keyspace_id {
            None => [(Cf::Raw, raw), (Cf::Write, txn), (Cf::Default, txn)],
            Some(_) => [(Cf::Raw2, raw), (Cf::Write2, txn), (Cf::Default2, txn)],
        };
        families.map(|(cf, (start, end))| {
            let EngineRange { start, end } = EngineRange::of_data(start, end);
            let runs = &self.0[self.0.partition_point(|run| run.end <= start)..];
            let clipped = runs
                .iter()
                .take_while(|run| run.start < end)
                .map(|run| EngineRange {
                    start: (&run.start).max(&start).clone(),
                    end: (&run.end).min(&end).clone(),
                });
            (cf, clipped.collect())
        })
    }

    pub(crate) fn estimate(
        &self,
        data: &dyn DataSizes,
        scope: &UsageScope,
    ) -> Result<Size, EngineError> {
        let mut size = Size::default();
        for (cf, ranges) in self.of(scope) {
            size += data.estimate(cf, &ranges)?;
        }
        Ok(size)
    }
}

/// A data engine of any type. Its methods may wait for the disk.
pub trait DataSizes: Send + Sync {
    /// Returns the current data.
    fn data(&self) -> &dyn ReadView;

    /// Estimates the bytes of a region, without its locks.
    ///
    /// # Errors
    /// A read fails.
    fn region_bytes(&self, region: &Region) -> Result<u64, EngineError>;

    /// Estimates the size of ascending ranges.
    ///
    /// # Errors
    /// A read fails.
    fn estimate(&self, cf: Cf, ranges: &[EngineRange]) -> Result<Size, EngineError>;
}

impl<E: Engine> DataSizes for E {
    fn data(&self) -> &dyn ReadView {
        self
    }

    fn region_bytes(&self, region: &Region) -> Result<u64, EngineError> {
        let (start, end) = keys::data_range(&region.start_key, &region.end_key);
        let families = Cf::DATA
            .into_iter()
            .filter(|cf| !matches!(cf, Cf::Lock | Cf::Lock2));
        families
            .map(|cf| {
                Ok(self.approximate_bytes(cf, &start, &end)?
                    + unflushed(self, cf, &start, &end)?.bytes)
            })
            .sum()
    }

    fn estimate(&self, cf: Cf, ranges: &[EngineRange]) -> Result<Size, EngineError> {
        let (mut size, mut in_files) = (Size::default(), Vec::new());
        for range in populated(self, cf, ranges) {
            // In this order, a concurrent flush is not counted twice.
            let bytes = self.approximate_bytes(cf, &range.start, &range.end)?;
            size += unflushed(self, cf, &range.start, &range.end)?;
            size.bytes += bytes;
            in_files.push((bytes, range));
        }
        if matches!(cf, Cf::Default | Cf::Default2) {
            return Ok(size);
        }
        in_files.sort_by_key(|(bytes, _)| std::cmp::Reverse(*bytes));
        let (largest, others) = in_files.split_at(SAMPLES.min(in_files.len()));
        let mut sampled = Size::default();
        for &(bytes, range) in largest {
            let parts = (bytes / SAMPLE_BYTES).min((SAMPLES / largest.len()) as u64);
            sampled += Size {
                bytes,
                // Quotas need only the bytes, so damage or many tombstones must not fail the estimate.
                keys: keys_in_files(self, cf, range, parts.max(1)).unwrap_or(0),
            };
        }
        size.keys += sampled.keys + sampled.keys_in(others.iter().map(|(bytes, _)| bytes).sum());
        Ok(size)
    }
}

/// Omits the ranges without keys. One search skips any number of them.
fn populated<'a>(
    engine: &impl Engine,
    cf: Cf,
    mut rest: &'a [EngineRange],
) -> Vec<&'a EngineRange> {
    let mut found = Vec::new();
    while let Some((first, last)) = rest.first().zip(rest.last()) {
        match engine.nearest_key(
            cf,
            (&first.start, &last.end),
            Direction::Forward,
            DELETED_MAX,
        ) {
            Ok(None) => break,
            Ok(Some(key)) if key >= first.end => {
                rest = &rest[rest.partition_point(|range| range.end <= key)..]
            }
            Ok(Some(_)) | Err(_) => {
                found.push(first);
                rest = &rest[1..];
            }
        }
    }
    found
}

fn unflushed(engine: &impl Engine, cf: Cf, start: &[u8], end: &[u8]) -> Result<Size, EngineError> {
    let mut counter = Counter::default();
    engine.scan_memtables(cf, start, end, &mut |key, value| {
        counter.add(cf, key, value);
        ControlFlow::Continue(())
    })?;
    Ok(counter.size)
}

/// Estimates the keys of a range that are in no memtable, from the beginnings of about `parts` parts.
fn keys_in_files(
    engine: &impl Engine,
    cf: Cf,
    range: &EngineRange,
    parts: u64,
) -> Result<u64, EngineError> {
    let mut total = 0;
    for span in live_spans(engine, &[cf], (&range.start, &range.end), parts)? {
        let (start, end) = (span.first, successor(&span.last));
        let (mut counter, mut stop, mut read) = (Counter::default(), None, 0);
        engine.scan_inline(cf, &start, Some(&end), &mut |key, value| {
            if read >= SAMPLE_BYTES {
                stop = Some(key.to_vec());
                return ControlFlow::Break(());
            }
            let divisor = if value.len() < LARGE_BYTES {
                1
            } else {
                LARGE_DIVISOR
            };
            read += (key.len() + value.len() / divisor) as u64;
            counter.add(cf, key, value);
            ControlFlow::Continue(())
        })?;
        let stop = stop.as_ref().unwrap_or(&end);
        let sample = Size {
            keys: counter
                .size
                .keys
                .saturating_sub(unflushed(engine, cf, &start, stop)?.keys),
            bytes: engine.approximate_bytes(cf, &start, stop)?,
        };
        total += sample.keys;
        if sample.bytes > 0 {
            total += sample.keys_in(engine.approximate_bytes(cf, stop, &end)?);
        }
    }
    Ok(total)
}

/// Adds up ascending records. A transactional key counts once, unless it is deleted.
#[derive(Default)]
struct Counter {
    size: Size,
    last_key: Vec<u8>,
}

impl Counter {
    fn add(&mut self, cf: Cf, key: &[u8], value: &[u8]) {
        self.size.bytes += (key.len() + value.len()) as u64;
        let unversioned = &key[..key.len().saturating_sub(keys::TIMESTAMP_BYTES)];
        match cf {
            Cf::Raw | Cf::Raw2 => self.size.keys += 1,
            Cf::Write | Cf::Write2 if unversioned != self.last_key => {
                if let Some(exists) = leaves_value(value) {
                    self.size.keys += u64::from(exists);
                    unversioned.clone_into(&mut self.last_key);
                }
            }
            _ => {}
        }
    }
}
