//! The stored format of a raw value: a flags byte, an optional expiry time, and the user's value.
//!
//! | flags | second field | third field |
//! |---|---|---|
//! | 0 | user value | |
//! | 1 | expiry: 8 bytes, big-endian, milliseconds since 1970 | user value |
//!
//! TTL support is always enabled, and costs one byte for values that never expire. The expiry time
//! is absolute. It is computed from the region clock when the command is applied, so that all
//! replicas store the same bytes.

use bytes::{BufMut, Bytes, BytesMut};
use strata_proto::scattered::{SHARED_BYTES_MIN, Scattered};

use crate::batch::PutValue;

const FLAGS_PLAIN: u8 = 0;
const FLAGS_EXPIRY: u8 = 1;
const EXPIRY_BYTES: usize = 8;
const MILLISECONDS_PER_SECOND: u64 = 1000;

/// Maximum TTL in seconds. Converted to milliseconds, this is half the range of a `u64`. The other
/// half is left for the clock, so that adding a TTL to the clock never overflows.
pub const TTL_SECONDS_MAX: u64 = i64::MAX as u64 / MILLISECONDS_PER_SECOND;

/// Why a stored value is not a valid raw value. Such a value is corrupt or was not written by
/// StrataKV.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RawValueError {
    /// The stored value is empty, so it has no flags byte.
    #[error("raw value is empty, it lacks its flags byte")]
    Empty,
    /// The value has flags that this version does not support.
    #[error("raw value has unknown flags {0:#04x}")]
    UnknownFlags(u8),
    /// The flags indicate an expiry time, but the value is too short to contain one.
    #[error("raw value of {0} bytes is too short for its expiry")]
    Truncated(usize),
}

/// A decoded raw value; `V` is `&[u8]` or [`Bytes`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RawValue<V> {
    /// The user's value.
    pub value: V,
    /// Expiry time in Unix milliseconds, or `None` if the value never expires.
    pub expires_at_ms: Option<u64>,
}

impl<V> RawValue<V> {
    /// Returns whether the value has expired at `clock_ms`, that is, whether expiry <= clock.
    pub fn is_expired(&self, clock_ms: u64) -> bool {
        self.expires_at_ms.is_some_and(|expiry| expiry <= clock_ms)
    }

    /// Returns the remaining TTL at `clock_ms` in seconds: `None` if the value never expires, and 0
    /// if it has expired. The result is rounded up, because clients read 0 as "no expiry", so a
    /// live value must never report 0.
    pub fn ttl_seconds(&self, clock_ms: u64) -> Option<u64> {
        self.expires_at_ms.map(|expiry| {
            expiry
                .saturating_sub(clock_ms)
                .div_ceil(MILLISECONDS_PER_SECOND)
        })
    }
}

/// Returns the expiry time of a value written at `clock_ms`, or `None` if the TTL is 0, which means
/// no expiry. Saturates instead of overflowing.
#[must_use]
pub fn expiry_after(clock_ms: u64, ttl_seconds: u64) -> Option<u64> {
    (ttl_seconds > 0)
        .then(|| clock_ms.saturating_add(ttl_seconds.saturating_mul(MILLISECONDS_PER_SECOND)))
}

/// Encodes a value for storage.
#[must_use]
pub fn encode(value: &[u8], expires_at_ms: Option<u64>) -> Bytes {
    let mut out = BytesMut::with_capacity(1 + EXPIRY_BYTES + value.len());
    put_header(&mut out, expires_at_ms);
    out.put_slice(value);
    out.freeze()
}

/// Like [`encode`], but does not copy a large value.
#[must_use]
pub fn encode_shared(value: &Bytes, expires_at_ms: Option<u64>) -> PutValue {
    if value.len() < SHARED_BYTES_MIN {
        return encode(value, expires_at_ms).into();
    }
    let mut out = Scattered::default();
    put_header(&mut out, expires_at_ms);
    out.put(value.clone());
    PutValue::Scattered(out.into())
}

fn put_header(out: &mut impl BufMut, expires_at_ms: Option<u64>) {
    match expires_at_ms {
        None => out.put_u8(FLAGS_PLAIN),
        Some(expiry) => {
            out.put_u8(FLAGS_EXPIRY);
            out.put_u64(expiry);
        }
    }
}

/// Decodes a stored value without copying it.
///
/// # Errors
/// If the value was not produced by [`encode`].
pub fn decode(bytes: &[u8]) -> Result<RawValue<&[u8]>, RawValueError> {
    match bytes.split_first() {
        None => Err(RawValueError::Empty),
        Some((&FLAGS_PLAIN, value)) => Ok(RawValue {
            value,
            expires_at_ms: None,
        }),
        Some((&FLAGS_EXPIRY, rest)) => {
            let (expiry, value) = rest
                .split_first_chunk::<EXPIRY_BYTES>()
                .ok_or(RawValueError::Truncated(bytes.len()))?;
            Ok(RawValue {
                value,
                expires_at_ms: Some(u64::from_be_bytes(*expiry)),
            })
        }
        Some((&flags, _)) => Err(RawValueError::UnknownFlags(flags)),
    }
}

/// Like [`decode`], but the result shares the buffer of `bytes`.
///
/// # Errors
/// If the value was not produced by [`encode`].
pub fn decode_bytes(bytes: &Bytes) -> Result<RawValue<Bytes>, RawValueError> {
    let decoded = decode(bytes)?;
    Ok(RawValue {
        value: bytes.slice_ref(decoded.value),
        expires_at_ms: decoded.expires_at_ms,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn raw_value_has_the_documented_format() {
        assert_eq!(&encode(b"ab", None)[..], b"\x00ab");
        assert_eq!(
            &encode(b"ab", Some(0x0102))[..],
            b"\x01\0\0\0\0\0\0\x01\x02ab"
        );
    }

    #[test]
    fn raw_value_expires_when_clock_reaches_expiry() {
        let value = RawValue {
            value: (),
            expires_at_ms: Some(1000),
        };
        assert!(!value.is_expired(999));
        assert!(value.is_expired(1000));
        assert_eq!(value.ttl_seconds(1), Some(1));
        assert_eq!(value.ttl_seconds(1000), Some(0));
        assert_eq!(expiry_after(5, 0), None);
        assert_eq!(expiry_after(5, 2), Some(2005));
        assert_eq!(expiry_after(5, u64::MAX), Some(u64::MAX));
    }

    #[test]
    fn shared_value_is_stored_in_the_same_format() {
        use crate::{Cf, Durability, Engine, EngineOptions, ReadView, RocksEngine, WriteBatch};

        let directory = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(directory.path(), &EngineOptions::default()).unwrap();
        let value: Bytes = (0..SHARED_BYTES_MIN).map(|at| at as u8).collect();
        for expiry in [None, Some(7)] {
            let (shared, expected) = (encode_shared(&value, expiry), encode(&value, expiry));
            assert!(matches!(shared, PutValue::Scattered(_)));
            assert_eq!(shared.bytes(), expected.len());
            assert_eq!(shared.joined(), expected);
            let mut batch = WriteBatch::new();
            batch.put(Cf::Raw, "za", shared);
            engine.write(&batch, Durability::Unsynced).unwrap();
            assert_eq!(engine.get(Cf::Raw, b"za").unwrap(), Some(expected));
        }
    }

    #[test]
    fn corrupt_raw_value_is_refused() {
        assert_eq!(decode(b""), Err(RawValueError::Empty));
        assert_eq!(decode(b"\x02x"), Err(RawValueError::UnknownFlags(2)));
        assert_eq!(decode(b"\x011234567"), Err(RawValueError::Truncated(8)));
    }

    proptest! {
        #![proptest_config(crate::proptest_config::seeded(256))]

        #[test]
        fn raw_value_round_trips(value: Vec<u8>, expiry: Option<u64>) {
            let encoded = encode(&value, expiry);
            let back = decode_bytes(&encoded).unwrap();
            prop_assert_eq!(&back.value[..], &value[..]);
            prop_assert_eq!(back.expires_at_ms, expiry);
        }

        #[test]
        fn raw_value_decode_never_panics(bytes: Vec<u8>) {
            let _ = decode(&bytes);
        }
    }
}
