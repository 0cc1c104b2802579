//! Decides whether transactional keys can be read as they were at an earlier time.
//!
//! A time is readable from the latest of these until now: the transaction safe point, the beginning
//! of the record of erasures, the creation of the selected keyspace, and the last erasure that
//! overlaps the keys. During the read, an [`ErasureWatch`] detects new erasures, and stores refuse
//! what garbage collection has passed.

use std::time::Duration;

use bytes::Bytes;
use chrono::{DateTime, SecondsFormat};
use strata_access::keyspace_ranges;
use strata_client::{RawClient, Scan, Timestamp};
use strata_keys::is_before;
use strata_proto::keyspacepb::KeyspaceMeta;
use strata_proto::stratapb::grant::Keys;
use strata_proto::stratapb::{AccessPolicy, ErasureList, FeedRange};
use strata_raftstore::KeyRanges;

use crate::cluster::Cluster;
use crate::erasures::{ErasureWatch, TxnRanges};
use crate::policy::is_live;
use crate::space::Scope;
use crate::{Error, Progress, Result, Space};

/// A time in a cluster's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Time {
    /// A timestamp, as [`Timestamp::version`] returns it.
    At(u64),
    /// This long before the present, by the cluster's clock.
    Ago(Duration),
}

impl Time {
    /// Returns the timestamp of this time, given the cluster's current one.
    #[must_use]
    pub fn resolve(self, now: Timestamp) -> Timestamp {
        match self {
            Time::At(version) => Timestamp::from_version(version),
            Time::Ago(ago) => {
                let ago_ms = i64::try_from(ago.as_millis()).unwrap_or(i64::MAX);
                Timestamp {
                    physical: now.physical.saturating_sub(ago_ms).max(0),
                    ..now
                }
            }
        }
    }
}

/// Guards a read of one range at an earlier time. It holds no safe point, so a read grant suffices.
#[must_use = "the result of the read is valid only once it is confirmed"]
pub struct PastRead {
    cluster: Cluster,
    ranges: TxnRanges,
    timestamp: Timestamp,
    erasures: ErasureWatch,
}

impl PastRead {
    /// Prepares a read of the user keys in `range`, in a keyspace or else in API v1.
    ///
    /// # Errors
    /// The time cannot be read, or the cluster does not respond.
    pub async fn begin(
        client: &RawClient,
        keyspace: Option<&str>,
        range: &Scan,
        time: Time,
    ) -> Result<Self> {
        let keyspace = match keyspace {
            Some(name) => Some(client.scheduler().load_keyspace(name).await?),
            None => None,
        };
        let [_, (first, limit)] = keyspace
            .as_ref()
            .map(|keyspace| keyspace_ranges(keyspace.id))
            .unwrap_or_default();
        let key = |user_key: &[u8]| Bytes::from([&first[..], user_key].concat());
        let start = key(&range.start);
        let end = if range.end.is_empty() {
            limit
        } else {
            key(&range.end)
        };
        let mut ranges = TxnRanges::default();
        if is_before(&start, &end) {
            ranges.0[usize::from(keyspace.is_some())] = KeyRanges::new([(start, end)]);
        }
        let cluster = Cluster::at_any_level(client);
        let (timestamp, erasures) = begin(&cluster, &ranges, keyspace.as_ref(), time).await?;
        Ok(PastRead {
            cluster,
            ranges,
            timestamp,
            erasures,
        })
    }

    /// Returns the timestamp at which to read.
    #[must_use]
    pub fn timestamp(&self) -> Timestamp {
        self.timestamp
    }

    /// Checks, after the read, that its snapshot is still intact.
    ///
    /// # Errors
    /// An erasure or garbage collection may have changed the result.
    pub async fn confirm(mut self) -> Result<()> {
        check(&self.cluster, &self.ranges, None, self.timestamp).await?;
        // An erasure may get its timestamp before the requested time, but its record only now.
        self.erasures
            .check(&self.cluster)
            .await
            .map_err(|error| match error {
                Error::Erased => {
                    Error::Time("a range was deleted during the read: repeat the command".into())
                }
                _ => error,
            })
    }
}

/// Resolves and checks a time, and returns the watch that must cover its read.
pub(crate) async fn begin(
    cluster: &Cluster,
    ranges: &TxnRanges,
    keyspace: Option<&KeyspaceMeta>,
    time: Time,
) -> Result<(Timestamp, ErasureWatch)> {
    let timestamp = time.resolve(cluster.txn.timestamp().await?);
    // The watch takes latches, which a refused time must not cost.
    check(cluster, ranges, keyspace, timestamp).await?;
    let erasures = ErasureWatch::begin(cluster, ranges.clone(), []).await?;
    // Check again, to see every erasure that the watch considers past.
    check(cluster, ranges, None, timestamp).await?;
    Ok((timestamp, erasures))
}

/// Removes the keys that were erased after `timestamp` from `ranges`, warns, and returns them.
pub(crate) async fn skip_erased(
    cluster: &Cluster,
    ranges: &mut TxnRanges,
    timestamp: u64,
    progress: &dyn Progress,
) -> Result<Vec<FeedRange>> {
    let (list, mut missing) = (cluster.raw.admin().erasures(0).await?, Vec::new());
    let owned =
        |(start, end): (&[u8], &[u8])| (Bytes::copy_from_slice(start), Bytes::copy_from_slice(end));
    for erasure in list.erasures.iter().filter(|one| one.last_ts > timestamp) {
        let (index, start, end) = (
            usize::from(erasure.is_api_v2),
            &erasure.start_key,
            &erasure.end_key,
        );
        let (space, keys) = (Space::ALL[index], &mut ranges.0[index]);
        for (start, end) in keys.clip(start, end, false).map(owned) {
            progress.warn(&format!(
                "the {space} keys in [\"{}\", \"{}\") are skipped, because their history is erased",
                start.escape_ascii(),
                end.escape_ascii()
            ));
            missing.push(FeedRange {
                space: space as i32,
                start,
                end,
            });
        }
        let before = keys.clip(b"", start, false).filter(|_| !start.is_empty());
        let after = keys.clip(end, b"", false).filter(|_| !end.is_empty());
        *keys = KeyRanges::new(before.chain(after).map(owned));
    }
    Ok(missing)
}

/// If `result` reports a lost snapshot, replaces its error with one that names the readable times.
pub(crate) async fn explain<T>(
    cluster: &Cluster,
    ranges: &TxnRanges,
    timestamp: Timestamp,
    result: Result<T>,
) -> Result<T> {
    if matches!(result, Err(Error::Erased | Error::HoldLapsed)) {
        check(cluster, ranges, None, timestamp).await?;
    }
    result
}

/// Removes the keyspaces that were created after `timestamp`, and their grants, so that an overwrite
/// spares them. The creation time comes from one node's clock, so each must also have been empty.
pub(crate) async fn omit_later_keyspaces(
    cluster: &Cluster,
    policy: &mut AccessPolicy,
    timestamp: Timestamp,
) -> Result<()> {
    for keyspace in std::mem::take(&mut policy.keyspaces) {
        let scope = Scope {
            keyspace_id: Some(keyspace.id),
            ..Scope::default()
        };
        let is_later = is_live(&keyspace) && created(&keyspace) > timestamp.version();
        if is_later && !cluster.has_data((Space::TxnV2, scope), timestamp).await? {
            let keys = Some(Keys::KeyspaceId(keyspace.id));
            for user in &mut policy.users {
                user.grants.retain(|grant| grant.keys != keys);
            }
        } else {
            policy.keyspaces.push(keyspace);
        }
    }
    Ok(())
}

/// Returns the first timestamp of the second in which a keyspace was created.
fn created(keyspace: &KeyspaceMeta) -> u64 {
    let physical = keyspace.created_at.saturating_mul(1000);
    Timestamp {
        physical,
        logical: 0,
    }
    .version()
}

/// Returns the time before which a keyspace's name is known not to have referred to it. The erasure
/// of another keyspace of that name may be more precise than the creation time.
async fn named_since(
    cluster: &Cluster,
    keyspace: &KeyspaceMeta,
    list: &ErasureList,
) -> Result<u64> {
    let created = created(keyspace);
    let later = Vec::from_iter(
        list.erasures
            .iter()
            .filter(|one| one.is_api_v2 && one.last_ts > created),
    );
    if keyspace.id == 0 || later.is_empty() {
        return Ok(created);
    }
    let mut others = match cluster.raw.admin().access(false).await {
        // Only administrators may list deleted keyspaces.
        Err(strata_client::Error::Refused { .. }) => return Ok(created),
        response => response?.policy.unwrap_or_default().keyspaces,
    };
    others.retain(|other| other.name == keyspace.name && other.id != keyspace.id);
    let keys = KeyRanges::new(others.iter().map(|other| {
        let [_, transactional] = keyspace_ranges(other.id);
        transactional
    }));
    let erased = later.iter().filter(|one| {
        keys.clip(&one.start_key, &one.end_key, false)
            .next()
            .is_some()
    });
    Ok(erased.map(|one| one.last_ts).fold(created, u64::max))
}

/// Checks that `ranges` are readable at `timestamp`, and that `keyspace` existed then.
pub(crate) async fn check(
    cluster: &Cluster,
    ranges: &TxnRanges,
    keyspace: Option<&KeyspaceMeta>,
    timestamp: Timestamp,
) -> Result<()> {
    let list = cluster.raw.admin().erasures(0).await?;
    if list.recorded_since == 0 {
        return Err(Error::NoHistory);
    }
    let now = cluster.txn.timestamp().await?;
    let (mut first, mut limit) = first_readable(&list, ranges);
    if let Some(keyspace) = keyspace {
        let since = Timestamp::from_version(named_since(cluster, keyspace, &list).await?);
        if since > first {
            (first, limit) = (since, "precedes the creation of the keyspace");
        }
    }
    if (first..=now).contains(&timestamp) {
        return Ok(());
    }
    let reason = if timestamp > now {
        "is in the future"
    } else {
        limit
    };
    // Round inwards, so that the dates in the message work too.
    let first_ms = first.physical + i64::from(first.logical > 0);
    Err(Error::Time(format!(
        "{} {reason}: choose a time from {} to {} (timestamps {} to {})",
        date(timestamp.physical),
        date(first_ms),
        date(now.physical),
        first.version(),
        now.version()
    )))
}

/// Returns the first readable timestamp, and what is wrong with an earlier one.
fn first_readable(list: &ErasureList, ranges: &TxnRanges) -> (Timestamp, &'static str) {
    let collected = (
        list.txn_safe_point,
        "is too old, because garbage collection has passed it (see gc.life-time)",
    );
    let unrecorded = (
        list.recorded_since,
        "is too old, because the cluster was created or upgraded later",
    );
    let erased = "precedes a range or keyspace deletion that erased history of these keys (a backup or undo skips those with --allow-erased)";
    let (version, limit) = list
        .erasures
        .iter()
        .filter(|erasure| ranges.overlap(erasure, &erasure.start_key).is_some())
        .map(|erasure| (erasure.last_ts, erased))
        .fold(collected.max(unrecorded), Ord::max);
    (Timestamp::from_version(version), limit)
}

pub(crate) fn date(ms: i64) -> String {
    let date = DateTime::from_timestamp_millis(ms).unwrap_or_default();
    date.to_rfc3339_opts(SecondsFormat::Millis, true)
}
