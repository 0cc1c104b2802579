//! Turns a scan into a stream, by running it as a series of scans with small limits.

use crate::Scan;
use crate::ranges::{page_rows, successor};
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};

/// A page has at most this many times the rows of the previous one, because a few small rows say
/// little about the size of later rows.
const PAGE_GROWTH_MAX: usize = 4;

/// The keys and values of a scan. The stream reads one page at a time, on demand, so dropping it
/// ends the scan. It also ends after an error.
pub type Pairs<'a, E> = BoxStream<'a, Result<(Bytes, Bytes), E>>;

pub(super) fn pairs<'a, E, F>(
    scan: Scan,
    read: impl Fn(Scan) -> F + Copy + Send + 'a,
) -> Pairs<'a, E>
where
    E: Send + 'a,
    F: Future<Output = Result<Vec<(Bytes, Bytes)>, E>> + Send + 'a,
{
    let first = (Some(scan), page_rows(0, 0, None));
    let pages = stream::try_unfold(first, move |(scan, rows)| async move {
        let Some(scan) = scan else {
            return Ok::<_, E>(None);
        };
        let limit = Some(scan.limit.unwrap_or(rows).min(rows));
        let page = read(Scan {
            limit,
            ..scan.clone()
        })
        .await?;
        let rest = after(scan, &page).filter(|_| page.len() == rows);
        let bytes = page
            .iter()
            .map(|(key, value)| key.len() + value.len())
            .sum();
        let rows = page_rows(page.len(), bytes, None).min(PAGE_GROWTH_MAX * rows);
        Ok(Some((stream::iter(page).map(Ok), (rest, rows))))
    });
    pages.try_flatten().boxed()
}

/// Returns the part of `scan` that follows `page`, if there is any.
fn after(mut scan: Scan, page: &[(Bytes, Bytes)]) -> Option<Scan> {
    let (last, _) = page.last()?;
    if scan.reverse {
        scan.end = last.clone();
    } else {
        scan.start = successor(last);
    }
    scan.limit = scan.limit.map(|limit| limit - page.len());
    (scan.start != scan.end && scan.limit != Some(0)).then_some(scan)
}
