//! Key spaces, and the prefixes of API v2.

use std::fmt;

use crate::{KeyRange, prefix_end};

/// Size of the mode byte and the big-endian keyspace ID that start each key of API v2.
pub const PREFIX_BYTES: usize = 4;
/// The end of all transactional keys of API v2, whose keyspace IDs are below 65,536.
pub const TXN_V2_END: &[u8] = &[Mode::Txn as u8, 1];

/// Whether a key is raw or transactional. The value is the key's first byte in API v2.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Mode {
    /// The key has one value.
    Raw = b'r',
    /// The key has versions.
    Txn = b'x',
}

impl Mode {
    /// Both modes, in key order.
    pub const ALL: [Mode; 2] = [Mode::Raw, Mode::Txn];

    /// Returns the mode that the first byte of an API v2 key names.
    #[inline]
    #[must_use]
    pub fn of(key: &[u8]) -> Option<Mode> {
        let first = *key.first()?;
        Mode::ALL.into_iter().find(|mode| *mode as u8 == first)
    }

    /// Returns the prefix of a keyspace. An ID has three bytes; the fourth is ignored.
    #[inline]
    #[must_use]
    pub const fn prefix(self, keyspace_id: u32) -> [u8; PREFIX_BYTES] {
        let [_, high, middle, low] = keyspace_id.to_be_bytes();
        [self as u8, high, middle, low]
    }

    /// Returns the plain key of a user key in a keyspace.
    #[inline]
    #[must_use]
    pub fn key(self, keyspace_id: u32, user_key: &[u8]) -> Vec<u8> {
        [&self.prefix(keyspace_id)[..], user_key].concat()
    }

    /// Returns the plain keys of a keyspace whose user keys start with `prefix`.
    #[must_use]
    pub fn range(self, keyspace_id: u32, prefix: &[u8]) -> KeyRange<Vec<u8>> {
        let start = self.key(keyspace_id, prefix);
        let mut end = prefix_end(&start);
        // Stores expect a complete keyspace ID in each bound.
        end.resize(end.len().max(PREFIX_BYTES), 0);
        KeyRange { start, end }
    }
}

/// Splits a plain key of API v2 into its keyspace ID and its user key, unless it is too short.
#[inline]
#[must_use]
pub fn split_keyspace(key: &[u8]) -> Option<(u32, &[u8])> {
    let (&[_, high, middle, low], user_key) = key.split_first_chunk::<PREFIX_BYTES>()?;
    Some((u32::from_be_bytes([0, high, middle, low]), user_key))
}

/// A key space. Equal bytes in different spaces are different keys, so the bytes of a key never
/// determine its space.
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

impl Space {
    /// All key spaces. The index of each is its number in messages and archives.
    pub const ALL: [Space; 4] = [Space::TxnV1, Space::TxnV2, Space::RawV1, Space::RawV2];

    /// Returns the space of a mode and an API version.
    #[inline]
    #[must_use]
    pub fn new(mode: Mode, is_api_v2: bool) -> Space {
        match (mode, is_api_v2) {
            (Mode::Txn, false) => Space::TxnV1,
            (Mode::Txn, true) => Space::TxnV2,
            (Mode::Raw, false) => Space::RawV1,
            (Mode::Raw, true) => Space::RawV2,
        }
    }

    /// Returns whether the space is divided into keyspaces.
    #[inline]
    #[must_use]
    pub fn is_api_v2(self) -> bool {
        matches!(self, Space::TxnV2 | Space::RawV2)
    }

    /// Returns whether a plain key has the prefix that this space requires.
    #[inline]
    #[must_use]
    pub fn admits(self, key: &[u8]) -> bool {
        match self {
            Space::TxnV1 | Space::RawV1 => true,
            Space::TxnV2 => matches!(key, [mode, 0, _, _, ..] if *mode == Mode::Txn as u8),
            Space::RawV2 => matches!(key, [mode, _, _, _, ..] if *mode == Mode::Raw as u8),
        }
    }

    /// Returns the range of all plain keys in this space.
    #[must_use]
    pub fn all_keys(self) -> KeyRange<Vec<u8>> {
        match self {
            Space::TxnV1 | Space::RawV1 => KeyRange::with_prefix(b""),
            Space::TxnV2 => KeyRange::new(Mode::Txn.key(0, b""), TXN_V2_END.to_vec()),
            Space::RawV2 => KeyRange::with_prefix(&[Mode::Raw as u8]),
        }
    }

    /// Splits a plain key into its keyspace ID, if it has one, and its user key.
    #[inline]
    #[must_use]
    pub fn user_key(self, key: &[u8]) -> (Option<u32>, &[u8]) {
        match split_keyspace(key) {
            Some((id, user_key)) if self.is_api_v2() => (Some(id), user_key),
            _ => (None, key),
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
