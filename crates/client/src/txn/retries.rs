//! Runs a closure in a transaction, and decides whether and when a failed one runs again.

use super::{Transaction, TxnClient, TxnError, TxnOptions, TxnResult};
use std::time::Duration;

/// How long [`TxnClient::retry_conflicts`] retries.
const CONFLICT_TIME_MAX: Duration = Duration::from_secs(10);

/// Which attempts are pessimistic.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Locking {
    Never,
    AfterConflict,
    Always,
}

impl TxnClient {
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

    /// Passes new transactions to `attempt` until one ends without a conflict, or time runs out.
    pub(super) async fn retry_conflicts<T, F: Future<Output = TxnResult<T>>>(
        &self,
        locking: Locking,
        attempt: impl Fn(Transaction) -> F,
    ) -> TxnResult<T> {
        let deadline = self.backend().now() + CONFLICT_TIME_MAX;
        let lock_timeout = self.lock_timeout.unwrap_or(Duration::MAX);
        let client = self
            .clone()
            .with_lock_timeout(lock_timeout.min(CONFLICT_TIME_MAX));
        let options = TxnOptions {
            pessimistic: locking == Locking::Always,
            attempts: u32::MAX,
            ..TxnOptions::default()
        };
        let mut retries = Retries::new(&client, options);
        loop {
            let txn = retries.begin().await?;
            match attempt(txn).await {
                Err(error) if self.backend().now() < deadline => retries.back_off(error).await?,
                result => return result,
            }
            retries.options.pessimistic = locking != Locking::Never;
        }
    }
}

/// The attempts and the time that one call of `run` has used.
pub(crate) struct Retries<'a> {
    client: &'a TxnClient,
    options: TxnOptions,
    began: Duration,
    backoff: Duration,
    attempt: u32,
}

impl<'a> Retries<'a> {
    pub(crate) fn new(client: &'a TxnClient, options: TxnOptions) -> Self {
        Self {
            client,
            options,
            began: client.backend().now(),
            backoff: client.options().pause_min,
            attempt: 1,
        }
    }

    fn lock_time_left(&self) -> Option<Duration> {
        let elapsed = self.client.backend().now().saturating_sub(self.began);
        Some(self.client.lock_timeout?.saturating_sub(elapsed))
    }

    /// Begins the next attempt, which may wait for locks only for the rest of the lock timeout.
    pub(crate) async fn begin(&self) -> TxnResult<Transaction> {
        let mut client = self.client.clone();
        client.lock_timeout = self.lock_time_left();
        client.begin_with(self.options.clone()).await
    }

    /// Pauses before the next attempt, or returns `error` if it is final.
    pub(crate) async fn back_off(&mut self, error: TxnError) -> TxnResult<()> {
        let pause_max = match (&error, self.lock_time_left()) {
            (TxnError::Locked { .. }, Some(Duration::ZERO)) => return Err(error),
            (TxnError::Locked { .. }, Some(left)) => left,
            _ if error.is_conflict() && self.attempt < self.options.attempts => {
                self.attempt += 1;
                Duration::MAX
            }
            _ => return Err(error),
        };
        let pause = self.client.next_pause(&mut self.backoff);
        self.client.backend().sleep(pause.min(pause_max)).await;
        Ok(())
    }
}
