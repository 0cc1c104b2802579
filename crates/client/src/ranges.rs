//! Raw calls on ranges, which may span several regions.
//!
//! A forward scan continues at the end key of each region. A reverse scan continues in the region
//! just below the bound that it has reached, so keys stay in descending order across regions. Each
//! request is clipped to its region.
//!
//! Ranges are read in pages to keep responses small. Each page starts after the last key of the
//! previous one, and its row limit depends on the size of the rows read so far. If a page exceeds
//! the response size limit of the store or the client, it is requested again with at most half as
//! many rows.

use crate::attempt::{Call, Kind};
use crate::budget::Budget;
use crate::scheduler::timed;
use crate::{Error, RawClient, Result, Route};
use bytes::Bytes;
use std::sync::Arc;
use strata_proto::kvrpcpb;

/// Row limit for the first page of a client's first scan.
const PAGE_ROWS_FIRST: usize = 64;
/// Maximum row limit for the first page of later scans. That page's limit is estimated from the row
/// size of the previous scan.
const PAGE_ROWS_ESTIMATED_MAX: usize = 1024;
/// Maximum number of rows in a page.
const PAGE_ROWS_MAX: usize = 4096;
/// Target size of a page, in bytes.
const PAGE_BYTES: usize = 1 << 20;

/// The parameters of a scan over the keys with start ≤ key < end.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Scan {
    /// Inclusive lower bound.
    pub start: Bytes,
    /// Exclusive upper bound. Empty means no upper bound.
    pub end: Bytes,
    /// Maximum number of pairs to return, or `None` for no limit.
    pub limit: Option<usize>,
    /// Whether to scan in descending order, starting from the upper bound.
    pub reverse: bool,
    /// Whether to return only keys, with empty values.
    pub keys_only: bool,
}

/// The checksum of a range. It does not depend on the order in which pairs are added.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Checksum {
    /// XOR of the CRC-64/XZ of each pair, computed over its key followed by its value.
    pub crc64: u64,
    /// Number of pairs.
    pub pairs: u64,
    /// Total size of the keys and values, in bytes.
    pub bytes: u64,
}

/// Returns the smaller of two upper bounds, where empty means unbounded.
fn lower_end(one: &Bytes, other: &Bytes) -> Bytes {
    if one.is_empty() || (!other.is_empty() && other < one) {
        other.clone()
    } else {
        one.clone()
    }
}

/// Rejects a range whose end precedes its start.
fn check_range(start: &Bytes, end: &Bytes) -> Result<()> {
    if !end.is_empty() && end < start {
        return Err(Error::InvalidArgument(
            "the end key precedes the start key: swap them".into(),
        ));
    }
    Ok(())
}

/// Returns the row limit for the next page, based on the average row size so far. The first page
/// uses the `remembered` average of the previous scan, if there is one.
fn page_rows(rows: usize, bytes: usize, remembered: Option<usize>) -> usize {
    let fitting = |row_bytes: usize| PAGE_BYTES / row_bytes.max(1);
    match (rows, remembered) {
        (0, None) => PAGE_ROWS_FIRST,
        (0, Some(row_bytes)) => fitting(row_bytes).clamp(1, PAGE_ROWS_ESTIMATED_MAX),
        _ => fitting(bytes / rows).clamp(1, PAGE_ROWS_MAX),
    }
}

impl RawClient {
    /// Returns the pairs of a range in key order. The range may span any number of regions.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if the end key precedes the start key, and [`Error::Exhausted`]
    /// if no response arrives in time.
    pub async fn scan(&self, scan: Scan) -> Result<Vec<(Bytes, Bytes)>> {
        let mut found = Vec::new();
        self.scan_each(scan, |key, value| found.push((key, value)))
            .await?;
        Ok(found)
    }

    /// Like [`Self::scan`], but passes each pair to `visit` as it arrives. The operation timeout
    /// applies to each page separately.
    ///
    /// # Errors
    /// Same as [`Self::scan`].
    pub async fn scan_each(
        &self,
        scan: Scan,
        mut visit: impl FnMut(Bytes, Bytes) + Send,
    ) -> Result<()> {
        check_range(&scan.start, &scan.end)?;
        let mut left = scan.limit.unwrap_or(usize::MAX);
        let (mut start, mut end) = (scan.start, scan.end);
        let (mut rows, mut bytes) = (0, 0);
        let remembered = self.core.row_bytes(scan.keys_only);
        let mut rows_max = PAGE_ROWS_MAX;
        while left > 0 && (end.is_empty() || start < end) {
            let mut budget = self.scheduler().budget();
            let mut limit = page_rows(rows, bytes, remembered).min(rows_max).min(left);
            let (route, page) = loop {
                let route = if scan.reverse {
                    self.core.route_below(&end, &mut budget).await?
                } else {
                    self.core.route(&start, &mut budget).await?
                };
                let request = page_request(&route, &start, &end, limit, scan.reverse);
                let request = kvrpcpb::RawScanRequest {
                    key_only: scan.keys_only,
                    ..request
                };
                match self.page(&route, request, &mut budget).await {
                    Ok(Some(page)) => break (route, page),
                    Ok(None) => {}
                    Err(Error::AnswerTooLarge { .. }) if limit > 1 => {
                        // The size estimate was too low. Shrink the page, and grow it gradually.
                        limit = (limit / 2).min(PAGE_ROWS_FIRST);
                        rows_max = limit;
                    }
                    Err(error) => return Err(error),
                }
            };
            // Perhaps only a few rows were large, so let the limit grow again.
            rows_max = (2 * rows_max).min(PAGE_ROWS_MAX);
            let full = page.len() >= limit;
            let edge = page.last().map(|pair| pair.key.clone());
            for pair in page {
                rows += 1;
                left -= 1;
                bytes += pair.key.len() + pair.value.len();
                visit(pair.key, pair.value);
            }
            if let Some(row_bytes) = bytes.checked_div(rows) {
                self.core.remember_row_bytes(scan.keys_only, row_bytes);
            }
            match (scan.reverse, full, edge) {
                (false, true, Some(last)) => start = successor(&last),
                (true, true, Some(last)) => end = last,
                (false, _, _) => {
                    start = route.region.end_key.clone();
                    if start.is_empty() {
                        return Ok(());
                    }
                }
                (true, _, _) => {
                    end = route.region.start_key.clone();
                    if end.is_empty() {
                        return Ok(());
                    }
                }
            }
        }
        Ok(())
    }

    async fn page(
        &self,
        route: &Arc<Route>,
        request: kvrpcpb::RawScanRequest,
        budget: &mut Budget,
    ) -> Result<Option<Vec<kvrpcpb::KvPair>>> {
        let limit = request.limit as usize;
        let (reverse, range) = (
            request.reverse,
            (request.start_key.clone(), request.end_key.clone()),
        );
        let response = self
            .core
            .attempt(route, Kind::Read, budget, |mut call: Call| async move {
                let request = kvrpcpb::RawScanRequest {
                    context: Some(call.context),
                    ..request
                };
                call.client.raw_scan(timed(request, call.time)).await
            })
            .await?;
        match response {
            Some(response) if response.kvs.len() > limit => Err(Error::Malformed(format!(
                "{} pairs for a limit of {limit}",
                response.kvs.len()
            ))),
            Some(response) if !is_page(&response.kvs, reverse, &range) => Err(Error::Malformed(
                "scan results are out of range or out of order".into(),
            )),
            Some(response) => Ok(Some(response.kvs)),
            None => Ok(None),
        }
    }

    /// Deletes all keys with start ≤ key < end, one region at a time. An empty `end` means no upper
    /// bound.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if the end key precedes the start key; otherwise the same as
    /// [`Self::put`]. After an error, part of the range may have been deleted.
    pub async fn delete_range(&self, start: &[u8], end: &[u8]) -> Result<()> {
        let mut start = Bytes::copy_from_slice(start);
        let end = Bytes::copy_from_slice(end);
        check_range(&start, &end)?;
        while end.is_empty() || start < end {
            let mut budget = self.scheduler().budget();
            let route = loop {
                let route = self.core.route(&start, &mut budget).await?;
                let request = kvrpcpb::RawDeleteRangeRequest {
                    start_key: start.clone(),
                    end_key: lower_end(&end, &route.region.end_key),
                    ..Default::default()
                };
                let sent = self
                    .core
                    .attempt(
                        &route,
                        self.repeatable(),
                        &mut budget,
                        |mut call| async move {
                            let request = kvrpcpb::RawDeleteRangeRequest {
                                context: Some(call.context),
                                ..request
                            };
                            call.client
                                .raw_delete_range(timed(request, call.time))
                                .await
                        },
                    )
                    .await?;
                if sent.is_some() {
                    break route;
                }
            };
            start = route.region.end_key.clone();
            if start.is_empty() {
                break;
            }
        }
        Ok(())
    }

    /// Returns the checksum of all pairs with start ≤ key < end. An empty `end` means no upper
    /// bound. Each region is read from its own consistent snapshot.
    ///
    /// # Errors
    /// Same as [`Self::scan`].
    pub async fn checksum(&self, start: &[u8], end: &[u8]) -> Result<Checksum> {
        let mut start = Bytes::copy_from_slice(start);
        let end = Bytes::copy_from_slice(end);
        check_range(&start, &end)?;
        let mut sum = Checksum::default();
        while end.is_empty() || start < end {
            let mut budget = self.scheduler().budget();
            let (route, part) = loop {
                let route = self.core.route(&start, &mut budget).await?;
                let range = kvrpcpb::KeyRange {
                    start_key: start.clone(),
                    end_key: lower_end(&end, &route.region.end_key),
                };
                let part = self
                    .core
                    .attempt(
                        &route,
                        Kind::Read,
                        &mut budget,
                        |mut call: Call| async move {
                            let request = kvrpcpb::RawChecksumRequest {
                                context: Some(call.context),
                                algorithm: kvrpcpb::ChecksumAlgorithm::Crc64Xor as i32,
                                ranges: vec![range],
                            };
                            call.client.raw_checksum(timed(request, call.time)).await
                        },
                    )
                    .await?;
                if let Some(part) = part {
                    break (route, part);
                }
            };
            sum.crc64 ^= part.checksum;
            sum.pairs = sum.pairs.saturating_add(part.total_kvs);
            sum.bytes = sum.bytes.saturating_add(part.total_bytes);
            start = route.region.end_key.clone();
            if start.is_empty() {
                break;
            }
        }
        Ok(sum)
    }
}

/// Builds the request for one page of the range, clipped to the route's region.
fn page_request(
    route: &Route,
    start: &Bytes,
    end: &Bytes,
    limit: usize,
    reverse: bool,
) -> kvrpcpb::RawScanRequest {
    let low = start.max(&route.region.start_key).clone();
    let high = lower_end(end, &route.region.end_key);
    let (start_key, end_key) = if reverse { (high, low) } else { (low, high) };
    kvrpcpb::RawScanRequest {
        start_key,
        end_key,
        limit: u32::try_from(limit).unwrap_or(u32::MAX),
        reverse,
        ..Default::default()
    }
}

/// Returns whether all pairs are in order and within the requested range. This check matters
/// because a scan continues after the last pair, so a misplaced pair could make it loop forever.
/// For a reverse page, `start` is the upper bound. An empty upper bound means no bound.
fn is_page(pairs: &[kvrpcpb::KvPair], reverse: bool, (start, end): &(Bytes, Bytes)) -> bool {
    let (low, high) = if reverse { (end, start) } else { (start, end) };
    let mut before: Option<&Bytes> = None;
    pairs.iter().all(|pair| {
        let in_order = match before.replace(&pair.key) {
            None => true,
            Some(before) if reverse => pair.key < before,
            Some(before) => pair.key > before,
        };
        in_order && pair.key >= low && (high.is_empty() || pair.key < high)
    })
}

/// Returns the smallest key that is greater than `key`.
fn successor(key: &[u8]) -> Bytes {
    let mut next = Vec::with_capacity(key.len() + 1);
    next.extend_from_slice(key);
    next.push(0);
    next.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_grow_with_small_rows_and_shrink_with_large_ones() {
        assert_eq!(page_rows(0, 0, None), PAGE_ROWS_FIRST);
        for remembered in [None, Some(1)] {
            assert_eq!(page_rows(64, 64 * 16, remembered), PAGE_ROWS_MAX);
            assert_eq!(page_rows(64, 64 << 20, remembered), 1);
            assert_eq!(page_rows(10, 10 << 10, remembered), 1024);
        }
    }

    #[test]
    fn first_page_size_is_estimated_from_the_previous_scan() {
        assert_eq!(page_rows(0, 0, Some(0)), PAGE_ROWS_ESTIMATED_MAX);
        assert_eq!(page_rows(0, 0, Some(4 << 10)), 256);
        assert_eq!(page_rows(0, 0, Some(64 << 20)), 1);
    }

    #[test]
    fn page_is_clipped_to_its_region_in_both_directions() {
        let route = Route {
            region: strata_proto::metapb::Region {
                start_key: Bytes::from_static(b"f"),
                end_key: Bytes::from_static(b"m"),
                ..Default::default()
            },
            leader: Default::default(),
        };
        let (start, end) = (Bytes::from_static(b"a"), Bytes::new());
        let forward = page_request(&route, &start, &end, 5, false);
        assert_eq!(
            (&forward.start_key[..], &forward.end_key[..]),
            (&b"f"[..], &b"m"[..])
        );
        let reverse = page_request(&route, &start, &end, 5, true);
        assert_eq!(
            (&reverse.start_key[..], &reverse.end_key[..]),
            (&b"m"[..], &b"f"[..])
        );
        let inner = page_request(
            &route,
            &Bytes::from_static(b"g"),
            &Bytes::from_static(b"h"),
            5,
            true,
        );
        assert_eq!(
            (&inner.start_key[..], &inner.end_key[..]),
            (&b"h"[..], &b"g"[..])
        );
    }

    #[test]
    fn empty_end_key_means_unbounded() {
        let (none, some) = (Bytes::new(), Bytes::from_static(b"k"));
        assert_eq!(lower_end(&none, &some), some);
        assert_eq!(lower_end(&some, &none), some);
        assert!(lower_end(&none, &none).is_empty());
        assert!(check_range(&some, &none).is_ok());
        assert!(check_range(&some, &Bytes::from_static(b"a")).is_err());
    }
}
