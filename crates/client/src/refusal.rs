//! Classifies refusals. TiKV's protocol carries them as text, so this module matches on it.

use crate::TxnError;
use strata_proto::{PERMISSION_DENIED, QUOTA_EXCEEDED};

/// Why the cluster refused a call; see [`TxnError::refusal`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Refusal {
    /// The caller lacks a role or grant.
    Denied,
    /// A quota is exceeded.
    Quota,
    /// API v1 holds raw keys, so its transactions are not available.
    ApiV1Raw,
    /// The keyspace does not exist, or is not enabled.
    NoKeyspace,
    /// The requested time is garbage collected, erased, or part of another history.
    Gone,
    /// A key, value or response exceeds its limit.
    TooLarge,
    /// The call needs a higher cluster level.
    OldCluster,
}

/// The beginning of a message, a part of its remainder, and its meaning. The first match counts.
/// Beginnings matter because a message may quote a key.
const MESSAGES: &[(&str, &str, Refusal)] = &[
    (
        "permission denied: keyspace ",
        " is disabled",
        Refusal::NoKeyspace,
    ),
    (
        "permission denied: keyspace ",
        " is deleted",
        Refusal::NoKeyspace,
    ),
    (PERMISSION_DENIED, "", Refusal::Denied),
    (QUOTA_EXCEEDED, "", Refusal::Quota),
    ("keyspace \"", "\" does not exist", Refusal::NoKeyspace),
    ("keyspace \"", "\" is disabled", Refusal::NoKeyspace),
    ("keyspace \"", "\" is being deleted", Refusal::NoKeyspace),
    ("API v1 keys are raw", "", Refusal::ApiV1Raw),
    ("this cluster holds", "raw API v1 data", Refusal::ApiV1Raw),
    ("region boundary", "is a raw key", Refusal::ApiV1Raw),
    ("timestamp ", "is too old", Refusal::Gone),
    ("changes after timestamp", "", Refusal::Gone),
    ("the cluster was reverted", "", Refusal::Gone),
    ("a range was deleted", "", Refusal::Gone),
    ("the keyspace was deleted", "created again", Refusal::Gone),
    ("the keyspace was deleted", "", Refusal::NoKeyspace),
    ("the node at", "runs an older version", Refusal::OldCluster),
    ("", ": choose a time from ", Refusal::Gone),
    ("", " needs cluster level ", Refusal::OldCluster),
    ("", " bytes exceeds the limit of ", Refusal::TooLarge),
];

impl TxnError {
    /// Returns the reason of a refusal, if it is one that programs can act on. To classify an
    /// [`Error`](crate::Error), convert it first.
    pub fn refusal(&self) -> Option<Refusal> {
        let message = match self {
            Self::TooLarge => return Some(Refusal::TooLarge),
            Self::Refused(message) => message
                .trim_start_matches("the scheduler ")
                .trim_start_matches("refused: "),
            _ => return None,
        };
        MESSAGES.iter().find_map(|&(start, part, refusal)| {
            message
                .strip_prefix(start)?
                .contains(part)
                .then_some(refusal)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Error;
    use crate::txn::feed::FeedError;

    #[test]
    fn refusal_is_classified_whatever_it_quotes() {
        let of = |message: &str| TxnError::Refused(message.into()).refusal();
        assert_eq!(
            of("permission denied: \" needs cluster level \""),
            Some(Refusal::Denied)
        );
        assert_eq!(of("refused: quota exceeded: a"), Some(Refusal::Quota));
        assert_eq!(of("key \"quota exceeded\" is corrupt"), None);
        let too_old = FeedError::TooOld {
            from_ts: 1,
            oldest_ts: 2,
        };
        assert_eq!(of(&too_old.to_string()), Some(Refusal::Gone));
        assert_eq!(
            of(&FeedError::OldCluster.to_string()),
            Some(Refusal::OldCluster)
        );
        let missing = TxnError::from(Error::NotFound("keyspace \"a\"".into()));
        assert_eq!(missing.refusal(), Some(Refusal::NoKeyspace));
        assert_eq!(TxnError::Unknown(PERMISSION_DENIED.into()).refusal(), None);
    }
}
