//! Serves a read outside its region's shard, once the leader is sure of its role.
//!
//! The peer keeps running meanwhile. So a read checks the peer's view before and after it accesses
//! the engine, and goes to the shard if anything has changed.

use std::time::Duration;

use strata_planted_faults::planted;
use strata_proto::metapb::Region;
use strata_storage::{Cached, Engine, keys, raw_value};

use super::{Gate, GateAction, to_shard};
use crate::error::Error;
use crate::fatal::ReadError;
use crate::local_regions::LocalRegion;
use crate::request::pending::{Expiry, PendingRequest, ReadBody, ReadClass, ReadTask};
use crate::request::serve::{Served, serve, serve_raw};
use crate::request::timeline::Stage;
use crate::request::{ReadCommand, RegionResponse, Reply, RequestBody};
use crate::time::Now;

/// The outcome of an attempted read.
enum Attempt<S> {
    Response(RegionResponse),
    Snapshot(S),
    ClockBehind,
    TooLarge,
    /// The shard must handle the read, because it has no proof, entries are unapplied, or the
    /// peer's state has changed.
    ToShard,
}

impl<E: Engine> Gate<E> {
    /// Serves a read if a majority has confirmed it, or the leader holds a lease.
    pub(super) fn read(
        &self,
        now: Now,
        entry: &LocalRegion,
        pending: PendingRequest,
    ) -> GateAction<E::Snapshot> {
        let body = match &pending.request.body {
            RequestBody::Read(command) => ReadBody::Raw(command.clone()),
            RequestBody::SystemRead => ReadBody::System,
            RequestBody::Snapshot { .. } => ReadBody::Snapshot {
                term: entry.view.term(),
            },
            other => unreachable!("the gate reads {other:?}"),
        };
        let data_epoch = entry.view.data_epoch();
        let result = match self.attempt(now, entry, &body, pending.confirmed_term) {
            Err(cause) => match cause.damage() {
                Some(damage) => Err(entry.view.containment().error(damage)),
                None => return GateAction::Fatal(cause),
            },
            Ok(Attempt::ToShard) => return to_shard(now, entry, pending),
            Ok(Attempt::Response(response)) => {
                pending.served_counter(&self.metrics).increment();
                Ok(response)
            }
            Ok(Attempt::Snapshot(snapshot)) => {
                pending.served_counter(&self.metrics).increment();
                (pending.cancellation.timeline).enter(Stage::Read, now.monotonic);
                let task = self.read_task(now, entry, data_epoch, body, pending);
                return GateAction::Read { snapshot, task };
            }
            Ok(Attempt::ClockBehind) => {
                let task = self.read_task(now, entry, data_epoch, body, pending);
                return GateAction::NeedsClockEntry(task);
            }
            Ok(Attempt::TooLarge) => Err(response_too_large(
                &entry.region,
                self.options.max_response_bytes,
            )),
        };
        GateAction::Reply {
            reply: pending.reply,
            result,
        }
    }

    fn attempt(
        &self,
        now: Now,
        entry: &LocalRegion,
        body: &ReadBody,
        confirmed_term: Option<u64>,
    ) -> Result<Attempt<E::Snapshot>, ReadError> {
        let generation = entry.view.generation();
        if confirmed_term.is_none() && entry.leads() && entry.view.holds_lease(now.monotonic) {
            entry.view.note_lease_use();
        } else if confirmed_term.is_none() || confirmed_term != entry.view.serving_term() {
            return Ok(Attempt::ToShard);
        }
        // If this leader has unapplied committed entries, a follower may already have served their
        // data. The shard then delays the read until those entries are applied.
        if !entry.view.is_applied_to_commit() {
            return Ok(Attempt::ToShard);
        }
        // The request was validated against the range in `entry`, which may already be outdated.
        // Remember that range's version, so that `is_unchanged` detects a split.
        let version = entry.region.range_version();
        if matches!(body, ReadBody::Snapshot { term } if *term != entry.view.term()) {
            return Ok(Attempt::ToShard);
        }
        // Planted fault: skips the check that the peer's state did not change during the read.
        let is_unchanged = || {
            let view = &entry.view;
            view.generation() == generation && view.range_version() == version && !view.is_frozen()
                || planted!(ReadWithoutSecondCheck)
        };
        let is_cache_miss = match self.get_plain(&entry.region, body) {
            Ok(Some(response)) if is_unchanged() => return Ok(Attempt::Response(response)),
            Ok(Some(_)) => return Ok(Attempt::ToShard),
            Ok(None) => false,
            Err(cause) if cause.is_cache_miss() => true,
            Err(cause) => return Err(cause),
        };
        let snapshot = self.kv.snapshot();
        if !is_unchanged() {
            return Ok(Attempt::ToShard);
        }
        if body.class() != ReadClass::Point {
            return Ok(Attempt::Snapshot(snapshot));
        }
        if !is_cache_miss {
            match self.serve_cached(now, entry, &snapshot, body) {
                Err(cause) if cause.is_cache_miss() => {}
                served => return served,
            }
        }
        self.metrics.reads_cache_miss_total.increment();
        Ok(Attempt::Snapshot(snapshot))
    }

    /// Serves a point read from memory.
    fn serve_cached(
        &self,
        now: Now,
        entry: &LocalRegion,
        snapshot: &E::Snapshot,
        body: &ReadBody,
    ) -> Result<Attempt<E::Snapshot>, ReadError> {
        let expiry = Expiry::Local {
            time_ms: entry.view.region_time_ms(now),
        };
        let (region, bytes_max) = (&entry.region, self.options.max_response_bytes);
        let served = match body {
            ReadBody::Raw(read) => serve_raw(&Cached(snapshot), region, read, expiry, bytes_max),
            ReadBody::System | ReadBody::Snapshot { .. } => {
                serve::<E>(snapshot, region, body, expiry, bytes_max)
            }
        };
        Ok(match served? {
            Served::Response(response) => Attempt::Response(response),
            Served::ClockBehind => Attempt::ClockBehind,
            Served::TooLarge => Attempt::TooLarge,
        })
    }

    fn read_task(
        &self,
        now: Now,
        entry: &LocalRegion,
        data_epoch: u64,
        body: ReadBody,
        pending: PendingRequest,
    ) -> ReadTask {
        ReadTask {
            region: entry.region.clone(),
            shard: entry.shard,
            body,
            expiry: Expiry::Local {
                time_ms: entry.view.region_time_ms(now),
            },
            response_bytes_max: self.options.max_response_bytes,
            deadline: pending.request.header.deadline,
            cancellation: pending.cancellation,
            view: entry.view.clone(),
            data_epoch,
            reply: pending.reply,
        }
    }

    /// Serves a single-key get without taking an engine snapshot. A snapshot is needed only to read
    /// the value and the region clock consistently, and the clock is irrelevant if the key is
    /// absent or never expires. Returns `None` if the read does need a snapshot.
    fn get_plain(
        &self,
        region: &Region,
        body: &ReadBody,
    ) -> Result<Option<RegionResponse>, ReadError> {
        let ReadBody::Raw(ReadCommand::Get { space, key }) = body else {
            return Ok(None);
        };
        let (cf, engine_key) = (keys::raw_cf(*space), keys::raw_key(*space, key));
        let Some(stored) = self.kv.get_cached(cf, &engine_key)? else {
            return Ok(Some(RegionResponse::Value(None)));
        };
        let decoded = raw_value::decode_bytes(&stored).map_err(|cause| ReadError::RawValue {
            region_id: region.id,
            cause,
        })?;
        Ok(decoded
            .expires_at_ms
            .is_none()
            .then_some(RegionResponse::Value(Some(decoded.value))))
    }
}

fn response_too_large(region: &Region, bytes_max: usize) -> Error {
    Error::ResponseTooLarge {
        region_id: region.id,
        limit_bytes: bytes_max as u64,
    }
}

/// Result of a read that a reader thread has served.
#[derive(Debug)]
pub enum ReadOutcome {
    /// Deliver a result.
    Reply {
        /// Receives the result.
        reply: Reply,
        /// The result.
        result: Result<RegionResponse, Error>,
    },
    /// Pass the read to its shard, which advances the region clock with a log entry and then
    /// retries the read.
    NeedsClockEntry(ReadTask),
    /// The read failed, and the process must stop.
    Fatal(ReadError),
}

/// Serves a read from an engine snapshot. The caller takes the snapshot first. This function then
/// checks that the read was not cancelled and that its region's data was not replaced.
pub fn serve_task<E: Engine>(now: Duration, snapshot: &E::Snapshot, task: ReadTask) -> ReadOutcome {
    let refusal = task.abort_reason(now).or_else(|| task.superseded());
    if let Some(error) = refusal {
        return ReadOutcome::Reply {
            reply: task.reply,
            result: Err(error),
        };
    }
    let bytes_max = task.response_bytes_max;
    let result = match serve::<E>(snapshot, &task.region, &task.body, task.expiry, bytes_max) {
        Ok(Served::Response(response)) => Ok(response),
        Ok(Served::ClockBehind) => return ReadOutcome::NeedsClockEntry(task),
        Ok(Served::TooLarge) => Err(response_too_large(&task.region, bytes_max)),
        Err(cause) => match cause.damage() {
            Some(damage) => Err(task.view.containment().error(damage)),
            None => return ReadOutcome::Fatal(cause),
        },
    };
    ReadOutcome::Reply {
        reply: task.reply,
        result,
    }
}
