//! Decides whether a backup can read its keys as they were at an earlier time. During the read, an
//! [`ErasureWatch`] detects new erasures, and stores refuse what garbage collection has passed.

use bytes::Bytes;
use strata_client::Timestamp;
use strata_client::internal::past::{check_time, created};
use strata_keys::Mode;
use strata_proto::keyspacepb::KeyspaceMeta;
use strata_proto::stratapb::grant::Keys;
use strata_proto::stratapb::{AccessPolicy, Erasure, ErasureList, FeedRange};
use strata_raftstore::KeyRanges;

use crate::cluster::Cluster;
use crate::erasures::{ErasureWatch, TxnRanges};
use crate::policy::is_live;
use crate::space::Scope;
use crate::{Error, Progress, Result, Space};

/// Checks a timestamp, and returns the watch that must cover its read.
pub(crate) async fn begin(
    cluster: &Cluster,
    ranges: &TxnRanges,
    keyspace: Option<&KeyspaceMeta>,
    timestamp: Timestamp,
) -> Result<ErasureWatch> {
    // The watch takes latches, which a refused time must not cost.
    check(cluster, ranges, keyspace, timestamp).await?;
    let erasures = ErasureWatch::begin(cluster, ranges.clone(), []).await?;
    // Check again, to see every erasure that the watch considers past.
    check(cluster, ranges, None, timestamp).await?;
    Ok(erasures)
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
    let mut others = match cluster.policy().await {
        // Only administrators may list deleted keyspaces.
        Err(Error::Client(strata_client::Error::Refused { .. })) => return Ok(created),
        policy => policy?.keyspaces,
    };
    others.retain(|other| other.name == keyspace.name && other.id != keyspace.id);
    let keys = KeyRanges::new(
        others
            .iter()
            .map(|other| Mode::Txn.range(other.id, b"").into_pair()),
    );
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
    let list = cluster.erasures(0).await?;
    let now = cluster.txn.timestamp().await?;
    let since = match keyspace {
        Some(keyspace) => named_since(cluster, keyspace, &list).await?,
        None => 0,
    };
    let overlaps = |erasure: &Erasure| ranges.overlap(erasure, &erasure.start_key).is_some();
    check_time(&list, overlaps, since, timestamp, now).map_err(Error::Time)
}
