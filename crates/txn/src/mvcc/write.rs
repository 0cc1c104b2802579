//! Write records: commits and rollbacks.
//!
//! A scan decodes a record for every version, so records use a fixed layout instead of protobuf:
//!
//! | bytes | content |
//! |---|---|
//! | 1 | the kind: `P`, `D`, `L` or `R` |
//! | 1 | flags: 1 an overlapped rollback, 2 a short value follows, 4 the last change follows, 8 an expiry time follows; 16 times the [`StrataMark`] |
//! | 8 | the start timestamp, big-endian |
//! | 0 or 8 | the expiry time of a put or deletion, big-endian |
//! | rest | the short value of a put, or the last change of a lock or rollback in 8 bytes |

use std::num::NonZero;

use bytes::Bytes;
use strata_planted_faults::planted;
use strata_proto::kvrpcpb::{Op, StrataMark};

use super::Lock;
use crate::timestamp::Timestamp;

const OVERLAPPED_ROLLBACK: u8 = 1;
const SHORT_VALUE: u8 = 2;
const LAST_CHANGE: u8 = 4;
const EXPIRY: u8 = 8;
const MARK_UNIT: u8 = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum WriteKind {
    Put = b'P',
    Delete = b'D',
    /// The transaction locked the key and left it unchanged.
    Lock = b'L',
    /// A rollback record. It is stored at the transaction's start timestamp, and makes a late
    /// prewrite fail.
    Rollback = b'R',
}

/// Returns whether a key has a value after this write record, or `None` if the record changes nothing.
#[must_use]
pub fn leaves_value(record: &[u8]) -> Option<bool> {
    let is = |kind: WriteKind| record.first() == Some(&(kind as u8));
    (is(WriteKind::Put) || is(WriteKind::Delete)).then(|| is(WriteKind::Put))
}

/// Returns the start timestamp under which a write record's value is stored, if it is too long for the record.
#[must_use]
pub fn long_value_ts(record: &[u8]) -> Option<Timestamp> {
    let write = Write::decode(record)?;
    write.has_long_value().then_some(write.start_ts)
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Write {
    pub kind: WriteKind,
    pub start_ts: Timestamp,
    /// The value of a put, or `None` if the value is long and stored separately.
    pub short_value: Option<Bytes>,
    /// Whether this commit record also serves as the rollback record of another transaction, whose
    /// start timestamp equals this commit timestamp. The two timestamps can be equal because async
    /// commit and 1PC compute their commit timestamps. The commit record and the rollback record
    /// then have the same engine key.
    pub has_overlapped_rollback: bool,
    /// Lets a read jump over consecutive records that do not change the value.
    ///
    /// In a `Lock` record, this is the commit timestamp of the last put or deletion, or zero. In a
    /// rollback record, it is the timestamp of the last record that is not a rollback, and is
    /// called the *pointer*. Only some rollback records have a pointer.
    pub last_change_ts: Option<Timestamp>,
    /// When a put's value expires, in milliseconds since 1970, or 0 if it never does. The deletion
    /// that expiry causes has the same time.
    pub expires_at_ms: u64,
    /// Whether a put or deletion belongs to an application's lock. Each marked put expires.
    pub mark: StrataMark,
}

impl Write {
    pub(crate) fn rollback(start_ts: Timestamp) -> Write {
        Write {
            kind: WriteKind::Rollback,
            start_ts,
            short_value: None,
            has_overlapped_rollback: false,
            last_change_ts: None,
            expires_at_ms: 0,
            mark: StrataMark::Data,
        }
    }

    /// Creates the record that commits a lock.
    pub(crate) fn commit(lock: Lock, has_overlapped_rollback: bool) -> Write {
        let kind = match lock.kind {
            Op::Put => WriteKind::Put,
            Op::Del => WriteKind::Delete,
            _ => WriteKind::Lock,
        };
        Write {
            kind,
            start_ts: lock.start_ts,
            short_value: lock.short_value.filter(|_| kind == WriteKind::Put),
            has_overlapped_rollback,
            last_change_ts: lock.last_change_ts.filter(|_| kind == WriteKind::Lock),
            expires_at_ms: lock.expires_at_ms,
            mark: lock.mark,
        }
    }

    /// Decodes a record. Returns `None` if it is corrupt.
    pub(crate) fn decode(stored: &[u8]) -> Option<Write> {
        let (&[kind, flags], rest) = stored.split_first_chunk()?;
        let mark = StrataMark::try_from(i32::from(flags / MARK_UNIT)).ok()?;
        let (flags, (start_ts, rest)) = (flags % MARK_UNIT, rest.split_first_chunk()?);
        let kinds = [
            WriteKind::Put,
            WriteKind::Delete,
            WriteKind::Lock,
            WriteKind::Rollback,
        ];
        let kind = kinds.into_iter().find(|known| *known as u8 == kind)?;
        let (expires_at_ms, rest) = match (kind, flags & EXPIRY) {
            (_, 0) => (0, rest),
            (WriteKind::Put | WriteKind::Delete, _) => {
                let (time, rest) = rest.split_first_chunk()?;
                (NonZero::new(u64::from_be_bytes(*time))?.get(), rest)
            }
            _ => return None,
        };
        let (short_value, last_change_ts) = match (kind, flags & !(OVERLAPPED_ROLLBACK | EXPIRY)) {
            (_, 0) if rest.is_empty() => (None, None),
            (WriteKind::Put, SHORT_VALUE) => (Some(Bytes::copy_from_slice(rest)), None),
            (WriteKind::Lock | WriteKind::Rollback, LAST_CHANGE) => (
                None,
                Some(Timestamp(u64::from_be_bytes(rest.try_into().ok()?))),
            ),
            _ => return None,
        };
        Some(Write {
            kind,
            start_ts: Timestamp(u64::from_be_bytes(*start_ts)),
            short_value,
            has_overlapped_rollback: flags & OVERLAPPED_ROLLBACK != 0,
            last_change_ts,
            expires_at_ms,
            mark,
        })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let last_change = self.last_change_ts.map(|ts| ts.0.to_be_bytes());
        let (flag, rest): (u8, &[u8]) = match (&self.short_value, &last_change) {
            (Some(value), _) => (SHORT_VALUE, value),
            (None, Some(last_change)) => (LAST_CHANGE, last_change),
            (None, None) => (0, &[]),
        };
        let (expiry_flag, expiry): (u8, &[u8]) = match self.expires_at_ms {
            0 => (0, &[]),
            time => (EXPIRY, &time.to_be_bytes()),
        };
        let overlap_flag = u8::from(self.has_overlapped_rollback) * OVERLAPPED_ROLLBACK;
        let flags = flag | expiry_flag | overlap_flag | (self.mark as u8 * MARK_UNIT);
        [
            &[self.kind as u8, flags][..],
            &self.start_ts.0.to_be_bytes(),
            expiry,
            rest,
        ]
        .concat()
    }

    /// Returns a rollback record's pointer, which is the timestamp of the preceding commit. Returns
    /// `None` for any record without a pointer.
    pub(crate) fn pointer(&self) -> Option<Timestamp> {
        self.last_change_ts
            .filter(|_| self.kind == WriteKind::Rollback)
    }

    /// Returns whether this is a put or a deletion.
    pub(crate) fn is_change(&self) -> bool {
        matches!(self.kind, WriteKind::Put | WriteKind::Delete)
    }

    /// Returns whether this is a put whose value expires.
    pub(crate) fn is_expiring(&self) -> bool {
        self.kind == WriteKind::Put && self.expires_at_ms != 0
    }

    /// Returns whether this is a put of an application's lock.
    pub(crate) fn is_lease(&self) -> bool {
        self.kind == WriteKind::Put && self.mark.is_lock()
    }

    /// Returns the expiry time that reads obey. An application's lock has none: an outage postpones its
    /// end, so only its deletion tells when that was.
    pub(crate) fn visible_expiry_ms(&self) -> u64 {
        if self.is_lease() {
            0
        } else {
            self.expires_at_ms
        }
    }

    /// Returns whether this is a put whose value has expired by `clock_ms`.
    pub(crate) fn has_expired(&self, clock_ms: u64) -> bool {
        self.kind == WriteKind::Put && (1..=clock_ms).contains(&self.visible_expiry_ms())
    }

    /// Returns whether this is a put whose value still exists at `clock_ms`.
    pub(crate) fn is_live(&self, clock_ms: u64) -> bool {
        self.kind == WriteKind::Put && (!self.has_expired(clock_ms) || planted!(ExpiredKeyRead))
    }

    /// Returns whether this record marks a rollback. If so, the record's timestamp is the start
    /// timestamp of the rolled-back transaction.
    pub(crate) fn marks_rollback(&self) -> bool {
        self.kind == WriteKind::Rollback || self.has_overlapped_rollback
    }

    pub(crate) fn has_long_value(&self) -> bool {
        self.kind == WriteKind::Put && self.short_value.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn corpus() -> Vec<Write> {
        let base = Write::rollback(Timestamp(0x0102_0304_0506_0708));
        let kinds = [
            Write {
                kind: WriteKind::Put,
                ..base.clone()
            },
            Write {
                kind: WriteKind::Put,
                short_value: Some("".into()),
                ..base.clone()
            },
            Write {
                kind: WriteKind::Put,
                short_value: Some("value".into()),
                ..base.clone()
            },
            Write {
                kind: WriteKind::Delete,
                ..base.clone()
            },
            Write {
                kind: WriteKind::Lock,
                ..base.clone()
            },
            Write {
                kind: WriteKind::Lock,
                last_change_ts: Some(Timestamp::ZERO),
                ..base.clone()
            },
            Write {
                last_change_ts: Some(Timestamp(7)),
                ..base.clone()
            },
            base,
        ];
        let overlapped = kinds.clone().map(|write| Write {
            has_overlapped_rollback: true,
            ..write
        });
        let changes = kinds.clone().into_iter().filter(Write::is_change);
        let expiring = changes.map(|write| Write {
            expires_at_ms: 9,
            ..write
        });
        let marked = expiring.clone().map(|write| Write {
            mark: StrataMark::Waiter,
            ..write
        });
        let all = kinds.into_iter().chain(overlapped);
        all.chain(expiring).chain(marked).collect()
    }

    #[test]
    fn write_record_encoding_round_trips() {
        for write in corpus() {
            assert_eq!(Write::decode(&write.encode()), Some(write));
        }
    }

    #[test]
    fn fuzz_write_records_have_one_encoding() {
        let corpus = corpus();
        strata_mutator::run("write records", 20_000, |random| {
            let valid = random.pick(&corpus).encode();
            let damaged = random.bytes(&valid);
            if let Some(write) = Write::decode(&damaged) {
                assert_eq!(write.encode(), damaged);
            }
        });
    }
}
