//! Locates the live data in a range without reading all of it.
//!
//! An engine's size estimates measure file space, so deleted data counts until it is compacted. To
//! exclude such data, this module narrows a range to its first and last live key. It then
//! repeatedly halves the largest span and narrows both halves, until all spans are small. The gaps
//! between the spans hold no live keys and are not counted. Both ends of a span are existing keys.
//! So if all keys in a span share a prefix, the midpoint has that prefix too. No steps are wasted
//! on halving the empty key space around those keys.
//!
//! Limitations: expired values count as live data. Deleted keys also count if they are evenly mixed
//! with live keys.
//!
//! The estimates say nothing about the uncompressed size, for which [`ScannedSize`] reads the range.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;

use crate::engine::{Cf, Direction, Engine, EngineError};

/// `live_spans` performs at most `parts * HALVINGS_PER_PART` halvings. If the keys are unevenly
/// distributed, it takes several halvings to produce one part.
const HALVINGS_PER_PART: u64 = 8;
/// Maximum number of tombstones that one search for a live key skips.
const DELETED_MAX: u64 = 1_000_000;
/// Size estimates count whole blocks, so they can be too high by up to this many bytes. If the
/// estimate for a gap between two spans is no larger, the gap may contain no deleted data at all.
const ROUNDING_BYTES: u64 = 32 << 10;
/// `halfway` skips the common prefix of its two keys, and interprets this many of the following
/// bytes as an integer.
const COMPARED_BYTES: usize = 15;
/// [`ScannedSize`] remembers at most this many keys, plus one per column family.
const STEPS_MAX: u64 = 64;

/// Consecutive live keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LiveSpan {
    /// The first key.
    pub first: Bytes,
    /// The last key, which may equal the first.
    pub last: Bytes,
    /// Approximate size. [`live_spans`] gives the bytes on disk.
    pub bytes: u64,
}

/// Divides the live keys of `[start, end)` into ascending spans. Each span holds at most about
/// `1 / parts` of the live bytes, unless it is a single key. The keys of all column families in
/// `families` are treated as one key space.
///
/// # Errors
/// The errors of [`Engine::nearest_key`].
pub fn live_spans<E: Engine>(
    engine: &E,
    families: &[Cf],
    (start, end): (&[u8], &[u8]),
    parts: u64,
) -> Result<Vec<LiveSpan>, EngineError> {
    live_spans_by(engine, E::approximate_bytes, families, (start, end), parts)
}

/// Estimates the size of a key range.
type Measure<E> = fn(&E, Cf, &[u8], &[u8]) -> Result<u64, EngineError>;

/// Like [`live_spans`], with another estimate of sizes.
pub(crate) fn live_spans_by<E: Engine>(
    engine: &E,
    measure: Measure<E>,
    families: &[Cf],
    (start, end): (&[u8], &[u8]),
    parts: u64,
) -> Result<Vec<LiveSpan>, EngineError> {
    let space = KeySpace {
        engine,
        measure,
        families,
    };
    let Some(first) = space.nearest(start, end, Direction::Forward)? else {
        return Ok(Vec::new());
    };
    let mut spans = vec![space.span_from(first, end)?];
    for _ in 0..parts * HALVINGS_PER_PART {
        let total: u64 = spans.iter().map(|span| span.bytes).sum();
        let largest = (0..spans.len()).max_by_key(|at| spans[*at].bytes);
        let Some(at) = largest.filter(|at| spans[*at].bytes > total / parts) else {
            break;
        };
        let LiveSpan { first, last, .. } = spans[at].clone();
        let middle = halfway(&first, &last);
        let next = space.nearest(&middle, &last, Direction::Forward)?;
        spans[at] = space.span_from(first, &middle)?;
        spans.insert(at + 1, space.span(next.unwrap_or(last.clone()), last)?);
    }
    for at in 0..spans.len() {
        let next = spans.get(at + 1).map_or(end, |next| &next.first);
        let last_bytes = space.entry_bytes(&spans[at].last, next)?;
        spans[at].bytes += last_bytes;
    }
    Ok(spans)
}

/// The result of reading a range to learn its uncompressed size.
#[derive(Debug, Default)]
pub struct ScannedSize {
    /// The size of the keys and values that were read.
    pub bytes: u64,
    /// The first key of each step of the scan, with the size of that step.
    steps: BTreeMap<Bytes, u64>,
}

impl ScannedSize {
    /// Reads the user data in `[start, end)`, including memtables, until it has seen `bytes_max`.
    ///
    /// # Errors
    /// A read fails.
    pub fn of<E: Engine>(
        engine: &E,
        (start, end): (&[u8], &[u8]),
        bytes_max: u64,
    ) -> Result<Self, EngineError> {
        let (mut size, step_bytes) = (Self::default(), bytes_max / STEPS_MAX);
        for cf in Cf::DATA {
            let mut steps: Vec<(Bytes, u64)> = Vec::new();
            engine.scan_once(cf, start, Some(end), &mut |key, value| {
                if size.bytes >= bytes_max {
                    return ControlFlow::Break(());
                }
                let bytes = (key.len() + value.len()) as u64;
                match steps.last_mut().filter(|(_, sum)| *sum < step_bytes) {
                    Some((_, sum)) => *sum += bytes,
                    None => steps.push((Bytes::copy_from_slice(key), bytes)),
                }
                size.bytes += bytes;
                ControlFlow::Continue(())
            })?;
            for (key, bytes) in steps {
                *size.steps.entry(key).or_default() += bytes;
            }
        }
        Ok(size)
    }

    /// Like [`live_spans`], but with uncompressed sizes. `end` is the end of the scanned range.
    ///
    /// # Errors
    /// The errors of [`Engine::nearest_key`].
    pub fn spans<E: Engine>(&self, engine: &E, end: &[u8]) -> Result<Vec<LiveSpan>, EngineError> {
        let space = KeySpace {
            engine,
            measure: E::approximate_bytes,
            families: &Cf::DATA,
        };
        let ends = self.steps.keys().skip(1).map(|key| &key[..]).chain([end]);
        let spans = self.steps.iter().zip(ends).map(|((first, &bytes), end)| {
            let span = space.span_from(first.clone(), end)?;
            Ok(LiveSpan { bytes, ..span })
        });
        spans.collect()
    }
}

struct KeySpace<'a, E> {
    engine: &'a E,
    measure: Measure<E>,
    families: &'a [Cf],
}

impl<E: Engine> KeySpace<'_, E> {
    fn bytes(&self, start: &[u8], end: &[u8]) -> Result<u64, EngineError> {
        let bytes = |cf: &Cf| (self.measure)(self.engine, *cf, start, end);
        self.families.iter().map(bytes).sum()
    }

    /// Returns the span from `first` to `last`. Its size excludes the last entry, so a single-key
    /// span has size 0 and is never halved.
    fn span(&self, first: Bytes, last: Bytes) -> Result<LiveSpan, EngineError> {
        let bytes = self.bytes(&first, &last)?;
        Ok(LiveSpan { first, last, bytes })
    }

    /// Returns the span from `first` to the last key before `end`.
    fn span_from(&self, first: Bytes, end: &[u8]) -> Result<LiveSpan, EngineError> {
        // The search finds nothing if `first` was deleted concurrently.
        let last = self.nearest(&first, end, Direction::Backward)?;
        self.span(first.clone(), last.unwrap_or(first))
    }

    /// Estimates how much of the file space in `[key, next)` belongs to the entry at `key`.
    fn entry_bytes(&self, key: &[u8], next: &[u8]) -> Result<u64, EngineError> {
        let on_disk = self.bytes(key, next)?;
        if on_disk <= ROUNDING_BYTES {
            return Ok(on_disk);
        }
        let mut bytes = key.len();
        for cf in self.families {
            bytes += self.engine.get(*cf, key)?.map_or(0, |value| value.len());
        }
        // A table attributes a whole run of blobs to the last of their keys.
        let attributed = self.bytes(key, &strata_keys::successor(key))?;
        Ok(on_disk.min(attributed.max(bytes as u64) + ROUNDING_BYTES))
    }

    /// Returns the first key in a range, or the last one if `direction` is backward.
    fn nearest(
        &self,
        start: &[u8],
        end: &[u8],
        direction: Direction,
    ) -> Result<Option<Bytes>, EngineError> {
        let (range, mut found) = ((start, end), Vec::new());
        for cf in self.families.iter().filter(|_| start < end) {
            found.extend(
                self.engine
                    .nearest_key(*cf, range, direction, DELETED_MAX)?,
            );
        }
        Ok(match direction {
            Direction::Forward => found.into_iter().min(),
            Direction::Backward => found.into_iter().max(),
        })
    }
}

/// Returns a key in `(low, high]`, about halfway between the two.
fn halfway(low: &[u8], high: &[u8]) -> Vec<u8> {
    assert!(low < high, "{low:?} is not below {high:?}");
    let common = low.iter().zip(high).take_while(|(a, b)| a == b).count();
    let number = |key: &[u8]| {
        let rest = key[common..].iter().copied().chain(std::iter::repeat(0));
        rest.take(COMPARED_BYTES)
            .fold(0u128, |sum, byte| sum << 8 | u128::from(byte))
    };
    let (from, to) = (number(low), number(high));
    let digits = (from + (to - from).div_ceil(2)).to_be_bytes();
    let middle = [&low[..common], &digits[16 - COMPARED_BYTES..]].concat();
    // Zero padding can make `middle` greater than `high`, so clamp it.
    middle.min(high.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn halfway_key_lies_between_any_two_keys() {
        let keys: [&[u8]; 8] = [
            b"",
            &[0],
            &[0; 20],
            &[0, 1],
            b"a",
            b"a\xff",
            b"b",
            &[0xff; 20],
        ];
        for (at, low) in keys.into_iter().enumerate() {
            for high in &keys[at + 1..] {
                let middle = &halfway(low, high)[..];
                assert!(low < middle && middle <= *high, "{low:?} {high:?}");
            }
        }
    }
}
