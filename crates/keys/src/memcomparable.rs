//! The memcomparable encoding of byte strings.
//!
//! A string is split into groups of eight bytes, and the last group is padded with zeros. Each
//! group is followed by a marker: 0xFF minus the number of padding bytes. If the string ends with a
//! full group, a group of only padding follows (marker 0xF7). The key layout relies on two
//! properties:
//! * Encodings sort bytewise in the same order as the original strings.
//! * No encoding is a prefix of another, so a suffix never affects the order.

/// Bytes of payload in a group.
const GROUP_BYTES: usize = 8;
/// Marker of a group without padding.
const MARKER_FULL: u8 = 0xff;

/// Why a byte string is not a valid encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The input ends in the middle of a group.
    #[error("encoded key ends within a group")]
    UnexpectedEnd,
    /// A marker indicates more than eight padding bytes.
    #[error("encoded key has the invalid marker {0:#04x}")]
    InvalidMarker(u8),
    /// Padding is not zero.
    #[error("encoded key has padding that is not zero")]
    InvalidPadding,
}

/// Returns the encoded length of a string of `length` bytes.
#[inline]
#[must_use]
pub fn encoded_len(length: usize) -> usize {
    (length / GROUP_BYTES + 1) * (GROUP_BYTES + 1)
}

/// Returns the length of the encoding with which `bytes` begin, or `None` if it does not end. Only
/// the markers are read.
#[inline]
#[must_use]
pub fn leading_len(bytes: &[u8]) -> Option<usize> {
    let (groups, _) = bytes.as_chunks::<{ GROUP_BYTES + 1 }>();
    let full = groups
        .iter()
        .position(|[.., marker]| *marker != MARKER_FULL)?;
    Some((full + 1) * (GROUP_BYTES + 1))
}

/// Appends the encoding of `plain` to `out`.
#[inline]
pub fn encode_into(out: &mut Vec<u8>, plain: &[u8]) {
    out.reserve(encoded_len(plain.len()));
    let (groups, rest) = plain.as_chunks::<GROUP_BYTES>();
    for group in groups {
        out.extend_from_slice(group);
        out.push(MARKER_FULL);
    }
    let padding = GROUP_BYTES - rest.len();
    out.extend_from_slice(rest);
    out.resize(out.len() + padding, 0);
    out.push(MARKER_FULL - padding as u8);
}

/// Returns the encoding of `plain`.
#[inline]
#[must_use]
pub fn encode(plain: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(encoded_len(plain.len()));
    encode_into(&mut out, plain);
    out
}

/// Decodes the encoding at the start of `bytes`. Returns the plain string and the number of bytes
/// consumed.
///
/// # Errors
/// If `bytes` does not start with a valid encoding.
pub fn decode(bytes: &[u8]) -> Result<(Vec<u8>, usize), DecodeError> {
    let mut plain = Vec::with_capacity(bytes.len());
    let (groups, _) = bytes.as_chunks::<{ GROUP_BYTES + 1 }>();
    for (number, &[payload @ .., marker]) in groups.iter().enumerate() {
        let padding = usize::from(MARKER_FULL - marker);
        if padding > GROUP_BYTES {
            return Err(DecodeError::InvalidMarker(marker));
        }
        let (kept, padded) = payload.split_at(GROUP_BYTES - padding);
        if padded.iter().any(|byte| *byte != 0) {
            return Err(DecodeError::InvalidPadding);
        }
        plain.extend_from_slice(kept);
        if padding > 0 {
            return Ok((plain, (number + 1) * (GROUP_BYTES + 1)));
        }
    }
    Err(DecodeError::UnexpectedEnd)
}

/// Decodes `bytes` if it is exactly one valid encoding.
#[inline]
#[must_use]
pub fn decode_exact(bytes: &[u8]) -> Option<Vec<u8>> {
    let (plain, length) = decode(bytes).ok()?;
    (length == bytes.len()).then_some(plain)
}

/// Decodes an encoding whose end was cut off. The result may end with padding.
#[must_use]
pub fn decode_truncated(bytes: &[u8]) -> Option<Vec<u8>> {
    let groups = bytes.chunks(GROUP_BYTES + 1);
    let payload = groups.flat_map(|group| group.iter().take(GROUP_BYTES));
    (decode(bytes) == Err(DecodeError::UnexpectedEnd)).then(|| payload.copied().collect())
}

/// Returns whether `bytes` is exactly one valid encoding.
#[must_use]
pub fn is_encoding(bytes: &[u8]) -> bool {
    decode_exact(bytes).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{seeded, strings};
    use proptest::prelude::*;

    #[test]
    fn encoding_matches_known_examples() {
        assert_eq!(encode(b""), [0, 0, 0, 0, 0, 0, 0, 0, 0xf7]);
        assert_eq!(encode(b"r\0\0\0"), [b'r', 0, 0, 0, 0, 0, 0, 0, 0xfb]);
        assert_eq!(
            encode(b"12345678"),
            b"12345678\xff\0\0\0\0\0\0\0\0\xf7".to_vec()
        );
    }

    #[test]
    fn decoding_refuses_malformed_input() {
        assert_eq!(decode(b""), Err(DecodeError::UnexpectedEnd));
        assert_eq!(decode(b"12345678\xff"), Err(DecodeError::UnexpectedEnd));
        assert_eq!(
            decode(&[0, 0, 0, 0, 0, 0, 0, 0, 0xf6]),
            Err(DecodeError::InvalidMarker(0xf6))
        );
        assert_eq!(
            decode(&[1, 0, 0, 0, 0, 0, 0, 0, 0xf7]),
            Err(DecodeError::InvalidPadding)
        );
    }

    proptest! {
        #![proptest_config(seeded())]

        #[test]
        fn key_encoding_order_matches_plain_order(a in strings(), b in strings()) {
            prop_assert_eq!(encode(&a).cmp(&encode(&b)), a.cmp(&b));
        }

        #[test]
        fn suffixes_do_not_affect_the_encoding_order(
            a in strings(), b in strings(), x in strings(), y in strings()
        ) {
            prop_assume!(a != b);
            let with = |key: &[u8], tail: &[u8]| [encode(key), tail.to_vec()].concat();
            prop_assert_eq!(with(&a, &x).cmp(&with(&b, &y)), a.cmp(&b));
        }

        #[test]
        fn key_encoding_round_trips(a in strings(), tail in strings()) {
            let mut bytes = encode(&a);
            prop_assert_eq!(bytes.len(), encoded_len(a.len()));
            prop_assert!(is_encoding(&bytes));
            let length = bytes.len();
            bytes.extend(&tail);
            prop_assert_eq!(decode(&bytes), Ok((a, length)));
        }

        #[test]
        fn key_decoding_accepts_only_canonical_encodings(bytes in strings()) {
            if let Ok((plain, length)) = decode(&bytes) {
                prop_assert_eq!(encode(&plain), bytes[..length].to_vec());
            }
        }
    }
}
