//! KvPrewrite, the first phase of a commit: locks keys and stores their new values.
//!
//! [`check`] reads the snapshot and stages the locks. For async commit and 1PC, the service then
//! adds the locks to its table of in-flight locks, and obtains a timestamp above that of every read
//! so far. [`Staged::finish`] writes the locks or, with 1PC, the commit records.
//!
//! Invariants
//! * A transaction cannot lock a key on which it has been rolled back.
//! * A transaction cannot lock a key that has a commit later than the transaction's snapshot. If it
//!   holds a pessimistic lock on the key, the lock's timestamp counts instead. A pessimistic client
//!   may skip this check for some keys, and must then prevent conflicts on those keys itself.
//!   The deletion of a key that had already expired in the snapshot does not count.
//! * A repeated request gets the same timestamps. The client derives an async commit's timestamp
//!   from the responses, while lock resolvers derive it from the locks. Both must get the same
//!   result. The response therefore carries exactly the highest `min_commit_ts` of the request's
//!   locks.

use bytes::Bytes;
use prost::Message;
use strata_planted_faults::planted;
use strata_proto::kvrpcpb::prewrite_request::PessimisticAction;
use strata_proto::kvrpcpb::write_conflict::Reason;
use strata_proto::kvrpcpb::{
    Assertion, AssertionFailed, AssertionLevel, KeyError, Mutation, Op, PrewriteRequest,
    PrewriteResponse, StrataMark,
};

use crate::error::{Error, Result, already_exists, locked, shown, write_conflict};
use crate::mvcc::{
    Api, Batch, Growth, History, Lock, Reader, SHORT_VALUE_BYTES_MAX, TxnStatus, Write, WriteKind,
    stop_if,
};
use crate::timestamp::{SafePoints, Timestamp};

/// Maximum size of the key errors in a response. The client gets the remaining errors when it
/// retries.
const ERROR_BYTES_MAX: usize = 1 << 20;

/// A prewrite that has passed its checks.
#[derive(Debug, Default)]
pub(crate) struct Staged {
    pub keys: Vec<StagedKey>,
    /// The lowest timestamp at which the staged keys may be committed.
    pub floor: Timestamp,
    /// The timestamp of the newest existing commit on any of the staged keys. It can be later than
    /// the transaction's start only if a conflict check was skipped.
    pub last_commit_ts: Timestamp,
    /// Describes the locks left by an earlier attempt of this request, if any. The flag is true if
    /// all of them use async commit. The timestamp is their highest `min_commit_ts`.
    earlier: Option<(bool, Timestamp)>,
    /// The commit timestamp, if the transaction has already committed after an earlier attempt.
    committed: Option<Timestamp>,
}

#[derive(Debug)]
pub(crate) struct StagedKey {
    pub key: Bytes,
    /// The key's lock, without the fields that only an async commit sets.
    pub lock: Lock,
    /// If the key's value expires: its commit timestamp, and whether its time has passed.
    expiring_put: Option<(Timestamp, bool)>,
    long_value: Option<Bytes>,
    replaces_lock: bool,
}

/// `now_ms` is the store's estimate of the cluster's time.
pub(crate) fn check(
    reader: &Reader<'_>,
    request: &PrewriteRequest,
    safe: SafePoints,
    now_ms: u64,
) -> Result<Staged> {
    let start_ts = Timestamp(request.start_version);
    let mut staged = Staged {
        floor: requested_floor(request),
        ..Staged::default()
    };
    let (mut errors, mut error_bytes, mut adds_locks) = (Vec::new(), 0, false);
    let mut constraints: Vec<_> = request
        .for_update_ts_constraints
        .iter()
        .map(|one| (one.index as usize, one.expected_for_update_ts))
        .collect();
    constraints.sort_unstable();
    let keys = Vec::from_iter(request.mutations.iter().map(|mutation| &mutation.key));
    let mut histories = reader.adjacent_histories(&keys).into_iter().flatten();
    for (index, mutation) in request.mutations.iter().enumerate() {
        let history = histories.next();
        let lock = reader.lock(&mutation.key)?;
        if let Some(own) = lock
            .as_ref()
            .filter(|lock| lock.start_ts == start_ts && !lock.is_pessimistic())
        {
            let (is_async, highest) = staged.earlier.unwrap_or((true, Timestamp::ZERO));
            staged.earlier = Some((
                is_async && own.use_async_commit,
                highest.max(own.min_commit_ts),
            ));
            continue;
        }
        adds_locks |= !only_checks(request, mutation);
        let history = history.map_or_else(|| reader.history(&mutation.key), Ok)?;
        let status = match history.newest_ts >= start_ts {
            true => reader.txn_status(&mutation.key, start_ts)?,
            false => TxnStatus::NotFound,
        };
        if let TxnStatus::Committed(commit_ts) = status {
            return Ok(Staged {
                committed: Some(commit_ts),
                ..Staged::default()
            });
        }
        let constraint = constraints.binary_search_by_key(&index, |(index, _)| *index);
        let key = KeyCheck {
            request,
            mutation,
            action: action_of(request, index),
            expected_for_update_ts: constraint.ok().map(|at| Timestamp(constraints[at].1)),
            is_rolled_back: status == TxnStatus::RolledBack,
            history,
            now_ms: now_ms.max(read_ts(request).physical_ms()),
        };
        match key.stage(reader, lock) {
            Ok(None) => {}
            Ok(Some(one)) => {
                staged.floor = staged
                    .floor
                    .max(key.history.newest_ts.next())
                    .max(one.lock.min_commit_ts);
                staged.last_commit_ts = staged.last_commit_ts.max(key.history.last_commit_ts());
                staged.keys.push(one);
            }
            Err(Error::Keys(found)) if error_bytes < ERROR_BYTES_MAX => {
                error_bytes += found.iter().map(KeyError::encoded_len).sum::<usize>();
                errors.extend(found);
            }
            Err(Error::Keys(_)) => {}
            Err(other) => return Err(other),
        }
    }
    // A repeated request must succeed even if the transaction is too old by now, or if the checks
    // above have found errors. The request's first attempt may already have completed an async
    // commit.
    let is_repeated = staged.earlier.is_some() && !adds_locks;
    if start_ts <= safe.txn && !is_repeated && !planted!(LockBelowSafePoint) {
        return Err(Error::too_old(start_ts, safe.txn));
    }
    if errors.is_empty() || is_repeated {
        Ok(staged)
    } else {
        Err(Error::Keys(errors))
    }
}

/// Returns whether a mutation is a `CheckNotExists` that needs no lock.
///
/// In an async commit, whether the key needs a lock depends on the client. TiKV's Rust client lists
/// such a key among the secondary keys, so the key must be locked: a resolver rolls the transaction
/// back if it finds a secondary key without a lock. The Go client does not list the key, and needs
/// no lock. A request from the Go client is recognized by its `max_commit_ts`, which that client
/// always sets.
fn only_checks(request: &PrewriteRequest, mutation: &Mutation) -> bool {
    mutation.op() == Op::CheckNotExists && !(request.use_async_commit && request.max_commit_ts == 0)
}

/// Returns the latest timestamp at which the transaction has read. It judges by this time whether
/// a key exists.
pub(crate) fn read_ts(request: &PrewriteRequest) -> Timestamp {
    Timestamp(request.start_version.max(request.for_update_ts))
}

fn requested_floor(request: &PrewriteRequest) -> Timestamp {
    read_ts(request)
        .next()
        .max(Timestamp(request.min_commit_ts))
}

/// Returns a mutation's pessimistic action, or `None` in an optimistic transaction. The number of
/// actions need not match the number of mutations, because TiKV's Rust client sends the actions of
/// the whole transaction with each batch.
fn action_of(request: &PrewriteRequest, index: usize) -> Option<PessimisticAction> {
    let action = request
        .pessimistic_actions
        .get(index)
        .and_then(|action| PessimisticAction::try_from(*action).ok());
    (request.for_update_ts != 0).then(|| action.unwrap_or(PessimisticAction::DoPessimisticCheck))
}

/// The inputs for checking one key. The transaction has not yet prewritten or committed this key.
struct KeyCheck<'a> {
    request: &'a PrewriteRequest,
    mutation: &'a Mutation,
    action: Option<PessimisticAction>,
    expected_for_update_ts: Option<Timestamp>,
    is_rolled_back: bool,
    history: History,
    /// A time that is not before the transaction's own, and close to the present.
    now_ms: u64,
}

impl KeyCheck<'_> {
    fn start_ts(&self) -> Timestamp {
        Timestamp(self.request.start_version)
    }

    /// Checks the mutation and stages its lock. Returns `None` if the mutation needs no lock.
    fn stage(&self, reader: &Reader<'_>, lock: Option<Lock>) -> Result<Option<StagedKey>> {
        let (request, Mutation { key, value, .. }) = (self.request, self.mutation);
        let own = self.check_conflicts(reader, lock)?;
        if let Some(own) = &own {
            assert!(
                own.start_ts == self.start_ts() && own.is_pessimistic(),
                "the prewrite of transaction {} would replace a {:?} lock of transaction {}",
                self.start_ts(),
                own.kind,
                own.start_ts
            );
        }
        let op = self.mutation.op();
        let assertion = match request.assertion_level() {
            AssertionLevel::Off => Assertion::None,
            _ => self.mutation.assertion(),
        };
        let change = reader.latest_change(key, &self.history)?;
        let expiring = change.as_ref().filter(|(_, write)| write.is_expiring());
        let mut has_expired = expiring.is_some_and(|(_, put)| put.has_expired(self.now_ms));
        // A pessimistic lock delays the deletion of a key that it has found alive. Others may have
        // seen the key expire meanwhile, so this transaction must not bring it back.
        if let (Some((commit_ts, put)), Some(own), true) = (expiring, &own, has_expired)
            && !put.has_expired(own.for_update_ts.physical_ms())
        {
            if op != Op::Del {
                let (own, other) = ((own.start_ts, &own.primary), (put.start_ts, *commit_ts));
                return Err(write_conflict(key, own, other, Reason::Optimistic).into());
            }
            has_expired = false;
        }
        let expiring_put = expiring.map(|(commit_ts, _)| (*commit_ts, has_expired));
        self.check_existence(assertion, change.as_ref())?;
        let kind = match op {
            _ if only_checks(request, self.mutation) => return Ok(None),
            Op::CheckNotExists => Op::Lock,
            Op::Insert | Op::StrataExpiringPut | Op::StrataReplace => Op::Put,
            other => other,
        };
        let value = (kind == Op::Put).then(|| value.clone());
        let mark = self.mark(change.as_ref().map(|(_, write)| write));
        let expires = op == Op::StrataExpiringPut || (op == Op::Put && mark != StrataMark::Data);
        let is_short = |value: &Bytes| value.len() <= SHORT_VALUE_BYTES_MAX;
        let replaces_lock = own.is_some();
        let own = own.unwrap_or_default();
        let lock = Lock {
            kind,
            primary: request.primary_lock.clone(),
            start_ts: self.start_ts(),
            ttl_ms: request.lock_ttl.max(own.ttl_ms),
            short_value: value.clone().filter(is_short),
            for_update_ts: Timestamp(request.for_update_ts),
            txn_size: request.txn_size,
            min_commit_ts: Timestamp(request.min_commit_ts).max(own.min_commit_ts),
            last_change_ts: (kind == Op::Lock)
                .then(|| change.map_or(Timestamp::ZERO, |(ts, _)| ts)),
            pointer_ts: self.pointer_ts(),
            expires_at_ms: if expires {
                self.mutation.strata_expires_at_ms
            } else {
                0
            },
            mark,
            ..Lock::default()
        };
        Ok(Some(StagedKey {
            key: key.clone(),
            lock,
            expiring_put,
            long_value: value.filter(|value| !is_short(value)),
            replaces_lock,
        }))
    }

    /// Returns the mark of the key's next version, given its last put or deletion. A hidden version
    /// never replaces a visible value, because scans and feeds would miss the end of that value.
    fn mark(&self, last: Option<&Write>) -> StrataMark {
        use StrataMark::{Data, Lock, Renewal, Waiter};
        let current = last.filter(|write| write.kind == WriteKind::Put);
        let current = current.map(|put| put.mark);
        match (self.mutation.op(), self.mutation.strata_mark(), current) {
            (Op::Put, Renewal, Some(Lock | Renewal)) => Renewal,
            (Op::Put, Lock | Renewal, _) => Lock,
            (Op::Put, Waiter, None | Some(Waiter)) | (Op::Del, _, Some(Waiter)) => Waiter,
            _ => Data,
        }
    }

    /// Computes [`Lock::pointer_ts`], an upper bound on the timestamps of the key's rollback
    /// records that have pointers. `history` covers only the records since the key's last commit.
    /// Rollback records before that commit may have pointers too, so the bound must be at least
    /// that commit's timestamp.
    fn pointer_ts(&self) -> Timestamp {
        let newest = self.history.pointer_ts.max(self.history.last_commit_ts());
        match newest > self.start_ts() {
            true => newest,
            false => Timestamp::ZERO,
        }
    }

    /// Checks for lock and write conflicts. Returns the transaction's pessimistic lock, if it holds
    /// one.
    fn check_conflicts(&self, reader: &Reader<'_>, lock: Option<Lock>) -> Result<Option<Lock>> {
        let (key, start_ts) = (&self.mutation.key, self.start_ts());
        let conflict = |other, reason| {
            Err(write_conflict(key, (start_ts, &self.request.primary_lock), other, reason).into())
        };
        if self.is_rolled_back {
            return conflict((start_ts, start_ts), Reason::SelfRolledBack);
        }
        let expects_lock = self.action == Some(PessimisticAction::DoPessimisticCheck);
        let lock_is_lost = || {
            Err(Error::abort(format!(
                "PessimisticLockNotFound: transaction {start_ts} has lost its lock on key {}",
                shown(key)
            )))
        };
        match lock {
            Some(own) if own.start_ts == start_ts => {
                let is_expected = self
                    .expected_for_update_ts
                    .is_none_or(|ts| ts == own.for_update_ts);
                return if is_expected {
                    Ok(Some(own))
                } else {
                    lock_is_lost()
                };
            }
            Some(_) if expects_lock => return lock_is_lost(),
            // Report the lock with its real TTL. TiKV instead reports a TTL of 0 to a pessimistic
            // transaction, which then rolls back the lock's holder. That rollback is safe only with
            // TiDB's row locks. In StrataKV the holder may be live, so the service checks for a
            // deadlock instead.
            Some(other) => return Err(locked(other.into_info(key.clone())).into()),
            None => {}
        }
        let newer = self
            .history
            .last_commit
            .as_ref()
            .filter(|(commit_ts, _)| *commit_ts > start_ts);
        let Some(other) = newer.map(|(commit_ts, write)| (write.start_ts, *commit_ts)) else {
            return Ok(None);
        };
        if self.has_only_expired(reader)? {
            return Ok(None);
        }
        match self.action {
            None if self.request.skip_constraint_check => Ok(None),
            None => conflict(other, Reason::Optimistic),
            Some(PessimisticAction::DoPessimisticCheck) => lock_is_lost(),
            Some(PessimisticAction::DoConstraintCheck) => {
                conflict(other, Reason::LazyUniquenessCheck)
            }
            Some(PessimisticAction::SkipPessimisticCheck) => Ok(None),
        }
    }

    /// Returns whether the key's only commit since the snapshot has deleted a value that had already
    /// expired in it. The transaction has then missed nothing. A pessimistic transaction without its
    /// lock cannot rely on that, because it may have read the key at another time.
    fn has_only_expired(&self, reader: &Reader<'_>) -> Result<bool> {
        let Some((commit_ts, write)) = &self.history.last_commit else {
            return Ok(false);
        };
        // An application's lock is visible until its deletion.
        let is_expiry = write.kind == WriteKind::Delete && write.expires_at_ms != 0;
        if self.action.is_some() || !is_expiry || write.mark.is_lock() {
            return Ok(false);
        }
        let (mut is_unseen, start_ts) = (false, self.start_ts());
        let since = (commit_ts.previous(), start_ts.next());
        reader.versions(&self.mutation.key, since, |_, earlier| {
            is_unseen = earlier.kind != WriteKind::Rollback;
            stop_if(is_unseen)
        })?;
        Ok(!is_unseen && write.expires_at_ms <= start_ts.physical_ms())
    }

    fn check_existence(
        &self,
        assertion: Assertion,
        change: Option<&(Timestamp, Write)>,
    ) -> Result<()> {
        let key = &self.mutation.key;
        let exists =
            change.is_some_and(|(_, write)| write.is_live(read_ts(self.request).physical_ms()));
        if exists && matches!(self.mutation.op(), Op::Insert | Op::CheckNotExists) {
            return Err(already_exists(key).into());
        }
        // A value that expires could do so before the commit, so it never counts as the replaced one.
        let is_replaced = |(commit_ts, write): &(Timestamp, Write)| {
            exists && !write.is_expiring() && commit_ts.0 == self.mutation.strata_replaced_ts
        };
        let holds = match self.mutation.op() {
            Op::StrataReplace => change.is_some_and(is_replaced),
            _ => assertion == Assertion::None || exists == (assertion == Assertion::Exist),
        };
        if holds {
            return Ok(());
        }
        let failed = AssertionFailed {
            start_ts: self.request.start_version,
            key: key.clone(),
            assertion: assertion.into(),
            existing_start_ts: change.map_or(0, |(_, write)| write.start_ts.0),
            existing_commit_ts: change.map_or(0, |(commit_ts, _)| commit_ts.0),
        };
        Err(KeyError {
            assertion_failed: Some(failed),
            ..KeyError::default()
        }
        .into())
    }
}

impl Staged {
    /// Returns the puts that have expired, and whose keys must be deleted first.
    pub(crate) fn expired_puts(&self) -> Vec<(Bytes, Timestamp)> {
        let keys = self.keys.iter();
        let expired = |one: &StagedKey| match one.expiring_put? {
            (commit_ts, true) => Some((one.key.clone(), commit_ts)),
            (_, false) => None,
        };
        keys.filter_map(expired).collect()
    }

    /// Returns whether the staged keys need a commit timestamp from the store.
    pub(crate) fn needs_timestamp(&self, request: &PrewriteRequest) -> bool {
        !self.keys.is_empty() && (self.is_one_pc(request) || self.is_async(request))
    }

    fn is_one_pc(&self, request: &PrewriteRequest) -> bool {
        request.try_one_pc && self.earlier.is_none()
    }

    fn is_async(&self, request: &PrewriteRequest) -> bool {
        request.use_async_commit && self.earlier.is_none_or(|(is_async, _)| is_async)
    }

    /// Builds the changes and the response. If [`Staged::needs_timestamp`] is true, `computed` is
    /// the commit timestamp from the store: at least `floor`, and above the timestamp of every read
    /// so far.
    pub(crate) fn finish(
        self,
        api: Api,
        request: &PrewriteRequest,
        computed: Option<Timestamp>,
    ) -> (Batch, PrewriteResponse) {
        assert_eq!(
            computed.is_some(),
            self.needs_timestamp(request),
            "transaction {} got the commit timestamp {computed:?}",
            request.start_version
        );
        assert!(
            computed.is_none_or(|ts| ts >= self.floor),
            "the commit timestamp {computed:?} is below the floor {}",
            self.floor
        );
        let has_put = self.keys.iter().any(|one| one.lock.kind == Op::Put);
        let mut batch = Batch {
            growth: if has_put {
                Growth::Values
            } else {
                Growth::Records
            },
            ..Batch::new(api)
        };
        // If this attempt writes no locks, derive the commit timestamp from the request alone. A
        // lock resolver must derive the same timestamp from the locks, so the store cannot use a
        // computed timestamp that no lock records.
        let commit_ts = computed.unwrap_or(requested_floor(request));
        let fits = computed.is_none()
            || request.max_commit_ts == 0
            || commit_ts.0 <= request.max_commit_ts;
        let (is_one_pc, is_async) = (
            fits && self.is_one_pc(request),
            fits && self.is_async(request),
        );
        let earlier = self.earlier.map_or(Timestamp::ZERO, |(_, highest)| highest);
        let reported = self.committed.unwrap_or(commit_ts.max(earlier)).0;
        for StagedKey {
            key,
            mut lock,
            long_value,
            replaces_lock,
            expiring_put,
        } in self.keys
        {
            if let Some(value) = long_value {
                batch.put_value(&key, lock.start_ts, value);
            }
            if is_one_pc {
                // Otherwise the region would have to write at the replaced value's time.
                if let Some((replaced_ts, _)) = expiring_put.filter(|_| lock.kind != Op::Lock) {
                    batch.delete_expiry(&key, replaced_ts);
                }
                // `commit_ts` is at least `floor`, which is later than all records of the key, so
                // this write cannot overwrite a rollback record.
                batch.put_write(&key, commit_ts, &Write::commit(lock, false));
                if replaces_lock {
                    batch.unlock(&key);
                }
                continue;
            }
            if is_async {
                (lock.use_async_commit, lock.min_commit_ts) = (true, commit_ts);
                if key == request.primary_lock {
                    lock.secondaries.clone_from(&request.secondaries);
                }
            }
            batch.put_lock(&key, lock);
        }
        let response = PrewriteResponse {
            min_commit_ts: if is_async && !is_one_pc { reported } else { 0 },
            one_pc_commit_ts: if is_one_pc { reported } else { 0 },
            ..PrewriteResponse::default()
        };
        (batch, response)
    }
}
