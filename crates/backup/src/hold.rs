//! Keeps a snapshot readable with a service safe point, called a hold here.
//!
//! The cluster's safe point only advances, and never passes an active hold. A hold that is still
//! valid after the last read therefore proves that garbage collection removed nothing from the
//! snapshot. This is true even if some renewals failed in between.

use std::time::Duration;

use strata_client::{Scheduler, Timestamp};
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, RETRY_PAUSE};
use crate::{Error, Result};

/// TTL of the service safe point. If the command is killed, its hold blocks garbage collection for
/// up to this long.
const HOLD_TTL: Duration = Duration::from_secs(300);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for releasing the hold. A failed release is harmless, because the hold expires anyway.
const RELEASE_TIME: Duration = Duration::from_secs(3);

pub(crate) struct Hold {
    scheduler: Scheduler,
    service: String,
    pub(crate) timestamp: Timestamp,
}

impl Hold {
    /// Takes a new timestamp and protects it from garbage collection.
    pub(crate) async fn acquire(cluster: &Cluster, service: String) -> Result<Self> {
        let scheduler = cluster.raw.scheduler();
        let deadline = Instant::now() + scheduler.options().operation_timeout;
        loop {
            let timestamp = cluster.txn.timestamp().await?;
            match Self::acquire_at(cluster, service.clone(), timestamp).await {
                // The safe point has already passed the timestamp. Nothing has been read yet, so
                // retry with a later timestamp.
                Err(Error::HoldLapsed) if Instant::now() < deadline => sleep(RETRY_PAUSE).await,
                result => return result,
            }
        }
    }

    /// Protects a timestamp, unless garbage collection has passed it.
    pub(crate) async fn acquire_at(
        cluster: &Cluster,
        service: String,
        timestamp: Timestamp,
    ) -> Result<Self> {
        let hold = Hold {
            scheduler: cluster.raw.scheduler().clone(),
            service,
            timestamp,
        };
        hold.confirm().await.map(|()| hold)
    }

    /// Runs `read` while the snapshot is protected, then releases the hold.
    pub(crate) async fn during<T>(&self, read: impl Future<Output = Result<T>>) -> Result<T> {
        let result = tokio::select! {
            result = read => result,
            lapsed = self.renew() => Err(lapsed),
        };
        let result = match result {
            Ok(value) => self.confirm().await.map(|()| value),
            // A store refuses reads below its safe point. A refused read may therefore mean that
            // the hold has expired since the last renewal. Check whether it has.
            Err(Error::Txn(strata_client::TxnError::Refused(_)))
                if matches!(self.set(HOLD_TTL).await, Ok(false)) =>
            {
                Err(Error::HoldLapsed)
            }
            failed => failed,
        };
        let _ = tokio::time::timeout(RELEASE_TIME, self.set(Duration::ZERO)).await;
        result
    }

    /// Like [`Self::during`], for work whose result does not depend on the hold.
    pub(crate) async fn beside<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        let result = tokio::select! {
            result = &mut work => result,
            _ = self.renew() => work.await,
        };
        let _ = tokio::time::timeout(RELEASE_TIME, self.set(Duration::ZERO)).await;
        result
    }

    async fn set(&self, ttl: Duration) -> strata_client::Result<bool> {
        self.scheduler
            .hold_timestamp(&self.service, self.timestamp, ttl)
            .await
    }

    async fn confirm(&self) -> Result<()> {
        let deadline = Instant::now() + self.scheduler.options().operation_timeout;
        loop {
            match self.set(HOLD_TTL).await {
                Ok(true) => return Ok(()),
                Ok(false) => return Err(Error::HoldLapsed),
                // Retry after any error. Even a refusal may be temporary, because a leader also
                // refuses the call if it is deposed while serving it.
                Err(_) if Instant::now() < deadline => sleep(RETRY_PAUSE).await,
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Renews the hold periodically. Returns only if the hold has lapsed.
    async fn renew(&self) -> Error {
        loop {
            sleep(RENEWAL_INTERVAL).await;
            if matches!(self.set(HOLD_TTL).await, Ok(false)) {
                return Error::HoldLapsed;
            }
        }
    }
}

/// Runs `read` while garbage collection is kept from passing `timestamp`, if the cluster agrees. Otherwise a store
/// refuses the read once it is too old.
pub async fn while_holding<T>(
    scheduler: &Scheduler,
    timestamp: Timestamp,
    read: impl Future<Output = T>,
) -> T {
    let hold = Hold {
        scheduler: scheduler.clone(),
        service: format!("export-{}", timestamp.version()),
        timestamp,
    };
    let _ = tokio::time::timeout(RELEASE_TIME, hold.set(HOLD_TTL)).await;
    hold.beside(read).await
}
