//! A checksum of a region's contents, which is equal on all replicas with the same applied index.
//!
//! It covers the logical contents, which depend only on the log:
//!
//! * raw pairs that have not expired according to the region clock,
//! * transaction records,
//! * client sessions, which determine the responses to retried commands, and
//! * the system region's records.
//!
//! The checksum excludes the log, the hard state, the apply state and the region state. It also
//! excludes expired values, because each replica drops them at a different time.
//!
//! The checksum is a single CRC-64/XZ. For each kind of content, the CRC is fed the kind's name, a
//! zero byte, and then all records of that kind. Each record is fed as: key length (8 bytes,
//! big-endian), engine key, value length, stored value.
//!
//! The raw `Checksum` request uses a different method, which clients expect: it XORs the CRCs of
//! all pairs. That method would be too weak here. CRCs are linear, so swapping two values of equal
//! length leaves the XOR unchanged.

use std::ops::ControlFlow;

use crc::{CRC_64_XZ, Crc, Digest};
use strata_proto::metapb::Region;

use crate::engine::{ReadView, first_of};
use crate::error::Error;
use crate::raw_value;
use crate::snapshot::Content;

static CRC64: Crc<u64> = Crc::<u64>::new(&CRC_64_XZ);

/// The checksum of a region's logical contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RegionChecksum {
    /// Number of raw pairs, transaction records and system records. Sessions are not counted.
    pub keys: u64,
    /// CRC-64/XZ over all records in order.
    pub crc64: u64,
}

/// Computes a region's checksum as of the region clock `clock_ms`, in Unix milliseconds. `kv` must
/// be a consistent view.
///
/// # Errors
/// Engine errors, or `CorruptValue` if a raw value cannot be decoded.
pub fn region_checksum(
    kv: &impl ReadView,
    region: &Region,
    clock_ms: u64,
) -> Result<RegionChecksum, Error> {
    let whole = PartialChecksum::default().advance(kv, region, clock_ms, u64::MAX)?;
    Ok(whole.expect("no limit was set"))
}

/// A [`region_checksum`] that is computed in steps.
pub struct PartialChecksum {
    digest: Digest<'static, u64>,
    keys: u64,
    read_bytes: u64,
    /// Number of kinds of content that have been read completely.
    contents: usize,
    /// The first unread key, if a step has ended within a kind of content.
    next_key: Option<Vec<u8>>,
}

impl Default for PartialChecksum {
    fn default() -> Self {
        PartialChecksum {
            digest: CRC64.digest(),
            keys: 0,
            read_bytes: 0,
            contents: 0,
            next_key: None,
        }
    }
}

impl PartialChecksum {
    /// Returns the size of the records read so far, including expired ones.
    #[must_use]
    pub fn read_bytes(&self) -> u64 {
        self.read_bytes
    }

    /// Continues until `until_bytes` have been read in total, and returns the checksum if it is
    /// complete. The other arguments must be the same in every step.
    ///
    /// # Errors
    /// As for [`region_checksum`]. No further step is allowed.
    pub fn advance(
        &mut self,
        kv: &(impl ReadView + ?Sized),
        region: &Region,
        clock_ms: u64,
        until_bytes: u64,
    ) -> Result<Option<RegionChecksum>, Error> {
        while let Some(&content) = Content::ALL.get(self.contents) {
            if let Some(range) = content.range(region) {
                self.read(kv, content, range, clock_ms, until_bytes)?;
            }
            if self.next_key.is_some() {
                return Ok(None);
            }
            self.contents += 1;
        }
        Ok(Some(RegionChecksum {
            keys: self.keys,
            crc64: self.digest.clone().finalize(),
        }))
    }

    fn read(
        &mut self,
        kv: &(impl ReadView + ?Sized),
        content: Content,
        (start, end): (Vec<u8>, Vec<u8>),
        clock_ms: u64,
        until_bytes: u64,
    ) -> Result<(), Error> {
        if self.next_key.is_none() {
            // Some column families are created on demand and do not exist in earlier releases. Skip
            // such a family if it is empty, so that old and new nodes compute the same checksum
            // during an upgrade.
            let first = || first_of(|visit| kv.scan_once(content.cf(), &start, Some(&end), visit));
            if content.cf().is_created_on_demand() && first()?.is_none() {
                return Ok(());
            }
            self.begin(content);
        }
        let (start, mut added) = (self.next_key.take().unwrap_or(start), Ok(()));
        kv.scan_once(content.cf(), &start, Some(&end), &mut |key, stored| {
            if self.read_bytes >= until_bytes {
                self.next_key = Some(key.to_vec());
                return ControlFlow::Break(());
            }
            self.read_bytes += (key.len() + stored.len()) as u64;
            added = self.add(content, key, stored, clock_ms);
            match added {
                Ok(()) => ControlFlow::Continue(()),
                Err(_) => ControlFlow::Break(()),
            }
        })?;
        added
    }

    fn begin(&mut self, content: Content) {
        self.digest.update(content.name().as_bytes());
        self.digest.update(&[0]);
    }

    fn add(
        &mut self,
        content: Content,
        key: &[u8],
        stored: &[u8],
        clock_ms: u64,
    ) -> Result<(), Error> {
        match content {
            Content::Raw | Content::Raw2 => {
                let value = raw_value::decode(stored).map_err(|cause| Error::CorruptValue {
                    cf: content.cf(),
                    key: hex::encode(key),
                    detail: cause.to_string(),
                })?;
                if value.is_expired(clock_ms) {
                    return Ok(());
                }
                self.keys += 1;
            }
            Content::Session => {}
            _ => self.keys += 1,
        }
        for part in [key, stored] {
            self.digest.update(&(part.len() as u64).to_be_bytes());
            self.digest.update(part);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Cf, Durability, Engine, MemEngine, WriteBatch, keys};
    use bytes::Bytes;
    use strata_proto::stratapb::RawSpace;

    const CLOCK_MS: u64 = 1000;

    fn region() -> Region {
        Region {
            id: 7,
            start_key: Bytes::from_static(b"b"),
            end_key: Bytes::from_static(b"y"),
            ..Region::default()
        }
    }

    fn sum_of(fill: impl FnOnce(&mut WriteBatch)) -> Result<RegionChecksum, Error> {
        let kv = MemEngine::new_pair().kv;
        let mut batch = WriteBatch::new();
        fill(&mut batch);
        kv.write(&batch, Durability::Unsynced).unwrap();
        let whole = region_checksum(&kv, &region(), CLOCK_MS)?;
        let mut partial = PartialChecksum::default();
        let in_steps =
            (0..).find_map(|until| partial.advance(&kv, &region(), CLOCK_MS, until).unwrap());
        assert_eq!(in_steps, Some(whole));
        Ok(whole)
    }

    fn raw(batch: &mut WriteBatch, key: &[u8], value: &[u8], expires_at_ms: Option<u64>) {
        let key = keys::raw_key(RawSpace::RawV1, key);
        batch.put(Cf::Raw, key, raw_value::encode(value, expires_at_ms));
    }

    #[test]
    fn checksum_covers_only_unexpired_values_in_the_region() {
        let inside = sum_of(|batch| {
            raw(batch, b"b", b"1", None);
            raw(batch, b"c", b"2", Some(CLOCK_MS + 1));
        })
        .unwrap();
        assert_eq!(inside.keys, 2);
        let with_others = sum_of(|batch| {
            raw(batch, b"a", b"outside", None);
            raw(batch, b"b", b"1", None);
            raw(batch, b"c", b"2", Some(CLOCK_MS + 1));
            raw(batch, b"d", b"expired", Some(CLOCK_MS));
            raw(batch, b"y", b"outside", None);
        })
        .unwrap();
        assert_eq!(with_others, inside);
        let other_value = sum_of(|batch| {
            raw(batch, b"b", b"1", None);
            raw(batch, b"c", b"3", None);
        })
        .unwrap();
        assert_ne!(other_value.crc64, inside.crc64);
    }

    /// The XOR of per-pair CRCs, which the raw `Checksum` request uses, would be the same for both
    /// data sets in each comparison below.
    #[test]
    fn checksum_detects_swapped_values() {
        let sum = |pairs: &[(&[u8], &[u8])]| {
            let result = sum_of(|batch| {
                for (key, value) in pairs {
                    raw(batch, key, value, None);
                }
            });
            result.unwrap().crc64
        };
        assert_ne!(
            sum(&[(b"c", b"1"), (b"d", b"2")]),
            sum(&[(b"c", b"2"), (b"d", b"1")])
        );
        assert_ne!(sum(&[(b"c", b"d1")]), sum(&[(b"cd", b"1")]));
        let all: Vec<(Vec<u8>, Vec<u8>)> = (0..8u8)
            .map(|number| (vec![b'c', number], b"same".to_vec()))
            .collect();
        let all: Vec<(&[u8], &[u8])> = all.iter().map(|(k, v)| (&k[..], &v[..])).collect();
        assert_ne!(sum(&all), sum(&[]));
    }

    #[test]
    fn checksum_distinguishes_column_families_and_sessions() {
        let nothing = sum_of(|_| {}).unwrap();
        let mut seen = std::collections::BTreeSet::from([nothing.crc64]);
        for cf in [Cf::Default, Cf::Lock, Cf::Write] {
            let sum = sum_of(|batch| batch.put(cf, &b"zc"[..], &b"v"[..])).unwrap();
            assert_eq!(sum.keys, 1);
            assert!(seen.insert(sum.crc64), "{cf} has the same checksum");
        }
        let session = keys::session(7, &[1; keys::SESSION_ID_BYTES]);
        let sum = sum_of(|batch| batch.put(Cf::Raft, session, &b"v"[..])).unwrap();
        assert_eq!(sum.keys, 0, "sessions are not counted as keys");
        assert!(seen.insert(sum.crc64), "sessions must affect the checksum");
        let foreign = keys::session(8, &[1; keys::SESSION_ID_BYTES]);
        let sum = sum_of(|batch| batch.put(Cf::Raft, foreign, &b"v"[..])).unwrap();
        assert_eq!(sum, nothing);
    }

    #[test]
    fn checksum_reports_the_key_of_a_corrupt_value() {
        let key = keys::raw_key(RawSpace::RawV1, b"c");
        let result = sum_of(|batch| batch.put(Cf::Raw, key, &b"\x07"[..]));
        assert!(
            matches!(&result, Err(Error::CorruptValue { cf: Cf::Raw, key, .. }) if key == "7a63"),
            "{result:?}"
        );
    }
}
