//! Keeps a transaction's primary lock alive.
//!
//! A lock's TTL counts from the start timestamp. Each lock request and heartbeat therefore sets the
//! TTL to the transaction's age plus the configured TTL. Only the primary lock's TTL decides
//! whether a transaction is alive.

use super::TxnClient;
use super::attempts::Attempts;
use bytes::Bytes;
use futures::channel::oneshot;
use std::pin::pin;
use std::time::Duration;
use strata_proto::kvrpcpb;

/// Number of heartbeats per TTL. A lock survives the loss of one or two heartbeats.
const BEATS_PER_TTL: u32 = 3;
/// Minimum interval between heartbeats.
const INTERVAL_MIN: Duration = Duration::from_millis(10);
/// Age at which a transaction stops sending heartbeats. Garbage collection likewise waits at most
/// this long for a transaction.
const AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// The start timestamp and start time of a transaction, from which lock TTLs are computed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Start {
    /// The start timestamp.
    pub(super) version: u64,
    /// The backend's time just before the start timestamp was requested.
    pub(super) time: Duration,
    pub(super) lock_ttl: Duration,
}

impl Start {
    /// Returns the transaction's age plus `later`, in milliseconds.
    pub(super) fn millis_until(&self, client: &TxnClient, later: Duration) -> u64 {
        let age = client.backend().now().saturating_sub(self.time);
        (age + later.min(AGE_MAX)).as_millis() as u64
    }

    /// Returns the TTL for a lock that is written now.
    pub(super) fn ttl(&self, client: &TxnClient) -> u64 {
        // Never return 0, which the protocol reserves for transactions that have ended.
        self.millis_until(client, self.lock_ttl).max(1)
    }
}

/// A guard that sends heartbeats until the guard is dropped.
pub(super) struct Heartbeat {
    _stop: oneshot::Sender<()>,
}

impl Heartbeat {
    pub(super) fn start(client: &TxnClient, start: Start, primary: Bytes) -> Self {
        let (stop, stopped) = oneshot::channel();
        let owned = client.clone();
        client.backend().spawn(Box::pin(async move {
            futures::future::select(stopped, pin!(beat(&owned, start, primary))).await;
        }));
        Self { _stop: stop }
    }
}

async fn beat(client: &TxnClient, start: Start, primary: Bytes) {
    let backend = client.backend();
    let interval = (start.lock_ttl / BEATS_PER_TTL).clamp(INTERVAL_MIN, AGE_MAX);
    while backend.now().saturating_sub(start.time) < AGE_MAX {
        backend.sleep(interval).await;
        let request = || kvrpcpb::TxnHeartBeatRequest {
            context: None,
            primary_lock: primary.clone(),
            start_version: start.version,
            advise_lock_ttl: start.ttl(client),
        };
        // Ignore errors. A heartbeat fails if the primary lock has not been written yet, which is
        // harmless. It also fails if the lock has been lost, which the commit detects.
        let _ = Box::pin(Attempts::new(client).send_to(&primary, request)).await;
    }
}
