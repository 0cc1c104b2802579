//! Tells the holder of a lock when someone else changes its key.
//!
//! An operator can free a lock by deleting its key, and the next waiter then takes it at once. The former
//! holder would notice only at its next renewal, which can be minutes later.

use std::convert::Infallible;
use std::time::Duration;

use futures::TryStreamExt;
use futures::future::BoxFuture;

use super::lease::Lease;
use super::watch::{WatchLimits, watch_within};
use super::{TxnClient, TxnResult, WatchEvent, WatchOptions};
use crate::{Scan, Timestamp};

/// The pause before each watch. A lock that is held for less needs none.
const PAUSE: Duration = Duration::from_millis(250);
/// The pause after a watch has failed.
const FAILURE_PAUSE: Duration = Duration::from_secs(5);
/// How long the watch runs no round while the stores report no change.
const IDLE_TIME: Duration = Duration::from_secs(30);

/// Lets a watch idle, so that a lock that is held for hours costs little more than its renewals.
struct Idle;

impl WatchLimits for Idle {
    fn next_round(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    fn idle_time(&mut self) -> Duration {
        IDLE_TIME
    }

    fn resize(&mut self, _: usize) -> TxnResult<()> {
        Ok(())
    }
}

/// Calls `doubt` whenever the lock with this token may have been taken away. Only a renewal can tell,
/// so a watch that fails or stalls never ends a lock.
pub async fn watch_lock(
    client: &TxnClient,
    key: &[u8],
    token: u64,
    doubt: impl Fn(),
) -> Infallible {
    // A token is the start of the transaction that has acquired the lock, except after a restore.
    let mut since = Some(Timestamp::from_version(token));
    loop {
        client.backend().sleep(PAUSE).await;
        let _ = follow(client, key, token, since.take(), &doubt).await;
        client.backend().sleep(FAILURE_PAUSE).await;
    }
}

async fn follow(
    client: &TxnClient,
    key: &[u8],
    token: u64,
    since: Option<Timestamp>,
    doubt: &impl Fn(),
) -> TxnResult<()> {
    let options = WatchOptions {
        since,
        ..WatchOptions::default()
    };
    let range = Scan::range(key, strata_keys::successor(key));
    let mut events = watch_within(client, range, options, Some(Box::new(Idle))).await?;
    if since.is_none() {
        doubt();
    }
    let is_own =
        |value: &[u8]| Lease::decode(value, false).is_some_and(|lease| lease.token == token);
    while let Some(event) = events.try_next().await? {
        match event {
            WatchEvent::Put { value, .. } if is_own(&value) => {}
            WatchEvent::Resolved(_) | WatchEvent::Stalled(_) => {}
            _ => doubt(),
        }
    }
    Ok(())
}
