//! Keeps an abandoned lock from failing a backup.
//!
//! Until such a lock expires, its key cannot be read at any time after its transaction's start. The
//! backup then reads just before that start. It looks for such locks before it writes anything,
//! because a backup to a pipe cannot start again.

use strata_client::{Timestamp, TxnError};
use strata_proto::keyspacepb::KeyspaceMeta;
use strata_proto::stratapb::Version1Use;

use crate::cluster::Cluster;
use crate::erasures::TxnRanges;
use crate::space::{Api, Scope, SpaceExt};
use crate::{Error, Progress, Result, Space, Time, past};

/// If a lock blocks the present, warns, and returns a readable time before it, if there is one.
pub(crate) async fn earlier_time(
    cluster: &Cluster,
    scope: Scope<'_>,
    keyspace: Option<&KeyspaceMeta>,
    progress: &dyn Progress,
) -> Result<Option<Time>> {
    let status = cluster.raw.admin().status().await?;
    let (now, mut holders) = (cluster.txn.timestamp().await?, Vec::new());
    let v1 = (status.api_v1() == Version1Use::Transactional).then_some(Space::TxnV1);
    for space in v1.into_iter().chain([Space::TxnV2]) {
        if let (Api::Txn(api), Some((start, end))) = (space.api(), space.range(scope)) {
            let client = cluster.txn.clone().with_api_version(api);
            match client.oldest_blocker(&start, &end, now).await {
                // Garbage collection has passed `now`, and so resolves all older locks.
                Err(TxnError::Refused(_)) => {}
                oldest => holders.extend(oldest?),
            }
        }
    }
    let Some(holder) = holders.into_iter().min() else {
        return Ok(None);
    };
    let before = Timestamp::from_version(holder.saturating_sub(1));
    let advice = format!("If its client is gone, run `strata txn abort {holder}`");
    match past::check(cluster, &TxnRanges::of(scope), keyspace, before).await {
        Ok(()) => {
            let age = (now.physical - before.physical)
                .unsigned_abs()
                .div_ceil(1000);
            progress.warn(&format!(
                "transaction {holder} keeps a key locked, so transactional keys are backed up as they were \
                 {age} s before this backup began, without any later commit. {advice}, and back up again"
            ));
            Ok(Some(Time::At(before.version())))
        }
        Err(Error::Time(_)) => {
            progress.warn(&format!(
                "transaction {holder} keeps a key locked, and no earlier time is readable. {advice}"
            ));
            Ok(None)
        }
        Err(error) => Err(error),
    }
}
