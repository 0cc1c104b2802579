//! Checks whether a missing raw key exists as a transactional one, or the other way round.
//!
//! Mixing up the two kinds is common in a first program, so a 404 mentions it if the other kind has
//! the key. But a cache may get thousands of 404s a second, and the other key's region may be down.
//! A node therefore runs one such lookup at a time, for a small share of its time, and all other
//! responses go without a hint.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use strata_client::Refusal;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::Clients;

/// Before a 404, the gateway may check whether the key exists as the other kind, raw or
/// transactional, in order to add a hint. That check may delay the response by at most this long.
const LOOKUP_TIME_MAX: Duration = Duration::from_millis(100);
/// The reads that look for a hint to add to a 404 may together take at most `1 / TIME_SHARE` of the
/// elapsed time.
const TIME_SHARE: u32 = 50;
/// The reads that add a hint to a 404 may take only a small share of the elapsed time. While
/// there are none, their unused share is saved up for at most this long, to allow a burst.
const BURST_TIME: Duration = Duration::from_secs(10);

/// Whether a key is raw or transactional.
#[derive(Clone, Copy)]
pub(crate) enum Kind {
    Raw,
    Transactional,
}

pub(crate) struct Hints {
    /// Limits the time spent on the reads that add a hint to a 404. Each read advances this
    /// instant by [`TIME_SHARE`] times its duration, and none starts while the instant is
    /// [`BURST_TIME`] ahead of the clock.
    used_until: Mutex<Instant>,
    /// Whether the cluster has chosen to allow only raw keys in API v1. That choice is permanent,
    /// so transactional keys are no longer looked up there. Each such lookup would count as an
    /// error in the cluster's metrics.
    is_v1_raw: AtomicBool,
}

impl Hints {
    pub(crate) fn new() -> Self {
        Self {
            used_until: Mutex::new(Instant::now()),
            is_v1_raw: AtomicBool::new(false),
        }
    }

    /// Returns a hint for a 404 if `key`, which does not exist as the kind `missing` (raw or
    /// transactional), exists as the other kind. The key is read with the caller's rights.
    pub(crate) async fn find(
        &self,
        clients: Clients,
        key: &[u8],
        missing: Kind,
    ) -> Option<&'static str> {
        if clients.scope.keyspace_id.is_none() && self.is_v1_raw.load(Ordering::Relaxed) {
            return None;
        }
        self.limit(async {
            if let Kind::Transactional = missing {
                clients.raw.ttl(key).await.ok()??;
                return Some("; hint: it exists as a raw key: use /api/kv");
            }
            let client = clients.txn.with_lock_timeout(Duration::ZERO);
            let found = client
                .snapshot(client.timestamp().await.ok()?)
                .get(key)
                .await;
            if found
                .as_ref()
                .is_err_and(|error| error.refusal() == Some(Refusal::ApiV1Raw))
            {
                self.is_v1_raw.store(true, Ordering::Relaxed);
            }
            found.ok()??;
            Some("; hint: it exists as a transactional key: use /api/txn")
        })
        .await
    }

    async fn limit<T>(&self, lookup: impl Future<Output = Option<T>>) -> Option<T> {
        let mut used_until = self.used_until.try_lock().ok()?;
        let began = Instant::now();
        if *used_until >= began + BURST_TIME {
            return None;
        }
        let found = timeout(LOOKUP_TIME_MAX, lookup).await;
        // A 404 gets a hint if an extra read finds the key among those of the other kind. After
        // such a read, further ones pause for a multiple of its duration. If the
        // whole node was frozen during the read, that would suppress hints for long. The duration
        // therefore counts only up to the read's timeout.
        *used_until = began.max(*used_until) + began.elapsed().min(LOOKUP_TIME_MAX) * TIME_SHARE;
        found.ok()?
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use futures::future::join;
    use tokio::time::sleep;

    use super::*;

    async fn lookup() -> Option<()> {
        sleep(Duration::from_millis(1)).await;
        Some(())
    }

    #[tokio::test(start_paused = true)]
    async fn occasional_requests_all_get_their_hint() {
        let hints = Hints::new();
        for _ in 0..10 {
            for _ in 0..100 {
                assert_eq!(hints.limit(lookup()).await, Some(()));
            }
            sleep(BURST_TIME).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn lookups_that_hang_take_a_small_share_of_the_time() {
        let (hints, start) = (Hints::new(), Instant::now());
        let mut waited = Duration::ZERO;
        while start.elapsed() < Duration::from_secs(100) {
            let began = Instant::now();
            assert_eq!(hints.limit(pending::<Option<()>>()).await, None);
            assert!(began.elapsed() <= LOOKUP_TIME_MAX);
            waited += began.elapsed();
            sleep(Duration::from_millis(10)).await;
        }
        assert_eq!(
            waited,
            (start.elapsed().as_secs() as u32 / 5 + 2) * LOOKUP_TIME_MAX
        );
        sleep(BURST_TIME).await;
        assert_eq!(hints.limit(lookup()).await, Some(()));
    }

    #[tokio::test(start_paused = true)]
    async fn request_does_not_wait_for_the_lookup_of_another() {
        let (hints, began) = (Hints::new(), Instant::now());
        let second = async { (hints.limit(lookup()).await, began.elapsed()) };
        let (_, second) = join(hints.limit(pending::<Option<()>>()), second).await;
        assert_eq!(second, (None, Duration::ZERO));
    }
}
