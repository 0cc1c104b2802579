//! The four key spaces of a cluster, which are isolated from each other.

use std::fmt;

use bytes::Bytes;
use strata_client::txn::ApiVersion;
use strata_proto::stratapb::RawSpace;
use strata_storage::memcomparable;

/// A key space. Transactional data comes first in an archive, so that a backup blocks garbage
/// collection no longer than necessary.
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

    /// Returns the range of keys whose user key starts with `prefix`. In API v2 the range lies in
    /// the keyspace `DEFAULT`, unless the prefix is empty. An empty end is unbounded.
    pub(crate) fn range(self, prefix: &[u8]) -> (Bytes, Bytes) {
        let start = match (self, prefix) {
            (Space::TxnV1 | Space::RawV1, _) => prefix.to_vec(),
            (Space::TxnV2, []) => {
                return (Bytes::from_static(b"x\0\0\0"), Bytes::from_static(b"x\x01"));
            }
            (Space::RawV2, []) => b"r".to_vec(),
            (Space::TxnV2, _) => [b"x\0\0\0", prefix].concat(),
            (Space::RawV2, _) => [b"r\0\0\0", prefix].concat(),
        };
        let kept = start.iter().rposition(|byte| *byte != 0xff);
        let end = kept.map_or(Vec::new(), |last| {
            [&start[..last], &[start[last] + 1]].concat()
        });
        (start.into(), end.into())
    }

    /// Encodes a key like a region boundary, so that the two can be compared.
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
    fn a_prefix_covers_exactly_its_keys() {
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
            assert_eq!(space.range(prefix), (start.into(), end.into()), "{space}");
        }
    }
}
