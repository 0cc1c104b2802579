//! Raw keys.

use bytes::Bytes;
use serde::Deserialize;
use serde_json::json;
use strata_client::Scan;
use strata_client::clerk::Clerk;
use tokio::sync::Notify;

use super::page::Page;
use super::{Call, JSON, TTL, Visit, absent, content, no_content, only};
use crate::clients::hints::Kind;
use crate::json::{self, Data, Integer};
use crate::problem::{Code, Member, Result};
use crate::query::invalid;
use crate::{Response, body};

pub(super) async fn get(call: &Call<'_>) -> Result<Response> {
    if call.query.flag("with_ttl")? {
        let (value, seconds) = Box::pin(value_with_ttl(call)).await?;
        let mut response = call.value(&value)?;
        response.headers_mut().insert(TTL, seconds.into());
        return Ok(response);
    }
    let client = call.clients().await?.raw;
    let value = call.gateway.gets.run(client.get(&call.key)).await??;
    call.value(&value.ok_or_else(absent)?)
}

/// Returns the key's value, and the seconds until that expires, or 0 if it never does.
pub(crate) async fn value_with_ttl(call: &Call<'_>) -> Result<(Bytes, u64)> {
    let client = call.clients().await?.raw;
    let read = client.scan_with_ttls(only(&call.key));
    if let Some((_, value, seconds)) = call.gateway.gets.run(read).await??.pop() {
        return Ok((value, seconds));
    }
    // A scan omits a key that is too long or outside the user's grants, whereas this call is refused.
    client.ttl(&call.key).await?;
    Err(absent())
}

/// Returns a hint for a 404 if the key exists as the other kind: as a transactional key instead of
/// a raw one, or the other way round.
pub(super) async fn hint(call: &Call<'_>, route: &str) -> Option<&'static str> {
    let missing = match route {
        "kv/" => Kind::Raw,
        "txn/" => Kind::Transactional,
        _ => return None,
    };
    let clients = call.clients().await.ok()?;
    call.gateway.hints.find(clients, &call.key, missing).await
}

pub(super) async fn put(call: &Call<'_>) -> Result<Response> {
    let Integer(ttl) = (call.query.get("ttl", "a number of seconds")?).unwrap_or_default();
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
    let scan = page.scan.clone();
    scan_each(call, scan, &mut |key, value, version| {
        page.push(key, value, version)
    })
    .await?;
    page.finish(None)
}

pub(crate) async fn scan_each(call: &Call<'_>, scan: Scan, visit: Visit<'_>) -> Result<()> {
    let client = call.clients().await?.raw;
    let (mut continues, enough) = (Ok(true), Notify::new());
    let scanning = client.scan_each(scan, |key, value| {
        if matches!(continues, Ok(true)) {
            continues = visit(key, value, None);
        }
        if !matches!(continues, Ok(true)) {
            enough.notify_one();
        }
    });
    tokio::select! {
        biased;
        () = enough.notified() => {}
        scanned = call.gateway.scans.run(scanning) => scanned??,
    }
    continues.map(drop)
}

/// The JSON body of a request for a compare-and-swap on a raw key, or for an addition to a counter.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Update {
    key: Data,
    #[serde(default, deserialize_with = "json::present")]
    old: Option<Option<Data>>,
    #[serde(default, deserialize_with = "json::present")]
    new: Option<Option<Data>>,
    add: Option<Integer<i64>>,
    ttl: Option<Integer<u64>>,
}

pub(super) async fn update(call: &Call<'_>) -> Result<Response> {
    let Update {
        key,
        old,
        new,
        add,
        ttl,
    } = body::parse(&call.body)?;
    let Integer(ttl) = ttl.unwrap_or_default();
    if key.0.is_empty() {
        return Err(invalid("key", "at least one byte"));
    }
    match (add, old, new) {
        (None, Some(old), Some(new)) => compare_and_swap(call, key, old, new, ttl).await,
        // A compare-and-swap must give both `old` and `new`, even as `null`. If an omitted field
        // meant `null`, forgetting `new` would delete the key.
        (None, None, _) => Err(invalid("old", "given, unless the request has `add`")),
        (None, _, None) => Err(invalid("new", "given, unless the request has `add`")),
        (Some(Integer(amount)), None | Some(None), None | Some(None)) => {
            let add = async |clerk: &mut Clerk| clerk.add(&key.0, amount, ttl).await;
            let sum = call.gateway.clerks.run(call.clients().await?, add).await?;
            let mut body = json!({ "sum": sum });
            // JavaScript rounds such numbers.
            if sum.unsigned_abs() > 1 << 53 {
                body["sum_str"] = sum.to_string().into();
            }
            Ok(content(JSON, json::line(&body)))
        }
        (Some(_), ..) => Err(invalid("add", "used without `old` and `new`")),
    }
}

async fn compare_and_swap(
    call: &Call<'_>,
    key: Data,
    old: Option<Data>,
    new: Option<Data>,
    ttl: u64,
) -> Result<Response> {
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
