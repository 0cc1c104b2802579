//! The client, with its settings and the state that its clones share.
//!
//! Elsewhere: beginning a transaction (`transaction`), running one until it commits (`retries`), and
//! snapshots (`snapshot`).

use super::ApiVersion;
use super::backend::Backend;
use super::background::Background;
use super::grpc::Grpc;
use super::hints::Hints;
use super::turns::Turns;
use super::version::HistoryCache;
use crate::{Keyspace, Options, Result, Scheduler, Security};
use parking_lot::Mutex;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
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
    turns: Turns,
    /// The row limit that the latest page of values suggests for the next scan, or 0.
    page_rows: AtomicUsize,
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
        with_backend(Arc::new(Grpc::start(scheduler)), options)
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
    /// of [`super::TxnOptions::attempts`].
    #[must_use]
    pub fn with_lock_timeout(mut self, timeout: Duration) -> Self {
        self.lock_timeout = Some(timeout);
        self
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

    pub(super) fn turns(&self) -> &Turns {
        &self.shared.turns
    }

    pub(super) fn page_rows(&self) -> &AtomicUsize {
        &self.shared.page_rows
    }

    pub(super) fn hints(&self) -> &Hints {
        &self.shared.hints
    }

    /// Starts a cleanup in the background, or returns it if too many are running.
    pub(super) fn try_clean_up<F: Future<Output = ()> + Send + 'static>(
        &self,
        task: F,
    ) -> Option<F> {
        self.shared.background.try_start(self.backend(), task)
    }

    /// Runs a cleanup, in the background if possible.
    pub(super) async fn clean_up(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(task) = self.try_clean_up(Box::pin(task)) {
            task.await;
        }
    }

    /// Waits until the background cleanups have released the locks of finished transactions.
    ///
    /// Call this before the process exits. Commits are durable without it, but other clients may
    /// have to wait for leftover locks to expire.
    pub async fn flush(&self) {
        self.shared.background.flush().await;
    }

    /// Returns a random pause between 50 and 100 % of `backoff`, and doubles `backoff`.
    pub(super) fn next_pause(&self, backoff: &mut Duration) -> Duration {
        let range = *backoff / 2..=*backoff;
        *backoff = backoff.saturating_mul(2).min(self.options().pause_max);
        self.shared.jitter.lock().random_range(range)
    }
}

/// Creates a client that uses `backend`. Only the timeouts, backoff and seed of `options` are
/// used.
pub fn with_backend(backend: Arc<dyn Backend>, options: Options) -> TxnClient {
    let shared = Shared {
        backend,
        jitter: Mutex::new(ChaCha8Rng::seed_from_u64(options.seed)),
        options,
        background: Background::default(),
        hints: Hints::default(),
        history: HistoryCache::default(),
        turns: Turns::default(),
        page_rows: AtomicUsize::new(0),
    };
    TxnClient {
        shared: Arc::new(shared),
        api: ApiVersion::default(),
        lock_timeout: None,
        omitted: Vec::new(),
        disk_full: DiskFullOpt::NotAllowedOnFull,
    }
}
