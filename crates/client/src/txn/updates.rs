//! Writes that involve a key's expiry or its previous value: puts with a TTL, renewals and adds.

use std::time::Duration;

use bytes::Bytes;
use strata_proto::refusal::{CANNOT_ADD, TTL_TOO_LONG};

use super::snapshot::Stored;
use super::{Transaction, TxnError, TxnResult};

/// The longest TTL, as for raw keys.
const TTL_SECONDS_MAX: u64 = i64::MAX as u64 / 1000;

/// An addition to a counter, which is a key that holds a decimal 64-bit integer. A key that does not
/// exist counts as 0.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Add {
    /// The amount, which may be negative.
    pub by: i64,
    /// The lowest sum that is allowed.
    pub min: Option<i64>,
    /// The highest sum that is allowed.
    pub max: Option<i64>,
    /// The TTL for a counter that has none. A counter that expires keeps its time.
    pub ttl: Option<Duration>,
}

impl Add {
    /// Returns an addition without bounds or a TTL.
    pub fn by(by: i64) -> Self {
        Self {
            by,
            ..Self::default()
        }
    }

    pub(super) fn sum(&self, key: &[u8], old: Option<&Stored>) -> TxnResult<i64> {
        let shown = key.escape_ascii();
        let bounds = self.min.unwrap_or(i64::MIN)..=self.max.unwrap_or(i64::MAX);
        if bounds.is_empty() {
            let message = format!("`min` exceeds `max` for key \"{shown}\"");
            return Err(TxnError::InvalidArgument(message));
        }
        let refusal =
            |why| TxnError::Refused(CANNOT_ADD.then(format_args!("key \"{shown}\" {why}")));
        let integer = |old: &Stored| str::from_utf8(&old.value).ok()?.parse::<i64>().ok();
        let old = old.map_or(Some(0), integer);
        let old = old.ok_or_else(|| refusal("does not hold a decimal 64-bit integer"))?;
        let sum = (old.checked_add(self.by)).ok_or_else(|| refusal("would overflow 64 bits"))?;
        if !bounds.contains(&sum) {
            let key = Bytes::copy_from_slice(key);
            return Err(TxnError::OutOfBounds { key, sum });
        }
        Ok(sum)
    }
}

impl Transaction {
    /// Sets a key's value, which expires `ttl` after this call.
    ///
    /// # Errors
    /// Same as [`Self::put`], plus [`TxnError::InvalidArgument`] if `ttl` is zero, or far too long.
    pub async fn put_with_ttl(
        &mut self,
        key: &[u8],
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> TxnResult<()> {
        self.put_until(key, value.into(), self.expiry_after(Some(ttl))?)
            .await
    }

    /// Makes a key expire `ttl` after this call, and keeps its value. Returns false, and writes
    /// nothing, if the key does not exist.
    ///
    /// # Errors
    /// Same as [`Self::get_for_update`] and [`Self::put_with_ttl`]. The key must not be a lock.
    pub async fn touch(&mut self, key: &[u8], ttl: Duration) -> TxnResult<bool> {
        let Some(stored) = self.read_for_update(key).await? else {
            return Ok(false);
        };
        self.put_again(key, stored, ttl).await?;
        Ok(true)
    }

    pub(super) async fn put_again(
        &mut self,
        key: &[u8],
        old: Stored,
        ttl: Duration,
    ) -> TxnResult<()> {
        // The put would remove the mark, and not extend the time in the lock's value.
        if old.mark.is_lock() {
            let message = format!(
                "key \"{}\" is a lock: renew it as a lock",
                key.escape_ascii()
            );
            return Err(TxnError::InvalidArgument(message));
        }
        self.put_with_ttl(key, old.value, ttl).await
    }

    /// Adds to a counter, and returns the sum.
    ///
    /// # Errors
    /// Same as [`Self::touch`], plus [`TxnError::OutOfBounds`], and [`TxnError::Refused`] if the
    /// value or the sum is not a 64-bit integer. The counter then stays as it is.
    pub async fn add(&mut self, key: &[u8], add: Add) -> TxnResult<i64> {
        let old = self.read_for_update(key).await?;
        let sum = add.sum(key, old.as_ref())?;
        self.put_sum(key, sum, old.as_ref(), add.ttl).await?;
        Ok(sum)
    }

    pub(super) async fn put_sum(
        &mut self,
        key: &[u8],
        sum: i64,
        old: Option<&Stored>,
        ttl: Option<Duration>,
    ) -> TxnResult<()> {
        let expires_at_ms = match old.map_or(0, |old| old.expires_at_ms) {
            0 => self.expiry_after(ttl)?,
            kept => kept,
        };
        self.put_until(key, sum.to_string().into(), expires_at_ms)
            .await
    }

    /// Converts a TTL to the cluster's time, or to 0 if there is none. It rounds up, so that a key
    /// never expires early. This machine's wall clock plays no part.
    pub(super) fn expiry_after(&self, ttl: Option<Duration>) -> TxnResult<u64> {
        let Some(ttl) = ttl else { return Ok(0) };
        if ttl.is_zero() {
            let message = "the TTL is zero: use a positive TTL, or delete the key";
            return Err(TxnError::InvalidArgument(message.into()));
        }
        if ttl.as_secs() > TTL_SECONDS_MAX {
            let limit = format_args!("{TTL_SECONDS_MAX} s");
            return Err(TxnError::InvalidArgument(
                TTL_TOO_LONG.about(ttl.as_secs(), limit),
            ));
        }
        let age = self
            .snapshot
            .client
            .backend()
            .now()
            .saturating_sub(self.start.time);
        let later_ms = (age + ttl).as_nanos().div_ceil(1_000_000) as u64;
        Ok(self.start_timestamp().physical as u64 + later_ms)
    }
}
