//! Scans and range deletion, which visit one region after another.
//!
//! A scan reads one page at a time. If the page contains locks, the scan keeps only the rows before
//! the first lock. It resolves the locks, and then continues after the last row that it kept.

use super::attempts::Attempts;
use super::backend::Position;
use super::keys::{KeyRange, V2_ALL_END, decode, encode};
use super::snapshot::take_errors;
use super::{Item, Snapshot, TxnClient, TxnError, TxnResult};
use crate::error::first_line;
use crate::ranges::{PAGE_BYTES_MAX, PAGE_ROWS_ESTIMATED_MAX, check_page, page_rows, successor};
use crate::{Route, Scan};
use bytes::Bytes;
use std::sync::atomic::Ordering::Relaxed;
use strata_proto::kvrpcpb;

/// Row limit for the first page of a scan, and the highest one after a page was too large. A first page
/// is larger if the client's previous scan found many small rows. A caller that pages through a range
/// then needs one request for each of its pages.
const PAGE_ROWS_FIRST: usize = 256;

/// Returns the position at which a scan of a range starts.
pub(super) fn first_position(range: &KeyRange, reverse: bool) -> Position {
    match reverse {
        true if range.end.is_empty() => Position::Before(Bytes::new()),
        true => Position::Before(encode(&range.end)),
        false => Position::At(encode(&range.start)),
    }
}

/// Splits a range at the boundary of the region where its scan starts. Returns the part within that
/// region, and the remaining part, if any.
pub(super) fn split_at_region(
    range: &KeyRange,
    route: &Route,
    reverse: bool,
) -> TxnResult<(KeyRange, Option<KeyRange>)> {
    let region = &route.region;
    let boundary = if reverse {
        &region.start_key
    } else {
        &region.end_key
    };
    // Past the last keyspace, a region boundary may be a raw key instead of an encoded one.
    let is_before = |end: &Bytes| match end == V2_ALL_END {
        true => boundary < end,
        false => *boundary < encode(end),
    };
    let is_inside =
        *boundary > encode(&range.start) && (range.end.is_empty() || is_before(&range.end));
    if !is_inside {
        return Ok((range.clone(), None));
    }
    let (mut lower, mut upper) = (range.clone(), range.clone());
    upper.start = decode(boundary)?;
    lower.end = upper.start.clone();
    Ok(if reverse {
        (upper, Some(lower))
    } else {
        (lower, Some(upper))
    })
}

impl Snapshot {
    /// Returns the pairs of a range in key order.
    ///
    /// # Errors
    /// Same as [`Self::get`], plus [`TxnError::InvalidArgument`] if the end key precedes the start
    /// key.
    pub async fn scan(&self, scan: Scan) -> TxnResult<Vec<(Bytes, Bytes)>> {
        let mut found = Vec::new();
        self.scan_each(scan, |key, value| found.push((key, value)))
            .await?;
        Ok(found)
    }

    /// Like [`Self::scan`], but passes each pair to `visit` as it arrives.
    ///
    /// # Errors
    /// Same as [`Self::scan`].
    pub async fn scan_each(
        &self,
        scan: Scan,
        mut visit: impl FnMut(Bytes, Bytes) + Send,
    ) -> TxnResult<()> {
        let mut pages = self.pages(scan)?;
        while let Some(page) = pages.next().await? {
            page.into_iter().for_each(|(key, value)| visit(key, value));
        }
        Ok(())
    }

    /// Like [`Self::scan`], but lets the caller fetch one page at a time.
    ///
    /// # Errors
    /// [`TxnError::InvalidArgument`] if the end key precedes the start key.
    pub fn pages(&self, scan: Scan) -> TxnResult<Pages<'_>> {
        let range = self.client.api.range(&scan.start, &scan.end)?;
        let remembered = self.client.page_rows().load(Relaxed);
        Ok(Pages {
            snapshot: self,
            whole_range: kvrpcpb::KeyRange {
                start_key: range.start.clone(),
                end_key: range.end.clone(),
            },
            range,
            left: scan.limit.unwrap_or(usize::MAX),
            page_rows: remembered.clamp(PAGE_ROWS_FIRST, PAGE_ROWS_ESTIMATED_MAX),
            locks: Vec::new(),
            scan,
        })
    }
}

/// A scan in progress; see [`Snapshot::pages`].
pub struct Pages<'a> {
    snapshot: &'a Snapshot,
    scan: Scan,
    whole_range: kvrpcpb::KeyRange,
    /// The part of the range that has not been scanned yet.
    range: KeyRange,
    left: usize,
    page_rows: usize,
    /// The locks that the last request encountered.
    locks: Vec<kvrpcpb::LockInfo>,
}

impl Pages<'_> {
    /// Returns the next page, which is never empty, or `None` at the end of the scan.
    ///
    /// # Errors
    /// Same as [`Snapshot::scan`].
    pub async fn next(&mut self) -> TxnResult<Option<Vec<(Bytes, Bytes)>>> {
        let api = self.snapshot.client.api;
        let user_pair = |pair: kvrpcpb::KvPair| (api.user_key(&pair.key), pair.value);
        let page = self.next_pairs(false).await?;
        Ok(page.map(|pairs| pairs.into_iter().map(user_pair).collect()))
    }

    /// Like [`Self::next`], with commit timestamps.
    ///
    /// # Errors
    /// Same as [`Snapshot::scan`].
    pub async fn next_items(&mut self) -> TxnResult<Option<Vec<Item>>> {
        let api = self.snapshot.client.api;
        let page = self.next_pairs(true).await?;
        page.map(|pairs| pairs.into_iter().map(|pair| Item::new(api, pair)).collect())
            .transpose()
    }

    async fn next_pairs(
        &mut self,
        need_commit_ts: bool,
    ) -> TxnResult<Option<Vec<kvrpcpb::KvPair>>> {
        let (api, reverse) = (self.snapshot.client.api, self.scan.reverse);
        let mut attempts = Attempts::new(&self.snapshot.client);
        while self.left > 0 && !self.range.is_empty() {
            let locks = std::mem::take(&mut self.locks);
            attempts
                .wait_for(locks, Some(self.snapshot.version))
                .await?;
            let route = attempts
                .locate(first_position(&self.range, reverse))
                .await?;
            let (part, rest) = split_at_region(&self.range, &route, reverse)?;
            let limit = self.page_rows.min(self.left);
            let mut request = self.request(&part, limit);
            request.strata_need_commit_ts = need_commit_ts;
            let mut page = match attempts.send(route, request).await {
                Ok(Some(page)) => page,
                Ok(None) => continue,
                Err(TxnError::TooLarge) if limit > 1 => {
                    self.page_rows = PAGE_ROWS_FIRST.min(limit / 2);
                    continue;
                }
                Err(error) => return Err(error),
            };
            let is_last = page.pairs.len() < limit;
            let readable = page.pairs.iter().take_while(|pair| pair.error.is_none());
            let rows = if page.error.is_some() {
                0
            } else {
                readable.count()
            };
            let errors = page.error.into_iter().chain(take_errors(&mut page.pairs));
            self.locks = api.locks(errors)?;
            page.pairs.truncate(rows);
            check_page(&page.pairs, limit, reverse, |key| part.contains(key))
                .map_err(TxnError::Malformed)?;
            if let Some(last) = page.pairs.last() {
                self.left -= rows;
                match reverse {
                    // Nothing precedes the empty key, and as an end it would be unbounded.
                    true if last.key.is_empty() => self.left = 0,
                    true => self.range.end = last.key.clone(),
                    false => self.range.start = successor(&last.key),
                }
                self.page_rows = next_page_rows(self.page_rows, &page.pairs);
                if !self.scan.keys_only {
                    let remembered = self.snapshot.client.page_rows();
                    remembered.store(self.page_rows.min(4 * rows), Relaxed);
                }
            }
            if self.locks.is_empty() && is_last {
                match rest {
                    Some(rest) => self.range = rest,
                    None => self.left = 0,
                }
                attempts.restart();
            }
            if rows > 0 {
                return Ok(Some(page.pairs));
            }
        }
        Ok(None)
    }

    fn request(&self, part: &KeyRange, limit: usize) -> kvrpcpb::ScanRequest {
        let (mut start_key, mut end_key) = (part.start.clone(), part.end.clone());
        if self.scan.reverse {
            std::mem::swap(&mut start_key, &mut end_key);
        }
        kvrpcpb::ScanRequest {
            start_key,
            end_key,
            limit: limit as u32,
            version: self.snapshot.version,
            key_only: self.scan.keys_only,
            reverse: self.scan.reverse,
            // Set no size limit when requesting a single row. A store counts both a row's value and
            // its lock towards the limit, so even one row could exceed the limit.
            strata_max_response_bytes: if limit > 1 { PAGE_BYTES_MAX } else { 0 },
            strata_whole_range: Some(Box::new(self.whole_range.clone())),
            ..Default::default()
        }
    }
}

/// Returns the next page's row limit. The limit grows gradually, because a few small rows say
/// little about the size of later rows.
fn next_page_rows(previous: usize, pairs: &[kvrpcpb::KvPair]) -> usize {
    let sizes = pairs.iter().map(|pair| pair.key.len() + pair.value.len());
    page_rows(pairs.len(), sizes.sum(), None).min(4 * previous)
}

impl TxnClient {
    /// Destroys all versions and locks of the keys with start ≤ key < end. An empty `end` means no
    /// upper bound.
    ///
    /// This is not a transaction: it proceeds region by region, and also changes what existing snapshots
    /// see. Use it only on ranges that no transaction uses any more.
    ///
    /// # Errors
    /// [`TxnError::InvalidArgument`] if the end key precedes the start key. After any other error,
    /// part of the range may have been deleted, and the call can be retried.
    pub async fn destroy_range(&self, start: &[u8], end: &[u8]) -> TxnResult<()> {
        self.send_deletions(start, end, false).await
    }

    /// Waits until each range deletion that a store has begun between `start` and `end` is either
    /// applied or has failed. Deletes nothing.
    ///
    /// # Errors
    /// As for [`TxnClient::destroy_range`].
    pub async fn await_erasures(&self, start: &[u8], end: &[u8]) -> TxnResult<()> {
        self.send_deletions(start, end, true).await
    }

    async fn send_deletions(&self, start: &[u8], end: &[u8], notify_only: bool) -> TxnResult<()> {
        let mut next = Some(self.api.range(start, end)?);
        let mut attempts = Attempts::new(self);
        while let Some(range) = next.as_ref().filter(|range| !range.is_empty()) {
            let route = attempts.locate(first_position(range, false)).await?;
            let (part, rest) = split_at_region(range, &route, false)?;
            let request = kvrpcpb::DeleteRangeRequest {
                start_key: part.start,
                end_key: part.end,
                notify_only,
                ..Default::default()
            };
            if let Some(response) = attempts.send(route, request).await? {
                if !response.error.is_empty() {
                    return Err(TxnError::Refused(first_line(&response.error)));
                }
                next = rest;
                attempts.restart();
            }
        }
        Ok(())
    }
}
