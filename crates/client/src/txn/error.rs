//! Transaction errors. Each message is one line, which the command line prints verbatim.

use crate::Error;
use bytes::Bytes;

/// Result of a transactional call.
pub type TxnResult<T> = Result<T, TxnError>;

/// Why a transactional call failed. A failed transaction has changed nothing, unless the error is
/// [`TxnError::Unknown`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TxnError {
    /// Another transaction is writing the key, or has written it since this transaction began.
    #[error("write conflict on key \"{}\": retry the transaction", key.escape_ascii())]
    Conflict {
        /// The conflicting key.
        key: Bytes,
    },
    /// Waiting for the key's lock would cause a deadlock.
    #[error("deadlock on key \"{}\": retry the transaction", key.escape_ascii())]
    Deadlock {
        /// The key that the transaction tried to lock.
        key: Bytes,
    },
    /// A live transaction held the key's lock until the wait timed out. The wait is limited by the
    /// client's [lock timeout](super::TxnClient::with_lock_timeout) or, by default, by the
    /// operation timeout.
    #[error("key \"{}\" is locked by transaction {holder}: try again later", key.escape_ascii())]
    Locked {
        /// The locked key.
        key: Bytes,
        /// Start timestamp of the transaction that holds the lock.
        holder: u64,
    },
    /// The transaction's locks expired, and another client rolled it back.
    #[error("the transaction was rolled back after its locks expired: retry it")]
    RolledBack,
    /// An insert failed because the key already has a value.
    #[error("key \"{}\" already exists", key.escape_ascii())]
    AlreadyExists {
        /// The existing key.
        key: Bytes,
    },
    /// An [add](super::Transaction::add) would take a counter beyond one of its bounds.
    #[error("the sum for key \"{}\" would be {sum}, which is beyond its bounds", key.escape_ascii())]
    OutOfBounds {
        /// The counter.
        key: Bytes,
        /// The sum that was not written.
        sum: i64,
    },
    /// The cluster refused the request, for example because its timestamp has been garbage collected.
    #[error("refused: {0}")]
    Refused(String),
    /// A single key and its value exceed the maximum size of a request or response.
    #[error("a key and its value exceed the maximum entry size: use a smaller value")]
    TooLarge,
    /// An argument is invalid. The request was not sent.
    #[error("{0}")]
    InvalidArgument(String),
    /// The operation timed out. The string describes the last failure.
    #[error("no response in time ({0}): see `strata status`, and try again")]
    Unavailable(String),
    /// The outcome of the commit is unknown. The transaction may have committed, may commit later,
    /// or may never commit. In every case, it is atomic.
    ///
    /// A plain read may precede a late commit. To learn the outcome, read a key that only this
    /// transaction would have set, in a transaction that also writes that key and commits.
    #[error(
        "outcome unknown, the transaction may or may not be committed ({0}): it may still commit, so check one of its keys in a transaction that also writes that key"
    )]
    Unknown(String),
    /// A response violates the protocol.
    #[error("malformed response: {0}")]
    Malformed(String),
}

impl TxnError {
    /// Returns whether another transaction caused the failure, so that running this one again may
    /// succeed.
    pub fn is_conflict(&self) -> bool {
        matches!(
            self,
            Self::Conflict { .. } | Self::Deadlock { .. } | Self::Locked { .. } | Self::RolledBack
        )
    }
}

impl From<Error> for TxnError {
    fn from(error: Error) -> Self {
        match error {
            Error::BadEndpoint { .. } | Error::InvalidArgument(_) => {
                Self::InvalidArgument(error.to_string())
            }
            Error::Exhausted { last, .. } => Self::Unavailable(last),
            Error::Unknown { last } => Self::Unknown(last),
            Error::Refused { message } | Error::Scheduler { message, .. } => Self::Refused(message),
            Error::NotFound(_) => Self::Refused(error.to_string()),
            Error::EntryTooLarge { .. } | Error::AnswerTooLarge { .. } => Self::TooLarge,
            Error::Malformed(message) => Self::Malformed(message),
        }
    }
}
