//! What the leader of region 1 does during one term.
//!
//! * Its state is loaded after the election, with one linearizable read of region 1, and dropped
//!   when the term ends.
//! * It serves the [calls](crate::calls) of all stores (`serve`).
//! * The stores' reports go to the [`LeaderState`], which decides what to replicate and which
//!   replicas to move (`scheduling`).
//! * Every change to region 1 is a command of the scheduler's state machine. Only `Leader::execute`
//!   proposes these commands.

mod access;
mod backups;
mod compare;
mod coordinate;
mod files;
mod history;
mod http_api;
mod lookup;
mod quotas;
mod replace;
pub mod response;
mod restore;
mod safe_points;
mod scatter;
mod scheduling;
mod serve;
mod split;
mod stores;
mod usage;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use event_listener::Event;
use parking_lot::Mutex;
use slog::warn;
use strata_proto::stratapb::{AccessPolicy, BackupReport, ScopedRestore};
use strata_raftstore::{
    Error, Now, RegionResponse, Request, RequestBody, RequestHeader, SYSTEM_REGION_ID, SystemView,
    SystemViewError,
};
use strata_scheduler::{
    LeaderState, OracleError, Relapses, Response, SystemState, TimestampOracle, TimestampRound,
    TimestampStep, read_access, read_gc_state, read_http_api, read_response,
};
use strata_txn::{Coordinator, Timestamp};

use crate::calls::CallError;
use crate::context::Context;
use crate::host::{Observation, compute_blocking};

use lookup::Lookup;
pub use split::SPLIT_KEYS_MAX;

/// Timeout for the first read of the replicated state in a term.
const LOAD_TIME: Duration = Duration::from_secs(2);
/// Timeout for one write of the scheduler's state.
///
/// While one node is down, region 1's majority may include a disk that takes seconds for each sync.
/// If every write timed out before it was committed, the leader would repeat the same one forever,
/// and the missing node could not be replaced. A long timeout delays no failover, because a write
/// also fails soon after its leader has stepped down.
const WRITE_TIME: Duration = Duration::from_secs(10);
/// Timeout for raising the mark below which timestamps are allocated. Clients wait for it, and a
/// mark that takes longer has usually been overtaken by the clock.
const RESERVE_TIME: Duration = Duration::from_secs(2);

/// The scheduler's leader for one term of region 1.
pub struct Leader {
    /// The term of region 1 in which this store is the leader.
    pub term: u64,
    /// The coordinator of transactions.
    pub coordinator: Coordinator,
    context: Arc<Context>,
    /// Whether no store has ever synchronized with region 1, and so none has served a transaction.
    is_unused: AtomicBool,
    state: Mutex<LeaderState>,
    restore: Mutex<Option<ScopedRestore>>,
    /// The reports in the GC state that was last read or written.
    backups: Mutex<Vec<BackupReport>>,
    /// The newest access policy that this leader has read or written.
    access: Mutex<Arc<AccessPolicy>>,
    /// Held while the access policy is changed. Without this lock, concurrent changes would
    /// conflict and fail.
    changing_access: futures::lock::Mutex<()>,
    pushes: Mutex<access::Pushes>,
    http_api: Mutex<http_api::Switch>,
    quota_rounds: Mutex<quotas::Rounds>,
    verifications: Mutex<replace::Verifications>,
    oracle: Mutex<TimestampOracle>,
    /// Held while a new upper bound for timestamps is written to region 1, so that one write serves
    /// all waiting requests.
    reserving: futures::lock::Mutex<()>,
    /// Notified when reports arrive.
    reported: Event,
}

impl Leader {
    /// Reads the state of region 1 for a new term. Returns `None` if that fails.
    pub(crate) async fn load(context: Arc<Context>, term: u64) -> Option<Self> {
        let view = read(&context, context.now() + LOAD_TIME).await.ok()?;
        // Load the state on a blocking thread. With many regions, loading takes too long for a
        // thread that runs Raft.
        let host = context.host.clone();
        compute_blocking(&*host, move || Self::from_state(context, term, &*view)).await?
    }

    fn from_state(context: Arc<Context>, term: u64, view: &dyn SystemView) -> Option<Self> {
        let (options, now) = (&context.options, context.now());
        let load = || {
            Ok((
                SystemState::load(view, &options.layout)?,
                read_access(view)?,
                read_gc_state(view)?,
                read_http_api(view)?,
            ))
        };
        let loaded = load().inspect_err(|error: &SystemViewError| {
            warn!(context.logger, "cannot read the scheduler's state"; "reason" => %error);
        });
        let (system, access, gc, switch) = loaded.ok()?;
        let window_ms = options.timestamp_window.as_millis() as u64;
        let mut oracle = TimestampOracle::new(term, window_ms, system.reserved_until_ms, now);
        oracle.era_id = context.cluster.boot();
        let store_id = context.cluster.store_id;
        Some(Leader {
            term,
            coordinator: Coordinator::new(options.gc, now),
            is_unused: (system.reserved_until_ms == 0).into(),
            restore: Mutex::new(system.restore.clone()),
            backups: Mutex::new(gc.backups),
            access: Mutex::new(Arc::new(access)),
            changing_access: futures::lock::Mutex::new(()),
            pushes: Mutex::default(),
            http_api: Mutex::new(http_api::Switch::new(switch)),
            quota_rounds: Mutex::default(),
            verifications: Mutex::default(),
            state: Mutex::new(LeaderState::new(
                store_id,
                now,
                options.store_down_time,
                system,
            )),
            oracle: Mutex::new(oracle),
            reserving: futures::lock::Mutex::new(()),
            reported: Event::new(),
            context,
        })
    }

    /// Calls `inspect` with the scheduler's state, and returns its result.
    pub fn inspect<T>(&self, inspect: impl FnOnce(&LeaderState) -> T) -> T {
        inspect(&self.state.lock())
    }

    /// Exchanges the stores' setbacks with those that are kept between terms.
    pub(crate) fn swap_relapses(&self, kept: &mut Relapses) {
        std::mem::swap(self.state.lock().relapses(), kept);
    }

    /// Returns whether the local peer of region 1 is still in this leader's term.
    ///
    /// A true result after a successful read or write of region 1 proves that the operation
    /// happened in this term. The reason is that terms never decrease, and the peer publishes a new
    /// term before it responds to any request in that term.
    fn is_in_current_term(&self) -> bool {
        self.context.system_term() == self.term
    }

    fn cluster_id(&self) -> u64 {
        self.context.cluster.client_cluster_id()
    }

    /// Reads region 1 linearizably. Success proves that this store led region 1 at some point
    /// during the call.
    pub(crate) async fn read(&self, deadline: Duration) -> Result<Arc<dyn SystemView>, CallError> {
        read(&self.context, deadline).await
    }

    /// Replicates a command of the scheduler's state machine, and returns its response.
    async fn write(&self, command: Bytes) -> Result<Response, CallError> {
        let written = self.execute(command, self.context.now() + WRITE_TIME).await;
        let response = written.map_err(CallError::unavailable)?;
        read_response(response).map_err(CallError::unavailable)
    }

    /// Like [`Leader::write`], but with a deadline, and returns the encoded response.
    async fn execute(&self, command: Bytes, deadline: Duration) -> Result<Bytes, Error> {
        match call(&self.context, RequestBody::SystemWrite(command), deadline).await? {
            RegionResponse::SystemWritten(response) => Ok(response),
            other => panic!("a write to region 1 got the response {other:?}"),
        }
    }

    fn clocks(&self) -> Now {
        Now {
            monotonic: self.context.now(),
            wall_ms: self.context.host.wall_ms(),
        }
    }

    /// Returns how far timestamps are ahead of this store's wall clock.
    pub fn timestamps_ahead(&self) -> Duration {
        self.oracle.lock().ahead(self.clocks())
    }

    /// Records a slew of the clock in the background. Otherwise, an idle leader would forget it in a
    /// restart or failover.
    fn record_slew(self: &Arc<Self>) {
        let (host, this) = (&self.context.host, self.clone());
        let (now, adjustment_us) = (host.now(), host.clock_adjustment_us());
        if self.oracle.lock().on_clock_adjustment(now, adjustment_us) {
            host.spawn(Box::pin(async move {
                // After a failure, the next timestamp records the slew.
                let _ = this.timestamps(&mut TimestampRound::default(), 1).await;
            }));
        }
    }

    /// Raises the timestamp mark in the background, if it is due.
    fn extend_timestamps(self: &Arc<Self>) {
        let Some(command) = self.oracle.lock().extension(self.clocks()) else {
            return;
        };
        let this = self.clone();
        self.context.host.spawn(Box::pin(async move {
            let Some(_turn) = this.reserving.try_lock() else {
                return;
            };
            let written = this
                .execute(command, this.context.now() + RESERVE_TIME)
                .await;
            let (response, term) = (
                written.ok().map(RegionResponse::SystemWritten),
                this.context.system_term(),
            );
            // After a failure, the request that reaches the mark raises it.
            let _ = TimestampRound::default().on_response(&mut this.oracle.lock(), response, term);
        }));
    }

    /// Allocates `count` timestamps, and returns the highest. Requests that were pending at the
    /// same time may use the same `round` argument, and then share one read of region 1.
    ///
    /// # Errors
    /// The count is invalid, or the term has ended.
    pub async fn timestamps(
        &self,
        round: &mut TimestampRound,
        count: u32,
    ) -> Result<strata_proto::pdpb::Timestamp, OracleError> {
        let (context, mut turn) = (&*self.context, None);
        loop {
            let step = round.step(&mut self.oracle.lock(), count, self.clocks())?;
            let response = match step {
                TimestampStep::Respond(last) => {
                    let composed = Timestamp::compose(last.physical as u64, last.logical as u64);
                    context.host.observe(Observation::Timestamp(composed));
                    return Ok(last);
                }
                TimestampStep::Wait(time) => {
                    turn = None;
                    context.host.sleep(time).await;
                    continue;
                }
                // Take the lock and then check again, because another stream may be reserving
                // timestamps that cover this request too.
                TimestampStep::Call(RequestBody::SystemWrite(_)) if turn.is_none() => {
                    turn = Some(self.reserving.lock().await);
                    continue;
                }
                TimestampStep::Call(RequestBody::SystemWrite(command)) => {
                    let written = self.execute(command, context.now() + RESERVE_TIME).await;
                    written.map(RegionResponse::SystemWritten)
                }
                TimestampStep::Call(read) => {
                    call(context, read, context.now() + context.options.forward_time).await
                }
            };
            let term = context.system_term();
            round.on_response(&mut self.oracle.lock(), response.ok(), term)?;
        }
    }
}

async fn read(context: &Context, deadline: Duration) -> Result<Arc<dyn SystemView>, CallError> {
    let response = call(context, RequestBody::SystemRead, deadline).await;
    match response.map_err(CallError::unavailable)? {
        RegionResponse::System(view) => Ok(view),
        other => panic!("a read of region 1 got the response {other:?}"),
    }
}

async fn call(
    context: &Context,
    body: RequestBody,
    deadline: Duration,
) -> Result<RegionResponse, Error> {
    let header = RequestHeader {
        region_id: SYSTEM_REGION_ID,
        deadline,
        ..RequestHeader::default()
    };
    context.host.execute(Request { header, body }).await
}
