//! Runs commands on a store.
//!
//! * A read checks its timestamp, raises `max_ts`, waits for in-flight locks, takes a snapshot,
//!   checks the safe point, and reads (`reads`).
//! * A write acquires latches, takes a snapshot, computes changes and replicates them. It releases
//!   the latches when the outcome is known (`writes`, `locking`, `ranges`). The shared steps are in
//!   `steps`.
//!
//! A caller may drop a command's future at any point. The store's reply callback therefore owns any
//! state that must outlive the future, such as the command's latches.
//!
//! Other modules validate requests (`admit`), synchronize with region 1 (`sync`), build error
//! responses (`wire`), call other stores (`remote`), determine the outcome of other clients'
//! transactions (`settle`), resolve the locks of ended ones (`leftovers`), make a client's GC wait
//! for live ones (`client_gc`), delete expired keys (`expire`), keep a client within its grants
//! (`granted`), and limit waits (`time`).

mod admit;
mod client_gc;
mod expire;
mod feed;
mod granted;
mod leftovers;
mod locking;
mod ranges;
mod reads;
mod remote;
mod settle;
mod steps;
mod sync;
mod time;
mod wire;
mod writes;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use strata_access::Grants;
use strata_proto::deadlock::WaitForEntry;
use strata_proto::stratapb::OldLock;

pub(crate) use admit::Target;
pub use admit::{Call, RAW_V1_BYTES_MAX};
pub(crate) use settle::groups;
pub(crate) use steps::Snapshot;
pub(crate) use sync::{Tenure, tenure};
pub use wire::{Refused, call_name, context_of, denial};

use crate::command::changes::Pushes;
use crate::concurrency::{Claims, Demands, InFlight, Latches, Waiters};
use crate::error::{Error, Result};
use crate::gc::{GcOptions, LiveTransactions, Timers};
use crate::host::{Host, Request, Response};
use crate::metrics::TxnMetrics;
use crate::timestamp::SafePoints;
use crate::uptime::Uptime;
use client_gc::GcWaits;
use leftovers::Checks;
use sync::Synced;

/// A store's settings for transactions.
#[derive(Clone, Debug)]
pub struct TxnOptions {
    /// Maximum key size, in bytes.
    pub max_key_bytes: usize,
    /// Maximum Raft entry size, in bytes.
    pub max_entry_bytes: usize,
    /// Maximum response size, in bytes.
    pub max_response_bytes: usize,
    /// Garbage collection settings.
    pub gc: GcOptions,
}

/// Serves the transactional calls of one store, for the lifetime of its process.
pub struct TxnService {
    pub(crate) host: Arc<dyn Host>,
    pub(crate) options: TxnOptions,
    pub(crate) metrics: TxnMetrics,
    pub(crate) synced: Arc<Synced>,
    pub(crate) live: LiveTransactions,
    /// The regions in which this store has written a lock since the last sweep, which skips the
    /// others. A region is added after its lock is applied, so that the sweep sees the lock.
    pub(crate) locked_regions: Arc<Mutex<BTreeSet<u64>>>,
    pub(crate) timers: Timers,
    pub(crate) uptime: Mutex<Uptime>,
    /// What the last sweep has found.
    pub(crate) old_locks: Mutex<Vec<OldLock>>,
    has_refused_v1: AtomicBool,
    latches: Latches,
    in_flight: InFlight,
    waiters: Waiters,
    claims: Claims,
    demands: Demands,
    checks: Checks,
    gc_waits: GcWaits,
    feed_pushes: Mutex<Arc<Pushes>>,
}

impl TxnService {
    /// Creates the service. The driver must also run [`TxnService::collect_garbage`].
    #[must_use]
    pub fn new(host: Arc<dyn Host>, options: TxnOptions) -> Self {
        TxnService {
            host,
            options,
            metrics: TxnMetrics::default(),
            synced: Arc::default(),
            live: LiveTransactions::default(),
            locked_regions: Arc::default(),
            timers: Timers::default(),
            uptime: Mutex::default(),
            old_locks: Mutex::default(),
            has_refused_v1: AtomicBool::default(),
            latches: Latches::default(),
            in_flight: InFlight::default(),
            waiters: Waiters::default(),
            claims: Claims::default(),
            demands: Demands::default(),
            checks: Checks::default(),
            gc_waits: GcWaits::default(),
            feed_pushes: Mutex::default(),
        }
    }

    /// Executes a transactional command. A request is transactional if [`call_name`] returns a name
    /// for it. Locks, conflicts and other protocol outcomes are returned in the response, not as
    /// errors.
    ///
    /// # Panics
    /// If the command is not transactional.
    pub fn execute(
        &self,
        request: Request,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<Response, Refused>> {
        self.execute_as(None, Call::Unary, request, deadline)
    }

    /// Like [`TxnService::execute`], with two more arguments: `grants` limits the caller's keys,
    /// and `call` says whether the command arrived in a stream. If `grants` is set, the command
    /// must already have passed [`Permissions::admit_txn`](strata_access::Permissions::admit_txn).
    ///
    /// # Panics
    /// If the command is not transactional.
    pub fn execute_as(
        &self,
        grants: Option<Grants>,
        call: Call,
        request: Request,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<Response, Refused>> {
        let (respond, refuse) = (wire::error_responder(&request), Refused::later(&request));
        let is_read = wire::is_read(&request);
        let running = match grants {
            None => self.dispatch(call, None, request, deadline),
            Some(grants) => Box::pin(self.dispatch_granted(call, grants, request, deadline)),
        };
        Box::pin(async move {
            match running.await {
                Ok(response) => Ok(response),
                Err(Error::Keys(errors)) => {
                    if errors.iter().any(|error| error.conflict.is_some()) {
                        self.metrics.write_conflicts.increment();
                    } else if errors.iter().any(|error| error.locked.is_some()) {
                        self.metrics.locks_met.increment();
                    }
                    Ok(respond(None, errors))
                }
                Err(other) => {
                    let is_final = || self.host.cluster().serves_damaged();
                    Err(refuse(other.into_refusal().for_damage(is_read, is_final)))
                }
            }
        })
    }

    /// Starts the handler of a command. Each handler's future is boxed separately, because a
    /// combined future would be as large as the largest of them.
    fn dispatch(
        &self,
        call: Call,
        grants: Option<Grants>,
        request: Request,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<Response>> {
        macro_rules! dispatch {
            ($($command:ident => $method:ident,)*) => {
                match request {
                    $(Request::$command(mut request) => Box::pin(async move {
                        let context = request.context.take().unwrap_or_default();
                        let mut target = self.admit(context, deadline).await?;
                        (target.call, target.grants) = (call, grants);
                        self.$method(&target, request).await.map(Response::$command)
                    }),)*
                    other => panic!("{other:?} is not a transactional command"),
                }
            };
        }
        dispatch! {
            Get => get,
            BatchGet => batch_get,
            Scan => scan,
            ScanLock => scan_lock,
            Prewrite => prewrite,
            Commit => commit,
            BatchRollback => batch_rollback,
            Cleanup => cleanup,
            CheckTxnStatus => check_txn_status,
            CheckSecondaryLocks => check_secondary_locks,
            TxnHeartBeat => heartbeat,
            PessimisticLock => pessimistic_lock,
            PessimisticRollback => pessimistic_rollback,
            ResolveLock => resolve_lock,
            DeleteRange => delete_range,
        }
    }

    /// Returns the store's transaction counters.
    #[must_use]
    pub fn metrics(&self) -> &TxnMetrics {
        &self.metrics
    }

    /// Returns the safe points as this store last learned them.
    #[must_use]
    pub fn safe_points(&self) -> SafePoints {
        self.synced.safe_points()
    }

    /// Lists the requests that are waiting for a lock on this store.
    #[must_use]
    pub fn lock_waiters(&self) -> Vec<WaitForEntry> {
        self.waiters.list(self.host.now())
    }

    /// Returns the number of requests that are waiting for a lock on this store.
    #[must_use]
    pub fn lock_waiter_count(&self) -> usize {
        self.waiters.len()
    }
}
