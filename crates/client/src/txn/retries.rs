//! Decides whether and when a failed transaction runs again.

use super::{Transaction, TxnClient, TxnError, TxnOptions, TxnResult};
use std::time::Duration;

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
