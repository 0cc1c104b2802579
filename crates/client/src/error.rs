//! Client errors. Each variant calls for a different reaction from the caller.
//!
//! Each message is one line that says what to do, because the command line prints it verbatim.

use std::time::Duration;

/// Maximum length of a server's message in an error, in characters.
const LINE_CHARS_MAX: usize = 500;

/// The result of a raw, scheduler or administrative call.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The reason why a call failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The list of endpoints is empty, or an endpoint is not `HOST:PORT`.
    #[error("endpoint {endpoint:?} is not HOST:PORT: {reason}")]
    BadEndpoint {
        /// The endpoint as the caller gave it.
        endpoint: String,
        /// Why the endpoint is invalid.
        reason: String,
    },
    /// An argument is invalid. The request was not sent.
    #[error("{0}")]
    InvalidArgument(String),
    /// The operation timed out without taking effect: a read got no response, or a write changed
    /// nothing. Retrying later may succeed.
    #[error(
        "no response within {} ms after {attempts} attempts ({last}): see `strata status`, and try again",
        waited.as_millis()
    )]
    Exhausted {
        /// Number of requests and lookups that were attempted.
        attempts: u32,
        /// Total time spent on the operation.
        waited: Duration,
        /// Why the last attempt failed.
        last: String,
    },
    /// The response to a write was lost. The write may have been executed already, may be executed
    /// later, or may never be executed. A read cannot tell, because it may precede the write.
    #[error(
        "outcome unknown, the write may or may not have been applied ({last}): it may still be applied, even after a read of the key"
    )]
    Unknown {
        /// Why the outcome is unknown. This is the failure of the most recent attempt that may have
        /// been executed.
        last: String,
    },
    /// A store refused the request, and retrying will not help. Nothing was written.
    #[error("refused: {message}")]
    Refused {
        /// The store's error message.
        message: String,
    },
    /// The command exceeds the maximum size of a Raft log entry. Nothing was written.
    #[error("{size} bytes exceed the maximum entry size: use a smaller value or batch")]
    EntryTooLarge {
        /// Size of the entry in bytes.
        size: u64,
    },
    /// The response would exceed the maximum size. Scans and batch gets automatically retry with
    /// fewer keys, so they return this error only if a single pair is too large.
    #[error("the response is larger than {limit} bytes: request fewer rows or keys at a time")]
    AnswerTooLarge {
        /// Maximum size of a response, in bytes.
        limit: u64,
    },
    /// The scheduler refused the call.
    #[error("the scheduler refused: {message}")]
    Scheduler {
        /// The numeric error type from `pdpb.Error`.
        kind: i32,
        /// The scheduler's error message.
        message: String,
    },
    /// The requested region or store does not exist.
    #[error("{0} does not exist")]
    NotFound(String),
    /// The server sent a response that violates the protocol.
    #[error("malformed response: {0}")]
    Malformed(String),
}

impl Error {
    /// Returns a refusal with the first line of a node's message.
    pub(crate) fn refused(message: &str) -> Self {
        Error::Refused {
            message: first_line(message),
        }
    }

    /// Returns whether the call certainly changed nothing and may succeed if it is retried later.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Error::Exhausted { .. })
    }
}

/// Returns the first line of a server's message, truncated to a maximum length. Control characters
/// are replaced, so that a terminal does not interpret them.
pub(crate) fn first_line(text: &str) -> String {
    let line = text.lines().next().unwrap_or_default();
    line.chars()
        .take(LINE_CHARS_MAX)
        .map(|char| {
            if char.is_control() {
                char::REPLACEMENT_CHARACTER
            } else {
                char
            }
        })
        .collect()
}
