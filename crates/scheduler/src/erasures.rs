//! The record of erasures, which region 1 replicates. An *erasure* is a range deletion of
//! transactional keys. It removes all versions, so it changes what earlier snapshots read.
//!
//! Invariants
//! * Every erasure after `pruned_number` is covered by a record, in range and in time. That
//!   record's number is at least the erasure's.
//! * The list takes at most [`LIST_BYTES_MAX`]. To stay within that, records only become wider.

use std::cmp::Reverse;

use bytes::Bytes;
use prost::Message;
use strata_keys::{ends_before, prefix_end};
use strata_proto::stratapb::{Erasure, ErasureList, system_request::Body};
use strata_raftstore::{SystemView, SystemViewError};

use crate::command::request;
use crate::records::{ERASURES_KEY, ERASURES_SINCE_KEY, read_number, read_record};

/// Maximum size of the encoded list. Above it, old records with nearby keys are merged.
const LIST_BYTES_MAX: usize = 64 << 10;
/// Maximum length of a recorded key, so that a few long keys cannot fill the list.
const KEY_BYTES_MAX: usize = 256;

/// Builds a command that records an erasure.
pub fn record_erasure(erasure: Erasure) -> Bytes {
    request(Body::RecordErasure(shortened(erasure)))
}

/// Builds a command that declares all erasures after `timestamp` recorded. Only the first such
/// command has an effect.
pub fn begin_erasures(timestamp: u64) -> Bytes {
    request(Body::BeginErasures(timestamp))
}

/// Reads the timestamp that [`begin_erasures`] has set.
///
/// # Errors
/// The view failed, or the record is corrupt.
pub fn read_erasures_since(view: &dyn SystemView) -> Result<Option<u64>, SystemViewError> {
    read_number(view, ERASURES_SINCE_KEY)
}

/// Reads the record of erasures.
///
/// # Errors
/// The view failed, or the record is corrupt.
pub fn read_erasures(view: &dyn SystemView) -> Result<ErasureList, SystemViewError> {
    Ok(read_record(view, ERASURES_KEY, "the record of erasures")?.unwrap_or_default())
}

/// Widens a range until its keys have at most [`KEY_BYTES_MAX`] bytes.
fn shortened(mut erasure: Erasure) -> Erasure {
    erasure.start_key.truncate(KEY_BYTES_MAX);
    if erasure.end_key.len() > KEY_BYTES_MAX {
        erasure.end_key = prefix_end(&erasure.end_key[..KEY_BYTES_MAX]).into();
    }
    erasure
}

/// Appends an erasure, and removes those that no readable snapshot precedes.
pub(crate) fn append(list: &mut ErasureList, mut erasure: Erasure, gc_safe_point: u64) {
    for old in list
        .erasures
        .extract_if(.., |old| old.last_ts < gc_safe_point)
    {
        list.pruned_number = list.pruned_number.max(old.number);
    }
    list.last_number += 1;
    erasure.number = list.last_number;
    // UnsafeDestroyRange sends the same range to each of its regions.
    let is_repeated = |last: &mut Erasure| {
        last.is_api_v2 == erasure.is_api_v2
            && last.start_key == erasure.start_key
            && last.end_key == erasure.end_key
    };
    if let Some(last) = list.erasures.pop_if(is_repeated) {
        absorb(&mut erasure, last);
    }
    list.erasures.push(erasure);
    while list.encoded_len() > LIST_BYTES_MAX
        && let Some((older, newer)) = closest_pair(&list.erasures)
    {
        let removed = list.erasures.remove(older);
        absorb(&mut list.erasures[newer - 1], removed);
    }
}

/// Returns the ascending positions of the two key neighbours whose start keys share the longest
/// prefix, so that their merge covers few untouched keys. Only the older half is searched, because a
/// running backup would take a widened recent record for a new erasure of all its keys.
fn closest_pair(erasures: &[Erasure]) -> Option<(usize, usize)> {
    let mut old = Vec::from_iter(erasures.iter().enumerate().take(erasures.len() / 2));
    old.sort_by_key(|&(_, erasure)| (erasure.is_api_v2, &erasure.start_key));
    let pairs = old
        .array_windows()
        .filter_map(|&[(left, one), (right, next)]| {
            let bytes = one.start_key.iter().zip(&next.start_key);
            let shared = bytes.take_while(|(one, next)| one == next).count();
            (one.is_api_v2 == next.is_api_v2).then_some((
                Reverse(shared),
                left.max(right),
                left.min(right),
            ))
        });
    pairs.min().map(|(_, newer, older)| (older, newer))
}

/// Widens a record so that it also covers an older one.
fn absorb(newer: &mut Erasure, older: Erasure) {
    newer.first_ts = newer.first_ts.min(older.first_ts);
    newer.last_ts = newer.last_ts.max(older.last_ts);
    if older.start_key < newer.start_key {
        newer.start_key = older.start_key;
    }
    if ends_before(&newer.end_key, &older.end_key) {
        newer.end_key = older.end_key;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn erasure(start: &[u8], end: &[u8], ts: u64) -> Erasure {
        Erasure {
            start_key: Bytes::copy_from_slice(start),
            end_key: Bytes::copy_from_slice(end),
            first_ts: ts,
            last_ts: ts,
            ..Erasure::default()
        }
    }

    #[test]
    fn repeated_erasures_share_a_record_until_the_safe_point_passes_it() {
        let mut list = ErasureList::default();
        for (start, ts, safe_point, expected, pruned) in [
            (b"a", 10, 0, vec![(1, 10, 10)], 0),
            (b"a", 20, 0, vec![(2, 10, 20)], 0),
            (b"b", 30, 20, vec![(2, 10, 20), (3, 30, 30)], 0),
            (b"a", 40, 21, vec![(3, 30, 30), (4, 40, 40)], 2),
        ] {
            append(&mut list, erasure(start, b"z", ts), safe_point);
            let found = list
                .erasures
                .iter()
                .map(|one| (one.number, one.first_ts, one.last_ts));
            assert_eq!(
                (Vec::from_iter(found), list.pruned_number),
                (expected, pruned)
            );
        }
    }

    #[test]
    fn full_list_still_covers_every_erasure() {
        let (mut list, mut all) = (ErasureList::default(), Vec::new());
        for number in 1..=400 {
            let start = vec![(number * 37) as u8; 250 + number as usize % 11];
            let one = Erasure {
                number,
                is_api_v2: number % 5 < 2,
                ..erasure(&start, &[&start[..], b"more keys"].concat(), number ^ 3)
            };
            append(&mut list, shortened(one.clone()), 0);
            all.push(one);
            assert!(list.encoded_len() <= LIST_BYTES_MAX);
            assert!(list.erasures.is_sorted_by_key(|record| record.number));
            for one in &all {
                let covers = |record: &Erasure| {
                    record.is_api_v2 == one.is_api_v2
                        && record.number >= one.number
                        && (record.first_ts..=record.last_ts).contains(&one.last_ts)
                        && record.start_key <= one.start_key
                        && (record.end_key.is_empty() || record.end_key >= one.end_key)
                };
                assert!(
                    list.erasures.iter().any(covers),
                    "{} after {number}",
                    one.number
                );
            }
        }
        assert!((100..200).contains(&list.erasures.len()));
    }
}
