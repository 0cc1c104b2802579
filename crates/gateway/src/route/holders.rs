//! Lists the holders of the locks under a prefix, and waits for that list to change.
//!
//! A renewal is a commit that leaves the list as it is, and an unmarked lock expires without a commit. A
//! waiting request therefore compares lists, after each commit in the range and at the first such expiry. Many
//! requests can wait for one busy prefix, so they share these reads.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use bytes::Bytes;
use strata_client::Scan;
use strata_client::internal::list_locks;
use strata_client::internal::moment::Moment;
use strata_client::txn::{Time, Version};
use tokio::time::{Instant, sleep_until};

use super::lock::Holder;
use super::time::At;
use super::wait::Wait;
use super::{Call, JSON, with_etag};
use crate::Response;
use crate::document::Document;
use crate::listings::{Listing, Summary};
use crate::problem::{Code, Result};

/// The requests that wait for a change of the locks under one prefix share their reads. If those
/// locks change constantly, they would be read continuously. After each shared read, the next one
/// therefore waits for this multiple of the time that the read took.
const REST_FACTOR: u32 = 3;
const REST_MAX: Duration = Duration::from_millis(500);

pub(super) async fn list(call: &Call<'_>) -> Result<Response> {
    let prefix = call.query.bytes("prefix").unwrap_or_default();
    let Listing { summary, body } = match Wait::parse(call)? {
        None => read(call, &prefix, None).await?,
        Some(wait) => match call.waiting(changed(call, &prefix, wait)).await? {
            Some(listing) => listing,
            None => return Ok(wait.unchanged()),
        },
    };
    Ok(with_etag(body.into_response(JSON), summary.version))
}

/// Returns the list of locks under `prefix` once it differs from the list at the version `wait.after`,
/// or at once if that version can no longer be read. Returns `None` at the deadline.
async fn changed(call: &Call<'_>, prefix: &Bytes, wait: Wait) -> Result<Option<Listing>> {
    let (arrived, range) = (Instant::now(), Scan::prefix(prefix));
    let id = (call.clients().await?.scope, prefix.clone(), wait.after);
    let earlier = call.gateway.listings.digests.get_or(id, Default::default);
    let read_earlier = || async {
        let listing = reread(call, prefix, Some(wait.after)).await;
        listing.ok().map(|listing| listing.summary.digest)
    };
    let mut listing = present(call, prefix, arrived, None).await?;
    let digest = *earlier.get_or_init(read_earlier).await;
    while Some(listing.summary.digest) == digest {
        let seen = listing.summary;
        // The text would take memory for the whole wait.
        drop(listing);
        let deadline = (seen.first_expiry).map_or(wait.deadline, |due| due.min(wait.deadline));
        let after = seen.version;
        let is_stale = Instant::now() < wait.deadline
            && (call.changed(&range, Wait { after, deadline }).await? || deadline < wait.deadline);
        if !is_stale {
            return Ok(None);
        }
        listing = present(call, prefix, arrived, Some(seen)).await?;
    }
    Ok(Some(listing))
}

/// Returns a list that is newer than the one that a request has `seen`. Its read began after the request
/// has `arrived`, so it has every commit that the caller can know of.
async fn present(
    call: &Call<'_>,
    prefix: &Bytes,
    arrived: Instant,
    seen: Option<Summary>,
) -> Result<Listing> {
    let (asked, id) = (
        Instant::now(),
        (call.clients().await?.scope, prefix.clone()),
    );
    let shared = call.gateway.listings.latest.get_or(id, Default::default);
    let mut latest = shared.lock().await;
    let is_newer = |listing: &Listing| {
        seen.is_none_or(|seen| listing.summary.version.timestamp() > seen.version.timestamp())
    };
    match &*latest {
        Some((began, Ok(listing))) if *began > arrived && is_newer(listing) => {
            return Ok(listing.clone());
        }
        // During an outage, the requests would otherwise fail one after another.
        Some((began, Err(problem))) if *began > asked => return Err(problem.clone()),
        _ => *latest = None,
    }
    if let Some(seen) = seen {
        sleep_until(seen.next_read).await;
    }
    let began = Instant::now();
    let result = reread(call, prefix, None).await;
    *latest = Some((began, result.clone()));
    result
}

/// Like [`read`], but first waits for a turn among the reads of waiting requests.
async fn reread(call: &Call<'_>, prefix: &[u8], at: Option<Version>) -> Result<Listing> {
    call.in_turn(|| read(call, prefix, at)).await?
}

/// Reads the list of the locks under `prefix`, as of the version `at` or else the present.
async fn read(call: &Call<'_>, prefix: &[u8], at: Option<Version>) -> Result<Listing> {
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
    let (list, timestamp) = Box::pin(read).await?;
    if list.is_cut {
        return Err(Code::TooLarge.because("the prefix has over 4 MiB of data: use a longer one"));
    }
    let mut hasher = DefaultHasher::new();
    for (key, holder) in &list.holders {
        (key, holder.token, &holder.value).hash(&mut hasher);
    }
    let version = client.history(timestamp).await?.version(timestamp);
    let rows = list.holders.into_iter();
    let rows = Vec::from_iter(rows.map(|(key, holder)| Holder::new(Some(key), holder)));
    let mut output = Document::new(&call.gateway.budget);
    output.push(r#"{"items":"#)?;
    output.push_json(&rows)?;
    output.push(&format!(",\"version\":\"{version}\"}}\n"))?;
    let summary = Summary {
        version,
        digest: hasher.finish(),
        first_expiry: list.expires_in.map(|left| began + left),
        next_read: Instant::now() + (began.elapsed() * REST_FACTOR).min(REST_MAX),
    };
    let body = output.finish();
    Ok(Listing { summary, body })
}
