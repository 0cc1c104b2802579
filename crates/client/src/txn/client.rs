//! The entry point: begins transactions, and retries them after conflicts.

use super::attempts::Attempts;
use super::backend::Backend;
use super::background::Background;
use super::feed::Hints;
use super::grpc::Grpc;
use super::heartbeat::Start;
use super::history::HistoryCache;
use super::{ApiVersion, Retries, Snapshot, Transaction, TxnOptions, TxnResult};
use crate::{Keyspace, Options, Result, Scheduler, Security, Timestamp};
use parking_lot::Mutex;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::sync::Arc;
use std::time::Duration;
use strata_proto::kvrpcpb::DiskFullOpt;

/// Runs transactions. Clones share connections, the region cache and one stream of timestamps.
///
/// [`Options::operation_timeout`] limits each step of a call, such as one page of a scan, one batch
/// of a commit, or the wait for a lock. It does not limit the total duration of a transaction.
#[derive(Clone)]
pub struct TxnClient {
    shared: Arc<Shared>,
    pub(super) api: ApiVersion,
    pub(super) lock_timeout: Option<Duration>,
    /// The start timestamps of the transactions whose locks every read ignores.
    pub(super) omitted: Vec<u64>,
    /// Whether transactions may lock and delete keys on a nearly full disk.
    pub(super) disk_full: DiskFullOpt,
}

struct Shared {
    backend: Arc<dyn Backend>,
    options: Options,
    jitter: Mutex<ChaCha8Rng>,
    background: Background,
    hints: Hints,
    history: HistoryCache,
}

impl TxnClient {
    /// Connects to a cluster through one or more of its nodes, for API v1.
    ///
    /// # Errors
    /// Same as [`Scheduler::connect`].
    pub async fn connect<S: AsRef<str>>(endpoints: &[S], options: Options) -> Result<Self> {
        Self::connect_with(endpoints, options, None).await
    }

    /// Like [`TxnClient::connect`], but uses TLS if `security` is set.
    ///
    /// # Errors
    /// Same as [`Scheduler::connect`].
    pub async fn connect_with<S: AsRef<str>>(
        endpoints: &[S],
        options: Options,
        security: Option<Arc<Security>>,
    ) -> Result<Self> {
        let scheduler = Scheduler::connect_with(endpoints, options, security).await?;
        Ok(Self::new(scheduler))
    }

    /// Creates a client that uses the connections of `scheduler` and has its own region cache.
    ///
    /// # Panics
    /// If called outside a tokio runtime.
    pub fn new(scheduler: Scheduler) -> Self {
        let options = scheduler.options().clone();
        Self::with_backend(Arc::new(Grpc::start(scheduler)), options)
    }

    /// Creates a client that uses `backend`. Only the timeouts, backoff and seed of `options` are
    /// used.
    #[doc(hidden)]
    pub fn with_backend(backend: Arc<dyn Backend>, options: Options) -> Self {
        let shared = Shared {
            backend,
            jitter: Mutex::new(ChaCha8Rng::seed_from_u64(options.seed)),
            options,
            background: Background::default(),
            hints: Hints::default(),
            history: HistoryCache::default(),
        };
        Self {
            shared: Arc::new(shared),
            api: ApiVersion::default(),
            lock_timeout: None,
            omitted: Vec::new(),
            disk_full: DiskFullOpt::NotAllowedOnFull,
        }
    }

    /// Selects the API version, which determines the key space.
    #[must_use]
    pub fn with_api_version(mut self, api: ApiVersion) -> Self {
        self.api = api;
        self
    }

    /// Makes the client use the transactional keys of an API v2 keyspace.
    #[must_use]
    pub fn with_keyspace(self, keyspace: Keyspace) -> Self {
        self.with_api_version(ApiVersion::V2Keyspace(keyspace))
    }

    /// Sets how long to wait for other transactions' locks. By default, the operation timeout
    /// applies.
    ///
    /// A call that is still blocked after `timeout` fails with [`super::TxnError::Locked`]. A
    /// commit fails with that error immediately if waiting for the lock could cause a deadlock.
    ///
    /// [`Self::run_with`] retries after that error until `timeout` has elapsed in total, regardless
    /// of [`TxnOptions::attempts`].
    #[must_use]
    pub fn with_lock_timeout(mut self, timeout: Duration) -> Self {
        self.lock_timeout = Some(timeout);
        self
    }

    /// Returns a new timestamp. A snapshot at this timestamp includes every commit that returned
    /// before this call.
    ///
    /// # Errors
    /// [`super::TxnError::Unavailable`] if the scheduler has no leader.
    pub async fn timestamp(&self) -> TxnResult<Timestamp> {
        let version = Attempts::new(self).timestamp().await?;
        Ok(Timestamp::from_version(version))
    }

    /// Returns a read-only view of the data at a timestamp. Reads are refused if garbage collection
    /// has passed the timestamp, or if the timestamp is more than a second in the future.
    ///
    /// Pass a timestamp from [`Self::timestamp`] or an earlier timestamp, rather than one from the
    /// local clock. A read ahead of the cluster's time forces later commits to use future
    /// timestamps. Other readers then do not see those commits until the cluster's time catches up.
    pub fn snapshot(&self, timestamp: Timestamp) -> Snapshot {
        Snapshot::new(self.clone(), timestamp.version())
    }

    /// Begins an optimistic transaction.
    ///
    /// # Errors
    /// Same as [`Self::timestamp`].
    pub async fn begin(&self) -> TxnResult<Transaction> {
        self.begin_with(TxnOptions::default()).await
    }

    /// Begins a transaction with the given options.
    ///
    /// # Errors
    /// Same as [`Self::timestamp`].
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
    /// Same as [`Self::run_with`].
    pub async fn run<T>(
        &self,
        body: impl AsyncFnMut(&mut Transaction) -> TxnResult<T>,
    ) -> TxnResult<T> {
        self.run_with(TxnOptions::default(), body).await
    }

    /// Runs `body` in a transaction and commits it. After a conflict, runs `body` again in a new
    /// transaction, up to [`TxnOptions::attempts`] times in total. At most one attempt commits.
    ///
    /// # Errors
    /// If `body` or the commit fails with an error other than a conflict, returns that error. If
    /// all attempts end in a conflict, returns the last conflict.
    pub async fn run_with<T>(
        &self,
        options: TxnOptions,
        mut body: impl AsyncFnMut(&mut Transaction) -> TxnResult<T>,
    ) -> TxnResult<T> {
        let mut retries = Retries::new(self, options);
        loop {
            let mut transaction = retries.begin().await?;
            let result = match body(&mut transaction).await {
                Ok(value) => transaction.commit().await.map(|_| value),
                Err(error) => {
                    transaction.rollback().await;
                    Err(error)
                }
            };
            match result {
                Ok(value) => return Ok(value),
                Err(error) => retries.back_off(error).await?,
            }
        }
    }

    pub(super) fn backend(&self) -> &dyn Backend {
        &*self.shared.backend
    }

    pub(super) fn options(&self) -> &Options {
        &self.shared.options
    }

    pub(super) fn history_cache(&self) -> &HistoryCache {
        &self.shared.history
    }

    pub(super) fn hints(&self) -> &Hints {
        &self.shared.hints
    }

    pub(super) fn background(&self) -> &Background {
        &self.shared.background
    }

    /// Returns a random pause between 50 and 100 % of `backoff`, and doubles `backoff`.
    pub(super) fn next_pause(&self, backoff: &mut Duration) -> Duration {
        let range = *backoff / 2..=*backoff;
        *backoff = backoff.saturating_mul(2).min(self.options().pause_max);
        self.shared.jitter.lock().random_range(range)
    }
}
