//! Raw calls on ranges, which may span several regions.
//!
//! When a forward scan finishes a region, it continues at that region's end key. A reverse scan
//! continues in the region just below that region's start key, so keys stay in descending order
//! across regions. The range of each request is clipped to one region.
//!
//! Ranges are read in pages to keep responses small. Each page starts after the last key of the
//! previous one, and its row limit depends on the size of the rows read so far. If a page exceeds
//! the response size limit of the store or the client, it is requested again with at most half as
//! many rows. If its transfer outlasts the operation timeout, the scan continues with a single row.

use crate::attempt::{Kind, StoreResponse};
use crate::budget::RetryBudget;
use crate::call::Call;
use crate::rpc::timed;
use crate::{Error, RawClient, Result, Route};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use std::cmp::Ordering::{Greater, Less};
use std::sync::Arc;
use strata_keys::{is_before, prefix_end, range_contains};
use strata_proto::kvrpcpb;

/// Row limit for the first page of a client's first scan.
const PAGE_ROWS_FIRST: usize = 64;
/// Maximum number of rows in the first page of a scan, for a client that has scanned before. Such a
/// client estimates the number from the row size of its previous scan.
pub(crate) const PAGE_ROWS_ESTIMATED_MAX: usize = 1024;
/// Maximum number of rows in a page.
const PAGE_ROWS_MAX: usize = 4096;
/// Maximum number of concurrent reads of TTLs.
const TTL_READS_MAX: usize = 64;
/// Target size of a page, in bytes.
const PAGE_BYTES: usize = 1 << 20;
/// Maximum size in bytes of a page that has more than one row. Without this limit, a page could
/// reach hundreds of megabytes when a scan moves from small rows to large ones.
pub(crate) const PAGE_BYTES_MAX: u32 = 4 << 20;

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

impl Scan {
    /// Returns a scan of the keys with start ≤ key < end. An empty `end` means no upper bound.
    pub fn range(start: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> Self {
        Self {
            start: Bytes::copy_from_slice(start.as_ref()),
            end: Bytes::copy_from_slice(end.as_ref()),
            ..Self::default()
        }
    }

    /// Returns a scan of the keys that start with `prefix`.
    ///
    /// ```
    /// # use strata_client::Scan;
    /// assert_eq!(Scan::prefix("user/"), Scan::range("user/", "user0"));
    /// assert_eq!(Scan::prefix(b"a\xff"), Scan::range(b"a\xff", "b"));
    /// assert_eq!(Scan::prefix(b"\xff"), Scan::range(b"\xff", ""));
    /// let last_ten = Scan { reverse: true, limit: Some(10), ..Scan::prefix("log/") };
    /// ```
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
        let end = prefix_end(prefix.as_ref());
        Self::range(prefix, end)
    }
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

/// Rejects a range whose end precedes its start.
pub(crate) fn check_range(start: &[u8], end: &[u8]) -> Result<()> {
    if !end.is_empty() && end < start {
        return Err(Error::InvalidArgument(
            "the end key precedes the start key: swap them".into(),
        ));
    }
    Ok(())
}

/// Returns the row limit for the next page, based on the average row size so far. For the first
/// page, uses `remembered`, which is the previous scan's average row size, if known.
pub(crate) fn page_rows(rows: usize, bytes: usize, remembered: Option<usize>) -> usize {
    let fitting = |row_bytes: usize| (PAGE_BYTES / row_bytes.max(1)).clamp(1, PAGE_ROWS_MAX);
    match (rows, remembered) {
        (0, None) => PAGE_ROWS_FIRST,
        (0, Some(row_bytes)) => fitting(row_bytes).min(PAGE_ROWS_ESTIMATED_MAX),
        _ => fitting(bytes / rows),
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
        self.scan_rows(scan, false, |key, value, _| visit(key, value))
            .await
    }

    /// Like [`Self::scan`], but returns each pair with the seconds that it has left, or 0 if it never
    /// expires. Unlike a later [`Self::ttl`], that TTL belongs to the same write as the value.
    ///
    /// A node of 0.8.0 returns no TTLs, so they take a second read. A key that is gone by then gets a TTL
    /// of one second, because omitting it would make a full page look like the last one.
    ///
    /// # Errors
    /// Same as [`Self::scan`].
    pub async fn scan_with_ttls(&self, scan: Scan) -> Result<Vec<(Bytes, Bytes, u64)>> {
        let mut found = Vec::new();
        self.scan_rows(scan, true, |key, value, ttl| found.push((key, value, ttl)))
            .await?;
        let complete = |(key, value, ttl): (Bytes, Bytes, Option<u64>)| async move {
            let ttl = match ttl {
                Some(ttl) => ttl,
                None => self.ttl(&key).await?.unwrap_or(1),
            };
            Ok((key, value, ttl))
        };
        stream::iter(found)
            .map(complete)
            .buffered(TTL_READS_MAX)
            .try_collect()
            .await
    }

    /// Passes each pair to `visit`, with its TTL if the store has returned that.
    async fn scan_rows(
        &self,
        scan: Scan,
        strata_need_ttl: bool,
        mut visit: impl FnMut(Bytes, Bytes, Option<u64>) + Send,
    ) -> Result<()> {
        check_range(&scan.start, &scan.end)?;
        let mut left = scan.limit.unwrap_or(usize::MAX);
        let whole_range = self.keys.range(&scan.start, &scan.end);
        let (mut start, mut end) = (scan.start, scan.end);
        let (mut rows, mut bytes) = (0, 0);
        let remembered = self.core.row_bytes(scan.keys_only);
        let mut rows_max = PAGE_ROWS_MAX;
        while left > 0 && is_before(&start, &end) {
            let mut budget = self.scheduler().budget();
            let mut limit = page_rows(rows, bytes, remembered).min(rows_max).min(left);
            let (low, high, page) = loop {
                let route = if scan.reverse {
                    let position = self.keys.end_position(&end);
                    self.core.route_below(&position, &mut budget).await?
                } else {
                    let position = self.keys.position(&start);
                    self.core.route(&position, &mut budget).await?
                };
                let (low, high) = self.keys.clip(&route.region, &start, &end)?;
                let range = self.keys.range(&low, &high);
                let request = kvrpcpb::RawScanRequest {
                    start_key: range.start_key,
                    end_key: range.end_key,
                    limit: u32::try_from(limit).unwrap_or(u32::MAX),
                    reverse: scan.reverse,
                    key_only: scan.keys_only,
                    strata_need_ttl,
                    strata_whole_range: Some(Box::new(whole_range.clone())),
                    strata_max_response_bytes: PAGE_BYTES_MAX,
                    ..Default::default()
                };
                match self.page(&route, request, &mut budget).await {
                    Ok(Some(page)) => break (low, high, page),
                    Ok(None) if budget.ended_in_transfer && limit > 1 => {
                        // Halving could cost a whole timeout for each step.
                        (limit, rows_max) = (1, 1);
                        budget = self.scheduler().budget();
                    }
                    Ok(None) => {}
                    Err(Error::AnswerTooLarge { .. }) if limit > 1 => {
                        // The row size was underestimated. Shrink the page now, and let later pages
                        // grow gradually.
                        limit = (limit / 2).min(PAGE_ROWS_FIRST);
                        rows_max = limit;
                    }
                    Err(error) => return Err(error),
                }
            };
            // Let the row limit grow again. An oversized page may have lowered the limit, but the
            // remaining rows may be smaller.
            rows_max = (2 * rows_max).min(PAGE_ROWS_MAX);
            let (page, mut ttls) = (page.kvs, page.strata_ttls.into_iter());
            let full = page.len() >= limit;
            let edge = page.last().map(|pair| self.keys.user_key(pair.key.clone()));
            for pair in page {
                rows += 1;
                left -= 1;
                bytes += pair.key.len() + pair.value.len();
                visit(self.keys.user_key(pair.key), pair.value, ttls.next());
            }
            if let Some(row_bytes) = bytes.checked_div(rows) {
                self.core.remember_row_bytes(scan.keys_only, row_bytes);
            }
            match (scan.reverse, full, edge) {
                (false, true, Some(last)) => start = successor(&last),
                (true, true, Some(last)) => end = last,
                (false, _, _) => start = high,
                (true, _, _) => end = low,
            }
            // An empty bound means that no keys are left: a forward scan has reached the end of the
            // key space, or a reverse scan has reached its start.
            let reached = if scan.reverse { &end } else { &start };
            if reached.is_empty() {
                break;
            }
        }
        Ok(())
    }

    async fn page(
        &self,
        route: &Arc<Route>,
        mut request: kvrpcpb::RawScanRequest,
        budget: &mut RetryBudget,
    ) -> Result<Option<kvrpcpb::RawScanResponse>> {
        let limit = request.limit as usize;
        let reverse = request.reverse;
        let (low, high) = (request.start_key.clone(), request.end_key.clone());
        // On the wire, a reverse scan starts at the upper bound.
        if reverse {
            std::mem::swap(&mut request.start_key, &mut request.end_key);
        }
        let response = self
            .core
            .attempt(route, Kind::Read, budget, |call: Call| {
                let call = self.keys.with_api_version(call);
                let request = kvrpcpb::RawScanRequest {
                    context: Some(call.context),
                    ..request
                };
                call.environment
                    .raw_scan(call.connection, request, call.time)
            })
            .await?;
        let Some(response) = response else {
            return Ok(None);
        };
        let in_range = |key: &Bytes| range_contains(&low, &high, key);
        check_page(&response.kvs, limit, reverse, in_range).map_err(Error::Malformed)?;
        Ok(Some(response))
    }

    /// Deletes all keys with start ≤ key < end, one region at a time. An empty `end` means no upper
    /// bound.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if the end key precedes the start key; otherwise the same as
    /// [`Self::put`]. After an error, part of the range may have been deleted.
    pub async fn delete_range(&self, start: &[u8], end: &[u8]) -> Result<()> {
        let send = |call: Call, range: kvrpcpb::KeyRange| {
            let request = kvrpcpb::RawDeleteRangeRequest {
                context: Some(call.context),
                start_key: range.start_key,
                end_key: range.end_key,
                ..Default::default()
            };
            call.environment
                .raw_delete_range(call.connection, request, call.time)
        };
        self.on_range(start, end, self.repeatable(), send, drop)
            .await
    }

    /// Returns the checksum of all pairs with start ≤ key < end. An empty `end` means no upper
    /// bound. Each region is read from its own consistent snapshot. In a keyspace, the checksum
    /// and the size include the four-byte prefix of each key.
    ///
    /// # Errors
    /// Same as [`Self::scan`].
    pub async fn checksum(&self, start: &[u8], end: &[u8]) -> Result<Checksum> {
        let send = |mut call: Call, range| async move {
            let request = kvrpcpb::RawChecksumRequest {
                context: Some(call.context),
                algorithm: kvrpcpb::ChecksumAlgorithm::Crc64Xor as i32,
                ranges: vec![range],
            };
            call.client.raw_checksum(timed(request, call.time)).await
        };
        let mut sum = Checksum::default();
        let add = |part: kvrpcpb::RawChecksumResponse| {
            sum.crc64 ^= part.checksum;
            sum.pairs = sum.pairs.saturating_add(part.total_kvs);
            sum.bytes = sum.bytes.saturating_add(part.total_bytes);
        };
        self.on_range(start, end, Kind::Read, send, add).await?;
        Ok(sum)
    }

    /// Sends a request for each region's part of a range, in key order, and passes the responses to
    /// `visit`. The operation timeout applies to each region.
    async fn on_range<T: StoreResponse, F: Future<Output = tonic::Result<tonic::Response<T>>>>(
        &self,
        start: &[u8],
        end: &[u8],
        kind: Kind,
        send: impl Fn(Call, kvrpcpb::KeyRange) -> F,
        mut visit: impl FnMut(T),
    ) -> Result<()> {
        let mut start = Bytes::copy_from_slice(start);
        let end = Bytes::copy_from_slice(end);
        check_range(&start, &end)?;
        while is_before(&start, &end) {
            let mut budget = self.scheduler().budget();
            start = loop {
                let position = self.keys.position(&start);
                let route = self.core.route(&position, &mut budget).await?;
                let (low, high) = self.keys.clip(&route.region, &start, &end)?;
                let range = self.keys.range(&low, &high);
                let send = |call| send(self.keys.with_api_version(call), range);
                if let Some(response) = self.core.attempt(&route, kind, &mut budget, send).await? {
                    visit(response);
                    break high;
                }
            };
            if start.is_empty() {
                break;
            }
        }
        Ok(())
    }
}

/// Rejects a page of a raw or transactional scan that is too long, out of order or out of range. A
/// scan continues after the last pair, so a misplaced pair could make it loop forever.
pub(crate) fn check_page(
    pairs: &[kvrpcpb::KvPair],
    limit: usize,
    reverse: bool,
    in_range: impl Fn(&Bytes) -> bool,
) -> Result<(), String> {
    if pairs.len() > limit {
        return Err(format!("{} pairs for a limit of {limit}", pairs.len()));
    }
    let order = if reverse { Greater } else { Less };
    let is_ordered = pairs.is_sorted_by(|a, b| a.key.cmp(&b.key) == order);
    if is_ordered && pairs.iter().all(|pair| in_range(&pair.key)) {
        return Ok(());
    }
    Err("scan results are out of range or out of order".into())
}

/// Returns the smallest key that is greater than `key`.
pub(crate) fn successor(key: &[u8]) -> Bytes {
    strata_keys::successor(key).into()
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
    fn empty_end_key_means_unbounded() {
        let (none, some) = (Bytes::new(), Bytes::from_static(b"k"));
        assert!(check_range(&some, &none).is_ok());
        assert!(check_range(&some, &Bytes::from_static(b"a")).is_err());
    }
}
