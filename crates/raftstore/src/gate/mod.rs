//! The entry point for client requests. It validates them, serves reads under the leader's lease,
//! and routes the rest to the region's shard.
//!
//! * Validation first checks the store ID, and that the request is well-formed and within the
//!   limits. It then checks the region, leader, peer, term, epoch and keys against the peer's
//!   published view.
//! * A lease read requires a leader that holds a lease and has applied every entry that it knows to
//!   be committed. The gate takes an engine snapshot, checks that the peer's leadership and range
//!   did not change meanwhile, and serves the read. The calling thread also runs Raft, so it serves
//!   only point reads that need no disk access.
//! * Writes and all other requests go to the region's shard, which checks the request's region,
//!   leader, term and epoch again, because the published view may be stale by then.
//!
//! All threads share the gate, and it changes no state.
//!
//! Invariant: a lease read accesses the engine only after checking the lease. The time used for
//! that check is read from the clock after the request has arrived.

mod form;

use std::sync::Arc;
use std::time::Duration;

use strata_planted_faults::planted;
use strata_proto::metapb::Region;
use strata_storage::{Cached, Engine, keys, raw_value};

use crate::error::Error;
use crate::fatal::ReadError;
use crate::gate::form::check_form;
use crate::local_regions::{LocalRegion, LocalRegionsCell, range_version};
use crate::metrics::StoreMetrics;
use crate::options::StoreOptions;
use crate::request::check::{PeerFacts, Route, check_address, check_store};
use crate::request::pending::{Expiry, PendingRequest, ReadBody, ReadClass, ReadTask};
use crate::request::serve::{Served, serve, serve_raw};
use crate::request::timeline::Stage;
use crate::request::{
    ReadCommand, RegionResponse, Reply, Request, RequestBody, RequestToken, admin_request,
};
use crate::time::Now;

/// The driver's next step for a request.
#[derive(Debug)]
pub enum GateAction<S> {
    /// Deliver a result.
    Reply {
        /// Receives the result.
        reply: Reply,
        /// The result.
        result: Result<RegionResponse, Error>,
    },
    /// Pass the request to a shard, or refuse it as busy if the inbox is full.
    ToShard {
        /// The shard.
        shard: usize,
        /// The request.
        pending: PendingRequest,
    },
    /// Serve a read from this snapshot on another thread.
    Read {
        /// The snapshot.
        snapshot: S,
        /// The read.
        task: ReadTask,
    },
    /// Pass a read to its shard, which advances the region clock with a log entry and then retries
    /// the read.
    NeedsClockEntry(ReadTask),
    /// The read failed, and the process must stop.
    Fatal(ReadError),
}

/// Validates requests and serves lease reads.
pub struct Gate<E: Engine> {
    store_id: u64,
    options: StoreOptions,
    local_regions: Arc<LocalRegionsCell>,
    kv: E,
    metrics: Arc<StoreMetrics>,
}

/// The outcome of an attempted lease read.
enum LeaseRead<S> {
    Response(RegionResponse),
    Snapshot(S),
    ClockBehind,
    TooLarge,
    /// The shard must handle the read, because there is no lease, entries are unapplied, or the
    /// peer's state has changed.
    ToShard,
}

impl<E: Engine> Gate<E> {
    /// Creates the gate for a store.
    pub fn new(
        store_id: u64,
        options: StoreOptions,
        local_regions: Arc<LocalRegionsCell>,
        kv: E,
        metrics: Arc<StoreMetrics>,
    ) -> Self {
        Gate {
            store_id,
            options,
            local_regions,
            kv,
            metrics,
        }
    }

    /// Returns this store's regions.
    pub fn local_regions(&self) -> &Arc<LocalRegionsCell> {
        &self.local_regions
    }

    /// Validates a request and decides where it is served. `now` must be read after the request
    /// arrived. Dropping the returned token cancels the request, unless it has already been
    /// proposed or served.
    pub fn admit(
        &self,
        now: Now,
        request: Request,
        reply: Reply,
    ) -> (RequestToken, GateAction<E::Snapshot>) {
        match self.check(now.monotonic, &request) {
            Err(error) => (
                RequestToken::finished(),
                GateAction::Reply {
                    reply,
                    result: Err(error),
                },
            ),
            Ok((entry, route, bytes)) => {
                if route == Route::Here {
                    self.metrics.key_samples.note(&entry.region, &request.body);
                }
                let (token, cancellation) = RequestToken::new();
                let arrived = now.monotonic;
                cancellation.timeline.enter(Stage::Gate, arrived);
                let pending = PendingRequest {
                    request,
                    reply,
                    cancellation,
                    bytes,
                    arrived,
                    taken: arrived,
                    ticket: 0,
                };
                (token, self.dispatch(now, &entry, route, pending))
            }
        }
    }

    fn check(
        &self,
        now: Duration,
        request: &Request,
    ) -> Result<(Arc<LocalRegion>, Route, usize), Error> {
        let Request { header, body } = request;
        check_store(self.store_id, header)?;
        let bytes = check_form(&self.options, header, body)?;
        if header.deadline <= now {
            return Err(Error::DeadlineExceeded);
        }
        let region_id = header.region_id;
        let entry = self
            .local_regions
            .entry(region_id)
            .ok_or(Error::RegionNotFound { region_id })?;
        let facts = PeerFacts {
            region: &entry.region,
            split_off: &entry.split_off,
            peer_id: entry.peer.id,
            term: entry.view.term(),
            leader: entry.leader(),
        };
        let route = match check_address(self.store_id, header, body, &facts) {
            // This peer's leader is quiet, which means that it sends no periodic heartbeats. Only
            // the shard can tell whether that leader is still running, so pass the request to the
            // shard instead of redirecting the client.
            Err(Error::NotLeader { .. }) if entry.view.has_quiet_leader() => Route::NoLeader,
            route => route?,
        };
        Ok((entry, route, bytes))
    }

    fn dispatch(
        &self,
        now: Now,
        entry: &LocalRegion,
        route: Route,
        pending: PendingRequest,
    ) -> GateAction<E::Snapshot> {
        let body = match &pending.request.body {
            RequestBody::Read(command) => Some(ReadBody::Raw(command.clone())),
            RequestBody::SystemRead => Some(ReadBody::System),
            RequestBody::Snapshot => Some(ReadBody::Snapshot {
                term: entry.view.term(),
            }),
            RequestBody::Write(_)
            | RequestBody::Changes(_)
            | RequestBody::TransferLeader { .. }
            | admin_request!()
            | RequestBody::SystemWrite(_) => None,
        };
        // A transactional range deletion begins with a snapshot, whose stamp only the shard can check.
        let is_stamped = pending.request.header.stamp.is_some();
        let Some(body) = body.filter(|_| route == Route::Here && !is_stamped) else {
            pending
                .cancellation
                .timeline
                .enter(Stage::Inbox, now.monotonic);
            return GateAction::ToShard {
                shard: entry.shard,
                pending,
            };
        };
        let data_epoch = entry.view.data_epoch();
        match self.read_under_lease(now, entry, &body) {
            Err(cause) => match cause.damage() {
                Some(damage) => GateAction::Reply {
                    reply: pending.reply,
                    result: Err(entry.view.containment().error(damage)),
                },
                None => GateAction::Fatal(cause),
            },
            Ok(LeaseRead::ToShard) => {
                pending
                    .cancellation
                    .timeline
                    .enter(Stage::Inbox, now.monotonic);
                GateAction::ToShard {
                    shard: entry.shard,
                    pending,
                }
            }
            Ok(LeaseRead::Response(response)) => {
                self.metrics.reads_lease.increment();
                GateAction::Reply {
                    reply: pending.reply,
                    result: Ok(response),
                }
            }
            Ok(LeaseRead::Snapshot(snapshot)) => {
                self.metrics.reads_lease.increment();
                let task = self.read_task(now, entry, data_epoch, body, pending);
                GateAction::Read { snapshot, task }
            }
            Ok(LeaseRead::ClockBehind) => {
                GateAction::NeedsClockEntry(self.read_task(now, entry, data_epoch, body, pending))
            }
            Ok(LeaseRead::TooLarge) => GateAction::Reply {
                reply: pending.reply,
                result: Err(response_too_large(
                    &entry.region,
                    self.options.max_response_bytes,
                )),
            },
        }
    }

    fn read_under_lease(
        &self,
        now: Now,
        entry: &LocalRegion,
        body: &ReadBody,
    ) -> Result<LeaseRead<E::Snapshot>, ReadError> {
        let generation = entry.view.generation();
        if !entry.leads() || !entry.view.holds_lease(now.monotonic) {
            return Ok(LeaseRead::ToShard);
        }
        entry.view.note_lease_use();
        // If this leader has unapplied committed entries, a follower may already have served their
        // data. The shard then delays the read until those entries are applied.
        if !entry.view.is_applied_to_commit() {
            return Ok(LeaseRead::ToShard);
        }
        // The request was validated against the range in `entry`, which may already be outdated.
        // Remember that range's version, so that `is_unchanged` detects a split.
        let version = range_version(&entry.region);
        if matches!(body, ReadBody::Snapshot { term } if *term != entry.view.term()) {
            return Ok(LeaseRead::ToShard);
        }
        // Planted fault: skips the check that the peer's state did not change during the read.
        let is_unchanged = || {
            let view = &entry.view;
            view.generation() == generation && view.range_version() == version && !view.is_frozen()
                || planted!(ReadWithoutSecondCheck)
        };
        let is_cache_miss = match self.get_plain(&entry.region, body) {
            Ok(Some(response)) if is_unchanged() => return Ok(LeaseRead::Response(response)),
            Ok(Some(_)) => return Ok(LeaseRead::ToShard),
            Ok(None) => false,
            Err(cause) if cause.is_cache_miss() => true,
            Err(cause) => return Err(cause),
        };
        let snapshot = self.kv.snapshot();
        if !is_unchanged() {
            return Ok(LeaseRead::ToShard);
        }
        if body.class() != ReadClass::Point {
            return Ok(LeaseRead::Snapshot(snapshot));
        }
        if !is_cache_miss {
            match self.serve_cached(now, entry, &snapshot, body) {
                Err(cause) if cause.is_cache_miss() => {}
                served => return served,
            }
        }
        self.metrics.reads_cache_miss_total.increment();
        Ok(LeaseRead::Snapshot(snapshot))
    }

    /// Serves a point read from memory.
    fn serve_cached(
        &self,
        now: Now,
        entry: &LocalRegion,
        snapshot: &E::Snapshot,
        body: &ReadBody,
    ) -> Result<LeaseRead<E::Snapshot>, ReadError> {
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
            Served::Response(response) => LeaseRead::Response(response),
            Served::ClockBehind => LeaseRead::ClockBehind,
            Served::TooLarge => LeaseRead::TooLarge,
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
    match serve::<E>(snapshot, &task.region, &task.body, task.expiry, bytes_max) {
        Ok(Served::Response(response)) => ReadOutcome::Reply {
            reply: task.reply,
            result: Ok(response),
        },
        Ok(Served::ClockBehind) => ReadOutcome::NeedsClockEntry(task),
        Ok(Served::TooLarge) => ReadOutcome::Reply {
            reply: task.reply,
            result: Err(response_too_large(&task.region, bytes_max)),
        },
        Err(cause) => match cause.damage() {
            Some(damage) => ReadOutcome::Reply {
                reply: task.reply,
                result: Err(task.view.containment().error(damage)),
            },
            None => ReadOutcome::Fatal(cause),
        },
    }
}
