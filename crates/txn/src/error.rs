//! Command errors, and constructors for key errors. Clients depend on the exact form of these key
//! errors.

use bytes::Bytes;
pub(crate) use strata_access::shown;
use strata_proto::kvrpcpb::write_conflict::Reason;
use strata_proto::kvrpcpb::{AlreadyExist, KeyError, LockInfo, TxnLockNotFound, WriteConflict};
use strata_proto::refusal::TOO_OLD;
use strata_storage::EngineError;

use crate::timestamp::Timestamp;

/// Why a call was not served. The call has had no effect, unless the store's error is
/// `Undetermined`.
#[derive(Clone, Debug, PartialEq)]
pub enum Refusal {
    /// A region error. After most of these errors, the client looks up the region again and
    /// retries.
    Store(Box<strata_raftstore::Error>),
    /// Region 1 cannot be reached, or has not yet made a decision that the call needs. The client
    /// retries.
    Unavailable(String),
    /// Stale reads are not served. The client retries with an ordinary read.
    StaleRead,
    /// Retrying the call does not help.
    Abort(String),
    /// A quota is exceeded. The client does not retry. Unlike an abort, this does not promise that a
    /// delayed earlier attempt fails too.
    OverQuota(String),
}

impl Refusal {
    /// Converts the error of a call that failed because of a damaged file.
    ///
    /// * If `is_final` returns false, the result is a region error that the client retries.
    /// * If the failure is final, a read gets an abort.
    /// * If the failure is final, a write gets a region error that only StrataKV's client treats as
    ///   final. An abort would make TiKV's published clients conclude that the write has definitely
    ///   failed, although an earlier attempt may have succeeded.
    pub(crate) fn for_damage(self, is_read: bool, is_final: impl FnOnce() -> bool) -> Self {
        use strata_raftstore::Error::{Damaged, Unreadable};
        let Refusal::Store(error) = self else {
            return self;
        };
        match *error {
            Damaged(damage) | Unreadable(damage) => match is_final() {
                true if is_read => Refusal::Abort(Unreadable(damage).to_string()),
                true => Refusal::Store(Box::new(Unreadable(damage))),
                false => Refusal::Store(Box::new(Damaged(damage))),
            },
            other => Refusal::Store(Box::new(other)),
        }
    }
}

#[derive(Debug)]
pub(crate) enum Error {
    Refused(Refusal),
    /// Per-key errors of the transaction protocol, such as locks and write conflicts.
    Keys(Vec<KeyError>),
    /// The command must be repeated on a thread that may wait for the disk.
    NotCached,
    /// The service must first determine the outcomes of the transactions that hold these locks, and
    /// then repeat the command. The locks are in key order.
    Unsettled(Vec<LockInfo>),
}

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

impl From<strata_raftstore::Error> for Error {
    fn from(error: strata_raftstore::Error) -> Self {
        match error {
            strata_raftstore::Error::Invalid(invalid) => Error::abort(invalid.to_string()),
            other => Error::Refused(Refusal::Store(Box::new(other))),
        }
    }
}

impl From<EngineError> for Error {
    fn from(error: EngineError) -> Self {
        if let Some(damage) = error.damage() {
            return strata_raftstore::Error::Damaged(damage.to_owned()).into();
        }
        match error {
            EngineError::NotCached => Error::NotCached,
            other => Error::abort(other.to_string()),
        }
    }
}

impl From<KeyError> for Error {
    fn from(error: KeyError) -> Self {
        Error::Keys(vec![error])
    }
}

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Error::Refused(Refusal::Store(error)) => error.fmt(f),
            Error::Refused(
                Refusal::Unavailable(text) | Refusal::Abort(text) | Refusal::OverQuota(text),
            ) => f.write_str(text),
            Error::Refused(Refusal::StaleRead) => f.write_str("stale reads are not supported"),
            Error::Keys(errors) => write!(f, "{:?}", errors.first()),
            Error::NotCached => EngineError::NotCached.fmt(f),
            Error::Unsettled(_) => f.write_str("the transaction is not settled"),
        }
    }
}

impl Error {
    pub(crate) fn abort(text: impl Into<String>) -> Self {
        Error::Refused(Refusal::Abort(text.into()))
    }

    pub(crate) fn unavailable(text: impl Into<String>) -> Self {
        Error::Refused(Refusal::Unavailable(text.into()))
    }

    pub(crate) fn corrupt(what: &str, key: &[u8]) -> Self {
        Error::abort(format!("the {what} of key {} is corrupt", shown(key)))
    }

    pub(crate) fn too_old(start_ts: Timestamp, safe_point: Timestamp) -> Self {
        Error::abort(TOO_OLD.about(start_ts, format_args!(
            " for the GC safe point {safe_point}: start a new transaction, or raise gc.life-time"
        )))
    }

    /// Converts this error into a refusal. Used by calls whose response has only a text field for
    /// errors.
    pub(crate) fn into_refusal(self) -> Refusal {
        match self {
            Error::Refused(refusal) => refusal,
            other => Refusal::Abort(other.to_string()),
        }
    }
}

pub(crate) fn locked(lock: LockInfo) -> KeyError {
    KeyError {
        locked: Some(lock),
        ..KeyError::default()
    }
}

pub(crate) fn already_exists(key: &Bytes) -> KeyError {
    KeyError {
        already_exist: Some(AlreadyExist { key: key.clone() }),
        ..KeyError::default()
    }
}

/// Builds a write conflict. `other` holds the start and commit timestamps of the conflicting
/// record.
pub(crate) fn write_conflict(
    key: &Bytes,
    (start_ts, primary): (Timestamp, &Bytes),
    other: (Timestamp, Timestamp),
    reason: Reason,
) -> KeyError {
    let cause = match reason {
        Reason::SelfRolledBack => "it has been rolled back".to_owned(),
        _ => format!("transaction {} committed it at {}", other.0, other.1),
    };
    let conflict = WriteConflict {
        start_ts: start_ts.0,
        conflict_ts: other.0.0,
        key: key.clone(),
        primary: primary.clone(),
        conflict_commit_ts: other.1.0,
        reason: reason.into(),
    };
    retryable_conflict(conflict, &cause)
}

/// Builds a retryable conflict error. Its text must contain "write conflict", because applications
/// check for that string to decide whether to retry.
pub(crate) fn retryable_conflict(conflict: WriteConflict, cause: &str) -> KeyError {
    KeyError {
        retryable: format!(
            "write conflict: transaction {} cannot write key {}: {cause}",
            conflict.start_ts,
            shown(&conflict.key)
        ),
        conflict: Some(conflict),
        ..KeyError::default()
    }
}

/// Builds the error for a commit that finds no lock. Its text must contain "TxnLockNotFound",
/// because applications check for that string to decide whether to retry.
pub(crate) fn lock_not_found(key: &Bytes, start_ts: Timestamp) -> KeyError {
    KeyError {
        retryable: format!(
            "TxnLockNotFound: transaction {start_ts} holds no lock on key {}; it may have been rolled back",
            shown(key)
        ),
        txn_lock_not_found: Some(TxnLockNotFound { key: key.clone() }),
        ..KeyError::default()
    }
}

/// Returns the write conflict of a transaction that must not wait for `lock`. The transaction is
/// given by its start timestamp, its primary key and its `for_update_ts`. `remark` ends the message.
pub(crate) fn held_conflict(
    (start_ts, primary, for_update_ts): (u64, Bytes, u64),
    lock: &LockInfo,
    remark: &str,
) -> KeyError {
    let reason = match for_update_ts {
        0 => Reason::Optimistic,
        _ => Reason::PessimisticRetry,
    };
    let conflict = WriteConflict {
        start_ts,
        conflict_ts: lock.lock_version,
        key: lock.key.clone(),
        primary,
        conflict_commit_ts: 0,
        reason: reason.into(),
    };
    let cause = format!("transaction {} holds it{remark}", lock.lock_version);
    retryable_conflict(conflict, &cause)
}
