//! Inspects a key's lock and its waiters, for `strata why KEY` and the errors of `strata txn`.
//!
//! Unless a keyspace is named, the key is looked up in API v1 and in the `DEFAULT` keyspace. An API
//! version is skipped if the cluster has no transactions in it, or if the nodes are too old to
//! support the lookup.

use std::time::Duration;

use serde_json::{Value, json};
use strata_client::txn::{self, LockHolder};
use strata_client::{Error, RawClient, RegionInfo, Timestamp, Timestamps, TxnClient};
use strata_keys::memcomparable;
use strata_proto::deadlock::WaitForEntry;
use strata_proto::kvrpcpb::{ApiVersion, MvccLock, Op};

use crate::text;

/// Timeout for inspecting the key in one API version.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The part of that time for reading the key's value.
const HOLDER_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of waiters to list in the text output.
const WAITERS_SHOWN: usize = 10;

/// The key's records, or the lookup error, for each API version. API versions in which the key has
/// no records are omitted.
pub struct Inspected(Vec<(&'static str, Result<Records, String>)>);

struct Records {
    region: RegionInfo,
    /// The key's lock, with the API prefix removed from its primary key.
    lock: Option<MvccLock>,
    /// Age of the lock. Like the lock's TTL, it is measured with the cluster's clock.
    lock_age_ms: u64,
    /// The requests that are waiting for the lock, sorted by wait time, longest first.
    waiters: Vec<WaitForEntry>,
    /// Set if the key is an application's lock, as from `strata lock`.
    holder: Option<LockHolder>,
}

/// Inspects a key. Errors are recorded in the result instead of returned, so that the rest of the
/// diagnosis can still be printed.
pub async fn inspect(client: &RawClient, key: &[u8], keyspace_id: Option<u32>) -> Inspected {
    let one = async |api: ApiVersion, name: &'static str, prefix: &[u8]| {
        let found =
            match tokio::time::timeout(INSPECT_TIMEOUT, records(client, api, prefix, key)).await {
                Ok(Ok(records)) => Ok(records?),
                Ok(Err(Error::Refused { .. })) => return None,
                Ok(Err(error)) => Err(error.to_string()),
                Err(_) => Err(format!("no response within {INSPECT_TIMEOUT:?}")),
            };
        Some((name, found))
    };
    let [_, (prefix, _)] = strata_access::keyspace_ranges(keyspace_id.unwrap_or(0));
    let v2 = one(ApiVersion::V2, "v2", &prefix[..]);
    let (v1, v2) = match keyspace_id {
        Some(_) => (None, v2.await),
        None => tokio::join!(one(ApiVersion::V1, "v1", &[]), v2),
    };
    Inspected(v1.into_iter().chain(v2).collect())
}

/// Describes a lock holder's primary key and remaining TTL. `holder` is the start timestamp of the
/// transaction that holds the lock. Returns `None` if that transaction no longer locks `key`, or if
/// the lookup fails or times out.
pub async fn describe_holder(
    client: &TxnClient,
    key: &[u8],
    holder: u64,
    hex: bool,
) -> Option<String> {
    let lock_of = async |key: &[u8]| {
        let found = client.lock_on(key).await.ok()?;
        let lock = found.filter(|lock| lock.holder == holder)?;
        Some((lock.primary, lock.ttl_left.as_millis() as u64))
    };
    let describe = async {
        let (primary, own_ms) = lock_of(key).await?;
        // Report the primary lock's TTL, because heartbeats extend only that lock. If the primary
        // lock is not written yet, use the TTL of this key's lock.
        let left_ms = lock_of(&primary).await.map_or(own_ms, |(_, ms)| ms);
        let (primary, left) = (text::show(&primary, hex), seconds(left_ms));
        Some(format!("primary key \"{primary}\", remaining TTL {left}"))
    };
    tokio::time::timeout(INSPECT_TIMEOUT, describe).await.ok()?
}

async fn records(
    client: &RawClient,
    api: ApiVersion,
    prefix: &[u8],
    key: &[u8],
) -> Result<Option<Records>, Error> {
    let key = [prefix, key].concat();
    let region = client
        .scheduler()
        .region(&memcomparable::encode(&key))
        .await?;
    let (mut info, mut waiters) = client
        .admin()
        .inspect_key(&region, api, &key, INSPECT_TIMEOUT)
        .await?;
    if info.lock.is_none() && info.writes.is_empty() {
        return Ok(None);
    }
    let mut lock_age_ms = 0;
    if let Some(lock) = &mut info.lock {
        let now = Timestamps::new(client.scheduler()).take(1).await?;
        let age = now
            .physical
            .saturating_sub(Timestamp::from_version(lock.start_ts).physical);
        lock_age_ms = u64::try_from(age).unwrap_or(0);
        if lock.primary.starts_with(prefix) {
            lock.primary = lock.primary.slice(prefix.len()..);
        }
    }
    waiters.sort_by_key(|waiter| std::cmp::Reverse(waiter.wait_time));
    let version = match api {
        ApiVersion::V2 => txn::ApiVersion::V2AllKeyspaces,
        _ => txn::ApiVersion::V1,
    };
    let reader = TxnClient::new(client.scheduler().clone()).with_api_version(version);
    // A read would resolve an expired lock, and a diagnosis must change nothing. Fenced writes leave
    // only young locks.
    let holder = match lock_age_ms < HOLDER_TIMEOUT.as_millis() as u64 {
        true => tokio::time::timeout(HOLDER_TIMEOUT, reader.lock_holder(&key))
            .await
            .ok(),
        false => None,
    };
    Ok(Some(Records {
        holder: holder.and_then(|found| found.ok()?),
        region,
        lock: info.lock,
        lock_age_ms,
        waiters,
    }))
}

fn seconds(ms: u64) -> String {
    format!("{:.1} s", ms as f64 / 1000.0)
}

fn kind(lock: &MvccLock) -> &'static str {
    match lock.r#type() {
        Op::PessimisticLock => "pessimistic",
        Op::Del => "delete",
        Op::Lock => "lock",
        _ => "put",
    }
}

impl Inspected {
    /// Returns the region that holds the key's transactional records, if it has any.
    pub fn region(&self) -> Option<&RegionInfo> {
        self.0
            .iter()
            .find_map(|(_, found)| Some(&found.as_ref().ok()?.region))
    }

    /// Returns a JSON array with one object for each API version.
    pub fn json(&self, hex: bool) -> Value {
        let entry = |(api, found): &(&str, Result<Records, String>)| match found {
            Err(error) => json!({ "api": api, "error": error }),
            Ok(records) => {
                let lock = records.lock.as_ref().map(|lock| {
                    json!({
                        "start_ts": lock.start_ts,
                        "age_ms": records.lock_age_ms,
                        "ttl_ms": lock.ttl,
                        "kind": kind(lock),
                        "async_commit": lock.use_async_commit,
                        "primary": text::to_json(&lock.primary, hex),
                    })
                });
                let waiter = |waiter: &WaitForEntry| json!({ "start_ts": waiter.txn, "waited_ms": waiter.wait_time });
                let waiters: Value = records.waiters.iter().map(waiter).collect();
                let holder = records.holder.as_ref().map(|holder| {
                    json!({ "owner": holder.owner, "token": holder.token.to_string(), "ttl_ms": holder.time_left.as_millis() as u64 })
                });
                json!({ "api": api, "region_id": records.region.region.id, "lock": lock, "waiters": waiters, "holder": holder })
            }
        };
        self.0.iter().map(entry).collect()
    }

    /// Formats the result as text. Each line is preceded by a newline.
    pub fn text(&self, hex: bool) -> String {
        let mut lines = vec![String::new()];
        for (api, found) in &self.0 {
            match found {
                Err(error) => {
                    lines.push(format!("API {api}: the key's lock is not known ({error})"))
                }
                Ok(records) => lines.extend(records.lines(api, hex)),
            }
        }
        lines.join("\n")
    }
}

impl Records {
    fn lines(&self, api: &str, hex: bool) -> Vec<String> {
        if let Some(LockHolder {
            owner,
            token,
            time_left,
            ..
        }) = &self.holder
        {
            let left = seconds(time_left.as_millis() as u64);
            return vec![format!(
                "API {api}: the lock is held by {owner:?} with token {token}, and has {left} left"
            )];
        }
        let Some(lock) = &self.lock else {
            return vec![format!("API {api}: the key is not locked")];
        };
        let protocol = if lock.use_async_commit {
            ", async commit"
        } else {
            ""
        };
        let mut lines = vec![
            format!(
                "API {api}: the key is locked by transaction {}, which started {} ago",
                lock.start_ts,
                seconds(self.lock_age_ms)
            ),
            format!("  kind: {}{protocol}", kind(lock)),
            format!("  primary key: {}", text::show(&lock.primary, hex)),
            format!(
                "  TTL: {} from the start; heartbeats extend the primary lock's TTL",
                seconds(lock.ttl)
            ),
        ];
        let waiters = self.waiters.iter().take(WAITERS_SHOWN);
        lines.extend(waiters.map(|waiter| {
            format!(
                "  waiting: transaction {}, for {} ms",
                waiter.txn, waiter.wait_time
            )
        }));
        if self.waiters.len() > WAITERS_SHOWN {
            lines.push(format!(
                "  waiting: {} more",
                self.waiters.len() - WAITERS_SHOWN
            ));
        }
        lines
    }
}
