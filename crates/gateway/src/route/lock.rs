//! Locks with an expiry and a fencing token.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::json;
use strata_client::TxnClient;
use strata_client::internal::LockWaiter;
use strata_client::txn::{LockError, LockHolder, LockOptions};
use tokio::time::sleep;

use super::wait::{Wait, deadline};
use super::{Call, JSON, content, no_content, only};
use crate::json::{self, Data, Integer, Text};
use crate::problem::{Code, Result};
use crate::query::invalid;
use crate::{Response, body};

/// If a request waits for a lock but cannot watch its key for changes, it checks the lock again
/// after this long.
const POLL_PAUSE: Duration = Duration::from_millis(500);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Acquire {
    owner: Option<String>,
    ttl: Integer<u64>,
    token: Option<Text<u64>>,
    value: Option<String>,
    wait: Option<Integer<u64>>,
}

#[derive(Serialize)]
pub(super) struct Holder {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<Data>,
    owner: String,
    token: Text<u64>,
    ttl: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
}

impl Holder {
    pub(super) fn new(key: Option<Bytes>, holder: LockHolder) -> Self {
        Self {
            key: key.map(Data),
            owner: holder.owner,
            token: Text(holder.token),
            ttl: holder.time_left.as_secs(),
            value: holder.value,
        }
    }
}

pub(crate) async fn find_holder(call: &Call<'_>) -> Result<Option<LockHolder>> {
    let client = call.clients().await?.txn;
    Ok(call
        .gateway
        .gets
        .run(client.lock_holder(&call.key))
        .await??)
}

pub(super) async fn holder(call: &Call<'_>) -> Result<Response> {
    let holder = find_holder(call).await?;
    let holder = holder.ok_or_else(|| Code::NotFound.because("nobody holds the lock"))?;
    Ok(content(JSON, json::line(&Holder::new(None, holder))))
}

pub(super) async fn acquire(call: &Call<'_>) -> Result<Response> {
    let request: Acquire = body::parse(&call.body)?;
    let ttl = Duration::from_secs(request.ttl.0);
    let Integer(seconds) = request.wait.unwrap_or_default();
    let wait = (seconds > 0).then(|| deadline(call, seconds)).transpose()?;
    if request.token.is_none() && request.owner.is_none() {
        return Err(invalid("owner", "given, unless `token` renews the lock"));
    }
    let (clients, owner) = (call.clients().await?, request.owner.unwrap_or_default());
    let (client, key) = (&clients.txn, &call.key);
    let options = LockOptions::waiting(Duration::from_secs(seconds)).with_value(request.value);
    // The futures that write are boxed, because a request that waits would keep their memory.
    let token = match (request.token, wait) {
        (Some(Text(token)), _) => {
            let value = options.value.as_deref();
            Box::pin(client.renew_lock_with(key, token, ttl, value)).await?;
            token
        }
        (None, None) => Box::pin(client.acquire_lock_with(key, &owner, ttl, &options)).await?,
        (None, Some(deadline)) => {
            let waiter = LockWaiter::new(client, key, &owner, ttl, &options)?;
            Box::pin(await_turn(call, client, waiter, deadline)).await?
        }
    };
    Ok(content(JSON, json::line(&json!({ "token": Text(token) }))))
}

/// Acquires a lock like [`TxnClient::acquire_lock_with`], but with the node's shared feeds and limits.
async fn await_turn(
    call: &Call<'_>,
    client: &TxnClient,
    mut waiter: LockWaiter<'_>,
    deadline: tokio::time::Instant,
) -> Result<u64> {
    let changed = |key: Bytes, since| async move {
        let watched = async {
            let after = client.history(since).await?.version(since);
            call.changed(&only(&key), Wait { after, deadline }).await
        };
        if !matches!(watched.await, Ok(true)) {
            sleep(POLL_PAUSE).await;
        }
    };
    loop {
        // A lock's queue has a limited length, and thousands of further requests may wait for a
        // place in it. Their attempts must not delay the waiter whose turn it is, so only a limited
        // number of them run at once.
        let attempt = async {
            match waiter.is_outside() {
                true => call.in_turn(|| waiter.attempt()).await,
                false => Ok(Box::pin(waiter.attempt()).await),
            }
        };
        // An attempt can take seconds during an outage, and must not succeed for a caller that has left.
        let result = tokio::select! {
            biased;
            problem = call.slot.interrupted(call.gateway) => Err(Code::Unknown.because(problem.detail)),
            result = attempt => result,
        };
        match result? {
            Err(LockError::Held { .. }) if !waiter.is_over() => {}
            result => return Ok(result?),
        }
        let pause = async {
            waiter.pause(changed).await;
            Ok(())
        };
        call.waiting(pause).await?;
    }
}

pub(super) async fn release(call: &Call<'_>) -> Result<Response> {
    let expected = "the token of the acquisition";
    let token = call
        .query
        .get("token", expected)?
        .ok_or_else(|| invalid("token", expected))?;
    let clients = call.clients().await?;
    clients.txn.release_lock(&call.key, token).await?;
    Ok(no_content())
}
