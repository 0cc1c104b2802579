//! Keeps a snapshot readable with a service safe point.
//!
//! Safe points only advance, and none passes a hold that is in force. So a hold that is confirmed after the last
//! read proves that nothing was collected during any read, whatever happened to the renewals in between.

use std::time::Duration;

use strata_client::{Scheduler, Timestamp};
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, RETRY_PAUSE};
use crate::{Error, Result};

/// For how long a killed command holds garbage collection back.
const HOLD_TTL: Duration = Duration::from_secs(300);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);
/// Longest time for the release, which only saves waiting for the TTL.
const RELEASE_TIME: Duration = Duration::from_secs(3);

pub(crate) struct Hold {
    scheduler: Scheduler,
    service: String,
    pub(crate) timestamp: Timestamp,
}

impl Hold {
    /// Holds a new timestamp.
    pub(crate) async fn acquire(cluster: &Cluster, service: String) -> Result<Self> {
        let scheduler = cluster.raw.scheduler();
        let deadline = Instant::now() + scheduler.options().operation_timeout;
        loop {
            let timestamp = cluster.txn.timestamp().await?;
            let hold = Hold {
                scheduler: scheduler.clone(),
                service: service.clone(),
                timestamp,
            };
            match hold.confirm().await {
                // A safe point was faster. Nothing has been read, so a later timestamp will do.
                Err(Error::HoldLapsed) if Instant::now() < deadline => sleep(RETRY_PAUSE).await,
                confirmed => return confirmed.map(|()| hold),
            }
        }
    }

    /// Runs `read` while the snapshot is protected, and releases it.
    pub(crate) async fn during<T>(&self, read: impl Future<Output = Result<T>>) -> Result<T> {
        let result = tokio::select! {
            result = read => result,
            lapsed = self.renew() => Err(lapsed),
        };
        let result = match result {
            Ok(value) => self.confirm().await.map(|()| value),
            // A store refuses to read below its safe point, possibly before a renewal has noticed.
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
                // A leader that is deposed during the call reports that as a refusal.
                Err(_) if Instant::now() < deadline => sleep(RETRY_PAUSE).await,
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Returns only if the hold has lapsed.
    async fn renew(&self) -> Error {
        loop {
            sleep(RENEWAL_INTERVAL).await;
            if matches!(self.set(HOLD_TTL).await, Ok(false)) {
                return Error::HoldLapsed;
            }
        }
    }
}
