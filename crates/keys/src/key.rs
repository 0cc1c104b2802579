//! Converts between the forms of a key. A conversion that changes nothing copies nothing.

use std::borrow::Cow;

use crate::{Mode, Space, memcomparable};

/// A key as requests and responses carry it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlainKey<'a> {
    space: Space,
    bytes: Cow<'a, [u8]>,
}

impl<'a> PlainKey<'a> {
    /// Borrows bytes that already have this form.
    #[inline]
    #[must_use]
    pub fn new(space: Space, bytes: &'a [u8]) -> Self {
        let bytes = Cow::Borrowed(bytes);
        Self { space, bytes }
    }

    /// Converts the key that an application wrote. Without a keyspace, it belongs to API v1.
    #[inline]
    #[must_use]
    pub fn of_user_key(mode: Mode, keyspace_id: Option<u32>, user_key: &'a [u8]) -> Self {
        let space = Space::new(mode, keyspace_id.is_some());
        let bytes = match keyspace_id {
            Some(id) => Cow::Owned(mode.key(id, user_key)),
            None => Cow::Borrowed(user_key),
        };
        Self { space, bytes }
    }

    /// Returns the form that is compared with region boundaries.
    #[inline]
    #[must_use]
    pub fn encode(self) -> EncodedKey<'a> {
        let space = self.space;
        let bytes = match space {
            Space::RawV1 => self.bytes,
            _ => Cow::Owned(memcomparable::encode(&self.bytes)),
        };
        EncodedKey { space, bytes }
    }

    /// Returns the bytes, without copying them.
    #[inline]
    #[must_use]
    pub fn into_bytes(self) -> Cow<'a, [u8]> {
        self.bytes
    }
}

impl AsRef<[u8]> for PlainKey<'_> {
    #[inline]
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// A key as it is stored, and compared with region boundaries. It is [`memcomparable`], except that
/// a raw key of API v1 stays unchanged, as in TiKV.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EncodedKey<'a> {
    space: Space,
    bytes: Cow<'a, [u8]>,
}

impl<'a> EncodedKey<'a> {
    /// Borrows bytes that already have this form.
    #[inline]
    #[must_use]
    pub fn new(space: Space, bytes: &'a [u8]) -> Self {
        let bytes = Cow::Borrowed(bytes);
        Self { space, bytes }
    }

    /// Returns the plain key, or `None` if the bytes are malformed.
    #[inline]
    #[must_use]
    pub fn decode(self) -> Option<PlainKey<'a>> {
        let space = self.space;
        let bytes = match space {
            Space::RawV1 => self.bytes,
            _ => Cow::Owned(memcomparable::decode_exact(&self.bytes)?),
        };
        Some(PlainKey { space, bytes })
    }

    /// Returns the bytes, without copying them.
    #[inline]
    #[must_use]
    pub fn into_bytes(self) -> Cow<'a, [u8]> {
        self.bytes
    }
}

impl AsRef<[u8]> for EncodedKey<'_> {
    #[inline]
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Returns whether a region may start at these bytes.
///
/// A client of API v2 decodes the region boundaries in its key range, so those must be valid
/// encodings. This is enforced for the first 65,536 keyspaces, whose IDs start with a zero byte.
#[must_use]
pub fn may_be_boundary(bytes: &[u8]) -> bool {
    let is_in_keyspace = Mode::of(bytes).is_some() && bytes.get(1) == Some(&0);
    !is_in_keyspace || memcomparable::is_encoding(bytes)
}
