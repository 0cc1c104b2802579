//! Checks that no waiting watch sleeps through a change.
//!
//! One task watches a prefix, and idles for as long as a watch may. Another commits a key in it, and then
//! waits for the watch, so that no later commit makes up for a lost wake-up.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use strata_client::internal::{WatchLimits, watch_within};
use strata_client::txn::{TxnResult, WatchEvent, WatchOptions};
use strata_client::{Scan, Timestamp};

use super::{Actor, ERASABLE};
use crate::tasks::Port;
use crate::txn::Journal;

/// The longest time for which the watch may stay idle after a commit. It is longer than any
/// injected fault, so only a lost wake-up exceeds it.
const SLEEP_MAX: Duration = Duration::from_secs(15);
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The progress of the watch that this module checks for lost wake-ups.
#[derive(Default)]
pub(super) struct Waiter {
    resolved_ts: u64,
    /// Since when the watch has been idle, or `None` while it runs a round or a poll.
    asleep_since: Option<Duration>,
}

fn prefix() -> Vec<u8> {
    [ERASABLE, b"awaited"].concat()
}

struct Limits {
    port: Port,
    journal: Arc<Mutex<Journal>>,
}

impl WatchLimits for Limits {
    fn next_round(&mut self) -> BoxFuture<'_, ()> {
        self.journal.lock().feed.waiter.asleep_since = None;
        Box::pin(async {})
    }

    fn next_woken_round(&mut self) -> BoxFuture<'_, ()> {
        self.journal.lock().feed.record.wake_ups += 1;
        self.next_round()
    }

    fn idle_time(&mut self) -> Duration {
        let waiter = &mut self.journal.lock().feed.waiter;
        waiter.asleep_since.get_or_insert(self.port.now());
        Duration::MAX
    }

    fn resize(&mut self, _: usize) -> TxnResult<()> {
        Ok(())
    }
}

pub(super) async fn watch(actor: Actor) -> Result<(), String> {
    while !actor.model().is_finished {
        // After a watch has failed, the next one begins at a new timestamp instead of resuming. An
        // application that waits for a key would do the same, after reading the key again.
        let resolved_ts = actor.begin().await;
        actor.model().waiter = Waiter {
            resolved_ts,
            asleep_since: None,
        };
        let mut options = WatchOptions::default();
        options.since = Some(Timestamp::from_version(resolved_ts));
        let limits = Box::new(Limits {
            port: actor.port.clone(),
            journal: actor.journal.clone(),
        });
        let range = Scan::prefix(prefix());
        let events = watch_within(&actor.client, range, options, Some(limits)).await;
        let mut events = events.unwrap_or_else(|_| stream::empty().boxed());
        while !actor.model().is_finished
            && let Some(Ok(event)) = events.next().await
        {
            if let WatchEvent::Resolved(ts) = event {
                actor.model().waiter.resolved_ts = ts.version();
            }
        }
        actor.model().waiter.asleep_since = None;
        actor.port.sleep(actor.interval()).await;
    }
    Ok(())
}

pub(super) async fn write(mut actor: Actor) -> Result<(), String> {
    while actor.take_turn(400).await {
        // Each commit writes a new key. An overwritten version could be garbage collected, and the
        // simulated backup follower would mistake that for an erasure.
        let key = [prefix(), actor.port.now().as_nanos().to_be_bytes().into()].concat();
        let commit = async {
            let mut txn = actor.client.begin().await.ok()?;
            txn.put(&key, "value").await.ok()?;
            txn.commit().await.ok()
        };
        let Some(ts) = commit.await else { continue };
        let committed_at = actor.port.now();
        while actor.model().waiter.resolved_ts < ts.version() {
            let asleep_since = actor.model().waiter.asleep_since;
            if asleep_since
                .is_some_and(|since| since.max(committed_at) + SLEEP_MAX < actor.port.now())
            {
                return Err(format!(
                    "a watch sleeps through the commit at {}",
                    ts.version()
                ));
            }
            actor.port.sleep(CHECK_INTERVAL).await;
        }
    }
    actor.journal.lock().running_clients -= 1;
    Ok(())
}
