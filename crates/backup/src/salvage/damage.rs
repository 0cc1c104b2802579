//! Finds the key ranges of a replica that cannot be read.
//!
//! A scan fails at the first damaged SST block, and the error does not say which keys that block
//! holds. This module therefore searches for the next key at which a scan succeeds.
//!
//! The whole range of a damaged block counts as unreadable, even if other SST files have values in
//! that range. Those values may be outdated, because the block may hold a newer version or a
//! tombstone of any key.
//!
//! The keys of a damaged blob file may lie anywhere, so each blob is read by itself.

use std::ops::ControlFlow::{Break, Continue};

use bytes::Bytes;
use strata_keys::{memcomparable, prefix_end, successor};
use strata_proto::kvrpcpb::KeyRange;
use strata_storage::{Cf, Direction, EngineError, ReadView, Visitor, keys};

/// Limits the search for the end of a damaged range. The search tries keys that are at most this
/// many bytes longer than the last readable key. If the stored keys are longer than that, it may
/// skip some readable keys.
const SEARCH_BYTES_MAX: usize = 256;

/// Returns the unreadable parts of a range in one column family, in ascending order, with their
/// causes. The bounds are valid region boundaries, and never separate the versions of a key.
pub(super) fn unreadable(
    view: &dyn ReadView,
    cf: Cf,
    range: &KeyRange,
) -> Vec<(KeyRange, EngineError)> {
    let (mut start, end) = keys::data_range(&range.start_key, &range.end_key);
    let is_readable = |from: &[u8]| {
        view.scan_inline(cf, from, Some(&end), &mut |_, _| Break(()))
            .is_ok()
    };
    let boundary = |key: &[u8]| match key < &end[..] {
        true => Bytes::copy_from_slice(&key[1..]),
        false => range.end_key.clone(),
    };
    let mut gaps = Vec::new();
    while start < end {
        let mut last = Vec::new();
        let scanned = view.scan_inline(cf, &start, Some(&end), &mut |key, value| {
            if value.is_empty()
                && let Err(error) = view.get(cf, key)
            {
                let (first, after) = versions_of(cf, key);
                let (start_key, end_key) = (boundary((&first).max(&start)), boundary(&after));
                gaps.push((KeyRange { start_key, end_key }, error));
            }
            key.clone_into(&mut last);
            Continue(())
        });
        let Err(error) = scanned else { break };
        let (mut lost_from, mut search_from) = (start.clone(), start);
        if !last.is_empty() {
            // Check whether all versions of the last user key are readable, by scanning only that
            // key. Even this short scan may fail on the damaged block, because scans read ahead.
            let (first, after) = versions_of(cf, &last);
            let is_whole = view
                .scan_inline(cf, &first, Some(&after), &mut |_, _| Continue(()))
                .is_ok();
            lost_from = lost_from.max(if is_whole { after.clone() } else { first });
            search_from = after;
        }
        let resumed = next_readable(&search_from, is_readable);
        start = match versions_of(cf, &resumed) {
            (first, _) if first == resumed && resumed > lost_from => resumed,
            (_, after) => after,
        };
        // Scans read ahead, so a scan can fail on damage that lies beyond the end of the range. In
        // that case, report the range's last user key as unreadable.
        let lost_from = if lost_from < end {
            lost_from
        } else {
            versions_of(cf, &last).0
        };
        let (start_key, end_key) = (boundary(&lost_from), boundary(&start));
        gaps.push((KeyRange { start_key, end_key }, error));
    }
    gaps
}

/// Returns the range of engine keys that belong to the same user key as `key`.
fn versions_of(cf: Cf, key: &[u8]) -> (Vec<u8>, Vec<u8>) {
    match memcomparable::decode(&key[1..]) {
        Ok((_, length)) if !matches!(cf, Cf::Raw | Cf::Raw2) => {
            (key[..=length].to_vec(), prefix_end(&key[..=length]))
        }
        _ => (key.to_vec(), successor(key)),
    }
}

/// Returns a key at which a scan can start without failing. The key is `from`, or lies soon after
/// `from`. Such a key always exists, because a scan that starts after all data keys succeeds.
fn next_readable(from: &[u8], is_readable: impl Fn(&[u8]) -> bool) -> Vec<u8> {
    if is_readable(from) {
        return from.to_vec();
    }
    // Try shorter and shorter prefixes of `from`. For each prefix, start a scan just after all keys
    // with that prefix. Stop at the first success, because a shorter prefix would skip more
    // readable blocks.
    let mut prefix = from.to_vec();
    while prefix.len() > 1 && !is_readable(&prefix_end(&prefix)) {
        prefix.pop();
    }
    let bytes = Vec::from_iter(0..=u8::MAX);
    while prefix.len() < from.len() + SEARCH_BYTES_MAX {
        let with = |byte| [&prefix[..], &[byte]].concat();
        match bytes.partition_point(|byte| &with(*byte)[..] <= from || !is_readable(&with(*byte))) {
            0 => return with(0),
            unreadable => prefix.push(bytes[unreadable - 1]),
        }
    }
    prefix_end(&prefix)
}

/// A view in which no key is locked.
pub(super) struct WithoutLocks<'a>(pub(super) &'a dyn ReadView);

impl ReadView for WithoutLocks<'_> {
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        match cf {
            Cf::Lock | Cf::Lock2 => Ok(None),
            _ => self.0.get(cf, key),
        }
    }

    fn scan_inline(
        &self,
        cf: Cf,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        match cf {
            Cf::Lock | Cf::Lock2 => Ok(()),
            _ => self.0.scan_inline(cf, start, end, visit),
        }
    }

    fn scan(
        &self,
        cf: Cf,
        start: &[u8],
        end: Option<&[u8]>,
        direction: Direction,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        match cf {
            Cf::Lock | Cf::Lock2 => Ok(()),
            _ => self.0.scan(cf, start, end, direction, visit),
        }
    }
}
