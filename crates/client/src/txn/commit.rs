//! The three commit protocols: two-phase, async and one-phase (1PC).
//!
//! ```text
//! prewrite all keys -+- the store has committed them (1PC) -------------------------> done
//!                    +- every response has a min_commit_ts (async commit) ----------+
//!                    +- otherwise: get a timestamp, commit the primary (two phases) -+
//!                                                   done; commit the other keys in the background
//! ```
//!
//! A request is *deciding* if its success commits the transaction. In a two-phase commit, that is
//! the commit of the primary. In an async or one-phase commit, all prewrites are deciding.
//!
//! If the response to a deciding request is lost, an error from a retry does not prove that the
//! transaction failed. The lost attempt may have succeeded, and garbage collection may have removed
//! its records since. The outcome is then unknown, and the locks are left for other transactions to
//! resolve.

use super::attempts::{Attempts, concurrently};
use super::heartbeat::{Heartbeat, Start};
use super::pessimistic::Held;
use super::resolve::is_pessimistic;
use super::{CommitMode, TxnClient, TxnError, TxnOptions, TxnResult};
use crate::Timestamp;
use bytes::Bytes;
use strata_proto::kvrpcpb::prewrite_request::PessimisticAction;
use strata_proto::kvrpcpb::{self, LockInfo, Mutation};

/// Maximum number of keys in an async commit. The number is limited because the primary lock lists
/// all the keys.
const ASYNC_KEYS_MAX: usize = 256;
/// Maximum total size of the keys in an async commit.
const ASYNC_KEY_BYTES_MAX: usize = 4 << 10;

/// One transaction's commit.
pub(super) struct Commit<'a> {
    pub(super) client: &'a TxnClient,
    pub(super) start: Start,
    pub(super) options: &'a TxnOptions,
    /// The mutations, sorted by key. Never empty, and always includes the primary.
    pub(super) mutations: &'a [Mutation],
    pub(super) pessimistic: Option<Held>,
    pub(super) deadline: Option<Deadline>,
}

/// The first expiry among the values on which a transaction relies. It must commit before that.
pub(super) struct Deadline {
    pub(super) key: Bytes,
    pub(super) at_ms: u64,
}

impl Deadline {
    /// Returns the last timestamp at which the value exists.
    fn last_version(&self) -> u64 {
        let physical = self
            .at_ms
            .min(Timestamp::from_version(u64::MAX).physical as u64) as i64;
        Timestamp {
            physical,
            logical: 0,
        }
        .version()
            - 1
    }
}

/// The parameters that all prewrites of a transaction share.
struct Plan {
    use_async_commit: bool,
    min_commit_ts: u64,
    max_commit_ts: u64,
}

/// The result of prewriting one batch.
#[derive(Default)]
struct Prewritten<'a> {
    /// The mutations whose keys may now be locked.
    locked: &'a [Mutation],
    /// The highest `min_commit_ts` in the batch's responses.
    min_commit_ts: u64,
    /// Whether a store wrote ordinary two-phase locks.
    two_phase: bool,
    /// The commit timestamp if the transaction was committed in one phase, or 0 if it was not.
    one_pc_commit_ts: u64,
    error: Option<TxnError>,
    /// Why a response was lost, or `None` if no response was lost.
    lost: Option<String>,
}

impl<'a> Commit<'a> {
    /// Commits the transaction and returns the commit timestamp.
    pub(super) async fn run(&self) -> TxnResult<u64> {
        // Start heartbeats for an optimistic transaction. A pessimistic transaction is already
        // sending them.
        let _heartbeat = (self.pessimistic.is_none())
            .then(|| Heartbeat::start(self.client, self.start, self.primary().clone()));
        let mut batches = Vec::new();
        let result = self.decide(&mut batches).await;
        if result
            .as_ref()
            .is_err_and(|error| !matches!(error, TxnError::Unknown(_)))
        {
            self.roll_back(&batches).await;
        }
        result
    }

    fn primary(&self) -> &Bytes {
        match &self.pessimistic {
            Some(held) => &held.primary,
            None => &self.mutations[0].key,
        }
    }

    fn for_update_version(&self) -> u64 {
        let held = self.pessimistic.as_ref();
        held.map_or(0, |held| held.for_update_version)
    }

    async fn decide(&self, batches: &mut Vec<Prewritten<'a>>) -> TxnResult<u64> {
        let plan = self.plan().await?;
        let mut tasks = Vec::new();
        for batch in self.client.batches(self.mutations).await? {
            tasks.push(self.prewrite(&plan, batch));
        }
        *batches = concurrently(tasks, |batch| batch.error.is_some()).await;
        check_prewrites(batches, plan.use_async_commit)?;
        if batches[0].one_pc_commit_ts != 0 {
            return Ok(batches[0].one_pc_commit_ts);
        }
        let mut keys = keys_of(self.mutations);
        let minimums = batches.iter().map(|batch| batch.min_commit_ts);
        let mut commit_version = minimums.max().unwrap_or_default();
        if !plan.use_async_commit || batches.iter().any(|batch| batch.two_phase) {
            commit_version = self.commit_primary(&mut keys, commit_version).await?;
        }
        if !keys.is_empty() {
            let (client, start_version) = (self.client.clone(), self.start.version);
            let task = async move {
                let request = |keys: &[Bytes]| commit_request(keys, start_version, commit_version);
                let _ = client.send_all(&keys, request).await;
            };
            self.client.clean_up(task).await;
        }
        Ok(commit_version)
    }

    async fn plan(&self) -> TxnResult<Plan> {
        // 1PC requests also enable async commit and obey its limits, for two reasons. First, 1PC
        // falls back to async commit if the region splits. Second, a retried prewrite may find that
        // its first attempt has committed. The store then reports the commit timestamp only if the
        // request enables async commit.
        let key_bytes = self.mutations.iter().map(|mutation| mutation.key.len());
        let use_async_commit = self.options.commit_mode != CommitMode::TwoPhase
            && self.mutations.len() <= ASYNC_KEYS_MAX
            && key_bytes.sum::<usize>() <= ASYNC_KEY_BYTES_MAX;
        // Set `min_commit_ts` for a two-phase commit too. A reader can then push `min_commit_ts`
        // above its read timestamp, instead of waiting for the lock.
        let mut after = self.start.version.max(self.for_update_version());
        let mut max_commit_ts = 0;
        if use_async_commit {
            if self.options.strict_commit_order {
                after = Attempts::new(self.client).timestamp().await?;
            }
            let window = self.options.commit_window;
            let mut latest = Timestamp::from_version(self.start.version);
            latest.physical += self.start.millis_until(self.client, window) as i64;
            let deadline = self
                .deadline
                .as_ref()
                .map_or(u64::MAX, Deadline::last_version);
            max_commit_ts = latest.version().min(deadline);
        }
        Ok(Plan {
            use_async_commit,
            min_commit_ts: after + 1,
            max_commit_ts,
        })
    }

    fn prewrite_request(&self, plan: &Plan, mutations: &[Mutation]) -> kvrpcpb::PrewriteRequest {
        let primary = self.primary();
        let mut secondaries = Vec::new();
        if plan.use_async_commit && mutations.iter().any(|mutation| mutation.key == primary) {
            secondaries = keys_of(self.mutations);
            secondaries.retain(|key| key != primary);
        }
        let pessimistic_actions = match self.pessimistic {
            Some(_) => vec![PessimisticAction::DoPessimisticCheck.into(); mutations.len()],
            None => Vec::new(),
        };
        kvrpcpb::PrewriteRequest {
            mutations: mutations.to_vec(),
            primary_lock: primary.clone(),
            start_version: self.start.version,
            lock_ttl: self.start.ttl(self.client),
            pessimistic_actions,
            txn_size: self.mutations.len() as u64,
            for_update_ts: self.for_update_version(),
            min_commit_ts: plan.min_commit_ts,
            max_commit_ts: plan.max_commit_ts,
            use_async_commit: plan.use_async_commit,
            secondaries,
            try_one_pc: plan.use_async_commit
                && self.options.commit_mode == CommitMode::OnePhase
                && mutations.len() == self.mutations.len(),
            ..Default::default()
        }
    }

    async fn prewrite(&self, plan: &Plan, batch: &'a [Mutation]) -> Prewritten<'a> {
        let mut result = Prewritten::default();
        let mut attempts = Attempts::new(self.client);
        let sent = self.send_prewrites(plan, batch, &mut attempts, &mut result);
        result.error = sent.await.err();
        result.lost = attempts.lost;
        if result.lost.is_some() {
            result.locked = batch;
        }
        result
    }

    async fn send_prewrites(
        &self,
        plan: &Plan,
        batch: &'a [Mutation],
        attempts: &mut Attempts<'_>,
        result: &mut Prewritten<'a>,
    ) -> TxnResult<()> {
        let request = |mutations: &[Mutation]| self.prewrite_request(plan, mutations);
        while result.locked.len() < batch.len() {
            let done = result.locked.len();
            let (sent, response) = attempts.send_first(&batch[done..], request).await?;
            if !response.errors.is_empty() {
                let locks = self.client.api.locks(response.errors)?;
                Box::pin(self.on_locks(attempts, locks)).await?;
                continue;
            }
            result.locked = &batch[..done + sent.len()];
            result.min_commit_ts = result.min_commit_ts.max(response.min_commit_ts);
            result.two_phase |= response.min_commit_ts == 0;
            result.one_pc_commit_ts = response.one_pc_commit_ts;
            attempts.restart();
        }
        Ok(())
    }

    /// Handles the locks that a prewrite encountered.
    ///
    /// The prewrite waits only for locks that an older transaction has prewritten. Such a
    /// transaction may get a commit timestamp below this transaction's start timestamp, in which
    /// case there is no conflict. Any other live lock fails the commit: it would most likely cause
    /// a conflict anyway, and waiting for it could deadlock.
    async fn on_locks(&self, attempts: &mut Attempts<'_>, locks: Vec<LockInfo>) -> TxnResult<()> {
        let api = self.client.api;
        attempts.or_fail(api.locked(&locks[0]))?;
        let alive = attempts.resolve(locks, None).await?;
        let conflicts =
            |lock: &&LockInfo| is_pessimistic(lock) || lock.lock_version > self.start.version;
        if let Some(lock) = alive.iter().find(conflicts) {
            let key = api.user_key(&lock.key);
            return Err(match self.client.lock_timeout {
                Some(_) => api.locked(lock),
                None => TxnError::Conflict { key },
            });
        }
        match alive.first() {
            Some(lock) => attempts.back_off_from(lock).await,
            None => Ok(()),
        }
    }

    /// Commits the primary, together with any other keys that fit in the same request. Removes the
    /// committed keys from `keys`.
    async fn commit_primary(&self, keys: &mut Vec<Bytes>, minimum: u64) -> TxnResult<u64> {
        let mut attempts = Attempts::new(self.client);
        let result = self.send_commit(&mut attempts, keys, minimum).await;
        result.map_err(|error| attempts.lost.map_or(error, TxnError::Unknown))
    }

    async fn send_commit(
        &self,
        attempts: &mut Attempts<'_>,
        keys: &mut Vec<Bytes>,
        mut minimum: u64,
    ) -> TxnResult<u64> {
        let first = keys.partition_point(|key| key < self.primary());
        loop {
            let version = attempts.timestamp().await?.max(minimum);
            if let Some(deadline) = &self.deadline
                && version > deadline.last_version()
            {
                let key = deadline.key.clone();
                return Err(TxnError::Conflict { key });
            }
            let request = |keys: &[Bytes]| commit_request(keys, self.start.version, version);
            let (sent, response) = attempts.send_first(&keys[first..], request).await?;
            let Some(error) = response.error else {
                let end = first + sent.len();
                keys.drain(first..end);
                return Ok(version);
            };
            // `commit_ts_expired` means that a reader pushed the lock's `min_commit_ts` above this
            // commit timestamp. In that case, retry with a new timestamp.
            let Some(expired) = &error.commit_ts_expired else {
                return Err(self.client.api.error(&error));
            };
            minimum = expired.min_commit_ts;
            let key = self.client.api.user_key(&expired.key);
            attempts.or_fail(TxnError::Conflict { key })?;
        }
    }

    /// Releases the locks of a transaction that can never commit.
    async fn roll_back(&self, batches: &[Prewritten<'_>]) {
        let mut keys = match self.pessimistic {
            Some(_) => keys_of(self.mutations),
            None => keys_of(batches.iter().flat_map(|batch| batch.locked)),
        };
        if keys.is_empty() {
            return;
        }
        keys.sort_unstable();
        let (client, start_version) = (self.client.clone(), self.start.version);
        let task = async move {
            let request = |keys: &[Bytes]| kvrpcpb::BatchRollbackRequest {
                context: None,
                start_version,
                keys: keys.to_vec(),
            };
            let _ = client.send_all(&keys, request).await;
        };
        self.client.clean_up(task).await;
    }
}

/// Returns the combined result of the prewrites. An async commit succeeds once all its keys are
/// locked, so it has certainly failed only if some key can never be locked. A batch that failed
/// after a lost response does not prove that, because the lost attempt may have locked the keys. If
/// all failures are of this kind, the outcome is unknown.
fn check_prewrites(batches: &[Prewritten<'_>], are_deciding: bool) -> TxnResult<()> {
    let mut result = Ok(());
    for batch in batches {
        match (&batch.error, &batch.lost) {
            (None, _) => {}
            (Some(_), Some(lost)) if are_deciding => result = Err(TxnError::Unknown(lost.clone())),
            (Some(error), _) => return Err(error.clone()),
        }
    }
    result
}

fn keys_of<'a>(mutations: impl IntoIterator<Item = &'a Mutation>) -> Vec<Bytes> {
    let mutations = mutations.into_iter();
    mutations.map(|mutation| mutation.key.clone()).collect()
}

fn commit_request(
    keys: &[Bytes],
    start_version: u64,
    commit_version: u64,
) -> kvrpcpb::CommitRequest {
    kvrpcpb::CommitRequest {
        context: None,
        start_version,
        keys: keys.to_vec(),
        commit_version,
    }
}
