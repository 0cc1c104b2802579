//! The file format of the log.
//!
//! A file consists of a one-page header followed by records. Each record is one write batch:
//!
//! | bytes | file header |
//! |---|---|
//! | 0..8 | `STRATAL1` |
//! | 8..16 | generation of the file |
//! | 16..24 | sequence number of the file's first record |
//! | 24..32 | oldest generation in use |
//! | 32..40 | mark of the generation, a random number |
//! | 40..44 | CRC-32 of the preceding fields |
//!
//! | bytes | record |
//! |---|---|
//! | 0..4 | CRC-32 of the rest of the record |
//! | 4..8 | payload length |
//! | 8..16 | mark of the generation |
//! | 16..24 | sequence number, consecutive across records |
//! | 24..32 | last synced sequence number at the time of writing |
//! | 32.. | payload: a list of changes |
//!
//! A change starts with a type byte: 1 for a put, 2 for a delete, and 3 for a range delete. A put
//! continues with a key and a value, a delete with a key, and a range delete with two keys. Each
//! key and value is prefixed with its length as a varint. Integers are little-endian, and the
//! CRC-32 is the IEEE variant.
//!
//! Files are recycled. Each use of a file is a *generation*, which is identified by a random
//! number, its *mark*. Because of recycling, the bytes after a file's last record are either
//! unwritten or left over from an earlier generation. The header of a new generation overwrites the
//! old header in place. This is atomic, because a header fits in one disk sector.
//!
//! A record is valid only if it has the mark of its file's generation and the next sequence number.
//! Clients cannot know the mark, so no value that they write can be mistaken for a record. Decoding
//! never panics on data from disk.

use bytes::{Buf, BufMut};

use crate::batch::{Change, WriteBatch};

/// Offset of the first record. The file header has a page to itself, so that writing a record never
/// touches the header.
pub(super) const FILE_HEADER_BYTES: u64 = 4096;
/// Size of a record's header.
pub(super) const RECORD_HEADER_BYTES: usize = 32;

const MAGIC: [u8; 8] = *b"STRATAL1";
/// Size of the used part of a file header.
pub(super) const FILE_HEADER_FIELDS_BYTES: usize = 44;
const PUT: u8 = 1;
const DELETE: u8 = 2;
const DELETE_RANGE: u8 = 3;
/// Exclusive upper limit for the generations and sequence numbers read from disk, so that
/// incrementing them never overflows.
const NUMBER_END: u64 = 1 << 62;

/// Encodes `magic`, the numbers, and the checksum of both.
pub(super) fn seal(magic: [u8; 8], numbers: &[u64]) -> Vec<u8> {
    let mut out = magic.to_vec();
    out.extend(numbers.iter().flat_map(|number| number.to_le_bytes()));
    out.put_u32_le(crc32fast::hash(&out));
    out
}

/// Returns the numbers at the start of `bytes`, if [`seal`] has encoded them with this `magic`.
pub(super) fn unseal<const N: usize>(magic: [u8; 8], bytes: &[u8]) -> Option<[u64; N]> {
    let mut rest = bytes.strip_prefix(&magic)?.get(..N * 8)?;
    let numbers = std::array::from_fn(|_| rest.get_u64_le());
    bytes.starts_with(&seal(magic, &numbers)).then_some(numbers)
}

/// The header of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FileHeader {
    /// Identifies this use of the file, since files are recycled. Generations are consecutive
    /// across all files.
    pub generation: u64,
    /// Sequence number of the first record.
    pub first_sequence: u64,
    /// The oldest generation that was still in use when this header was written. Files of earlier
    /// generations are obsolete.
    pub oldest_generation: u64,
    /// A random number that identifies this generation. Each of the generation's records repeats
    /// it.
    pub mark: u64,
}

impl FileHeader {
    /// Encodes the header.
    pub fn encode(&self) -> Vec<u8> {
        seal(
            MAGIC,
            &[
                self.generation,
                self.first_sequence,
                self.oldest_generation,
                self.mark,
            ],
        )
    }

    /// Decodes the header at the start of a file. Returns `None` if it is truncated or invalid.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let [generation, first_sequence, oldest_generation, mark] = unseal(MAGIC, bytes)?;
        let is_sane = oldest_generation <= generation
            && generation < NUMBER_END
            && first_sequence < NUMBER_END;
        is_sane.then_some(Self {
            generation,
            first_sequence,
            oldest_generation,
            mark,
        })
    }
}

/// The header of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordHeader {
    /// CRC-32 of the rest of the record.
    pub checksum: u32,
    /// Length of the payload.
    pub length: usize,
    /// The random number from the file's header. Files are recycled, and this number distinguishes
    /// current records from leftover ones.
    pub mark: u64,
    /// The record's sequence number in the log.
    pub sequence: u64,
    /// The sequence number up to which the log was synced when this record was written.
    pub synced: u64,
}

impl RecordHeader {
    /// Decodes a header. Returns `None` if `bytes` is too short.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut fields = bytes.get(..RECORD_HEADER_BYTES)?;
        Some(Self {
            checksum: fields.get_u32_le(),
            length: fields.get_u32_le() as usize,
            mark: fields.get_u64_le(),
            sequence: fields.get_u64_le(),
            synced: fields.get_u64_le(),
        })
    }

    /// Returns whether `record`, which includes its header, matches this checksum.
    pub fn checksum_matches(&self, record: &[u8]) -> bool {
        record
            .get(4..RECORD_HEADER_BYTES + self.length)
            .is_some_and(|summed| crc32fast::hash(summed) == self.checksum)
    }
}

/// Builds a record: space for the header, followed by the payload.
pub(super) struct RecordBuilder {
    bytes: Vec<u8>,
}

impl RecordBuilder {
    /// Creates an empty record with capacity for `payload_bytes` of payload.
    pub fn with_capacity(payload_bytes: usize) -> Self {
        let mut bytes = Vec::with_capacity(RECORD_HEADER_BYTES + payload_bytes);
        bytes.resize(RECORD_HEADER_BYTES, 0);
        Self { bytes }
    }

    /// Adds a put.
    pub fn put(&mut self, key: &[u8], value: &[u8]) {
        self.bytes.push(PUT);
        self.field(key);
        self.field(value);
    }

    /// Adds all changes of a batch.
    pub fn changes(&mut self, batch: &WriteBatch) {
        for change in batch.changes() {
            match change {
                Change::Put { key, value, .. } => self.put(key, &value.joined()),
                Change::Delete { key, .. } => {
                    self.bytes.push(DELETE);
                    self.field(key);
                }
                Change::DeleteRange { start, end, .. } => {
                    self.bytes.push(DELETE_RANGE);
                    self.field(start);
                    self.field(end);
                }
            }
        }
    }

    /// Returns the current size, including the header.
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Fills in the header and returns the complete record.
    ///
    /// # Panics
    /// If the payload is 4 GiB or more.
    pub fn finish(&mut self, mark: u64, sequence: u64, synced: u64) -> &[u8] {
        let length = self.bytes.len() - RECORD_HEADER_BYTES;
        let length = u32::try_from(length).expect("a batch is smaller than 4 GiB");
        let mut header = &mut self.bytes[4..RECORD_HEADER_BYTES];
        header.put_u32_le(length);
        for number in [mark, sequence, synced] {
            header.put_u64_le(number);
        }
        let sum = crc32fast::hash(&self.bytes[4..]);
        self.bytes[..4].copy_from_slice(&sum.to_le_bytes());
        &self.bytes
    }

    /// Appends a length-prefixed key or value.
    fn field(&mut self, field: &[u8]) {
        prost::encode_length_delimiter(field.len(), &mut self.bytes).expect("a vector grows");
        self.bytes.extend_from_slice(field);
    }
}

/// A change decoded from a payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StoredChange<'a> {
    /// The key, the value, and the value's offset in the payload.
    Put(&'a [u8], &'a [u8], usize),
    /// The key to delete.
    Delete(&'a [u8]),
    /// The start key and the exclusive end key.
    DeleteRange(&'a [u8], &'a [u8]),
}

/// The error for a payload that cannot be parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Unparsed;

/// Iterates over the changes in a payload. A parse error is the last item.
pub(super) struct StoredChanges<'a> {
    payload: &'a [u8],
    at: usize,
}

impl<'a> StoredChanges<'a> {
    /// Creates an iterator over the changes in `payload`.
    pub fn of(payload: &'a [u8]) -> Self {
        Self { payload, at: 0 }
    }

    fn field(&mut self) -> Option<&'a [u8]> {
        let mut rest = self.payload.get(self.at..)?;
        let length = prost::decode_length_delimiter(&mut rest).ok()?;
        let (field, rest) = rest.split_at_checked(length)?;
        self.at = self.payload.len() - rest.len();
        Some(field)
    }

    fn change(&mut self) -> Option<StoredChange<'a>> {
        let kind = self.payload[self.at];
        self.at += 1;
        let key = self.field()?;
        match kind {
            PUT => {
                let value = self.field()?;
                Some(StoredChange::Put(key, value, self.at - value.len()))
            }
            DELETE => Some(StoredChange::Delete(key)),
            DELETE_RANGE => Some(StoredChange::DeleteRange(key, self.field()?)),
            _ => None,
        }
    }
}

impl<'a> Iterator for StoredChanges<'a> {
    type Item = Result<StoredChange<'a>, Unparsed>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.at >= self.payload.len() {
            return None;
        }
        let change = self.change().ok_or(Unparsed);
        if change.is_err() {
            self.at = self.payload.len();
        }
        Some(change)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Cf;
    use proptest::prelude::*;

    #[test]
    fn header_round_trips_and_detects_every_flipped_bit() {
        let header = FileHeader {
            generation: 7,
            first_sequence: 1 << 40,
            oldest_generation: 3,
            mark: 0x1234_5678_9abc_def0,
        };
        let bytes = header.encode();
        assert_eq!(FileHeader::decode(&bytes), Some(header));
        for none in [&[0; 100][..], &[], &bytes[..43]] {
            assert_eq!(FileHeader::decode(none), None);
        }
        for bit in 0..bytes.len() * 8 {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(FileHeader::decode(&damaged), None, "{bit}");
        }
    }

    #[test]
    fn record_round_trips_and_detects_every_flipped_bit() {
        let mut batch = WriteBatch::new();
        batch.put(Cf::RaftLog, "key", vec![9; 300]);
        batch.delete(Cf::RaftLog, "gone");
        batch.delete_range(Cf::RaftLog, "from", "to");
        batch.put(Cf::RaftLog, "", "");
        let mut builder = RecordBuilder::with_capacity(10);
        builder.changes(&batch);
        let record = builder.finish(3, 44, 43).to_vec();
        let header = RecordHeader::decode(&record).unwrap();
        assert_eq!((header.mark, header.sequence, header.synced), (3, 44, 43));
        assert!(header.checksum_matches(&record));
        let payload = &record[RECORD_HEADER_BYTES..];
        // The value is preceded by one type byte, one byte of key length, three key bytes, and two
        // bytes of value length.
        let first = 1 + 1 + 3 + 2;
        let expected = [
            Ok(StoredChange::Put(b"key", &[9; 300], first)),
            Ok(StoredChange::Delete(b"gone")),
            Ok(StoredChange::DeleteRange(b"from", b"to")),
            Ok(StoredChange::Put(b"", b"", payload.len())),
        ];
        assert!(StoredChanges::of(payload).eq(expected));
        for bit in 0..record.len() * 8 {
            let mut damaged = record.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            let header = RecordHeader::decode(&damaged).unwrap();
            assert!(!header.checksum_matches(&damaged), "bit {bit}");
        }
        assert!(!header.checksum_matches(&record[..record.len() - 1]));
    }

    proptest! {
        #![proptest_config(crate::proptest_config::seeded(256))]

        #[test]
        fn decoding_random_bytes_never_panics(noise: Vec<u8>) {
            let count = StoredChanges::of(&noise).count();
            prop_assert!(count <= noise.len());
            let _ = RecordHeader::decode(&noise).map(|header| header.checksum_matches(&noise));
            let _ = FileHeader::decode(&noise);
        }
    }
}
