//! The final checks of a transactional run, after the faults have been healed.
//!
//! 1. The clients finish, and a transaction that reads and locks all keys commits.
//! 2. The GC safe point advances past that transaction. After that, the stores must keep only the
//!    latest value of each key.
//! 3. All keys are read once more, and the histories are checked.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use strata_client::TxnOptions;
use strata_client::txn::TxnResult;

use super::feed::FeedModel;
use super::session::Recorder;
use super::{SUPERVISOR, TxnCounters, TxnWorkload};
use crate::checks::violation::Violation;
use crate::cluster::Cluster;
use crate::scenario::suffixed;
use strata_checker::txn_history::{Outcome, check_bank, check_cycles, check_timestamps};

/// Time limit for the clients to finish, and for the final transaction to commit.
const PROGRESS_MAX: Duration = Duration::from_secs(40);
/// Time limit for GC to catch up. A transaction's heartbeat can hold back the safe point for at
/// most two minutes.
const COLLECTION_MAX: Duration = Duration::from_secs(140);
/// Pause between two attempts of a transaction, and between two checks for remaining garbage.
const PAUSE: Duration = Duration::from_millis(100);

/// The keys that [`visit_all`] locks.
#[derive(Clone, Copy)]
pub(crate) enum Locks {
    None,
    /// All keys of the run.
    Shared,
    /// One unused key next to each key that the clients use. No other transaction uses these extra
    /// keys, so locking them causes no conflicts.
    Private,
}

/// Runs a transaction that reads all keys and locks the keys that `locks` selects. Returns a
/// timestamp that is later than its commit.
async fn visit_all(recorder: &Recorder, locks: Locks) -> TxnResult<u64> {
    let mut session = recorder.begin(TxnOptions::default()).await?;
    session.batch_get(&recorder.keys).await?;
    match locks {
        Locks::None => {}
        Locks::Shared => session.lock_keys(&recorder.keys).await?,
        Locks::Private => {
            let suffix = recorder.port.now().as_micros().to_string();
            let keys = recorder.keys.iter().map(|key| suffixed(key, &suffix));
            session.lock_keys(&Vec::from_iter(keys)).await?;
        }
    }
    session.commit().await?;
    Ok(recorder.client.timestamp().await?.version())
}

/// Clients that have cached their routes, and then send nothing for a while.
#[derive(Default)]
pub(crate) struct IdleClients(Vec<Recorder>);

impl Cluster {
    /// Runs the final checks if the run is transactional. Afterwards, the stores no longer serve
    /// transactions.
    pub(crate) fn finish_transactions(&mut self) -> Vec<Violation> {
        if self.txn.is_none() {
            return Vec::new();
        }
        self.stop_transactions();
        let settled = self.settle();
        for id in self.store_ids() {
            self.end_node(id);
        }
        if let Err(violation) = settled {
            // The history is incomplete, so it cannot be checked.
            return vec![violation];
        }
        let conditions = self.journal().conditions.check();
        let expiry = self.journal().expiry.check();
        let (journal, accounts) = (self.journal(), self.txn().keys.len());
        let results = journal.spaces.iter().flat_map(|space| {
            let by_values = match space.workload {
                TxnWorkload::Bank => check_bank(&space.history, accounts),
                TxnWorkload::Append => check_cycles(&space.history),
                TxnWorkload::Register => Ok(()),
            };
            [check_timestamps(&space.history), by_values]
        });
        let anomalies = results.filter_map(Result::err);
        anomalies
            .map(Violation::Isolation)
            .chain(conditions)
            .chain(expiry)
            .collect()
    }

    /// Lets the clients finish their current transactions, but keeps them from starting new ones.
    pub(crate) fn stop_transactions(&mut self) {
        if self.txn.is_some() {
            self.journal().is_stopping = true;
        }
    }

    /// Runs [`visit_all`] in each key space with a new client. Retries until it succeeds, or until
    /// the time `end`.
    pub(crate) fn probe_transactions(&mut self, end: Duration, locks: Locks) -> Result<(), String> {
        for node in self.txn().nodes.values() {
            node.host.is_timed.store(true, Ordering::Relaxed);
        }
        let spaces = self.journal().spaces.len();
        for space in 0..spaces {
            let visited = self.visit_until(end, locks, |cluster| cluster.start_process(space).0);
            visited.map_err(|result| format!("no transaction commits: {result}"))?;
        }
        Ok(())
    }

    /// Starts a client for each key space. Each client must read all keys within `time`.
    pub(crate) fn start_idle_clients(&mut self, time: Duration) -> Result<IdleClients, String> {
        if self.txn.is_none() {
            return Ok(IdleClients::default());
        }
        let spaces = 0..self.journal().spaces.len();
        let clients = IdleClients(spaces.map(|space| self.start_process(space).0).collect());
        self.read_with(&clients, time).map(|()| clients)
    }

    /// Reads all keys with each of the given clients. Each client must finish within `time`.
    pub(crate) fn read_with(
        &mut self,
        clients: &IdleClients,
        time: Duration,
    ) -> Result<(), String> {
        for recorder in &clients.0 {
            let visited = self.visit_until(self.now() + time, Locks::None, |_| recorder.clone());
            visited.map_err(|result| format!("a client that was idle cannot read: {result}"))?;
        }
        Ok(())
    }

    /// Retries [`visit_all`] until it succeeds or until `end`. On failure, the error describes the
    /// result of the last attempt.
    fn visit_until(
        &mut self,
        end: Duration,
        locks: Locks,
        client: impl Fn(&mut Self) -> Recorder,
    ) -> Result<(), String> {
        loop {
            let recorder = client(self);
            match self.run_task_until(end, async move { visit_all(&recorder, locks).await }) {
                Some(Ok(_)) => return Ok(()),
                Some(Err(_)) if self.now() + PAUSE < end => self.run_for(PAUSE),
                result => return Err(format!("{result:?}")),
            }
        }
    }

    fn settle(&mut self) -> Result<(), Violation> {
        self.advance_wall_clocks();
        if !self.run_until(PROGRESS_MAX, |cluster| {
            cluster.journal().running_clients == 0
        }) {
            let detail = "a transaction does not finish".to_owned();
            return Err(Violation::NoProgress(detail));
        }
        // A stopped client's lock delays an expiry, until the sweep or GC resolves it.
        let undeleted = |cluster: &Cluster| cluster.journal().expiry.undeleted();
        if undeleted(self).is_some()
            && !self.run_until(COLLECTION_MAX, |it| undeleted(it).is_none())
        {
            return Err(Violation::Expiry(undeleted(self).unwrap_or_default()));
        }
        let last_ts = self.visit_spaces(Locks::Shared)?;
        FeedModel::finish(self, last_ts)?;
        let deadline = self.now() + COLLECTION_MAX;
        loop {
            let safe_point = self.journal().gc_safe_point;
            let left = match safe_point < last_ts {
                true => Some(format!(
                    "the safe point stays at {safe_point}, before {last_ts}"
                )),
                false => self.garbage(),
            };
            match left {
                None => return self.visit_spaces(Locks::None).map(drop),
                Some(left) if self.now() >= deadline => {
                    return Err(Violation::GarbageCollection(left));
                }
                Some(_) => self.run_for(PAUSE),
            }
        }
    }

    /// Advances all wall clocks to the latest time that any of them has shown.
    ///
    /// After one clock has run ahead, the physical part of timestamps stays constant until the
    /// other clocks catch up. Until then, no lock expires and no safe point advances. Advancing the
    /// clocks avoids this wait.
    fn advance_wall_clocks(&mut self) {
        let (now, furthest) = (self.now(), self.furthest_wall_ms);
        for store in self.stores.values_mut() {
            let behind = furthest.saturating_sub(store.clock.now(now).wall_ms);
            store.clock.step_wall(behind as i64);
        }
    }

    /// Runs [`visit_all`] in each key space, and retries until it succeeds. Returns the timestamp
    /// from the last successful call.
    fn visit_spaces(&mut self, locks: Locks) -> Result<u64, Violation> {
        let (spaces, mut last_ts) = (self.journal().spaces.len(), 0);
        for space in 0..spaces {
            let (recorder, _) = self.start_process(space);
            let visited = Arc::new(AtomicU64::new(0));
            let (result, deadline) = (visited.clone(), self.now() + PROGRESS_MAX);
            let visit = async move {
                loop {
                    match visit_all(&recorder, locks).await {
                        Ok(ts) => break result.store(ts, Ordering::Relaxed),
                        Err(_) if recorder.port.now() < deadline => {
                            recorder.port.sleep(PAUSE).await
                        }
                        Err(error) => break recorder.report(format!("after healing: {error}")),
                    }
                }
            };
            self.spawn(SUPERVISOR, Box::pin(visit));
            // Wait for the task to end, at which point it drops its reference to `visited`.
            self.run_until(PROGRESS_MAX * 2, |_| Arc::strong_count(&visited) == 1);
            last_ts = visited.load(Ordering::Relaxed);
            if last_ts == 0 {
                let detail = "no transaction commits after healing".to_owned();
                return Err(Violation::NoProgress(detail));
            }
        }
        Ok(last_ts)
    }

    /// Returns the current counters, or `None` if the run is not transactional.
    #[must_use]
    pub fn txn_counters(&self) -> Option<TxnCounters> {
        let txn = self.txn.as_ref()?;
        let (journal, life_time) = (txn.journal.lock(), self.options.gc.life_time);
        let mut counters = journal.counters;
        for node in txn.nodes.values() {
            counters.add_metrics(node.service.metrics());
        }
        for history in journal.spaces.iter().map(|space| &space.history) {
            for txn in history
                .transactions
                .iter()
                .filter(|txn| !txn.writes.is_empty())
            {
                if let Some(((_, started), (called, _))) = txn.begin.zip(txn.commit) {
                    counters.commits += 1;
                    counters.pessimistic_commits += u64::from(txn.is_pessimistic);
                    let has_unlocked = txn.writes.values().any(|write| write.since_ts.is_none());
                    counters.unlocked_commits += u64::from(has_unlocked);
                    counters.long_commits += u64::from(called - started > life_time);
                } else if txn.outcome == Outcome::Unknown {
                    let mut commits = history.commits.iter();
                    let is_committed = commits.any(|record| record.start_ts == txn.start_ts);
                    counters.unknown_outcomes += 1;
                    counters.unknown_committed += u64::from(is_committed);
                    let was_rolled_back = journal.rolled_back.contains(&txn.start_ts);
                    counters.committed_unknown_rollbacks +=
                        u64::from(is_committed && was_rolled_back);
                }
            }
        }
        Some(counters)
    }
}
