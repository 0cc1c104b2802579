//! Raw calls with generic keys and typed TTLs.

use super::pairs::{Pairs, pairs};
use super::{copy, copy_all};
use crate::{Error, Options, RawClient, Result, Scan, Swapped};
use bytes::Bytes;
use std::time::Duration;

/// The time to live of an existing key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ttl {
    /// The key never expires.
    Unlimited,
    /// The key expires after this time, in whole seconds.
    Remaining(Duration),
}

/// Reads and writes raw keys. Clones share connections and the region cache.
#[derive(Clone)]
pub struct RawKv(RawClient);

impl From<RawClient> for RawKv {
    fn from(client: RawClient) -> Self {
        Self(client)
    }
}

impl RawKv {
    /// Connects to a cluster through one or more of its nodes, for API v1 and with default options.
    ///
    /// # Errors
    /// Same as [`RawClient::connect`].
    pub async fn connect(endpoints: &[impl AsRef<str>]) -> Result<Self> {
        RawClient::connect(endpoints, Options::default())
            .await
            .map(Self)
    }

    /// Returns the wrapped client, for the less common calls.
    pub fn client(&self) -> &RawClient {
        &self.0
    }

    /// Returns the value of a key, or `None` if it does not exist.
    ///
    /// # Errors
    /// Same as [`RawClient::get`].
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>> {
        self.0.get(key.as_ref()).await
    }

    /// Returns the time to live of a key, or `None` if it does not exist.
    ///
    /// # Errors
    /// Same as [`RawClient::ttl`].
    pub async fn ttl(&self, key: impl AsRef<[u8]>) -> Result<Option<Ttl>> {
        let seconds = self.0.ttl(key.as_ref()).await?;
        Ok(seconds.map(|seconds| match seconds {
            0 => Ttl::Unlimited,
            _ => Ttl::Remaining(Duration::from_secs(seconds)),
        }))
    }

    /// Writes a key that never expires.
    ///
    /// # Errors
    /// Same as [`RawClient::put`].
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<()> {
        self.0.put(key.as_ref(), copy(value)).await
    }

    /// Writes a key that expires after `ttl`, rounded up to whole seconds.
    ///
    /// # Errors
    /// Same as [`RawClient::put_with_ttl`], plus [`Error::InvalidArgument`] if `ttl` is zero.
    pub async fn put_with_ttl(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<()> {
        self.0
            .put_with_ttl(key.as_ref(), copy(value), seconds(ttl)?)
            .await
    }

    /// Deletes a key, if it exists.
    ///
    /// # Errors
    /// Same as [`RawClient::delete`].
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<()> {
        self.0.delete(key.as_ref()).await
    }

    /// Writes `value` if the key's value is `expected`. `None` means that the key must not exist.
    ///
    /// # Errors
    /// Same as [`RawClient::compare_and_swap`].
    pub async fn compare_and_swap(
        &self,
        key: impl AsRef<[u8]>,
        expected: Option<&[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<Swapped> {
        self.0
            .compare_and_swap(key.as_ref(), expected.map(copy), copy(value))
            .await
    }

    /// Returns the pairs for `keys`, in the same order. Keys that do not exist are omitted.
    ///
    /// # Errors
    /// Same as [`RawClient::batch_get`].
    pub async fn batch_get(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Vec<(Bytes, Bytes)>> {
        self.0.batch_get(copy_all(keys)).await
    }

    /// Writes several pairs, which expire after `ttl` if it is set. The batch is not atomic.
    ///
    /// # Errors
    /// Same as [`RawClient::batch_put`], plus [`Error::InvalidArgument`] if `ttl` is zero.
    pub async fn batch_put(
        &self,
        pairs: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>,
        ttl: Option<Duration>,
    ) -> Result<()> {
        let pairs = pairs
            .into_iter()
            .map(|(key, value)| (copy(key), copy(value)))
            .collect();
        self.0.batch_put(pairs, ttl.map_or(Ok(0), seconds)?).await
    }

    /// Deletes several keys. The batch is not atomic.
    ///
    /// # Errors
    /// Same as [`RawClient::batch_delete`].
    pub async fn batch_delete(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<()> {
        self.0.batch_delete(copy_all(keys)).await
    }

    /// Streams the pairs of a range. They are not one snapshot: later pages may show later writes.
    pub fn scan(&self, scan: Scan) -> Pairs<'_, Error> {
        pairs(scan, |page| self.0.scan(page))
    }
}

/// Converts a TTL to the protocol's seconds, in which zero would mean "never expires".
fn seconds(ttl: Duration) -> Result<u64> {
    if ttl.is_zero() {
        return Err(Error::InvalidArgument(
            "the TTL is zero: use a positive TTL, or delete the key".into(),
        ));
    }
    Ok(ttl
        .as_secs()
        .saturating_add(u64::from(ttl.subsec_nanos() > 0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttl_is_rounded_up_and_never_becomes_unlimited() {
        assert!(seconds(Duration::ZERO).is_err());
        for (millis, expected) in [(1, 1), (1000, 1), (1001, 2)] {
            assert_eq!(seconds(Duration::from_millis(millis)), Ok(expected));
        }
        assert_eq!(seconds(Duration::MAX), Ok(u64::MAX));
    }
}
