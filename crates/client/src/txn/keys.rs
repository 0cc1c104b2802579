//! The three forms of a key.
//!
//! The caller passes a *user key*. Adding the API v2 prefix, if any, yields the *key* that stores
//! receive and return. Region boundaries are keys in the memcomparable *encoding*.

use super::{ApiVersion, TxnError, TxnResult};
use crate::error::first_line;
use crate::ranges::check_range;
use crate::{Keyspace, Scan};
use bytes::Bytes;
use strata_keys::{Mode, PREFIX_BYTES, TXN_V2_END, memcomparable};
use strata_proto::kvrpcpb::{KeyError, LockInfo, write_conflict::Reason};
use strata_proto::refusal::{NEEDS_LEVEL, RAW_BOUNDARY};
use strata_proto::stratapb::{FeedRange, FeedSpace};

/// The first key after all keyspaces.
pub(super) const V2_ALL_END: &[u8] = TXN_V2_END;
/// When a prewrite finds that its pessimistic lock is gone, the store's `abort` message starts with
/// this text. The protocol has no field for this error.
const LOST_PESSIMISTIC_LOCK: &str = "PessimisticLockNotFound";
/// When a lock request finds that its transaction was rolled back, the store's `abort` message ends
/// with this text.
const ROLLED_BACK: &str = "it is already rolled back";
/// How a store of version 0.8.0 refuses a put that expires.
const EXPIRY_UNKNOWN: &str = "operation 10001 cannot be prewritten";

pub(super) type KeyRange = strata_keys::KeyRange<Bytes>;

impl ApiVersion {
    /// Returns the keyspace whose prefix is added to user keys.
    pub(super) fn keyspace(self) -> Option<Keyspace> {
        match self {
            Self::V1 | Self::V2AllKeyspaces => None,
            Self::V2 => Some(Keyspace::DEFAULT),
            Self::V2Keyspace(keyspace) => Some(keyspace),
        }
    }

    pub(super) fn prefixed(self, user_key: &[u8]) -> Bytes {
        match self.keyspace() {
            Some(keyspace) => keyspace.key(Mode::Txn, user_key),
            None => Bytes::copy_from_slice(user_key),
        }
    }

    pub(super) fn key(self, user_key: &[u8]) -> TxnResult<Bytes> {
        if user_key.is_empty() {
            return Err(TxnError::InvalidArgument("the key is empty".into()));
        }
        Ok(self.prefixed(user_key))
    }

    /// Converts user keys to the keys that stores receive, sorted and deduplicated.
    pub(super) fn keys(self, user_keys: &[impl AsRef<[u8]>]) -> TxnResult<Vec<Bytes>> {
        let keys = user_keys.iter().map(|key| self.key(key.as_ref()));
        let mut keys = keys.collect::<TxnResult<Vec<_>>>()?;
        keys.sort_unstable();
        keys.dedup();
        Ok(keys)
    }

    pub(super) fn user_key(self, key: &Bytes) -> Bytes {
        let prefix_bytes = self.keyspace().map_or(0, |_| PREFIX_BYTES);
        key.slice(prefix_bytes.min(key.len())..)
    }

    /// Returns the key range between two user keys. An empty `end` means the end of the key space.
    pub(super) fn range(self, start: &[u8], end: &[u8]) -> TxnResult<KeyRange> {
        check_range(start, end)?;
        let end = match (end, self) {
            ([], Self::V2AllKeyspaces) => Bytes::from_static(V2_ALL_END),
            ([], _) => self
                .keyspace()
                .map(|keyspace| keyspace.end(Mode::Txn))
                .unwrap_or_default(),
            _ => self.prefixed(end),
        };
        let start = match (start, self) {
            ([], Self::V2AllKeyspaces) => Keyspace::DEFAULT.key(Mode::Txn, b""),
            _ => self.prefixed(start),
        };
        Ok(KeyRange { start, end })
    }

    /// Like [`Self::range`], in the form that the change feed takes.
    pub(super) fn feed_range(self, scan: &Scan) -> TxnResult<FeedRange> {
        let KeyRange { start, end } = self.range(&scan.start, &scan.end)?;
        let space = match self {
            Self::V1 => FeedSpace::TxnV1,
            _ => FeedSpace::TxnV2,
        };
        Ok(FeedRange {
            space: space.into(),
            start,
            end,
        })
    }

    pub(super) fn locked(self, lock: &LockInfo) -> TxnError {
        TxnError::Locked {
            key: self.user_key(&lock.key),
            holder: lock.lock_version,
        }
    }

    /// Converts a store's key error to a `TxnError` that refers to user keys.
    pub(super) fn error(self, error: &KeyError) -> TxnError {
        if let Some(lock) = &error.locked {
            self.locked(lock)
        } else if let Some(conflict) = &error.conflict {
            match conflict.reason() {
                Reason::SelfRolledBack => TxnError::RolledBack,
                _ => TxnError::Conflict {
                    key: self.user_key(&conflict.key),
                },
            }
        } else if let Some(exists) = &error.already_exist {
            let key = self.user_key(&exists.key);
            TxnError::AlreadyExists { key }
        } else if let Some(deadlock) = &error.deadlock {
            let key = self.user_key(&deadlock.lock_key);
            TxnError::Deadlock { key }
        } else if error.abort.starts_with(LOST_PESSIMISTIC_LOCK)
            || error.abort.ends_with(ROLLED_BACK)
        {
            TxnError::RolledBack
        } else if error.abort == EXPIRY_UNKNOWN {
            TxnError::Refused(
                NEEDS_LEVEL.about("a TTL on a transactional key", "17: upgrade all nodes"),
            )
        } else if !error.abort.is_empty() {
            TxnError::Refused(first_line(&error.abort))
        } else if error.txn_lock_not_found.is_some() || !error.retryable.is_empty() {
            TxnError::RolledBack
        } else {
            TxnError::Malformed(first_line(&format!("unexpected {error:?}")))
        }
    }

    /// Fails if a response has an error.
    pub(super) fn check(self, error: Option<&KeyError>) -> TxnResult<()> {
        error.map_or(Ok(()), |error| Err(self.error(error)))
    }

    /// Returns the locks that a request encountered, or fails if there is any other error.
    pub(super) fn locks(
        self,
        errors: impl IntoIterator<Item = KeyError>,
    ) -> TxnResult<Vec<LockInfo>> {
        let lock = |mut error: KeyError| error.locked.take().ok_or_else(|| self.error(&error));
        errors.into_iter().map(lock).collect()
    }
}

/// Encodes a key, so that it can be compared with region boundaries.
pub(super) fn encode(key: &[u8]) -> Bytes {
    memcomparable::encode(key).into()
}

/// Decodes a region boundary into a key.
pub(super) fn decode(boundary: &[u8]) -> TxnResult<Bytes> {
    let Some(key) = memcomparable::decode_exact(boundary) else {
        return Err(TxnError::Refused(RAW_BOUNDARY.about(
            format_args!("\"{}\"", boundary.escape_ascii()),
            ": this cluster serves transactions only with API v2",
        )));
    };
    Ok(key.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boundary_with_invalid_encoding_is_refused() {
        let boundaries: [&[u8]; 4] = [b"m", b"12345678\xff", b"12345678\xfb", b"123456789"];
        for boundary in boundaries {
            assert!(matches!(decode(boundary), Err(TxnError::Refused(_))));
        }
    }

    #[test]
    fn unbounded_api_v2_range_ends_at_the_end_of_its_keyspace() {
        let range = ApiVersion::V2.range(b"", b"").unwrap();
        assert!(range.contains(&ApiVersion::V2.key(b"\xff\xff").unwrap()));
        assert!(!range.contains(&Bytes::from_static(b"x\0\0\x01")));
        assert!(!range.contains(&Bytes::from_static(b"r\0\0\0a")));

        let named = ApiVersion::V2Keyspace(Keyspace::with_id(0x1ff).unwrap());
        let range = named.range(b"", b"").unwrap();
        assert_eq!(range.start, b"x\0\x01\xff"[..]);
        assert_eq!(range.end, b"x\0\x02\0"[..]);
        assert_eq!(named.user_key(&named.key(b"a").unwrap()), "a");
    }
}
