//! Calls on ranges, which visit one region after another.
//!
//! A scan reads pages. It keeps the rows before a page's first lock, resolves the page's locks, and
//! continues after the last row that it kept.

use super::attempts::Attempts;
use super::backend::Position;
use super::keys::{KeyRange, decode, encode};
use super::snapshot::take_errors;
use super::{Snapshot, TxnClient, TxnError, TxnResult};
use crate::scheduler::first_line;
use crate::{Route, Scan};
use bytes::Bytes;
use strata_proto::kvrpcpb;

/// Rows in a scan's first page.
const PAGE_ROWS_FIRST: usize = 256;
/// Most rows in a page.
const PAGE_ROWS_MAX: usize = 4096;
/// Bytes that later pages aim at.
const PAGE_BYTES: usize = 1 << 20;

impl KeyRange {
    /// Where a walk over this range begins.
    fn position(&self, reverse: bool) -> Position {
        if reverse {
            Position::Before(self.end.as_deref().map(encode).unwrap_or_default())
        } else {
            Position::At(encode(&self.start))
        }
    }

    /// The part of this range in the region at its [`Self::position`], and the rest, if any.
    fn split(&self, route: &Route, reverse: bool) -> TxnResult<(Self, Option<Self>)> {
        let region = &route.region;
        let boundary = if reverse {
            &region.start_key
        } else {
            &region.end_key
        };
        let is_inside = *boundary > encode(&self.start)
            && self.end.as_ref().is_none_or(|end| *boundary < encode(end));
        if !is_inside {
            return Ok((self.clone(), None));
        }
        let (mut lower, mut upper) = (self.clone(), self.clone());
        upper.start = decode(boundary)?;
        lower.end = Some(upper.start.clone());
        Ok(if reverse {
            (upper, Some(lower))
        } else {
            (lower, Some(upper))
        })
    }

    /// Removes `key` and everything that a walk visits before it.
    fn skip_past(&mut self, key: &Bytes, reverse: bool) {
        if reverse {
            self.end = Some(key.clone());
        } else {
            self.start = [key, &[0][..]].concat().into();
        }
    }
}

impl Snapshot {
    /// The pairs of a range, in order.
    ///
    /// # Errors
    /// As [`Self::get`], and [`TxnError::InvalidArgument`] for an inverted range.
    pub async fn scan(&self, scan: Scan) -> TxnResult<Vec<(Bytes, Bytes)>> {
        let mut found = Vec::new();
        self.scan_each(scan, |key, value| found.push((key, value)))
            .await?;
        Ok(found)
    }

    /// As [`Self::scan`], passing each pair to `visit` as it arrives.
    ///
    /// # Errors
    /// As [`Self::scan`].
    pub async fn scan_each(
        &self,
        scan: Scan,
        mut visit: impl FnMut(Bytes, Bytes) + Send,
    ) -> TxnResult<()> {
        let api = self.client.api;
        let mut range = api.range(&scan.start, &scan.end)?;
        let mut left = scan.limit.unwrap_or(usize::MAX);
        let mut page_rows = PAGE_ROWS_FIRST;
        let mut attempts = Attempts::new(&self.client);
        while left > 0 && !range.is_empty() {
            let route = attempts.locate(range.position(scan.reverse)).await?;
            let (part, rest) = range.split(&route, scan.reverse)?;
            let limit = page_rows.min(left);
            let request = self.page_request(&part, limit, &scan);
            let mut page = match attempts.send(route, request).await {
                Ok(Some(page)) => page,
                Ok(None) => continue,
                Err(TxnError::TooLarge) if limit > 1 => {
                    page_rows = limit / 2;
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
            let locks = api.locks(errors)?;
            page.pairs.truncate(rows);
            check_page(&page.pairs, &part, limit, scan.reverse)?;
            if let Some(last) = page.pairs.last() {
                range.skip_past(&last.key, scan.reverse);
                left -= rows;
                page_rows = next_page_rows(page_rows, &page.pairs);
                attempts.restart();
            }
            for pair in page.pairs {
                visit(api.user_key(&pair.key), pair.value);
            }
            if !locks.is_empty() {
                attempts.wait_for(locks, Some(self.version)).await?;
            } else if is_last {
                let Some(rest) = rest else { break };
                range = rest;
                attempts.restart();
            }
        }
        Ok(())
    }

    fn page_request(&self, part: &KeyRange, limit: usize, scan: &Scan) -> kvrpcpb::ScanRequest {
        let (mut start_key, mut end_key) =
            (part.start.clone(), part.end.clone().unwrap_or_default());
        if scan.reverse {
            std::mem::swap(&mut start_key, &mut end_key);
        }
        kvrpcpb::ScanRequest {
            start_key,
            end_key,
            limit: limit as u32,
            version: self.version,
            key_only: scan.keys_only,
            reverse: scan.reverse,
            ..Default::default()
        }
    }
}

/// Rows outside the range or out of order could make a scan repeat itself forever.
fn check_page(
    pairs: &[kvrpcpb::KvPair],
    part: &KeyRange,
    limit: usize,
    reverse: bool,
) -> TxnResult<()> {
    let ordered = pairs.is_sorted_by(|a, b| {
        if reverse {
            a.key > b.key
        } else {
            a.key < b.key
        }
    });
    if ordered && pairs.len() <= limit && pairs.iter().all(|pair| part.contains(&pair.key)) {
        return Ok(());
    }
    Err(TxnError::Malformed(
        "scan results are out of range or out of order".into(),
    ))
}

/// Grows by steps, because a few small rows say little about the next ones.
fn next_page_rows(page_rows: usize, pairs: &[kvrpcpb::KvPair]) -> usize {
    let sizes = pairs.iter().map(|pair| pair.key.len() + pair.value.len());
    let row_bytes = sizes.sum::<usize>() / pairs.len();
    (PAGE_BYTES / row_bytes.max(1)).clamp(1, (4 * page_rows).min(PAGE_ROWS_MAX))
}

impl TxnClient {
    /// Destroys all versions and locks of the keys from `start` up to `end` (empty: no upper bound).
    ///
    /// This is not a transaction: it proceeds region by region, and also changes what existing snapshots
    /// see. Use it only on ranges that no transaction uses any more.
    ///
    /// # Errors
    /// [`TxnError::InvalidArgument`] for an inverted range. After other errors a part of the range may be
    /// deleted, and the call can be repeated.
    pub async fn destroy_range(&self, start: &[u8], end: &[u8]) -> TxnResult<()> {
        let mut next = Some(self.api.range(start, end)?);
        let mut attempts = Attempts::new(self);
        while let Some(range) = next.as_ref().filter(|range| !range.is_empty()) {
            let route = attempts.locate(range.position(false)).await?;
            let (part, rest) = range.split(&route, false)?;
            let request = kvrpcpb::DeleteRangeRequest {
                start_key: part.start,
                end_key: part.end.unwrap_or_default(),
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
