//! Reads raw pairs with their expiry times, for backups.
//!
//! Unlike a scan response, a page may end at any key, because the page tells the caller where to
//! continue. Expired values are omitted but count towards a page's limits, so that the work per
//! page stays bounded.

use std::ops::ControlFlow::{Break, Continue};

use bytes::Bytes;
use strata_proto::metapb::Region;
use strata_proto::stratapb::{DumpPage, RawSpace, StoredPair};
use strata_storage::{Direction, ReadView, keys, raw_value, read_apply_state};

use crate::fatal::ReadError;
use crate::request::copies::Copies;

/// Maximum total size of the keys and values that are read for one page. A page with a single pair
/// may exceed this limit.
const PAGE_BYTES_MAX: usize = 1 << 20;
/// Maximum number of pairs that are read for one page, including expired pairs.
const PAGE_PAIRS_MAX: usize = 8192;

/// Returns the first page of pairs in `[start, end)`. `start` must be in the region, and an empty
/// `end` is unbounded.
///
/// # Errors
/// The engine failed, or a value is corrupt.
pub fn dump(
    view: &dyn ReadView,
    region: &Region,
    space: RawSpace,
    (start, end): (&[u8], &[u8]),
) -> Result<DumpPage, ReadError> {
    let region_id = region.id;
    let state = read_apply_state(view, region_id)?;
    let mut page = DumpPage {
        clock_ms: state.map_or(0, |state| state.region_clock_ms),
        ..DumpPage::default()
    };
    let (lower, mut upper) = keys::data_range(start, end);
    let region_end = keys::data_end_key(&region.end_key);
    if region_end < upper {
        (upper, page.next) = (region_end, region.end_key.clone());
    }
    if lower >= upper {
        return Ok(page);
    }
    let (mut copies, mut corrupt) = (Copies::default(), None);
    let (mut covered_pairs, mut covered_bytes) = (0, 0);
    let mut visit = |engine_key: &[u8], stored: &[u8]| {
        covered_pairs += 1;
        covered_bytes += engine_key.len() + stored.len();
        if covered_pairs > PAGE_PAIRS_MAX || (covered_pairs > 1 && covered_bytes > PAGE_BYTES_MAX) {
            page.next = Bytes::copy_from_slice(&engine_key[1..]);
            return Break(());
        }
        match (
            keys::parse_raw_key(space, engine_key),
            raw_value::decode(stored),
        ) {
            (Some(key), Ok(stored)) if !stored.is_expired(page.clock_ms) => {
                page.pairs.push(StoredPair {
                    key: copies.copy(&key),
                    value: copies.copy(stored.value),
                    expires_at_ms: stored.expires_at_ms.unwrap_or(0),
                })
            }
            (_, Ok(_)) => {}
            (_, Err(cause)) => {
                corrupt = Some(ReadError::RawValue { region_id, cause });
                return Break(());
            }
        }
        Continue(())
    };
    view.scan(
        keys::raw_cf(space),
        &lower,
        Some(&upper),
        Direction::Forward,
        &mut visit,
    )?;
    corrupt.map_or(Ok(page), Err)
}

#[cfg(test)]
mod tests {
    use strata_proto::stratapb::RaftApplyState;
    use strata_storage::{Cf, Durability, Engine, MemEngine, WriteBatch, write_apply_state};

    use super::*;

    const CLOCK_MS: u64 = 1000;

    /// Returns all pages of the range from `a` to `end`, in a region that ends at `m`.
    fn pages(
        pairs: impl IntoIterator<Item = (String, usize, Option<u64>)>,
        end: &[u8],
    ) -> Vec<DumpPage> {
        let (kv, mut batch) = (MemEngine::new_pair().kv, WriteBatch::new());
        let state = RaftApplyState {
            region_clock_ms: CLOCK_MS,
            ..RaftApplyState::default()
        };
        write_apply_state(&mut batch, 2, &state);
        for (key, bytes, expiry) in pairs {
            batch.put(
                Cf::Raw,
                keys::data_key(key.as_bytes()),
                raw_value::encode(&vec![7; bytes], expiry),
            );
        }
        kv.write(&batch, Durability::Unsynced).unwrap();
        let region = Region {
            id: 2,
            end_key: "m".into(),
            ..Region::default()
        };
        let (mut pages, mut start) = (Vec::new(), Bytes::from("a"));
        while !start.is_empty() && start < region.end_key {
            let page = dump(&kv, &region, RawSpace::RawV1, (&start, end)).unwrap();
            start = page.next.clone();
            pages.push(page);
        }
        pages
    }

    #[test]
    fn pages_end_at_the_size_limit_or_the_region_boundary() {
        let pairs = [
            ("a", 1),
            ("b", 2 * PAGE_BYTES_MAX),
            ("c", 1),
            ("d", 1),
            ("m", 1),
        ];
        let pairs = pairs.map(|(key, bytes)| (key.to_owned(), bytes, None));
        let shape = |end| {
            let pages = pages(pairs.clone(), end).into_iter();
            Vec::from_iter(pages.map(|page| (page.pairs.len(), page.next)))
        };
        assert_eq!(
            shape(b""),
            [(1, "b".into()), (1, "c".into()), (2, "m".into())]
        );
        assert_eq!(shape(b"m")[2], (2, Bytes::new()));
        assert_eq!(shape(b"d")[2], (1, Bytes::new()));
    }

    #[test]
    fn expired_values_are_omitted_but_count_towards_the_page_limit() {
        let expired = (0..PAGE_PAIRS_MAX).map(|n| (format!("a{n:05}"), 1, Some(CLOCK_MS)));
        let pages = pages(
            expired.chain([("b".to_owned(), 1, Some(CLOCK_MS + 1))]),
            b"",
        );
        assert_eq!((pages[0].pairs.len(), &pages[0].next[..]), (0, &b"b"[..]));
        assert_eq!(
            (pages[1].pairs[0].expires_at_ms, pages[1].clock_ms),
            (CLOCK_MS + 1, CLOCK_MS)
        );
    }
}
