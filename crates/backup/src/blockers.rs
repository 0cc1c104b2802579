//! Keeps an abandoned lock from failing a backup.
//!
//! Until such a lock expires, its key cannot be read at any time after its transaction's start. Reading
//! just before that start would lose all later commits. The backup therefore keeps its timestamp, and
//! omits only that transaction, which nobody can have seen. If the transaction commits after all, the
//! archive may hold part of it, and the backup fails.

use strata_client::txn::Undecided;
use strata_client::{Timestamp, TxnError};

use crate::cluster::Cluster;
use crate::space::{Api, Scope, SpaceExt};
use crate::{Error, Progress, Result, Space};

/// Waits for the locks that block a snapshot of `spaces`. Returns the transactions that outlast that
/// wait, and warns of them.
pub(crate) async fn find(
    cluster: &Cluster,
    (spaces, scope): (&[Space], Scope<'_>),
    timestamp: Timestamp,
    progress: &dyn Progress,
) -> Result<Vec<Undecided>> {
    let mut undecided = Vec::new();
    for space in spaces {
        if let (Api::Txn(api), Some((start, end))) = (space.api(), space.range(scope)) {
            let client = cluster.txn.clone().with_api_version(api);
            match client.undecided(&start, &end, timestamp).await {
                Err(TxnError::Locked { holder, .. }) => return Err(Error::AsyncCommit(holder)),
                found => undecided.extend(found?),
            }
        }
    }
    for Undecided { start_ts, .. } in &undecided {
        progress.warn(&format!(
            "transaction {start_ts} keeps keys locked without committing, so the backup has their earlier \
             values. If its client is gone, run `strata txn abort {start_ts}`"
        ));
    }
    Ok(undecided)
}

/// Checks, after the reads, that none of the omitted transactions has become part of the snapshot.
pub(crate) async fn confirm(
    cluster: &Cluster,
    omitted: &[Undecided],
    timestamp: Timestamp,
) -> Result<()> {
    for txn in omitted {
        if cluster.txn.has_committed(txn, timestamp).await? {
            return Err(Error::LateCommit(txn.start_ts));
        }
    }
    Ok(())
}
