//! Locks with an expiry and a fencing token.

use std::time::Duration;

use serde::Deserialize;
use serde_json::json;

use super::{Call, JSON, content, no_content};
use crate::Response;
use crate::json::{self, Text};
use crate::problem::{Code, Result};
use crate::query::invalid;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Acquire {
    owner: Option<String>,
    ttl: u64,
    token: Option<Text<u64>>,
}

pub(super) async fn holder(call: &Call<'_>) -> Result<Response> {
    let client = call.clients().await?.txn;
    let holder = call
        .gateway
        .gets
        .run(client.lock_holder(&call.key))
        .await??;
    let holder = holder.ok_or_else(|| Code::NotFound.because("nobody holds the lock"))?;
    let ttl = holder.time_left.as_secs();
    let body = json!({ "owner": holder.owner, "token": Text(holder.token), "ttl": ttl });
    Ok(content(JSON, json::line(&body)))
}

pub(super) async fn acquire(call: &Call<'_>) -> Result<Response> {
    let request: Acquire = json::parse(&call.body)?;
    let ttl = Duration::from_secs(request.ttl);
    let token = match request.token {
        Some(Text(token)) => {
            let client = call.clients().await?.txn;
            client.renew_lock(&call.key, token, ttl).await?;
            token
        }
        None => {
            let owner = request
                .owner
                .ok_or_else(|| invalid("owner", "given, unless `token` renews the lock"))?;
            let client = call.clients().await?.txn;
            client.acquire_lock(&call.key, &owner, ttl).await?
        }
    };
    Ok(content(JSON, json::line(&json!({ "token": Text(token) }))))
}

pub(super) async fn release(call: &Call<'_>) -> Result<Response> {
    let expected = "the token of the acquisition";
    let token = call
        .query
        .get("token", expected)?
        .ok_or_else(|| invalid("token", expected))?;
    let client = call.clients().await?.txn;
    client.release_lock(&call.key, token).await?;
    Ok(no_content())
}
