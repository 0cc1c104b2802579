//! Reads of transactional keys.

use std::num::NonZero;
use std::time::Duration;

use axum::response::IntoResponse;
use bytes::Bytes;
use http::StatusCode;
use http::header::IF_NONE_MATCH;
use serde::Serialize;
use strata_client::txn::{Time, Version};
use strata_client::{Scan, TxnError};

use super::page::Page;
use super::time::Reading;
use super::wait::Wait;
use super::{Call, JSON, TTL, Visit, absent, only, parse_etag, with_etag};
use crate::Response;
use crate::document::Document;
use crate::json::{Data, Text};
use crate::problem::{Code, Result};

/// Maximum size of the items of a `get` list.
const LIST_BYTES_MAX: usize = 8 << 20;
/// A list tries these sizes in turn, so that the many small ones do not exhaust the budget.
const LIST_BYTES: [usize; 4] = [64 << 10, 256 << 10, 1 << 20, LIST_BYTES_MAX];

pub(super) async fn get(call: &Call<'_>) -> Result<Response> {
    let Some(wait) = Wait::parse(call)? else {
        // A request that waits would keep the memory of this future.
        return Ok(Box::pin(get_now(call)).await?.response);
    };
    let (range, mut is_changed) = (only(&call.key), false);
    let _feed = Box::pin(call.follow(&range)).await?;
    loop {
        let found = call.in_turn(|| get_now(call)).await??;
        // If the key still has the caller's version, it is unchanged up to this read. That version
        // may be very old, so the wait begins at the read's snapshot instead, and needs no earlier
        // history.
        let after = match found.tag == wait.after {
            true => found.snapshot,
            false if is_changed => return Ok(found.response),
            false => wait.after,
        };
        drop(found);
        let is_over = is_changed && call.gateway.environment.now() >= wait.deadline;
        if is_over || !call.changed(&range, Wait { after, ..wait }).await? {
            return Ok(wait.unchanged());
        }
        is_changed = true;
    }
}

struct Found {
    response: Response,
    /// The version for the response's `ETag`: that of the key or, if the key is absent, that of the
    /// snapshot in which it was read.
    tag: Version,
    snapshot: Version,
}

/// Reads the call's key, and returns what `render` makes of its value, version and TTL, with the version
/// of the snapshot. The value does not count against the budget, so it is rendered before any further wait.
pub(crate) async fn value<T>(
    call: &Call<'_>,
    render: impl FnOnce(Bytes, Version, u64) -> Result<T>,
) -> Result<(Result<T>, Version)> {
    let mut reading = Reading::begin(call, &only(&call.key), None, None).await?;
    let keys = std::slice::from_ref(&call.key);
    let items = reading.snapshot.items(keys, usize::MAX);
    let found = call.gateway.gets.run(items).await??.pop().flatten();
    let rendered = found.ok_or_else(absent).and_then(|item| {
        let ttl = reading.snapshot.ttl(&item);
        render(item.value, reading.history.version(item.committed), ttl)
    });
    Ok((rendered, reading.confirm().await?))
}

async fn get_now(call: &Call<'_>) -> Result<Found> {
    let with_ttl = call.query.flag("with_ttl")?;
    let render = |value: Bytes, version, ttl| {
        let mut response = match is_cached(call, version) {
            true => StatusCode::NOT_MODIFIED.into_response(),
            false => call.value(&value)?,
        };
        if with_ttl || ttl > 0 {
            response.headers_mut().insert(TTL, u64::into(ttl));
        }
        Ok((response, version))
    };
    let (response, snapshot) = value(call, render).await?;
    let (response, tag) = match response {
        Err(problem) if problem.code == Code::NotFound && is_in_loop(call) => {
            (problem.into_response(&call.gateway.budget), snapshot)
        }
        response => response?,
    };
    Ok(Found {
        response: with_etag(response, tag),
        tag,
        snapshot,
    })
}

/// Returns whether the caller is in a loop of waiting requests. It then needs a version for its
/// next wait, even if the key is absent. Other callers get none for an absent key, because they may
/// take an `ETag` to mean that the key exists.
fn is_in_loop(call: &Call) -> bool {
    let query = &call.query;
    query.bytes("after").or(query.bytes("wait")).is_some()
}

fn is_cached(call: &Call, version: Version) -> bool {
    let lists = call.headers.get_all(IF_NONE_MATCH).into_iter();
    let tags = lists.flat_map(|list| list.to_str().unwrap_or_default().split(','));
    tags.map(str::trim)
        .any(|tag| tag == "*" || parse_etag(tag) == Some(version))
}

pub(super) async fn scan(call: &Call<'_>) -> Result<Response> {
    let Some(wait) = Wait::parse(call)? else {
        return Box::pin(scan_page(call)).await;
    };
    let range = Page::new(call)?.scan;
    if !call.changed(&range, wait).await? {
        return Ok(wait.unchanged());
    }
    call.in_turn(|| scan_page(call)).await?
}

async fn scan_page(call: &Call<'_>) -> Result<Response> {
    let mut page = Page::new(call)?;
    let scan = page.scan.clone();
    let version = scan_each(call, scan, &mut |key, value, version| {
        page.push(key, value, version)
    })
    .await?;
    page.finish(Some(version))
}

/// Scans at the call's time, and returns the version of the snapshot.
pub(crate) async fn scan_each(call: &Call<'_>, scan: Scan, visit: Visit<'_>) -> Result<Version> {
    // A watch since this scan's version omits earlier range deletions, so they must be complete.
    let now = Time::Ago(Duration::ZERO);
    let mut reading = Reading::begin(call, &scan, None, Some(now)).await?;
    let mut source = reading.snapshot.pages(scan)?;
    'pages: while let Some(items) = call.gateway.scans.run(source.next_items()).await?? {
        for item in items {
            let version = reading.history.version(item.committed);
            let ttl = reading.snapshot.ttl(&item);
            if !visit(item.key, item.value, Some((version, ttl)))? {
                break 'pages;
            }
        }
    }
    reading.confirm().await
}

#[derive(Serialize)]
struct Listed {
    items: Vec<Row>,
    version: Text<Version>,
}

#[derive(Serialize)]
struct Row {
    key: Data,
    value: Option<Data>,
    version: Option<Text<Version>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl: Option<NonZero<u64>>,
}

pub(super) async fn list(call: &Call<'_>, keys: Vec<Bytes>) -> Result<Response> {
    let [first, last] =
        [keys.iter().min(), keys.iter().max()].map(|key| key.cloned().unwrap_or_default());
    let range = Scan::range(first, only(&last).end);
    let mut reading = Reading::begin(call, &range, Some(&keys), None).await?;
    let mut reservation = call.gateway.budget.reservation();
    for bytes_max in LIST_BYTES {
        reservation.resize(bytes_max)?;
        let items = reading.snapshot.items(&keys, bytes_max);
        let found = match call.gateway.gets.run(items).await? {
            Err(TxnError::TooLarge) => continue,
            found => found?,
        };
        reservation.resize(found.iter().flatten().map(|item| item.value.len()).sum())?;
        let version = Text(reading.confirm().await?);
        let rows = keys.into_iter().zip(found).map(|(key, item)| Row {
            key: Data(key),
            version: item
                .as_ref()
                .map(|item| Text(reading.history.version(item.committed))),
            ttl: (item.as_ref()).and_then(|item| NonZero::new(reading.snapshot.ttl(item))),
            value: item.map(|item| Data(item.value)),
        });
        // The document replaces the items, and both together might never fit.
        drop(reservation);
        let mut output = Document::new(&call.gateway.budget);
        output.push_line(&Listed {
            items: rows.collect(),
            version,
        })?;
        return Ok(output.into_response(JSON));
    }
    Err(Code::TooLarge.because(format!(
        "the values of `get` exceed {} MiB: request fewer keys",
        LIST_BYTES_MAX >> 20
    )))
}
