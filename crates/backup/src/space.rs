//! The four key spaces of a cluster, which are isolated from each other.

use std::borrow::Cow;

use bytes::Bytes;
use strata_access::KEYSPACE_ID_MAX;
use strata_client::Timestamp;
use strata_client::internal::is_unmarked_lock;
use strata_client::txn::ApiVersion;
use strata_keys::{KeyRange, Mode, PlainKey, successor};
use strata_proto::LOCK_EXPIRY_MS;
use strata_proto::stratapb::{ArchiveHeader, FeedRange, RawSpace, StoredPair, UsageScope};

// Archives follow the order of `Space::ALL`. Transactional data comes first, because garbage
// collection is paused until a backup has read all of that data.
pub use strata_keys::Space;

/// How clients address a key space.
pub(crate) enum Api {
    Txn(ApiVersion),
    Raw(RawSpace),
}

/// The keys that an archive covers. The default is all keys.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) struct Scope<'a> {
    /// If set, the scope covers only this keyspace, and therefore no keys of API v1.
    pub(crate) keyspace_id: Option<u32>,
    /// The scope covers only user keys with this prefix. In API v2, a prefix without a
    /// `keyspace_id` refers to the `DEFAULT` keyspace.
    pub(crate) prefix: &'a [u8],
    /// The scope covers only the key that equals `prefix`.
    pub(crate) is_single_key: bool,
    /// The scope covers no keyspace.
    pub(crate) is_only_api_v1: bool,
    /// The scope covers only transactional keys.
    pub(crate) without_raw: bool,
}

impl<'a> Scope<'a> {
    pub(crate) fn of(header: &'a ArchiveHeader) -> Self {
        Scope {
            keyspace_id: header.keyspace_id,
            prefix: &header.prefix,
            is_single_key: header.is_single_key,
            is_only_api_v1: header.is_only_api_v1,
            without_raw: header.without_raw,
        }
    }

    /// Returns whether the scope is limited to no API version, keyspace or prefix.
    pub(crate) fn is_whole(self) -> bool {
        self.keyspace_id.is_none() && self.prefix.is_empty() && !self.is_only_api_v1
    }

    /// Returns the scope's range in each key space that it covers.
    pub(crate) fn ranges(self) -> Vec<FeedRange> {
        let range = |space: Space| {
            space.range(self).map(|(start, end)| FeedRange {
                space: space as i32,
                start,
                end,
            })
        };
        Space::ALL.into_iter().filter_map(range).collect()
    }

    /// Returns whether the scope shares keys with that of a quota.
    pub(crate) fn overlaps(self, other: &UsageScope) -> bool {
        other
            .keyspace_id
            .map_or(self.keyspace_id.is_none(), |id| self.has_keyspace(id))
            && (other.prefix.starts_with(self.prefix) || self.prefix.starts_with(&other.prefix))
    }

    /// Returns whether the scope overlaps a keyspace.
    pub(crate) fn has_keyspace(self, id: u32) -> bool {
        self.is_whole() || (self.keyspace_id.unwrap_or(0) == id && !self.is_only_api_v1)
    }
}

/// What backups need to know about a key space.
pub(crate) trait SpaceExt {
    fn api(self) -> Api;

    /// Returns the key range that `scope` covers in this key space, or `None` if `scope` excludes
    /// this key space. An empty end is unbounded.
    fn range(self, scope: Scope<'_>) -> Option<(Bytes, Bytes)>;

    /// Returns the keyspace ID of an API v2 key. Returns `None` if the key is in the `DEFAULT`
    /// keyspace, or if its ID is above the maximum for named keyspaces.
    fn keyspace_id(self, key: &[u8]) -> Option<u32>;

    /// Returns whether a pair is marked as an application's lock.
    fn is_lock(&self, pair: &StoredPair) -> bool;

    /// Returns whether a pair that was read at `timestamp` counts as a lock because of its value.
    fn is_unmarked_lock(&self, pair: &StoredPair, timestamp: u64) -> bool;

    /// Encodes a key in the format of region boundaries, so that it can be compared with them.
    fn compared(self, key: &Bytes) -> Bytes;
}

impl SpaceExt for Space {
    fn api(self) -> Api {
        match self {
            Space::TxnV1 => Api::Txn(ApiVersion::V1),
            Space::TxnV2 => Api::Txn(ApiVersion::V2AllKeyspaces),
            Space::RawV1 => Api::Raw(RawSpace::RawV1),
            Space::RawV2 => Api::Raw(RawSpace::RawV2),
        }
    }

    fn range(self, scope: Scope<'_>) -> Option<(Bytes, Bytes)> {
        let keyspace_id = scope.keyspace_id.unwrap_or(0);
        let range = match self {
            Space::RawV1 | Space::RawV2 if scope.without_raw => return None,
            Space::TxnV1 | Space::RawV1 if scope.keyspace_id.is_some() => return None,
            Space::TxnV1 | Space::RawV1 => KeyRange::with_prefix(scope.prefix),
            _ if scope.is_only_api_v1 => return None,
            _ if scope.is_whole() => self.all_keys(),
            Space::TxnV2 => Mode::Txn.range(keyspace_id, scope.prefix),
            Space::RawV2 => Mode::Raw.range(keyspace_id, scope.prefix),
        };
        let (start, mut end): (Bytes, Bytes) = range.into_pair();
        if scope.is_single_key {
            end = successor(&start).into();
        }
        Some((start, end))
    }

    fn keyspace_id(self, key: &[u8]) -> Option<u32> {
        self.user_key(key)
            .0
            .filter(|id| (1..=KEYSPACE_ID_MAX).contains(id))
    }

    fn is_lock(&self, pair: &StoredPair) -> bool {
        pair.expires_at_ms == LOCK_EXPIRY_MS && matches!(self.api(), Api::Txn(_))
    }

    fn is_unmarked_lock(&self, pair: &StoredPair, timestamp: u64) -> bool {
        pair.expires_at_ms == 0
            && matches!(self.api(), Api::Txn(_))
            && is_unmarked_lock(&pair.value, Timestamp::from_version(timestamp))
    }

    fn compared(self, key: &Bytes) -> Bytes {
        match PlainKey::new(self, key).encode().into_bytes() {
            Cow::Borrowed(_) => key.clone(),
            Cow::Owned(encoded) => encoded.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_range_covers_exactly_the_keys_with_the_prefix() {
        type Key = &'static [u8];
        let cases: [(Space, Key, Key, Key); 6] = [
            (Space::RawV1, b"", b"", b""),
            (Space::RawV1, b"a\xff", b"a\xff", b"b"),
            (Space::TxnV1, b"\xff\xff", b"\xff\xff", b""),
            (Space::RawV2, b"", b"r", b"s"),
            (Space::RawV2, b"\xff", b"r\0\0\0\xff", b"r\0\0\x01"),
            (Space::TxnV2, b"ab", b"x\0\0\0ab", b"x\0\0\0ac"),
        ];
        for (space, prefix, start, end) in cases {
            let scope = Scope {
                keyspace_id: None,
                prefix,
                ..Scope::default()
            };
            assert_eq!(
                space.range(scope),
                Some((start.into(), end.into())),
                "{space}"
            );
        }
    }

    #[test]
    fn single_key_of_api_v1_covers_no_longer_key_and_no_keyspace() {
        let scope = Scope {
            prefix: b"limit",
            is_single_key: true,
            is_only_api_v1: true,
            without_raw: true,
            ..Scope::default()
        };
        let only = Some(("limit".into(), "limit\0".into()));
        assert_eq!(
            Space::ALL.map(|space| space.range(scope)),
            [only, None, None, None]
        );
        assert!(!scope.has_keyspace(0));
    }

    #[test]
    fn keyspace_range_covers_exactly_the_keys_in_the_keyspace() {
        type Key = &'static [u8];
        let cases: [(Space, u32, Key, Key, Key); 3] = [
            (Space::RawV2, 0, b"", b"r\0\0\0", b"r\0\0\x01"),
            (Space::TxnV2, 255, b"", b"x\0\0\xff", b"x\0\x01\0"),
            (Space::RawV2, 7, b"a", b"r\0\0\x07a", b"r\0\0\x07b"),
        ];
        for (space, id, prefix, start, end) in cases {
            let scope = Scope {
                keyspace_id: Some(id),
                prefix,
                ..Scope::default()
            };
            assert_eq!(space.range(scope), Some((start.into(), end.into())), "{id}");
            assert_eq!(Space::RawV1.range(scope), None);
            assert_eq!(Space::TxnV1.range(scope), None);
        }
    }
}
