//! Serves a read from an engine snapshot.
//!
//! The caller provides a snapshot that includes everything acknowledged before the read started.
//! This module clips ranges to the region and omits expired values.
//!
//! A value has expired once the region clock, read from the same snapshot, has passed its expiry
//! time. The region clock is read only for values that can expire.
//!
//! The region clock advances only through log entries, so it may lag behind the leader's time. If a
//! value has expired by the leader's time but not by the region clock, the result is
//! [`Served::ClockBehind`]. The leader then proposes an entry that advances the region clock, and
//! the read is retried once that entry is applied. A follower redirects such a read to the leader.

use std::cell::Cell;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use crc::{CRC_64_XZ, Crc, Digest};
use strata_proto::metapb::Region;
use strata_proto::stratapb::RawSpace;
use strata_storage::{Direction, Engine, ReadView, keys, raw_value, read_apply_state};

use crate::fatal::ReadError;
use crate::request::changes::RegionSnapshot;
use crate::request::copies::Copies;
use crate::request::dump::dump;
use crate::request::key_ranges::KeyRanges;
use crate::request::pending::{Expiry, ReadBody};
use crate::request::{ReadCommand, RegionResponse};
use crate::system::SnapshotSystemView;

static CRC64: Crc<u64> = Crc::<u64>::new(&CRC_64_XZ);

/// Result of a read.
#[derive(Debug)]
pub enum Served {
    /// The response.
    Response(RegionResponse),
    /// A value has expired by the leader's time but not by the region clock. The read must be
    /// retried after a log entry has advanced the region clock.
    ClockBehind,
    /// The pairs exceed the response size limit. Nothing is returned, because a client would
    /// mistake a truncated response for a complete one.
    TooLarge,
}

/// Serves a read. The keys and values in the response are limited to `bytes_max` bytes, unless
/// there is only one pair.
///
/// # Errors
/// The engine failed or holds corrupt data.
pub fn serve<E: Engine>(
    snapshot: &E::Snapshot,
    region: &Arc<Region>,
    body: &ReadBody,
    expiry: Expiry,
    bytes_max: usize,
) -> Result<Served, ReadError> {
    match body {
        ReadBody::System => {
            let view = SnapshotSystemView {
                view: snapshot.clone(),
            };
            Ok(Served::Response(RegionResponse::System(Arc::new(view))))
        }
        ReadBody::Snapshot { term } => {
            Ok(Served::Response(RegionResponse::Snapshot(RegionSnapshot {
                view: Arc::new(snapshot.clone()),
                region: region.clone(),
                term: *term,
            })))
        }
        ReadBody::Raw(
            command @ ReadCommand::Scan {
                bytes_max: Some(requested),
                ..
            },
        ) => {
            let bytes_max = bytes_max.min(requested.get() as usize);
            serve_raw(snapshot, region, command, expiry, bytes_max)
        }
        ReadBody::Raw(command) => serve_raw(snapshot, region, command, expiry, bytes_max),
    }
}

/// Like [`serve`], for raw data only.
pub(crate) fn serve_raw(
    view: &impl ReadView,
    region: &Region,
    command: &ReadCommand,
    expiry: Expiry,
    bytes_max: usize,
) -> Result<Served, ReadError> {
    let reader = Reader {
        view,
        region,
        expiry,
        clock_ms: Cell::new(None),
        clock_behind: Cell::new(false),
        bytes_max,
    };
    let response = reader.execute(command)?;
    Ok(match response {
        _ if reader.clock_behind.get() => Served::ClockBehind,
        Some(response) => Served::Response(response),
        None => Served::TooLarge,
    })
}

struct Reader<'a, V> {
    view: &'a V,
    region: &'a Region,
    expiry: Expiry,
    /// The region clock, which is loaded when a value first needs it.
    clock_ms: Cell<Option<u64>>,
    /// Set when a value has expired by the leader's time but not by the region clock.
    clock_behind: Cell<bool>,
    /// Maximum size of the keys and values in a response.
    bytes_max: usize,
}

/// Collects the pairs of a response, up to its size limit.
#[derive(Default)]
struct Pairs {
    copies: Copies,
    found: Vec<(Bytes, Bytes)>,
    /// The TTL of each pair, if the read asks for them.
    ttls: Option<Vec<u64>>,
    bytes: usize,
    /// Whether a pair exceeded the response size limit. If so, the read returns no pairs at all.
    overflowed: bool,
}

impl Pairs {
    /// Adds a pair. The first pair always fits, so every value that was written can be read.
    fn push(&mut self, key: Bytes, value: Bytes, bytes_max: usize) -> ControlFlow<()> {
        self.bytes += key.len() + value.len();
        self.overflowed = self.bytes > bytes_max && !self.found.is_empty();
        if self.overflowed {
            return ControlFlow::Break(());
        }
        self.found.push((key, value));
        ControlFlow::Continue(())
    }

    fn into_response(self) -> Option<RegionResponse> {
        (!self.overflowed).then_some(match self.ttls {
            None => RegionResponse::Pairs(self.found),
            Some(ttls) => RegionResponse::PairsWithTtls(self.found, ttls),
        })
    }
}

impl<V: ReadView> Reader<'_, V> {
    /// Executes a read command. Returns `None` if the response is too large.
    fn execute(&self, command: &ReadCommand) -> Result<Option<RegionResponse>, ReadError> {
        let mut pairs = Pairs::default();
        match command {
            ReadCommand::Get { space, key } => {
                let value = self.get(*space, key)?.map(|(value, _)| value);
                return Ok(Some(RegionResponse::Value(value)));
            }
            ReadCommand::Ttl { space, key } => {
                let ttl = self.get(*space, key)?.map(|(_, ttl)| ttl);
                return Ok(Some(RegionResponse::Ttl(ttl)));
            }
            ReadCommand::Checksum { space, ranges } => {
                return self.checksum(*space, ranges).map(Some);
            }
            ReadCommand::Dump { space, start, end } => {
                let page = dump(self.view, self.region, *space, (start, end))?;
                return Ok(Some(RegionResponse::Page(page)));
            }
            ReadCommand::BatchGet { space, keys } => self.batch_get(*space, keys, &mut pairs)?,
            ReadCommand::Scan {
                space,
                start,
                end,
                limit,
                key_only,
                reverse,
                within,
                with_ttls,
                ..
            } => {
                pairs.ttls = with_ttls.then(Vec::new);
                let scan = RawScan {
                    space: *space,
                    limit: *limit,
                    key_only: *key_only,
                    within: within.as_ref(),
                };
                self.scan(&scan, start, end, *reverse, &mut pairs)?;
            }
            ReadCommand::BatchScan {
                space,
                ranges,
                each_limit,
                key_only,
                reverse,
                within,
            } => {
                let scan = RawScan {
                    space: *space,
                    limit: *each_limit,
                    key_only: *key_only,
                    within: within.as_ref(),
                };
                for (start, end) in ranges {
                    self.scan(&scan, start, end, *reverse, &mut pairs)?;
                    if pairs.overflowed {
                        break;
                    }
                }
            }
        }
        Ok(pairs.into_response())
    }

    fn batch_get(
        &self,
        space: RawSpace,
        keys: &[Bytes],
        pairs: &mut Pairs,
    ) -> Result<(), ReadError> {
        for key in keys {
            if let Some((value, _)) = self.get(space, key)?
                && pairs.push(key.clone(), value, self.bytes_max).is_break()
            {
                break;
            }
        }
        Ok(())
    }

    fn get(&self, space: RawSpace, key: &[u8]) -> Result<Option<(Bytes, u64)>, ReadError> {
        let Some(stored) = self
            .view
            .get(keys::raw_cf(space), &keys::raw_key(space, key))?
        else {
            return Ok(None);
        };
        let decoded = raw_value::decode_bytes(&stored).map_err(|cause| self.damaged(cause))?;
        self.check_expiry(decoded)
    }

    fn scan(
        &self,
        scan: &RawScan<'_>,
        start: &[u8],
        end: &[u8],
        reverse: bool,
        pairs: &mut Pairs,
    ) -> Result<(), ReadError> {
        let (lower, upper) = if reverse { (end, start) } else { (start, end) };
        let mut left = scan.limit;
        let mut scan_part = |part| self.scan_part(scan, part, reverse, &mut left, pairs);
        match scan.within {
            None => scan_part((lower, upper)),
            Some(ranges) => ranges.clip(lower, upper, reverse).try_for_each(scan_part),
        }
    }

    /// Scans `[lower, upper)`. `left` counts the pairs that are still wanted, and the scan stops
    /// when it reaches 0.
    fn scan_part(
        &self,
        scan: &RawScan<'_>,
        (lower, upper): (&[u8], &[u8]),
        reverse: bool,
        left: &mut u32,
        pairs: &mut Pairs,
    ) -> Result<(), ReadError> {
        let Some((lower, upper)) = clip(self.region, scan.space, lower, upper) else {
            return Ok(());
        };
        let direction = if reverse {
            Direction::Backward
        } else {
            Direction::Forward
        };
        if *left == 0 || pairs.overflowed {
            return Ok(());
        }
        self.visit(scan.space, &lower, &upper, direction, |key, value, ttl| {
            if let Some(ttls) = &mut pairs.ttls {
                ttls.push(ttl);
            }
            let key = pairs.copies.copy(key);
            let value = if scan.key_only {
                Bytes::new()
            } else {
                pairs.copies.copy(value)
            };
            *left -= 1;
            let flow = pairs.push(key, value, self.bytes_max);
            if *left == 0 {
                ControlFlow::Break(())
            } else {
                flow
            }
        })
    }

    fn checksum(
        &self,
        space: RawSpace,
        ranges: &[(Bytes, Bytes)],
    ) -> Result<RegionResponse, ReadError> {
        let (mut crc64, mut pairs, mut bytes) = (0u64, 0u64, 0u64);
        for (start, end) in ranges {
            let Some((lower, upper)) = clip(self.region, space, start, end) else {
                continue;
            };
            self.visit(
                space,
                &lower,
                &upper,
                Direction::Forward,
                |key, value, _| {
                    let mut digest: Digest<'_, u64> = CRC64.digest();
                    digest.update(key);
                    digest.update(value);
                    crc64 ^= digest.finalize();
                    pairs += 1;
                    bytes += (key.len() + value.len()) as u64;
                    ControlFlow::Continue(())
                },
            )?;
        }
        Ok(RegionResponse::Checksum {
            crc64,
            pairs,
            bytes,
        })
    }

    /// Visits the unexpired pairs in an engine key range, with the keys in the form that clients
    /// use.
    fn visit(
        &self,
        space: RawSpace,
        lower: &[u8],
        upper: &[u8],
        direction: Direction,
        mut visit: impl FnMut(&[u8], &[u8], u64) -> ControlFlow<()>,
    ) -> Result<(), ReadError> {
        let cf = keys::raw_cf(space);
        let mut cause = None;
        self.view
            .scan(cf, lower, Some(upper), direction, &mut |key, stored| {
                let Some(key) = keys::parse_raw_key(space, key) else {
                    return ControlFlow::Continue(());
                };
                let seen = raw_value::decode(stored)
                    .map_err(|broken| self.damaged(broken))
                    .and_then(|decoded| self.check_expiry(decoded));
                match seen {
                    Ok(Some((value, ttl_seconds))) => visit(&key, value, ttl_seconds),
                    Ok(None) if self.clock_behind.get() => ControlFlow::Break(()),
                    Ok(None) => ControlFlow::Continue(()),
                    Err(broken) => {
                        cause = Some(broken);
                        ControlFlow::Break(())
                    }
                }
            })?;
        cause.map_or(Ok(()), Err)
    }

    /// Returns the value and its TTL in seconds, or `None` if it has expired.
    fn check_expiry<T>(
        &self,
        decoded: raw_value::RawValue<T>,
    ) -> Result<Option<(T, u64)>, ReadError> {
        if decoded.expires_at_ms.is_none() {
            return Ok(Some((decoded.value, 0)));
        }
        let clock_ms = self.clock()?;
        if decoded.is_expired(clock_ms) {
            return Ok(None);
        }
        let mut shown_clock_ms = clock_ms;
        if let Expiry::Local { time_ms } = self.expiry {
            if decoded.is_expired(time_ms) {
                self.clock_behind.set(true);
                return Ok(None);
            }
            shown_clock_ms = clock_ms.max(time_ms);
        }
        // Report a TTL of at least one second, because a TTL of 0 means that the value never
        // expires.
        let ttl_seconds = decoded.ttl_seconds(shown_clock_ms).unwrap_or(0).max(1);
        Ok(Some((decoded.value, ttl_seconds)))
    }

    fn clock(&self) -> Result<u64, ReadError> {
        if let Some(clock_ms) = self.clock_ms.get() {
            return Ok(clock_ms);
        }
        let state = read_apply_state(self.view, self.region.id)?;
        let clock_ms = state.map_or(0, |state| state.region_clock_ms);
        self.clock_ms.set(Some(clock_ms));
        Ok(clock_ms)
    }

    fn damaged(&self, cause: raw_value::RawValueError) -> ReadError {
        ReadError::RawValue {
            region_id: self.region.id,
            cause,
        }
    }
}

struct RawScan<'a> {
    within: Option<&'a KeyRanges>,
    space: RawSpace,
    limit: u32,
    key_only: bool,
}

/// Returns the engine key range of `[lower, upper)` clipped to a region, or `None` if the clipped
/// range is empty. An empty `upper` is unbounded.
pub(crate) fn clip(
    region: &Region,
    space: RawSpace,
    lower: &[u8],
    upper: &[u8],
) -> Option<(Vec<u8>, Vec<u8>)> {
    let (first, last) = keys::data_range(&region.start_key, &region.end_key);
    // An empty lower bound means the start of all keys, even in a key space with encoded keys.
    let lower = if lower.is_empty() {
        first.clone()
    } else {
        first.max(keys::raw_key(space, lower))
    };
    let upper = if upper.is_empty() {
        last
    } else {
        last.min(keys::raw_key(space, upper))
    };
    (lower < upper).then_some((lower, upper))
}
