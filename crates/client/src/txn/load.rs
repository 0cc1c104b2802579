//! Writes many keys as independent one-phase commits, for restores and imports.

use super::attempts::{Attempts, concurrently};
use super::transaction::put;
use super::{TxnClient, TxnError, TxnResult};
use bytes::Bytes;
use std::time::Duration;
use strata_proto::kvrpcpb::{Mutation, Op, PrewriteRequest};

/// Maximum bytes of keys and values in one commit. A commit with a single key may be larger.
const COMMIT_BYTES_MAX: usize = 256 << 10;

impl TxnClient {
    /// Writes pairs in bulk, at new timestamps. The keys must be in strictly ascending order.
    ///
    /// This is not a transaction: it commits each batch on its own, overwrites concurrent commits,
    /// and may commit a batch twice. Use it only on keys whose concurrent writes may be lost.
    ///
    /// # Errors
    /// [`TxnError::InvalidArgument`] if the keys are out of order. After any other error, some keys
    /// may have been written, and the call can be retried.
    pub async fn load(&self, pairs: impl IntoIterator<Item = (Bytes, Bytes)>) -> TxnResult<()> {
        let changes = Vec::from_iter(pairs.into_iter().map(|(key, value)| (key, Some(value))));
        self.load_changes(changes).await
    }

    /// Like [`Self::load`], but the keys may be in any order, and each has a TTL in seconds, or 0.
    ///
    /// # Errors
    /// Same as [`Self::load`], also for a repeated or empty key.
    pub async fn load_with_ttls(&self, rows: Vec<(Bytes, Bytes, u64)>) -> TxnResult<()> {
        let (clock, mut changes) = (self.begin().await?, Vec::new());
        for (key, value, ttl_seconds) in rows {
            self.api.key(&key)?;
            let ttl = (ttl_seconds > 0).then(|| Duration::from_secs(ttl_seconds));
            changes.push((key, Some(value), clock.expiry_after(ttl)?));
        }
        changes.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        self.commit_batches(changes, false).await
    }

    /// Like [`Self::load`], but deletes each key whose value is `None`.
    ///
    /// # Errors
    /// Same as [`Self::load`].
    pub async fn load_changes(&self, changes: Vec<(Bytes, Option<Bytes>)>) -> TxnResult<()> {
        let changes = changes.into_iter().map(|(key, value)| (key, value, 0));
        self.commit_batches(changes.collect(), false).await
    }

    /// Like [`Self::load_changes`], but only for administrators. Quotas do not stop it. Each
    /// value comes with its expiry time, as in [`Item`](super::Item).
    ///
    /// # Errors
    /// Same as [`Self::load`].
    pub async fn restore_changes(
        &self,
        changes: Vec<(Bytes, Option<Bytes>, u64)>,
    ) -> TxnResult<()> {
        self.commit_batches(changes, true).await
    }

    async fn commit_batches(
        &self,
        changes: Vec<(Bytes, Option<Bytes>, u64)>,
        restores: bool,
    ) -> TxnResult<()> {
        let mut mutations = Vec::new();
        for (key, value, expires_at_ms) in changes {
            let key = self.api.prefixed(&key);
            mutations.push(match value {
                Some(value) => put(key, value, expires_at_ms),
                None => Mutation {
                    op: Op::Del.into(),
                    key,
                    ..Default::default()
                },
            });
        }
        if !mutations.is_sorted_by(|a, b| a.key < b.key) {
            return Err(TxnError::InvalidArgument(
                "the keys are not ascending".into(),
            ));
        }
        let (mut rest, mut tasks) = (&mutations[..], Vec::new());
        while !rest.is_empty() {
            let (_, mut batch) = Attempts::new(self)
                .first_batch(rest, COMMIT_BYTES_MAX)
                .await?;
            rest = &rest[batch.len()..];
            tasks.push(async move {
                while !batch.is_empty() {
                    batch = &batch[self.commit_first(batch, restores).await?..];
                }
                Ok(())
            });
        }
        concurrently(tasks, Result::is_err)
            .await
            .into_iter()
            .collect()
    }

    /// Commits the longest prefix of `mutations` that fits in one request, and returns its length.
    /// Each attempt is a new transaction, so the outcome of an earlier attempt does not matter.
    async fn commit_first(&self, mut mutations: &[Mutation], restores: bool) -> TxnResult<usize> {
        let first = &mutations[0].key;
        let mut attempts = Attempts::new(self);
        loop {
            let (route, batch) = attempts.first_batch(mutations, COMMIT_BYTES_MAX).await?;
            let count = batch.len();
            let start_version = attempts.timestamp().await?;
            let request = PrewriteRequest {
                mutations: batch.to_vec(),
                // `mutations` may contain the empty key, because other clients can write that key.
                // The empty key cannot be a primary, so name another key instead. This is harmless,
                // because 1PC writes no locks.
                primary_lock: if first.is_empty() {
                    Bytes::from_static(b"\0")
                } else {
                    first.clone()
                },
                start_version,
                min_commit_ts: start_version + 1,
                txn_size: count as u64,
                try_one_pc: true,
                strata_restores: restores,
                ..Default::default()
            };
            let response = match attempts.send(route, request).await {
                Ok(Some(response)) => response,
                Ok(None) => continue,
                Err(TxnError::TooLarge) if count > 1 => {
                    mutations = &mutations[..count / 2];
                    continue;
                }
                Err(error) => return Err(error),
            };
            if response.errors.is_empty() {
                // The request sets no `max_commit_ts`, so the store has no reason to fall back to
                // two phases.
                return match response.one_pc_commit_ts {
                    0 => Err(TxnError::Malformed("the commit had two phases".into())),
                    _ => Ok(count),
                };
            }
            match self.api.locks(response.errors) {
                Ok(locks) => attempts.wait_for(locks, None).await?,
                // An earlier attempt, whose response was lost, committed after this attempt began
                // and caused the conflict. Retry with a new timestamp.
                Err(error) if error.is_conflict() => attempts.back_off(error).await?,
                Err(error) => return Err(error),
            }
        }
    }
}
