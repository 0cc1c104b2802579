//! Classifies refusals. TiKV's protocol carries them as text, so this module matches on it.

use crate::{Error, TxnError};
use strata_proto::PERMISSION_DENIED;
use strata_proto::refusal::*;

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
    /// An addition to a counter was refused, because the key's value is not an integer, or the sum
    /// would overflow.
    CannotAdd,
    /// A TTL exceeds its limit.
    TtlTooLong,
    /// The disks are too full for new values.
    DiskFull,
    /// API v1 is transactional, so a region can be split only at an encoded key.
    SplitKeyUnencoded,
    /// The node accepts only TLS, and the client has no certificates.
    NeedsTls,
    /// The cluster is new, and has not formed yet.
    Bootstrapping,
}

/// A store also reports these within a denial.
const CLOSED_KEYSPACE: [Wording; 2] = [KEYSPACE_DISABLED, KEYSPACE_DELETED];

/// The meaning of each wording. The first match counts.
const MEANINGS: &[(Refusal, &[Wording])] = &[
    (Refusal::Denied, &[DENIED]),
    (Refusal::Quota, &[QUOTA]),
    (Refusal::DiskFull, &[DISK_FULL]),
    (Refusal::ApiV1Raw, &[V1_IS_RAW, V1_HOLDS_RAW, RAW_BOUNDARY]),
    (
        Refusal::Gone,
        &[TOO_OLD, CHANGES_LOST, REVERTED, ERASED, WATCHED_REPLACED],
    ),
    (
        Refusal::NoKeyspace,
        &[
            KEYSPACE_MISSING,
            KEYSPACE_DISABLED,
            KEYSPACE_BEING_DELETED,
            WATCHED_DELETED,
        ],
    ),
    (Refusal::Gone, &[UNREADABLE_TIME]),
    (Refusal::OldCluster, &[OLD_NODE, NEEDS_LEVEL]),
    (Refusal::TooLarge, &[TOO_LARGE, TOO_MANY_KEYS]),
    (Refusal::CannotAdd, &[CANNOT_ADD]),
    (Refusal::TtlTooLong, &[TTL_TOO_LONG]),
    (Refusal::SplitKeyUnencoded, &[SPLIT_KEY_UNENCODED]),
];

impl Error {
    /// Returns the reason of a refusal, if it is one that programs can act on. A client retries some
    /// refusals, so [`Error::Exhausted`] can have a reason too.
    pub fn refusal(&self) -> Option<Refusal> {
        match self {
            Self::Exhausted { last, .. } if BOOTSTRAPPING.matches(last) => {
                Some(Refusal::Bootstrapping)
            }
            Self::Exhausted { last, .. } if last.contains(ONLY_TLS) => Some(Refusal::NeedsTls),
            _ => TxnError::from(self.clone()).refusal(),
        }
    }
}

impl TxnError {
    /// Returns the reason of a refusal, if it is one that programs can act on.
    pub fn refusal(&self) -> Option<Refusal> {
        let message = match self {
            Self::TooLarge => return Some(Refusal::TooLarge),
            Self::Refused(message) => message
                .trim_start_matches("the scheduler ")
                .trim_start_matches("refused: "),
            _ => return None,
        };
        let is_any = |all: &[Wording], text| all.iter().any(|wording| wording.matches(text));
        if let Some((PERMISSION_DENIED, reason)) = message.split_once(": ")
            && is_any(&CLOSED_KEYSPACE, reason)
        {
            return Some(Refusal::NoKeyspace);
        }
        let found = MEANINGS.iter().find(|(_, all)| is_any(all, message));
        found.map(|(refusal, _)| *refusal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::txn::feed::FeedError;

    fn of(message: &str) -> Option<Refusal> {
        TxnError::Refused(message.into()).refusal()
    }

    #[test]
    fn each_wording_classifies_as_itself() {
        for (refusal, wordings) in MEANINGS {
            for wording in *wordings {
                assert_eq!(
                    of(&wording.about("x", ": any advice")),
                    Some(*refusal),
                    "{wording:?}"
                );
            }
        }
    }

    #[test]
    fn messages_of_released_nodes_keep_their_meaning() {
        use Refusal::*;
        for (message, refusal) in [
            ("permission denied: keyspace 1 is disabled", NoKeyspace),
            ("permission denied: keyspace 1 is deleted", NoKeyspace),
            ("keyspace \"a\" is being deleted", NoKeyspace),
            ("API v1 keys are raw in this cluster", ApiV1Raw),
            (
                "this cluster holds about 9 MiB of raw API v1 data.",
                ApiV1Raw,
            ),
            ("timestamp 1 is too old for the GC safe point 2", Gone),
            ("this needs cluster level 9: upgrade all nodes", OldCluster),
            ("a key of 9 bytes exceeds the limit of 8", TooLarge),
            (
                "the disk of store 1 is nearly full: writes resume",
                DiskFull,
            ),
            ("a TTL of 9 s exceeds the limit of 8 s", TtlTooLong),
            (
                "API v1 keys are transactional in this cluster: a split key must be an encoded key",
                SplitKeyUnencoded,
            ),
        ] {
            assert_eq!(of(message), Some(refusal), "{message}");
        }
    }

    #[test]
    fn refusal_that_outlasts_the_retries_is_classified() {
        for (last, refusal) in [
            (format!("a:1: {ONLY_TLS}"), Some(Refusal::NeedsTls)),
            (
                BOOTSTRAPPING.about("a:1: ", ""),
                Some(Refusal::Bootstrapping),
            ),
            ("a:1: connection refused".to_owned(), None),
        ] {
            let (attempts, waited) = Default::default();
            assert_eq!(
                Error::Exhausted {
                    attempts,
                    waited,
                    last
                }
                .refusal(),
                refusal
            );
        }
    }

    #[test]
    fn refusal_is_classified_whatever_it_quotes() {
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
        let missing = TxnError::from(Error::NotFound("keyspace \"a\"".into()));
        assert_eq!(missing.refusal(), Some(Refusal::NoKeyspace));
        assert_eq!(TxnError::Unknown(PERMISSION_DENIED.into()).refusal(), None);
    }
}
