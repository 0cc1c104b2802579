//! Reads the eras that name [versions](super::Version).

use super::attempts::Attempts;
use super::{History, TxnClient, TxnError, TxnResult};
use crate::Timestamp;
use std::sync::Arc;
use strata_proto::stratapb::{Era, ErasRequest, ErasResponse};

/// How far a commit timestamp can exceed the reserved ones, with a margin. Stores accept reads up
/// to a second in the future, and later commits follow those.
const AHEAD_MS_MAX: u64 = 2000;

impl TxnClient {
    /// Returns a history that is valid for the cluster's timestamps up to `through`. If `through` is
    /// too far in the future to be one of them, the history contains no version of it.
    ///
    /// A response covers all timestamps that the scheduler has reserved, so most calls send nothing.
    ///
    /// # Errors
    /// Same as [`Self::timestamp`].
    pub async fn history(&self, through: Timestamp) -> TxnResult<History> {
        match self.history_cache().get() {
            Some(history) if history.covers(through) => Ok(history),
            _ => Box::pin(self.await_history(through)).await,
        }
    }

    async fn await_history(&self, through: Timestamp) -> TxnResult<History> {
        let mut attempts = Attempts::new(self);
        loop {
            let history = self.refresh_history(through, &mut attempts).await?;
            let ahead_ms = (through.physical as u64).checked_sub(history.until_ms);
            if ahead_ms.is_none_or(|ahead_ms| ahead_ms > AHEAD_MS_MAX) {
                return Ok(history);
            }
            let early = TxnError::Unavailable("the timestamp is in the future".into());
            attempts.back_off(early).await?;
        }
    }

    pub(super) async fn eras(
        &self,
        request: ErasRequest,
        attempts: &mut Attempts<'_>,
    ) -> TxnResult<ErasResponse> {
        loop {
            match self.backend().eras(request, attempts.left()).await {
                Ok(response) => return Ok(response),
                Err(failure) => attempts.on_failure(failure).await?,
            }
        }
    }

    async fn refresh_history(
        &self,
        through: Timestamp,
        attempts: &mut Attempts<'_>,
    ) -> TxnResult<History> {
        let cache = self.history_cache();
        let _turn = cache.turn.lock().await;
        let known: Arc<[Era]> = match cache.get() {
            Some(history) if history.covers(through) => return Ok(history),
            Some(history) => history.eras,
            None => Arc::default(),
        };
        let request = ErasRequest {
            last: known.last().copied(),
            wants_clock: false,
        };
        let response = self.eras(request, attempts).await?;
        let history = History {
            cluster_id: self.backend().cluster_id(),
            eras: response.list.map_or(known, |list| list.eras.into()),
            until_ms: response.until_ms,
        };
        *cache.latest.lock() = Some(history.clone());
        Ok(history)
    }
}
