//! Raw keys.

use serde::Deserialize;
use tokio::sync::Notify;

use super::page::Page;
use super::{Call, absent, no_content};
use crate::Response;
use crate::json::{self, Data};
use crate::problem::{Code, Member, Result};
use crate::query::invalid;

pub(super) async fn get(call: &Call<'_>) -> Result<Response> {
    let client = call.clients().await?.raw;
    let value = call.gateway.gets.run(client.get(&call.key)).await??;
    call.value(&value.ok_or_else(absent)?)
}

pub(super) async fn put(call: &Call<'_>) -> Result<Response> {
    let ttl = call.query.get("ttl", "a number of seconds")?.unwrap_or(0);
    let client = call.clients().await?.raw;
    client
        .put_with_ttl(&call.key, call.body.clone(), ttl)
        .await?;
    Ok(no_content())
}

pub(super) async fn delete(call: &Call<'_>) -> Result<Response> {
    call.clients().await?.raw.delete(&call.key).await?;
    Ok(no_content())
}

pub(super) async fn scan(call: &Call<'_>) -> Result<Response> {
    let mut page = Page::new(call)?;
    let client = call.clients().await?.raw;

    let mut pushed = Ok(());
    let enough = Notify::new();
    let scanning = client.scan_each(page.scan.clone(), |key, value| {
        if pushed.is_ok() {
            pushed = page.push(key, value, None);
        }
        if pushed.is_err() || page.is_full {
            enough.notify_one();
        }
    });
    tokio::select! {
        biased;
        () = enough.notified() => {}
        scanned = call.gateway.scans.run(scanning) => scanned??,
    }
    pushed?;
    page.finish(None)
}

/// `old` and `new` are required, so that a forgotten field deletes nothing.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Swap {
    key: Data,
    #[serde(deserialize_with = "Option::deserialize")]
    old: Option<Data>,
    #[serde(deserialize_with = "Option::deserialize")]
    new: Option<Data>,
    ttl: Option<u64>,
}

pub(super) async fn swap(call: &Call<'_>) -> Result<Response> {
    let Swap { key, old, new, ttl } = json::parse(&call.body)?;
    let ttl = ttl.unwrap_or(0);
    if key.0.is_empty() {
        return Err(invalid("key", "at least one byte"));
    }
    if new.is_none() && ttl > 0 {
        return Err(invalid("ttl", "omitted if `new` is null"));
    }
    let client = call.clients().await?.raw;
    let swapping =
        client.compare_and_set(&key.0, old.map(|data| data.0), new.map(|data| data.0), ttl);
    // The response contains the previous value.
    let swapped = call.gateway.gets.run(swapping).await??;
    if swapped.succeeded {
        return Ok(no_content());
    }
    Err(Code::CheckFailed
        .because("the key's value differs from `old`")
        .with(Member::Value(swapped.previous.map(Data))))
}
