//! State records: protobuf messages with their own checksum.
//!
//! RocksDB verifies its own blocks, but the records that hold votes and the applied index also get
//! an end-to-end check. It detects a record that was corrupted in memory or stored under the wrong
//! key, before a peer acts on that record.
//!
//! A record consists of the protobuf bytes and a four-byte CRC-32 (IEEE, big-endian). The CRC
//! covers the record's key and the protobuf bytes.
//!
//! A record that fails the check causes an [`Error::CorruptRecord`] with its kind and key, and the
//! process stops rather than serve wrong data.

use std::ops::ControlFlow;

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;

use crate::batch::WriteBatch;
use crate::engine::{Cf, Direction, ReadView};
pub use crate::error::RecordKind;
use crate::error::{Error, RecordError};

const CHECKSUM_BYTES: usize = 4;

/// Encodes `message` for storage under `key`.
#[must_use]
pub fn encode<M: Message>(key: &[u8], message: &M) -> Bytes {
    let mut out = BytesMut::with_capacity(message.encoded_len() + CHECKSUM_BYTES);
    message
        .encode(&mut out)
        .expect("a growable buffer has space for a message");
    let sum = checksum(key, &out);
    out.put_u32(sum);
    out.freeze()
}

/// Verifies and decodes the record stored under `key`.
///
/// # Errors
/// `CorruptRecord` if the checksum does not match or the message cannot be decoded.
pub fn decode<M: Message + Default>(
    kind: RecordKind,
    key: &[u8],
    stored: &Bytes,
) -> Result<M, Error> {
    let failure = |cause| Error::CorruptRecord {
        kind,
        key: hex::encode(key),
        cause,
    };
    let body_bytes = stored
        .len()
        .checked_sub(CHECKSUM_BYTES)
        .ok_or_else(|| failure(RecordError::TooShort(stored.len())))?;
    let (body, tail) = stored.split_at(body_bytes);
    let found = u32::from_be_bytes(tail.try_into().expect("four bytes were split off"));
    let expected = checksum(key, body);
    if found != expected {
        return Err(failure(RecordError::Checksum { found, expected }));
    }
    M::decode(stored.slice(..body_bytes)).map_err(|_| failure(RecordError::Protobuf))
}

/// Adds the record to a batch.
pub fn put<M: Message>(batch: &mut WriteBatch, cf: Cf, key: impl Into<Bytes>, message: &M) {
    let key = key.into();
    let value = encode(&key, message);
    batch.put(cf, key, value);
}

/// Reads the record under `key`. Returns `None` if it does not exist.
///
/// # Errors
/// Engine errors and `CorruptRecord`.
pub fn get<M: Message + Default>(
    view: &(impl ReadView + ?Sized),
    cf: Cf,
    kind: RecordKind,
    key: &[u8],
) -> Result<Option<M>, Error> {
    match view.get(cf, key)? {
        None => Ok(None),
        Some(stored) => decode(kind, key, &stored).map(Some),
    }
}

/// Reads all records in `start..end`, in key order.
///
/// # Errors
/// Engine errors and `CorruptRecord`.
pub fn get_all<M: Message + Default>(
    view: &(impl ReadView + ?Sized),
    cf: Cf,
    kind: RecordKind,
    (start, end): (Vec<u8>, Vec<u8>),
) -> Result<Vec<M>, Error> {
    let mut records = Vec::new();
    let mut visit = |key: &[u8], value: &[u8]| {
        let record = decode(kind, key, &Bytes::copy_from_slice(value));
        let next = match record {
            Ok(_) => ControlFlow::Continue(()),
            Err(_) => ControlFlow::Break(()),
        };
        records.push(record);
        next
    };
    view.scan(cf, &start, Some(&end), Direction::Forward, &mut visit)?;
    records.into_iter().collect()
}

fn checksum(key: &[u8], body: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(key);
    hasher.update(body);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;
    use strata_proto::stratapb::RaftApplyState;

    fn state() -> RaftApplyState {
        RaftApplyState {
            applied_index: 17,
            applied_term: 6,
            truncated_index: 5,
            truncated_term: 5,
            region_clock_ms: 1_700_000_000_000,
            is_sealed: false,
        }
    }

    #[test]
    fn record_round_trips() {
        let stored = encode(b"key", &state());
        let back: RaftApplyState = decode(RecordKind::RaftApplyState, b"key", &stored).unwrap();
        assert_eq!(back, state());
    }

    #[test]
    fn checksum_detects_every_flipped_bit() {
        let stored = encode(b"key", &state());
        for bit in 0..stored.len() * 8 {
            let mut damaged = stored.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            let result: Result<RaftApplyState, _> =
                decode(RecordKind::RaftApplyState, b"key", &damaged.into());
            assert!(
                matches!(&result, Err(Error::CorruptRecord { kind, key, .. })
                    if *kind == RecordKind::RaftApplyState && key == "6b6579"),
                "bit {bit}: {result:?}"
            );
        }
    }

    #[test]
    fn record_stored_under_the_wrong_key_is_refused() {
        let stored = encode(b"key", &state());
        let result: Result<RaftApplyState, _> = decode(RecordKind::RaftApplyState, b"kez", &stored);
        assert!(matches!(result, Err(Error::CorruptRecord { .. })));
    }

    #[test]
    fn truncated_record_is_refused() {
        let result: Result<RaftApplyState, _> = decode(
            RecordKind::RaftApplyState,
            b"key",
            &Bytes::from_static(b"abc"),
        );
        assert!(matches!(
            result,
            Err(Error::CorruptRecord {
                cause: RecordError::TooShort(3),
                ..
            })
        ));
    }
}
