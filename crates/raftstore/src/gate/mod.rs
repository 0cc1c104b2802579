//! The entry point for client requests. It validates them, serves the leader's reads, and routes
//! the rest to the region's shard.
//!
//! * Validation first checks the store ID, and that the request is well-formed and within the
//!   limits. It then checks the region, leader, peer, term, epoch and keys against the peer's
//!   published view.
//! * A read requires proof that the peer still leads: the confirmation of a majority (`rounds`),
//!   or a lease if those are enabled. The leader must also have applied every entry that it knows
//!   to be committed. The gate takes an engine snapshot, checks that the peer's leadership and
//!   range did not change meanwhile, and serves the read. The calling thread also runs Raft, so it
//!   serves only point reads that need no disk access.
//! * Writes and all other requests go to the region's shard, which checks the request's region,
//!   leader, term and epoch again, because the published view may be stale by then.
//!
//! All threads share the gate. Its only state is the reads that wait for a majority.
//!
//! Invariant: a read accesses the engine only after it has its proof. The time with which a lease
//! is checked is read from the clock after the request has arrived.

mod form;
mod read;
mod rounds;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use strata_proto::raft_serverpb::{RaftMessage, ReadRound};
use strata_storage::Engine;

use crate::error::Error;
use crate::fatal::ReadError;
use crate::gate::form::check_form;
use crate::gate::rounds::{Output, Rounds, has_majority, respond};
use crate::level::READ_ROUND_LEVEL;
use crate::local_regions::{LocalRegion, LocalRegionsCell};
use crate::metrics::StoreMetrics;
use crate::options::StoreOptions;
use crate::request::check::{PeerFacts, Route, check_address, check_store};
use crate::request::pending::{PendingRequest, ReadTask};
use crate::request::timeline::Stage;
use crate::request::{RegionResponse, Reply, Request, RequestBody, RequestToken, admin_request};
use crate::reverted::Reverted;
use crate::time::Now;
pub use read::{ReadOutcome, serve_task};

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
    /// The read waits for a majority. Call [`Gate::flush`] once the requests that have arrived
    /// with it have been admitted too.
    Flush,
    /// Send messages to another store.
    Send {
        /// The store.
        to_store_id: u64,
        /// The messages.
        messages: Vec<RaftMessage>,
    },
    /// The read failed, and the process must stop.
    Fatal(ReadError),
}

/// Validates requests and serves reads.
pub struct Gate<E: Engine> {
    store_id: u64,
    options: StoreOptions,
    local_regions: Arc<LocalRegionsCell>,
    kv: E,
    metrics: Arc<StoreMetrics>,
    is_admitted: AtomicBool,
    rounds: Mutex<Rounds>,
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
            is_admitted: AtomicBool::new(options.admitted),
            rounds: Mutex::new(Rounds::new(store_id, &options)),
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
                    confirmed_term: None,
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
        entry: &Arc<LocalRegion>,
        route: Route,
        mut pending: PendingRequest,
    ) -> GateAction<E::Snapshot> {
        let Request { header, body } = &pending.request;
        // A transactional range deletion begins with a snapshot, whose stamp only the shard can check.
        if !is_read(body) || route != Route::Here || header.stamp.is_some() {
            return to_shard(now, entry, pending);
        }
        entry.view.note_read(now.monotonic);
        if self.options.lease_reads {
            return self.read(now, entry, pending);
        }
        // `entry` may lag behind the peer, and a majority of an old membership proves nothing.
        let term = entry.view.serving_term();
        let Some(term) = term.filter(|_| entry.view.has_membership_of(&entry.region)) else {
            return to_shard(now, entry, pending);
        };
        if matches!(body, RequestBody::Snapshot { is_tentative: true })
            || has_majority(&entry.region, |store_id| store_id == self.store_id)
        {
            pending.confirmed_term = Some(term);
            return self.read(now, entry, pending);
        }
        if self.options.cluster_level.get() < READ_ROUND_LEVEL {
            return to_shard(now, entry, pending);
        }
        let mut rounds = self.rounds.lock();
        if !self.is_admitted() {
            return to_shard(now, entry, pending);
        }
        (pending.cancellation.timeline).enter(Stage::ReadIndex, now.monotonic);
        match rounds.add(now.monotonic, (entry, term), pending) {
            Some(pending) => to_shard(now, entry, pending),
            None => GateAction::Flush,
        }
    }

    /// Handles a round of another store, or its response to one of this store's.
    pub fn on_round(
        &self,
        now: Now,
        from: u64,
        round: ReadRound,
    ) -> impl Iterator<Item = GateAction<E::Snapshot>> {
        let mut out = Output::default();
        if round.is_response {
            let mut rounds = self.rounds.lock();
            rounds.on_response(now.monotonic, from, &round, &mut out);
            rounds.flush(now.monotonic, &mut out);
        } else if self.is_admitted() {
            let regions = self.local_regions.load();
            out.messages
                .push(respond(&regions, (self.store_id, from), round));
        }
        self.actions(now, out)
    }

    /// Starts the rounds that reads are waiting for. The driver calls this after
    /// [`GateAction::Flush`], and on every tick.
    pub fn flush(&self, now: Now) -> impl Iterator<Item = GateAction<E::Snapshot>> {
        let (mut rounds, mut out) = (self.rounds.lock(), Output::default());
        match self.is_admitted() {
            true => rounds.flush(now.monotonic, &mut out),
            false => rounds.release_all(&mut out),
        }
        self.actions(now, out)
    }

    /// Sets whether the store is admitted to its cluster. Otherwise it may have forgotten its
    /// votes, so it takes no part in rounds.
    pub fn set_admitted(&self, is_admitted: bool) {
        self.is_admitted.store(is_admitted, Ordering::SeqCst);
    }

    fn is_admitted(&self) -> bool {
        let reverted = self.options.reverted.as_ref();
        self.is_admitted.load(Ordering::SeqCst) && reverted.and_then(Reverted::evidence).is_none()
    }

    /// Each read runs only when the driver takes its action, so that responses do not pile up.
    fn actions(&self, now: Now, out: Output) -> impl Iterator<Item = GateAction<E::Snapshot>> {
        let messages = out.messages.into_iter().map(|message| {
            let is_request = message.strata_read_round.iter().any(|it| !it.is_response);
            self.metrics.read_rounds.add(is_request.into());
            GateAction::Send {
                to_store_id: message.to_peer.unwrap_or_default().store_id,
                messages: vec![message],
            }
        });
        messages.chain(out.released.into_iter().map(move |(entry, pending)| {
            // The shard refuses a read that has been cancelled, or has passed its deadline.
            match pending.abort_reason(now.monotonic) {
                Some(_) => to_shard(now, &entry, pending),
                None => self.read(now, &entry, pending),
            }
        }))
    }
}

fn is_read(body: &RequestBody) -> bool {
    match body {
        RequestBody::Read(_) | RequestBody::SystemRead | RequestBody::Snapshot { .. } => true,
        RequestBody::Write(_)
        | RequestBody::Changes(_)
        | RequestBody::TransferLeader { .. }
        | admin_request!()
        | RequestBody::SystemWrite(_) => false,
    }
}

fn to_shard<S>(now: Now, entry: &LocalRegion, pending: PendingRequest) -> GateAction<S> {
    (pending.cancellation.timeline).enter(Stage::Inbox, now.monotonic);
    GateAction::ToShard {
        shard: entry.shard,
        pending,
    }
}
