//! Tracks acknowledged writes to unique keys, all of which must be present later.

use bytes::Bytes;
use std::collections::BTreeMap;
use strata_client::RawClient;

/// Keys and values whose puts were acknowledged.
#[derive(Debug, Clone, Default)]
pub struct Acknowledged {
    pairs: BTreeMap<Bytes, Bytes>,
}

impl Acknowledged {
    /// Records an acknowledged put. Each key may be put only once.
    ///
    /// # Panics
    /// If the key has already been recorded.
    pub fn note(&mut self, key: Bytes, value: Bytes) {
        let before = self.pairs.insert(key, value);
        assert!(before.is_none(), "a key was put twice");
    }

    /// Adds the acknowledged puts of another client.
    pub fn extend(&mut self, other: Acknowledged) {
        for (key, value) in other.pairs {
            self.note(key, value);
        }
    }

    /// Returns the number of acknowledged puts.
    pub fn len(&self) -> usize {
        self.pairs.len()
    }

    /// Returns whether no put has been acknowledged.
    pub fn is_empty(&self) -> bool {
        self.pairs.is_empty()
    }

    /// Returns the smallest recorded key.
    pub fn first(&self) -> Option<&Bytes> {
        self.pairs.keys().next()
    }

    /// Reads all keys back. Returns those that are missing or have another value.
    ///
    /// # Errors
    /// If the cluster does not respond.
    pub async fn missing(&self, client: &RawClient) -> Result<Vec<Bytes>, strata_client::Error> {
        let keys: Vec<Bytes> = self.pairs.keys().cloned().collect();
        let mut missing = Vec::new();
        for part in keys.chunks(4096) {
            let found: BTreeMap<Bytes, Bytes> =
                client.batch_get(part.to_vec()).await?.into_iter().collect();
            missing.extend(
                part.iter()
                    .filter(|key| found.get(*key) != self.pairs.get(*key))
                    .cloned(),
            );
        }
        Ok(missing)
    }

    /// Asserts that all acknowledged writes are present.
    ///
    /// # Panics
    /// If a write is missing, no write was recorded, or the cluster does not respond in time.
    pub async fn assert_present(&self, client: &RawClient) {
        assert!(
            !self.is_empty(),
            "no write was acknowledged, so the check proves nothing"
        );
        let missing = crate::eventually("acknowledged writes to be read", || self.missing(client));
        let missing = missing.await;
        assert!(
            missing.is_empty(),
            "{} of {} acknowledged writes are missing, among them {:?}",
            missing.len(),
            self.len(),
            &missing[..missing.len().min(5)]
        );
    }
}
