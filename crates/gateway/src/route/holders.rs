//! Lists the holders of the locks under a prefix, and waits for that list to change.
//!
//! A renewal is a commit that leaves the list as it is, and an expiry changes the list without a commit. A
//! waiting request therefore compares lists, after each commit in the range and at the earliest expiry. Many
//! requests can wait for one busy prefix, so they share these reads.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use strata_client::Scan;
use strata_client::internal::moment::Moment;
use strata_client::internal::{LockList, list_locks};
use strata_client::txn::{Time, Version};
use tokio::time::{Instant, sleep_until};

use super::lock::Holder;
use super::time::At;
use super::wait::Wait;
use super::{Call, JSON, with_etag};
use crate::Response;
use crate::clients::Scope;
use crate::document::Document;
use crate::problem::{Code, Result};
use crate::summaries::{Latest, Summary};

/// The requests that wait for a change of the locks under one prefix share their reads. If those
/// locks change constantly, they would be read continuously. After each shared read, the next one
/// therefore waits for this multiple of the time that the read took.
const REST_FACTOR: u32 = 3;
const REST_MAX: Duration = Duration::from_millis(500);

pub(super) async fn list(call: &Call<'_>) -> Result<Response> {
    let prefix = call.query.bytes("prefix").unwrap_or_default();
    let (list, summary) = match Wait::parse(call)? {
        None => read(call, &prefix, None).await?,
        Some(wait) if !call.waiting(changed(call, &prefix, wait)).await? => {
            return Ok(wait.unchanged());
        }
        Some(_) => reread(call, &prefix, None).await?,
    };
    let rows = list.holders.into_iter();
    let mut output = Document::new(&call.gateway.budget);
    output.push(r#"{"items":"#)?;
    output.push_json(&Vec::from_iter(
        rows.map(|(key, holder)| Holder::new(Some(key), holder)),
    ))?;
    output.push(&format!(",\"version\":\"{}\"}}\n", summary.version))?;
    Ok(with_etag(output.into_response(JSON), summary.version))
}

/// Waits until the list of locks under `prefix` differs from the list at the version `wait.after`,
/// and returns true. Also returns true if that version can no longer be read, and false at the
/// deadline.
async fn changed(call: &Call<'_>, prefix: &Bytes, wait: Wait) -> Result<bool> {
    let mut seen = match reread(call, prefix, Some(wait.after)).await {
        Ok((_, summary)) => summary,
        Err(problem) if problem.code == Code::Unavailable => return Err(problem),
        Err(_) => return Ok(true),
    };
    let (digest, range) = (seen.digest, Scan::prefix(prefix));
    let latest = share(call, (call.clients().await?.scope, prefix.clone()));
    // The list of locks at the caller's version says how long each had left at that time, so it
    // cannot tell when they expire from now. The loop therefore starts with a new read.
    seen = reread(call, prefix, None).await?.1;
    while seen.digest == digest {
        let deadline = (seen.first_expiry).map_or(wait.deadline, |due| due.min(wait.deadline));
        let after = seen.version;
        let is_stale = Instant::now() < wait.deadline
            && (call.changed(&range, Wait { after, deadline }).await? || deadline < wait.deadline);
        if !is_stale {
            return Ok(false);
        }
        let mut latest = latest.lock().await;
        seen = match *latest {
            Some(newer) if newer.version.timestamp() > after.timestamp() => newer,
            _ => {
                sleep_until(seen.next_read).await;
                *latest.insert(reread(call, prefix, None).await?.1)
            }
        };
    }
    Ok(true)
}

fn share(call: &Call, id: (Scope, Bytes)) -> Arc<Latest> {
    let mut summaries = call.gateway.summaries.lock();
    summaries
        .get(&id)
        .and_then(Weak::upgrade)
        .unwrap_or_else(|| {
            let latest = Arc::default();
            summaries.retain(|_, other| other.strong_count() > 0);
            summaries.insert(id, Arc::downgrade(&latest));
            latest
        })
}

/// Like [`read`], but first waits for a turn among the reads of waiting requests.
async fn reread(
    call: &Call<'_>,
    prefix: &[u8],
    at: Option<Version>,
) -> Result<(LockList, Summary)> {
    call.in_turn(|| read(call, prefix, at)).await?
}

/// Reads the list of the locks under `prefix`, as of the version `at` or else the present.
async fn read(call: &Call<'_>, prefix: &[u8], at: Option<Version>) -> Result<(LockList, Summary)> {
    let (clients, began) = (call.clients().await?, Instant::now());
    let (client, range) = (&clients.txn, Scan::prefix(prefix));
    let moment = at.map_or(Moment::Time(Time::Ago(Duration::ZERO)), Moment::Version);
    let read = async {
        let past = At(moment).begin(client, &range, None).await?;
        let snapshot = client.snapshot(past.timestamp());
        let list = call
            .gateway
            .scans
            .run(list_locks(&snapshot, prefix))
            .await??;
        past.confirm().await?;
        Result::<_>::Ok((list, snapshot.timestamp()))
    };
    let (list, timestamp) = Box::pin(read).await.map_err(|mut problem| {
        // A range deletion has invalidated this read. If the caller did not ask for a specific
        // time, a retry reads after the deletion and succeeds, so the error is reported as
        // temporary.
        if problem.code == Code::Gone && at.is_none() {
            problem.code = Code::Unavailable;
        }
        problem
    })?;
    if list.is_cut {
        return Err(Code::TooLarge.because("the prefix has over 4 MiB of data: use a longer one"));
    }
    for (key, token) in &list.abandoned {
        (call.gateway.reaper).note(&clients, key, *token, Duration::ZERO);
    }
    let mut hasher = DefaultHasher::new();
    for (key, holder) in &list.holders {
        (key, holder.token, &holder.value).hash(&mut hasher);
    }
    let summary = Summary {
        version: client.history(timestamp).await?.version(timestamp),
        digest: hasher.finish(),
        first_expiry: list.expires_in.map(|left| began + left),
        next_read: Instant::now() + (began.elapsed() * REST_FACTOR).min(REST_MAX),
    };
    Ok((list, summary))
}
