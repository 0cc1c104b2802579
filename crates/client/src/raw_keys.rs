//! The three forms of a raw key.
//!
//! The caller passes a *user key*. Adding the keyspace's prefix yields the *key* that stores
//! receive and return. The memcomparable encoding of that key is its *position*, which is compared
//! with region boundaries. In API v1, all three are equal.

use crate::call::Call;
use crate::{Error, Keyspace, Result};
use bytes::Bytes;
use std::borrow::Cow;
use strata_keys::memcomparable::{decode_exact, encode};
use strata_keys::{Mode, PREFIX_BYTES, is_before};
use strata_proto::stratapb::RawSpace;
use strata_proto::{kvrpcpb, metapb};

/// The raw key space that a client uses. In every range of user keys, an empty end means no upper
/// bound.
#[derive(Debug, Clone, Copy)]
pub(crate) enum RawKeys {
    V1,
    V2(Keyspace),
}

impl RawKeys {
    pub(crate) fn space(self) -> RawSpace {
        match self {
            Self::V1 => RawSpace::RawV1,
            Self::V2(_) => RawSpace::RawV2,
        }
    }

    pub(crate) fn with_api_version(self, mut call: Call) -> Call {
        if let Self::V2(_) = self {
            call.context.api_version = kvrpcpb::ApiVersion::V2.into();
        }
        call
    }

    pub(crate) fn key(self, user_key: &[u8]) -> Bytes {
        match self {
            Self::V1 => Bytes::copy_from_slice(user_key),
            Self::V2(keyspace) => keyspace.key(Mode::Raw, user_key),
        }
    }

    /// Like [`Self::key`], but copies nothing in API v1.
    pub(crate) fn prefixed(self, user_key: Bytes) -> Bytes {
        match self {
            Self::V1 => user_key,
            Self::V2(_) => self.key(&user_key),
        }
    }

    pub(crate) fn user_key(self, key: Bytes) -> Bytes {
        match self {
            Self::V1 => key,
            Self::V2(_) => key.slice(PREFIX_BYTES.min(key.len())..),
        }
    }

    /// Converts a range of user keys to the key range that stores receive.
    pub(crate) fn range(self, start: &[u8], end: &[u8]) -> kvrpcpb::KeyRange {
        kvrpcpb::KeyRange {
            start_key: self.key(start),
            end_key: match self {
                Self::V2(keyspace) if end.is_empty() => keyspace.end(Mode::Raw),
                _ => self.key(end),
            },
        }
    }

    pub(crate) fn position(self, user_key: &[u8]) -> Cow<'_, [u8]> {
        match self {
            Self::V1 => Cow::Borrowed(user_key),
            Self::V2(_) => Cow::Owned(encode(&self.key(user_key))),
        }
    }

    /// Like [`Self::position`], for the end of a range.
    pub(crate) fn end_position(self, end: &[u8]) -> Cow<'_, [u8]> {
        match self {
            Self::V2(keyspace) if end.is_empty() => Cow::Owned(encode(&keyspace.end(Mode::Raw))),
            _ => self.position(end),
        }
    }

    /// Returns the part of a range of user keys that lies in a region, which must overlap it.
    pub(crate) fn clip(
        self,
        region: &metapb::Region,
        start: &Bytes,
        end: &Bytes,
    ) -> Result<(Bytes, Bytes)> {
        let (lower, upper) = (self.position(start), self.end_position(end));
        // Decode a region boundary only if it lies inside the range. A boundary outside the range
        // may be an unencoded key of API v1.
        let clip = |boundary: &Bytes, bound: &Bytes| match boundary[..] > *lower
            && is_before(boundary, &upper)
        {
            true => self.user_key_at(boundary),
            false => Ok(bound.clone()),
        };
        Ok((clip(&region.start_key, start)?, clip(&region.end_key, end)?))
    }

    fn user_key_at(self, boundary: &Bytes) -> Result<Bytes> {
        match self {
            Self::V1 => Ok(boundary.clone()),
            Self::V2(_) => decode_exact(boundary)
                .map(|key| self.user_key(key.into()))
                .ok_or_else(|| {
                    Error::Malformed("a region boundary within the keyspace is not encoded".into())
                }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clip(keys: RawKeys, bounds: [&[u8]; 2], start: &'static str, end: &'static str) -> String {
        let region = metapb::Region {
            start_key: Bytes::copy_from_slice(bounds[0]),
            end_key: Bytes::copy_from_slice(bounds[1]),
            ..Default::default()
        };
        match keys.clip(&region, &start.into(), &end.into()) {
            Ok((low, high)) => format!("{}..{}", low.escape_ascii(), high.escape_ascii()),
            Err(_) => "error".to_owned(),
        }
    }

    #[test]
    fn range_is_clipped_to_its_region() {
        assert_eq!(clip(RawKeys::V1, [b"f", b"m"], "a", ""), "f..m");
        assert_eq!(clip(RawKeys::V1, [b"f", b"m"], "g", "h"), "g..h");
        assert_eq!(clip(RawKeys::V1, [b"", b""], "g", ""), "g..");
    }

    #[test]
    fn clipping_ignores_region_boundaries_outside_the_keyspace() {
        let keys = RawKeys::V2(Keyspace::with_id(7).unwrap());
        let (middle, next) = (encode(b"r\0\0\x07m"), encode(b"r\0\0\x08"));
        assert_eq!(clip(keys, [b"a", &middle[..]], "", ""), "..m");
        assert_eq!(clip(keys, [&middle[..], &next[..]], "", ""), "m..");
        assert_eq!(clip(keys, [b"a", b"z"], "g", "h"), "g..h");
        assert_eq!(clip(keys, [b"a", b"r\0\0\x07m"], "", ""), "error");
        let range = keys.range(b"", b"");
        assert_eq!(range.start_key, b"r\0\0\x07"[..]);
        assert_eq!(range.end_key, b"r\0\0\x08"[..]);
    }
}
