//! Reads the latest committed values from the data of stopped stores.
//!
//! No client is left to finish the transactions that hold locks. Each lock is therefore resolved
//! from its transaction's records, in the same way as during a read. A lock is ignored unless these
//! records prove that its transaction committed.

use std::cell::Cell;
use std::ops::ControlFlow::{self, Continue};

use bytes::Bytes;
use strata_keys::{is_before, memcomparable};
use strata_proto::LOCK_EXPIRY_MS;
use strata_proto::kvrpcpb::{ApiVersion, Op, StrataMark};
use strata_proto::metapb::Region;
use strata_proto::stratapb::StoredPair;
use strata_storage::keys::mvcc_key;
use strata_storage::{Direction, ReadView};

use crate::error::Result;
use crate::mvcc::{Api, Lock, Reader, Span, TxnStatus, Write, scan_versions};
use crate::timestamp::Timestamp;

/// The data that has survived: ascending, disjoint ranges, each with the engine that holds it.
pub type SalvagedRanges<'a> = [(Region, &'a dyn ReadView)];

/// Calls `visit` with each key of an API version and its value, in key order, until `visit` breaks.
/// A lock is ignored if the records that decide its outcome were in a lost range. Returns the
/// number of such locks.
///
/// # Errors
/// An engine failed, or a record is corrupt.
pub fn salvage(
    ranges: &SalvagedRanges<'_>,
    version: ApiVersion,
    visit: &mut dyn FnMut(StoredPair) -> ControlFlow<()>,
) -> Result<u64, String> {
    let api = if version == ApiVersion::V2 {
        Api::V2
    } else {
        Api::V1
    };
    let salvage = Salvage {
        ranges,
        api,
        undecided: Cell::new(0),
    };
    for (region, view) in ranges {
        let reader = Reader::new(*view, api, region, usize::MAX);
        let flow = salvage.visit_range(&reader, visit);
        if flow.map_err(|error| error.to_string())?.is_break() {
            break;
        }
    }
    Ok(salvage.undecided.get())
}

struct Salvage<'a> {
    ranges: &'a SalvagedRanges<'a>,
    api: Api,
    undecided: Cell<u64>,
}

impl Salvage<'_> {
    fn visit_range(
        &self,
        reader: &Reader<'_>,
        visit: &mut dyn FnMut(StoredPair) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>> {
        let (mut rest, mut flow) = (reader.span(b"", b""), Continue(()));
        reader.locks(&rest.clone(), Direction::Forward, |key, lock| {
            let lock = lock?;
            if !matches!(lock.kind, Op::Put | Op::Del) || !self.is_committed(&lock)? {
                return Ok(Continue(()));
            }
            let before = Span {
                start: rest.start.clone(),
                end: mvcc_key(&key, None),
            };
            rest.skip_past(&key, Direction::Forward);
            flow = visit_versions(reader, before, visit)?;
            if flow.is_continue() && lock.kind == Op::Put {
                flow = visit_put(reader, key, Write::commit(lock, false), visit)?;
            }
            Ok(flow)
        })?;
        match flow {
            Continue(()) => visit_versions(reader, rest, visit),
            ended => Ok(ended),
        }
    }

    fn is_committed(&self, lock: &Lock) -> Result<bool> {
        let primary = match self.state(&lock.primary, lock.start_ts)? {
            KeyState::Prewritten(primary) if primary.use_async_commit => primary,
            KeyState::Lost => {
                self.undecided.set(self.undecided.get() + 1);
                return Ok(false);
            }
            state => return Ok(matches!(state, KeyState::Committed)),
        };
        // An async commit transaction counts as committed once it has an async commit lock on each
        // of its keys.
        let (mut all_prewritten, mut is_lost) = (true, false);
        for key in &primary.secondaries {
            match self.state(key, lock.start_ts)? {
                KeyState::Committed => return Ok(true),
                KeyState::Prewritten(lock) if lock.use_async_commit => {}
                KeyState::Lost => is_lost = true,
                _ => all_prewritten = false,
            }
        }
        self.undecided
            .set(self.undecided.get() + u64::from(all_prewritten && is_lost));
        Ok(all_prewritten && !is_lost)
    }

    fn state(&self, key: &[u8], start_ts: Timestamp) -> Result<KeyState> {
        let encoded = memcomparable::encode(key);
        let after = self
            .ranges
            .partition_point(|(region, _)| region.start_key <= encoded);
        let holds = |region: &Region| is_before(&encoded, &region.end_key);
        let Some((region, view)) = self.ranges[..after]
            .last()
            .filter(|(region, _)| holds(region))
        else {
            return Ok(KeyState::Lost);
        };
        let reader = Reader::new(*view, self.api, region, usize::MAX);
        Ok(match reader.own_lock(key, start_ts)? {
            Some(lock) if !lock.is_pessimistic() => KeyState::Prewritten(lock),
            _ if matches!(reader.txn_status(key, start_ts)?, TxnStatus::Committed(_)) => {
                KeyState::Committed
            }
            _ => KeyState::Neither,
        })
    }
}

/// A transaction's state on one of its keys.
enum KeyState {
    Committed,
    Prewritten(Lock),
    /// The transaction has not prewritten the key, or has been rolled back on it.
    Neither,
    /// The key is in none of the surviving ranges.
    Lost,
}

fn visit_versions(
    reader: &Reader<'_>,
    span: Span,
    visit: &mut dyn FnMut(StoredPair) -> ControlFlow<()>,
) -> Result<ControlFlow<()>> {
    let mut flow = Continue(());
    scan_versions(
        reader,
        span,
        Direction::Forward,
        Timestamp::MAX,
        |key, _, write| {
            flow = visit_put(reader, key, write, visit)?;
            Ok(flow)
        },
    )?;
    Ok(flow)
}

fn visit_put(
    reader: &Reader<'_>,
    key: Bytes,
    put: Write,
    visit: &mut dyn FnMut(StoredPair) -> ControlFlow<()>,
) -> Result<ControlFlow<()>> {
    let expires_at_ms = match put.mark {
        StrataMark::Data => put.expires_at_ms,
        StrataMark::Lock | StrataMark::Renewal => LOCK_EXPIRY_MS,
        StrataMark::Waiter => return Ok(Continue(())),
    };
    let value = reader.value_of(&key, put)?.unwrap_or_default();
    Ok(visit(StoredPair {
        key,
        value,
        expires_at_ms,
    }))
}
