//! The entry point: begins transactions, and retries them after conflicts.

use super::attempts::Attempts;
use super::backend::Backend;
use super::background::Background;
use super::grpc::Grpc;
use super::heartbeat::Start;
use super::{ApiVersion, Snapshot, Transaction, TxnError, TxnOptions, TxnResult};
use crate::{Options, Result, Scheduler, Security, Timestamp};
use parking_lot::Mutex;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::sync::Arc;
use std::time::Duration;

/// Runs transactions. Clones share connections, the region cache and one stream of timestamps.
///
/// [`Options::operation_timeout`] limits each step of a call, such as one page of a scan, one batch of a
/// commit, or the wait for a lock. It does not limit a transaction.
#[derive(Clone)]
pub struct TxnClient {
    shared: Arc<Shared>,
    pub(super) api: ApiVersion,
    pub(super) lock_timeout: Option<Duration>,
}

struct Shared {
    backend: Arc<dyn Backend>,
    options: Options,
    jitter: Mutex<ChaCha8Rng>,
    background: Background,
}

impl TxnClient {
    /// Connects to a cluster through one or more of its nodes, for API v1.
    ///
    /// # Errors
    /// As [`Scheduler::connect`].
    pub async fn connect<S: AsRef<str>>(endpoints: &[S], options: Options) -> Result<Self> {
        Self::connect_with(endpoints, options, None).await
    }

    /// As [`TxnClient::connect`], with TLS if there are certificates.
    ///
    /// # Errors
    /// As [`Scheduler::connect`].
    pub async fn connect_with<S: AsRef<str>>(
        endpoints: &[S],
        options: Options,
        security: Option<Arc<Security>>,
    ) -> Result<Self> {
        let scheduler = Scheduler::connect_with(endpoints, options, security).await?;
        Ok(Self::new(scheduler))
    }

    /// A client over an open connection, with its own region cache.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn new(scheduler: Scheduler) -> Self {
        let options = scheduler.options().clone();
        Self::with_backend(Arc::new(Grpc::start(scheduler)), options)
    }

    /// A client over any backend. Of the options it uses the timeouts, the pauses and the seed.
    #[doc(hidden)]
    pub fn with_backend(backend: Arc<dyn Backend>, options: Options) -> Self {
        let shared = Shared {
            backend,
            jitter: Mutex::new(ChaCha8Rng::seed_from_u64(options.seed)),
            options,
            background: Background::default(),
        };
        Self {
            shared: Arc::new(shared),
            api: ApiVersion::default(),
            lock_timeout: None,
        }
    }

    /// This client for the key space of another API version.
    #[must_use]
    pub fn with_api_version(mut self, api: ApiVersion) -> Self {
        self.api = api;
        self
    }

    /// This client with a limit on waiting for other transactions' locks, instead of the operation timeout.
    ///
    /// A call that is still blocked after `timeout` fails with [`TxnError::Locked`]. So does, without waiting,
    /// a commit that must yield to a lock. [`Self::run_with`] retries after that error until `timeout` has
    /// elapsed since it was called, regardless of [`TxnOptions::attempts`].
    #[must_use]
    pub fn with_lock_timeout(mut self, timeout: Duration) -> Self {
        self.lock_timeout = Some(timeout);
        self
    }

    /// A new timestamp. A snapshot at it contains every commit that has returned before this call.
    ///
    /// # Errors
    /// [`super::TxnError::Unavailable`] if the scheduler has no leader.
    pub async fn timestamp(&self) -> TxnResult<Timestamp> {
        let version = Attempts::new(self).timestamp().await?;
        Ok(Timestamp::from_version(version))
    }

    /// A read-only view of the data at a timestamp. Its reads are refused if the timestamp has been garbage
    /// collected, or lies more than a second in the future.
    ///
    /// Pass a timestamp from [`Self::timestamp`] or an earlier one, not the local clock. A read ahead of the
    /// cluster's time moves later commits beyond it, where other readers miss them until that time has come.
    pub fn snapshot(&self, timestamp: Timestamp) -> Snapshot {
        Snapshot::new(self.clone(), timestamp.version())
    }

    /// Begins an optimistic transaction.
    ///
    /// # Errors
    /// As [`Self::timestamp`].
    pub async fn begin(&self) -> TxnResult<Transaction> {
        self.begin_with(TxnOptions::default()).await
    }

    /// Begins a transaction.
    ///
    /// # Errors
    /// As [`Self::timestamp`].
    pub async fn begin_with(&self, options: TxnOptions) -> TxnResult<Transaction> {
        let time = self.backend().now();
        let version = Attempts::new(self).timestamp().await?;
        let start = Start {
            version,
            time,
            lock_ttl: options.lock_ttl,
        };
        Ok(Transaction::new(self.clone(), start, options))
    }

    /// Runs `body` in an optimistic transaction and commits it; see [`Self::run_with`].
    ///
    /// # Errors
    /// As [`Self::run_with`].
    pub async fn run<T>(
        &self,
        body: impl AsyncFnMut(&mut Transaction) -> TxnResult<T>,
    ) -> TxnResult<T> {
        self.run_with(TxnOptions::default(), body).await
    }

    /// Runs `body` in a transaction and commits it. After a conflict it runs `body` again in a new
    /// transaction, up to [`TxnOptions::attempts`] times in all. At most one of them is committed.
    ///
    /// # Errors
    /// The first error of `body` or the commit that is not a conflict, or the last conflict.
    pub async fn run_with<T>(
        &self,
        options: TxnOptions,
        mut body: impl AsyncFnMut(&mut Transaction) -> TxnResult<T>,
    ) -> TxnResult<T> {
        let mut backoff = self.options().pause_min;
        let mut attempt = 1;
        let began = self.backend().now();
        let lock_time_left = || {
            let elapsed = self.backend().now().saturating_sub(began);
            Some(self.lock_timeout?.saturating_sub(elapsed))
        };
        let mut client = self.clone();
        loop {
            client.lock_timeout = lock_time_left();
            let mut transaction = client.begin_with(options.clone()).await?;
            let result = match body(&mut transaction).await {
                Ok(value) => transaction.commit().await.map(|_| value),
                Err(error) => {
                    transaction.rollback().await;
                    Err(error)
                }
            };
            let pause_max = match (result, lock_time_left()) {
                (Err(error @ TxnError::Locked { .. }), Some(Duration::ZERO)) => return Err(error),
                (Err(TxnError::Locked { .. }), Some(left)) => left,
                (Err(error), _) if error.is_conflict() && attempt < options.attempts => {
                    attempt += 1;
                    Duration::MAX
                }
                (result, _) => return result,
            };
            let pause = self.next_pause(&mut backoff);
            self.backend().sleep(pause.min(pause_max)).await;
        }
    }

    pub(super) fn backend(&self) -> &dyn Backend {
        &*self.shared.backend
    }

    pub(super) fn options(&self) -> &Options {
        &self.shared.options
    }

    pub(super) fn background(&self) -> &Background {
        &self.shared.background
    }

    /// A random pause in the upper half of `backoff`, which is then doubled.
    pub(super) fn next_pause(&self, backoff: &mut Duration) -> Duration {
        let range = *backoff / 2..=*backoff;
        *backoff = backoff.saturating_mul(2).min(self.options().pause_max);
        self.shared.jitter.lock().random_range(range)
    }
}
