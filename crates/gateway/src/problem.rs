//! Errors, as problem details (RFC 9457).

use http::StatusCode;
use serde::Serialize;
use strata_client::txn::{LockError, Version};
use strata_client::{Refusal, TxnError};

use crate::json::{Data, Text};

/// Maximum number of characters in a detail, which may quote the request.
const DETAIL_CHARS_MAX: usize = 1024;

pub(crate) type Result<T, E = Problem> = std::result::Result<T, E>;

/// The kind of a problem, on which callers match.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Code {
    Invalid,
    TooLarge,
    InvalidToken,
    Denied,
    Disabled,
    Browser,
    Host,
    NotFound,
    NoRoute,
    NoKeyspace,
    Conflict,
    ApiV1Raw,
    LockHeld,
    LockLost,
    NotALock,
    CannotAdd,
    Gone,
    CheckFailed,
    Unavailable,
    Unknown,
    Quota,
    DiskFull,
}

impl Code {
    pub(crate) fn because(self, detail: impl AsRef<str>) -> Problem {
        Problem {
            code: self,
            detail: detail.as_ref().chars().take(DETAIL_CHARS_MAX).collect(),
            member: None,
            allowed_methods: None,
        }
    }

    fn status(self) -> StatusCode {
        match self {
            Self::Invalid => StatusCode::BAD_REQUEST,
            Self::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Self::InvalidToken => StatusCode::UNAUTHORIZED,
            Self::Denied | Self::Disabled | Self::Browser | Self::Host => StatusCode::FORBIDDEN,
            Self::NotFound | Self::NoRoute | Self::NoKeyspace => StatusCode::NOT_FOUND,
            Self::Conflict
            | Self::ApiV1Raw
            | Self::LockHeld
            | Self::LockLost
            | Self::NotALock
            | Self::CannotAdd => StatusCode::CONFLICT,
            Self::Gone => StatusCode::GONE,
            Self::CheckFailed => StatusCode::PRECONDITION_FAILED,
            Self::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            Self::Unknown => StatusCode::GATEWAY_TIMEOUT,
            Self::Quota | Self::DiskFull => StatusCode::INSUFFICIENT_STORAGE,
        }
    }
}

/// The additional members of some problems.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Member {
    Owner(String),
    Value(Option<Data>),
    #[serde(untagged)]
    Checks {
        failed: Vec<usize>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        failed_touch: Vec<usize>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        failed_add: Vec<usize>,
        current: Vec<Current>,
    },
}

/// What a failed check, touch or add has found.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Current {
    pub(crate) key: Data,
    /// Omitted if it is too large, and null if the key is absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) value: Option<Option<Data>>,
    pub(crate) version: Option<Text<Version>>,
}

/// Why a request has failed.
#[derive(Debug, Clone, Serialize, thiserror::Error)]
#[error("{detail}")]
pub(crate) struct Problem {
    pub(crate) code: Code,
    pub(crate) detail: String,
    #[serde(flatten)]
    pub(crate) member: Option<Box<Member>>,
    #[serde(skip)]
    pub(crate) allowed_methods: Option<&'static str>,
}

#[derive(Serialize)]
struct Details<'a> {
    status: u16,
    title: Option<&'static str>,
    #[serde(flatten)]
    problem: &'a Problem,
}

impl Problem {
    pub(crate) fn wrong_method(allowed: &'static str) -> Self {
        Self {
            allowed_methods: Some(allowed),
            ..Code::Invalid.because(format!("this route takes only {allowed}"))
        }
    }

    pub(crate) fn with(mut self, member: Member) -> Self {
        self.member = Some(Box::new(member));
        self
    }

    /// Turns `gone` into `unavailable` if the lost time `is_nodes_choice`.
    ///
    /// `gone` tells a caller that its version is useless. If the node chose the time, the caller has
    /// lost nothing, and its next attempt can succeed. The detail is replaced too, because its advice
    /// would not apply. Other problems are returned as they are.
    pub(crate) fn retry_if(self, is_nodes_choice: bool) -> Self {
        if self.code == Code::Gone && is_nodes_choice {
            return Code::Unavailable
                .because("a range deletion or a stall has ended the node's read: try again");
        }
        self
    }

    pub(crate) fn status(&self) -> StatusCode {
        self.allowed_methods
            .map_or(self.code.status(), |_| StatusCode::METHOD_NOT_ALLOWED)
    }

    pub(crate) fn details(&self) -> impl Serialize {
        Details {
            status: self.status().as_u16(),
            title: self.status().canonical_reason(),
            problem: self,
        }
    }
}

impl From<TxnError> for Problem {
    fn from(error: TxnError) -> Self {
        let code = match (&error, error.refusal()) {
            (TxnError::Unknown(_), _) => Code::Unknown,
            (_, Some(Refusal::Denied)) => Code::Denied,
            (_, Some(Refusal::Quota)) => Code::Quota,
            (_, Some(Refusal::DiskFull)) => Code::DiskFull,
            (_, Some(Refusal::ApiV1Raw)) => Code::ApiV1Raw,
            (_, Some(Refusal::NoKeyspace)) => Code::NoKeyspace,
            (_, Some(Refusal::Gone)) => Code::Gone,
            (_, Some(Refusal::TooLarge)) => Code::TooLarge,
            (_, Some(Refusal::CannotAdd)) => Code::CannotAdd,
            (TxnError::InvalidArgument(_), _) | (_, Some(Refusal::TtlTooLong)) => Code::Invalid,
            _ if error.is_conflict() => Code::Conflict,
            // The gateway builds its calls itself, so any other refusal stems from the cluster's state,
            // such as a damaged file. As a 400, no client would retry it, and no alert would count it.
            _ => Code::Unavailable,
        };
        code.because(error.to_string())
    }
}

impl From<strata_client::Error> for Problem {
    fn from(error: strata_client::Error) -> Self {
        match error {
            strata_client::Error::Unknown { .. } => Code::Unknown.because(error.to_string()),
            _ => TxnError::from(error).into(),
        }
    }
}

impl From<LockError> for Problem {
    fn from(error: LockError) -> Self {
        let detail = error.to_string();
        match error {
            LockError::Held { owner } => Code::LockHeld.because(detail).with(Member::Owner(owner)),
            LockError::Lost => Code::LockLost.because(detail),
            LockError::NotALock => Code::NotALock.because(detail),
            LockError::Txn(error) => error.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_fault_of_the_request_is_a_bad_request() {
        for (message, status) in [
            ("the disk of store 1 is nearly full", 507),
            ("this node's data is damaged: 000012.sst", 503),
            ("a reason that a later version adds", 503),
            ("a TTL of 9 s exceeds the limit of 8 s", 400),
        ] {
            let problem = Problem::from(TxnError::Refused(message.into()));
            assert_eq!(problem.status(), status, "{message}");
        }
    }
}
