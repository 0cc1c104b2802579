//! The four key spaces of a cluster, which are isolated from each other.

use std::fmt;

use bytes::Bytes;
use strata_access::KEYSPACE_ID_MAX;
use strata_client::txn::ApiVersion;
use strata_proto::stratapb::{ArchiveHeader, FeedRange, RawSpace, UsageScope};
use strata_storage::memcomparable;

/// A key space. The variants are in archive order. Transactional data comes first, because garbage
/// collection is paused until a backup has read all of that data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Space {
    /// Transactional keys of API v1.
    TxnV1,
    /// Transactional keys of API v2.
    TxnV2,
    /// Raw keys of API v1.
    RawV1,
    /// Raw keys of API v2.
    RawV2,
}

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
    /// The scope covers only transactional keys.
    pub(crate) without_raw: bool,
}

impl<'a> Scope<'a> {
    pub(crate) fn of(header: &'a ArchiveHeader) -> Self {
        Scope {
            keyspace_id: header.keyspace_id,
            prefix: &header.prefix,
            without_raw: header.without_raw,
        }
    }

    /// Returns whether the scope has neither a keyspace nor a prefix.
    pub(crate) fn is_whole(self) -> bool {
        self.keyspace_id.is_none() && self.prefix.is_empty()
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
        self.is_whole() || self.keyspace_id.unwrap_or(0) == id
    }
}

/// Returns the range of the keys that have the prefix `start`. An empty end is unbounded.
fn with_prefix(start: Vec<u8>) -> (Vec<u8>, Vec<u8>) {
    let kept = start.iter().rposition(|byte| *byte != 0xff);
    let end = kept.map_or(Vec::new(), |last| {
        [&start[..last], &[start[last] + 1]].concat()
    });
    (start, end)
}

impl Space {
    /// All key spaces in archive order. The index in this array is the key space's number in an
    /// archive.
    pub const ALL: [Space; 4] = [Space::TxnV1, Space::TxnV2, Space::RawV1, Space::RawV2];

    pub(crate) fn api(self) -> Api {
        match self {
            Space::TxnV1 => Api::Txn(ApiVersion::V1),
            Space::TxnV2 => Api::Txn(ApiVersion::V2AllKeyspaces),
            Space::RawV1 => Api::Raw(RawSpace::RawV1),
            Space::RawV2 => Api::Raw(RawSpace::RawV2),
        }
    }

    /// Returns the key range that `scope` covers in this key space, or `None` if `scope` excludes
    /// this key space. An empty end is unbounded.
    pub(crate) fn range(self, scope: Scope<'_>) -> Option<(Bytes, Bytes)> {
        let [_, high, middle, low] = scope.keyspace_id.unwrap_or(0).to_be_bytes();
        let in_keyspace = |mode: u8| {
            let (start, mut end) =
                with_prefix([&[mode, high, middle, low][..], scope.prefix].concat());
            // `with_prefix` drops trailing 0xFF bytes, so the end key may be shorter than the mode
            // byte plus the 3-byte keyspace ID. Pad it with zeros to those 4 bytes.
            end.resize(end.len().max(4), 0);
            (start, end)
        };
        let (start, end) = match self {
            Space::RawV1 | Space::RawV2 if scope.without_raw => return None,
            Space::TxnV1 | Space::RawV1 if scope.keyspace_id.is_some() => return None,
            Space::TxnV1 | Space::RawV1 => with_prefix(scope.prefix.to_vec()),
            Space::TxnV2 if scope.is_whole() => (b"x\0\0\0".to_vec(), b"x\x01".to_vec()),
            Space::RawV2 if scope.is_whole() => with_prefix(b"r".to_vec()),
            Space::TxnV2 => in_keyspace(b'x'),
            Space::RawV2 => in_keyspace(b'r'),
        };
        Some((start.into(), end.into()))
    }

    /// Splits a key into its keyspace ID, if it belongs to API v2, and the key that the application wrote.
    #[must_use]
    pub fn user_key(self, key: &[u8]) -> (Option<u32>, &[u8]) {
        match (self, key) {
            (Space::TxnV2 | Space::RawV2, &[_, high, middle, low, ref rest @ ..]) => {
                (Some(u32::from_be_bytes([0, high, middle, low])), rest)
            }
            _ => (None, key),
        }
    }

    /// Returns the keyspace ID of an API v2 key. Returns `None` if the key is in the `DEFAULT`
    /// keyspace, or if its ID is above the maximum for named keyspaces.
    pub(crate) fn keyspace_id(self, key: &[u8]) -> Option<u32> {
        self.user_key(key)
            .0
            .filter(|id| (1..=KEYSPACE_ID_MAX).contains(id))
    }

    /// Encodes a key in the format of region boundaries, so that it can be compared with them.
    pub(crate) fn compared(self, key: &Bytes) -> Bytes {
        match self {
            Space::RawV1 => key.clone(),
            _ => memcomparable::encode(key).into(),
        }
    }
}

impl fmt::Display for Space {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Space::TxnV1 => "API v1 transactional",
            Space::TxnV2 => "API v2 transactional",
            Space::RawV1 => "API v1 raw",
            Space::RawV2 => "API v2 raw",
        })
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
                without_raw: false,
            };
            assert_eq!(
                space.range(scope),
                Some((start.into(), end.into())),
                "{space}"
            );
        }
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
                without_raw: false,
            };
            assert_eq!(space.range(scope), Some((start.into(), end.into())), "{id}");
            assert_eq!(Space::RawV1.range(scope), None);
            assert_eq!(Space::TxnV1.range(scope), None);
        }
    }
}
