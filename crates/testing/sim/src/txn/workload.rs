//! The clients of a transactional run.
//!
//! Each client runs one random transaction after another, and never retries. A client may be
//! stopped after any of its calls, in one of two ways. Either its process crashes, or only the
//! transaction's future is dropped. In the second case, the transaction's cleanup still runs.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{Either, select};
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use strata_client::internal::with_backend;
use strata_client::txn::{CommitMode, TxnResult};
use strata_client::{Options, TxnError, TxnOptions};

use super::backend::{ATTEMPT_TIMEOUT, SimBackend};
use super::session::{Recorder, Session};
use super::transport::DISK_FULL;
use super::{TxnSettings, TxnWorkload, prefixed};
use crate::cluster::Cluster;
use crate::cluster::effects::INJECTED;
use crate::faults::corruption::CORRUPTION;
use crate::tasks::{Port, Process};
use crate::world::network::between;
use strata_checker::txn_history::{OPENING_BALANCE, Outcome, appended, balance_of};

/// Timeout of one step of a transaction, including retries.
const OPERATION_TIMEOUT: Duration = Duration::from_millis(2500);
/// Maximum backoff.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// Maximum number of calls that a client makes before it is stopped. Counting starts either when
/// the transaction begins or when its commit begins.
const CALLS_BEFORE_STOP_MAX: u32 = 8;
/// Time after which an impatient client abandons its transaction, even while it is waiting for a
/// lock.
const PATIENCE: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(100));
/// Length to which a long value is padded.
const LONG_VALUE_BYTES: usize = 300;

pub(super) struct Client {
    /// The supervisor's port, which outlives the client's processes.
    supervisor: Port,
    recorder: Recorder,
    backend: Arc<SimBackend>,
    settings: TxnSettings,
    workload: TxnWorkload,
    pub rng: ChaCha8Rng,
}

impl Cluster {
    /// Starts a new client process for a key space.
    pub(super) fn start_process(&mut self, space: usize) -> (Recorder, Arc<SimBackend>) {
        let seed = self.rng.random();
        self.txn_mut().processes += 1;
        let txn = self.txn();
        let port = self.executor.port(Process::Client(txn.processes));
        let api = txn.journal.lock().spaces[space].api;
        let options = Options {
            operation_timeout: OPERATION_TIMEOUT,
            attempt_timeout: ATTEMPT_TIMEOUT,
            pause_max: PAUSE_MAX,
            seed,
            ..Options::default()
        };
        let backend = Arc::new(SimBackend::new(self, port.clone(), api, options.clone()));
        let recorder = Recorder {
            client: with_backend(backend.clone(), options).with_api_version(api),
            port,
            journal: txn.journal.clone(),
            space,
            keys: txn.keys.clone(),
        };
        (recorder, backend)
    }

    pub(super) fn start_txn_client(&mut self, space: usize, pause_max: Duration) {
        let (recorder, backend) = self.start_process(space);
        let workload = self.journal().spaces[space].workload;
        let client = Client {
            supervisor: self.executor.port(super::SUPERVISOR),
            recorder,
            backend,
            settings: self.txn().settings,
            workload,
            rng: ChaCha8Rng::seed_from_u64(self.rng.random()),
        };
        self.journal().running_clients += 1;
        self.spawn(super::SUPERVISOR, Box::pin(client.run(pause_max)));
    }
}

impl Client {
    async fn run(mut self, pause_max: Duration) {
        loop {
            let pause = between(&mut self.rng, (Duration::from_micros(50), pause_max));
            self.supervisor.sleep(pause).await;
            if !self.recorder.journal.lock().take_turn() {
                break;
            }
            let recorder = self.recorder.clone();
            let was_stopped = match self.rng.random_range(0..100) {
                0 => self.read_future(&recorder).await.and(None),
                1 if self.settings.has_services => self.hold_snapshot(&recorder).await.and(None),
                1..=12 => self.read_past(&recorder).await.and(None),
                13..=14 if self.settings.tikv.collects_garbage => {
                    self.backend.collect_garbage().await.and(None)
                }
                _ => self.transact(&recorder).await,
            };
            if was_stopped == Some(Stop::Crash) {
                let space = recorder.space;
                let start = move |cluster: &mut Cluster| cluster.start_process(space);
                (self.recorder, self.backend) = self.supervisor.ask(start).await;
            }
        }
        self.recorder.journal.lock().running_clients -= 1;
    }

    fn chance(&mut self, percent: u32) -> bool {
        self.rng.random_ratio(percent, 100)
    }

    /// Converts a result to an `Option`. Reports a violation if the error is one that a correct
    /// cluster never returns, even under faults.
    pub(super) fn check_result<T>(&self, start_ts: u64, result: TxnResult<T>) -> Option<T> {
        let error = match result {
            Ok(value) => return Some(value),
            Err(error) => error,
        };
        let mut journal = self.recorder.journal.lock();
        let is_expected = match &error {
            TxnError::Refused(text) if text.contains("GC safe point") => {
                journal.counters.too_old += 1;
                start_ts <= journal.txn_safe_point
            }
            TxnError::Refused(text) if text.contains(DISK_FULL) => true,
            TxnError::Refused(text) => text.contains(INJECTED) || text.contains(CORRUPTION),
            TxnError::AlreadyExists { .. } | TxnError::Unavailable(_) | TxnError::Unknown(_) => {
                true
            }
            other => other.is_conflict(),
        };
        if !is_expected {
            let detail = format!("transaction {start_ts}: {error}");
            self.recorder.report(detail);
        }
        None
    }

    fn draw_options(&mut self) -> TxnOptions {
        let mut options = TxnOptions::default();
        options.pessimistic = self.chance(self.settings.pessimistic_percent);
        options.commit_mode = match self.chance(self.settings.two_phase_percent) {
            true => CommitMode::TwoPhase,
            false if self.chance(50) => CommitMode::Async,
            false => CommitMode::OnePhase,
        };
        options.lock_ttl = Duration::from_millis(self.settings.lock_ttl_ms);
        options.strict_commit_order = self.chance(20);
        if self.chance(10) {
            // Use a commit window so short that some regions fall back to two-phase commit.
            options.commit_window = Duration::from_millis(self.rng.random_range(0..5));
        }
        options
    }

    async fn transact(&mut self, recorder: &Recorder) -> Option<Stop> {
        let options = self.draw_options();
        let (is_pessimistic, mode, tikv) =
            (options.pessimistic, options.commit_mode, self.settings.tikv);
        let mut session = self.check_result(0, recorder.begin(options).await)?;
        let (start_ts, position) = (session.start_ts(), session.position);
        let mut leftover = None;
        if is_pessimistic && tikv.resolves_regions && self.chance(25) {
            let key = prefixed(self.backend.api, &self.key());
            leftover = self.backend.leave_lock(start_ts, key).await;
        }
        let is_impatient = is_pessimistic && tikv.abandons_waits && self.chance(25);
        let patience = is_impatient.then(|| between(&mut self.rng, PATIENCE));
        let stop = self.chance(self.settings.stopped_percent).then(|| {
            let stop = if self.chance(75) {
                Stop::Crash
            } else {
                Stop::Drop
            };
            (stop, self.rng.random_range(1..=CALLS_BEFORE_STOP_MAX))
        });
        let (backend, supervisor) = (self.backend.clone(), self.supervisor.clone());
        let stops_early = self.chance(30);
        let body = within(
            &supervisor,
            patience,
            self.body(&mut session, is_pessimistic),
        );
        let body = until_stopped(&backend, &supervisor, stop.filter(|_| stops_early), body);
        let result = match body.await {
            Err(stop) => return Some(stop),
            Ok(result) => result,
        };
        if let Some(lock) = leftover {
            backend.encounter_soon(lock);
        }
        if result
            .and_then(|result| self.check_result(start_ts, result))
            .is_none()
            || self.chance(3)
        {
            session.rollback().await;
            return None;
        }
        let mut stop = stop.map(|(stop, calls)| (stop, calls.div_ceil(2)));
        if tikv.rolls_back_unknown && self.chance(15) {
            // Drop the transaction after only a few calls, to imitate the published clients, which
            // time out much sooner than the production client.
            stop = Some((
                Stop::Drop,
                self.rng.random_range(1..=CALLS_BEFORE_STOP_MAX / 2),
            ));
        }
        let stop = match until_stopped(&backend, &supervisor, stop, session.commit()).await {
            Ok(result) => self.check_result(start_ts, result).and(None),
            Err(stop) => Some(stop),
        };
        if tikv.rolls_back_unknown && stop != Some(Stop::Crash) {
            self.roll_back_unknown(recorder, position, mode).await;
        }
        stop
    }

    /// Rolls back a transaction if its outcome is unknown. `position` is the transaction's index in
    /// the history.
    async fn roll_back_unknown(&mut self, recorder: &Recorder, position: usize, mode: CommitMode) {
        let (start_ts, mut keys) = {
            let mut journal = recorder.journal.lock();
            let txn = &journal.spaces[recorder.space].history.transactions[position];
            if txn.outcome != Outcome::Unknown || txn.writes.is_empty() {
                return;
            }
            let keys = txn.writes.keys().map(|key| prefixed(self.backend.api, key));
            let (start_ts, keys) = (txn.start_ts, Vec::from_iter(keys));
            journal.rolled_back.insert(start_ts);
            match mode {
                CommitMode::TwoPhase => journal.counters.two_phase_unknown_rollbacks += 1,
                _ => journal.counters.async_unknown_rollbacks += 1,
            }
            (start_ts, keys)
        };
        keys.shuffle(&mut self.rng);
        let uses_cleanup = self.chance(25);
        let is_rolled_back = self
            .backend
            .roll_back_all(start_ts, keys, uses_cleanup)
            .await;
        let mut journal = recorder.journal.lock();
        // Record the transaction as aborted only if it started after the GC safe point. For an
        // older transaction, a successful rollback proves nothing: the transaction may have
        // committed, and GC may have deleted its commit records.
        if is_rolled_back && start_ts > journal.gc_safe_point {
            journal.spaces[recorder.space].history.transactions[position].outcome =
                Outcome::Aborted;
        }
    }

    async fn body(&mut self, session: &mut Session<'_>, is_pessimistic: bool) -> TxnResult<()> {
        if self.chance(15) {
            return self.read_all(session).await;
        }
        match self.workload {
            TxnWorkload::Bank => self.transfer(session, is_pessimistic).await?,
            TxnWorkload::Append | TxnWorkload::Register => {
                for _ in 0..self.rng.random_range(1..=4) {
                    match self.operate(session, is_pessimistic).await {
                        // Sometimes continue the transaction after a conflict. The failed request
                        // may have left a lock behind. That lock may name a different primary key
                        // than the transaction's later locks.
                        Err(error) if error.is_conflict() && self.chance(50) => {}
                        result => result?,
                    }
                }
            }
        }
        let pause_ms = match self.rng.random_range(0..1000) {
            // Pause for longer than the GC life time. Unless the transaction sends heartbeats, the
            // safe point then passes its start timestamp.
            drawn if drawn < self.settings.long_permille => {
                self.settings.life_time_ms + self.rng.random_range(700..1_000)
            }
            // Pause briefly, so that later transactions read these keys before the commit.
            800.. => self.rng.random_range(1..30),
            _ => 0,
        };
        self.supervisor.sleep(Duration::from_millis(pause_ms)).await;
        Ok(())
    }

    async fn transfer(&mut self, session: &mut Session<'_>, is_pessimistic: bool) -> TxnResult<()> {
        let mut accounts = self.keys(2);
        accounts.shuffle(&mut self.rng);
        let amount = self.rng.random_range(1..=2);
        for (account, change) in accounts.iter().zip([-amount, amount]) {
            let value = self.read_to_write(session, account, is_pessimistic).await?;
            // Treat a malformed balance as 0 here. The check of the total balance reports it.
            let balance = balance_of(value.as_ref()).unwrap_or_default() + change;
            let value = (balance != OPENING_BALANCE).then(|| self.value(session, balance));
            session.set(account, value).await?;
        }
        Ok(())
    }

    async fn operate(&mut self, session: &mut Session<'_>, is_pessimistic: bool) -> TxnResult<()> {
        let key = self.key();
        match self.rng.random_range(0..20) {
            0..=3 => session.get(&key).await.map(drop),
            4 => session.batch_get(&self.keys(3)).await,
            5 | 6 => {
                let count = self.recorder.keys.len();
                let start = self.rng.random_range(0..count);
                let range = start..self.rng.random_range(start + 1..=count);
                let limit = self.chance(50).then(|| self.rng.random_range(1..=3));
                session.scan(range, self.rng.random(), limit).await
            }
            7 => session.get_for_update(&key).await.map(drop),
            8 => session.lock_keys(&self.keys(2)).await,
            _ if self.workload == TxnWorkload::Append => {
                let list = self.read_to_write(session, &key, is_pessimistic).await?;
                let list = appended(list.as_ref(), session.position);
                session.set(&key, Some(list)).await
            }
            9..=11 => {
                self.write_blindly(session, &key, None, is_pessimistic)
                    .await
            }
            12 => session.insert(&key, self.value(session, 0)).await,
            _ => {
                let value = Some(self.value(session, 0));
                self.write_blindly(session, &key, value, is_pessimistic)
                    .await
            }
        }
    }

    /// Writes a key without reading it first. Only such a blind write may skip its pessimistic
    /// lock. A write without a lock can overwrite a concurrent commit, which would be a lost update
    /// if the write depended on a read.
    async fn write_blindly(
        &mut self,
        session: &mut Session<'_>,
        key: &Bytes,
        value: Option<Bytes>,
        is_pessimistic: bool,
    ) -> TxnResult<()> {
        let skips_lock = is_pessimistic
            && self.settings.tikv.writes_unlocked
            && session.may_skip_lock(key)
            && self.chance(70);
        if skips_lock {
            let key = prefixed(self.backend.api, key);
            self.backend.skip_lock(session.start_ts(), key);
        }
        session.set(key, value).await?;
        if skips_lock {
            session.on_lock_skipped(key);
        }
        Ok(())
    }

    /// Reads a key that the transaction will write. A pessimistic transaction must lock the key for
    /// this read. An optimistic transaction reads its snapshot, and detects conflicts at commit.
    async fn read_to_write(
        &mut self,
        session: &mut Session<'_>,
        key: &Bytes,
        is_pessimistic: bool,
    ) -> TxnResult<Option<Bytes>> {
        match is_pessimistic {
            true => session.get_for_update(key).await,
            false => session.get(key).await,
        }
    }

    pub(super) async fn read_all(&mut self, session: &Session<'_>) -> TxnResult<()> {
        let keys = self.recorder.keys.clone();
        match self.rng.random_range(0..5) {
            0 | 1 => session.batch_get(&keys).await,
            2 | 3 => session.scan(0..keys.len(), self.rng.random(), None).await,
            _ => {
                for key in keys.iter() {
                    session.get(key).await?;
                }
                Ok(())
            }
        }
    }

    pub(super) fn key(&mut self) -> Bytes {
        self.keys(1).remove(0)
    }

    /// Picks `count` distinct keys, and returns them sorted.
    fn keys(&mut self, count: usize) -> Vec<Bytes> {
        let mut keys = self.recorder.keys.to_vec();
        keys.shuffle(&mut self.rng);
        keys.truncate(count);
        keys.sort_unstable();
        keys
    }

    /// Builds a value that identifies its writer and ends with `number`.
    fn value(&mut self, session: &Session<'_>, number: i64) -> Bytes {
        let width = if self.chance(25) { LONG_VALUE_BYTES } else { 0 };
        format!("{:width$} {number}", session.position).into()
    }
}

/// How a client is stopped in the middle of a transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stop {
    /// The process ends, so no cleanup runs.
    Crash,
    /// Only the transaction's future is dropped.
    Drop,
}

/// Runs a future, and drops it if the optional timeout expires.
async fn within<T>(
    port: &Port,
    timeout: Option<Duration>,
    future: impl Future<Output = T>,
) -> Option<T> {
    let Some(timeout) = timeout else {
        return Some(future.await);
    };
    match select(pin!(future), pin!(port.sleep(timeout))).await {
        Either::Left((output, _)) => Some(output),
        Either::Right(_) => None,
    }
}

/// Runs a future. If `stop` is set, stops the future after it has made the given number of backend
/// calls.
async fn until_stopped<T>(
    backend: &SimBackend,
    supervisor: &Port,
    stop: Option<(Stop, u32)>,
    future: impl Future<Output = T>,
) -> Result<T, Stop> {
    let Some((stop, calls)) = stop else {
        return Ok(future.await);
    };
    let future = pin!(future);
    if let Either::Right((output, _)) = select(backend.start_countdown(calls), future).await {
        return Ok(output);
    }
    if stop == Stop::Crash {
        let process = backend.port.process;
        let crash = move |cluster: &mut Cluster| cluster.executor.end(process);
        supervisor.ask(crash).await;
    }
    Err(stop)
}
