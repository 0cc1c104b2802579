//! Errors of raw calls in the form that published clients expect.
//!
//! A region error makes a client update its region cache and retry. The specific field that is set
//! in the region error determines whether the client backs off first, and whether it retries at
//! all. Other errors go into the response's `error` string. If the response has no such string,
//! they go into a `KvPair`.

use strata_proto::errorpb;
use strata_proto::kvrpcpb::{KeyError, KvPair};
use strata_raftstore::{CommandOutcome, Error};

use crate::metrics::Outcome;

/// An error that a response carries.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Refusal {
    /// A region error. The client looks up the region again, or tries another replica.
    Region(Box<errorpb::Error>),
    /// The call is invalid, and retrying it cannot succeed.
    Text(String),
    /// Like `Text`, but never reported in a `KvPair`. If the response has no `error` field, the
    /// text is sent as a region error instead.
    TextAlone(String),
    /// A grant or a quota forbids the call. The reason is sent both in the `error` field and as a
    /// [`final_error`]. The region error is needed because some responses have no `error` field,
    /// and because the Java client retries a call if only `error` is set.
    Denied(String),
}

/// Builds a region error that published clients do not retry. It sets `raft_entry_too_large`,
/// whatever the real cause is. That is the only region error whose message every client passes
/// straight to the application.
pub fn final_error(message: String) -> errorpb::Error {
    errorpb::Error {
        message,
        raft_entry_too_large: Some(errorpb::RaftEntryTooLarge::default()),
        ..errorpb::Error::default()
    }
}

/// Returns the outcome under which a call with this result is counted in the metrics.
pub(crate) fn outcome_of<T>(result: &Result<T, Refusal>) -> Outcome {
    let Err(Refusal::Region(error)) = result else {
        return match result {
            Ok(_) => Outcome::Served,
            Err(_) => Outcome::Failed,
        };
    };
    // Count `NotLeader` as redirected only if it names a leader. Without a leader, no other store
    // can serve the call either, so count it as busy.
    let leader = error.not_leader.as_ref().map(|refusal| refusal.leader);
    let is_elsewhere = matches!(leader, Some(Some(_)))
        || error.region_not_found.is_some()
        || error.key_not_in_region.is_some()
        || error.epoch_not_match.is_some()
        || error.store_not_match.is_some()
        || error.mismatch_peer_id.is_some()
        || error.stale_command.is_some();
    let is_busy = matches!(leader, Some(None))
        || error.server_is_busy.is_some()
        || error.disk_full.is_some()
        || error.read_index_not_ready.is_some();
    match (error.undetermined_result.is_some(), is_elsewhere, is_busy) {
        (false, true, _) => Outcome::Redirected,
        (false, false, true) => Outcome::Busy,
        _ => Outcome::Failed,
    }
}

impl Refusal {
    /// Creates a refusal with a human-readable message.
    pub(crate) fn text(text: impl Into<String>) -> Self {
        Refusal::Text(text.into())
    }

    /// Returns the `region_error` and `error` fields for a response that has both.
    pub(crate) fn into_fields(self) -> (Option<errorpb::Error>, String) {
        match self {
            Refusal::Region(error) => (Some(*error), String::new()),
            Refusal::Text(text) | Refusal::TextAlone(text) => (None, text),
            Refusal::Denied(text) => (Some(final_error(text.clone())), text),
        }
    }

    /// Returns the `region_error` and the pairs for a response type that has no `error` field. The
    /// error must appear in the region error or in a pair. Without it, the response would look like
    /// an empty result.
    pub(crate) fn into_pairs(self) -> (Option<errorpb::Error>, Vec<KvPair>) {
        match self {
            Refusal::Region(error) => (Some(*error), Vec::new()),
            Refusal::Text(text) => {
                let error = KeyError {
                    abort: text,
                    ..Default::default()
                };
                let pair = KvPair {
                    error: Some(Box::new(error)),
                    ..Default::default()
                };
                (None, vec![pair])
            }
            Refusal::Denied(text) => (Some(final_error(text)), Vec::new()),
            Refusal::TextAlone(message) => {
                let error = errorpb::Error {
                    message,
                    ..Default::default()
                };
                (Some(error), Vec::new())
            }
        }
    }

    /// Converts `Text` to `TextAlone`, so that the error is never reported in a `KvPair`.
    pub(crate) fn without_pairs(self) -> Self {
        match self {
            Refusal::Text(text) => Refusal::TextAlone(text),
            other => other,
        }
    }
}

/// Converts a store error to a refusal. In a region error, one field identifies the kind of error.
pub(crate) fn refuse(error: Error, own_store_id: u64) -> Refusal {
    let mut wire = errorpb::Error {
        message: error.to_string(),
        ..Default::default()
    };
    match error {
        Error::NotLeader { region_id, leader } => {
            wire.not_leader = Some(errorpb::NotLeader { region_id, leader });
        }
        Error::RegionNotFound { region_id } => {
            wire.region_not_found = Some(errorpb::RegionNotFound { region_id });
        }
        Error::KeyNotInRegion {
            key,
            region_id,
            start_key,
            end_key,
        } => {
            wire.key_not_in_region = Some(errorpb::KeyNotInRegion {
                key,
                region_id,
                start_key,
                end_key,
            });
        }
        Error::EpochNotMatch { current, .. } => {
            wire.epoch_not_match = Some(errorpb::EpochNotMatch {
                current_regions: current,
            });
        }
        Error::StaleCommand { .. } => wire.stale_command = Some(errorpb::StaleCommand {}),
        Error::StaleStamp { current } => {
            wire.stale_command = Some(errorpb::StaleCommand {});
            wire.strata_stamp = Some(current);
        }
        Error::StoreNotMatch { requested, actual } => {
            wire.store_not_match = Some(errorpb::StoreNotMatch {
                request_store_id: requested,
                actual_store_id: actual,
            });
        }
        Error::MismatchPeerId { requested, actual } => {
            wire.mismatch_peer_id = Some(errorpb::MismatchPeerId {
                request_peer_id: requested,
                store_peer_id: actual,
            });
        }
        Error::ServerIsBusy { reason, backoff_ms } => {
            wire.server_is_busy = Some(errorpb::ServerIsBusy {
                reason: reason.to_owned(),
                backoff_ms,
                // Always set this field. If it is missing, published clients consider the server
                // slow.
                estimated_wait_ms: u32::try_from(backoff_ms).unwrap_or(u32::MAX).max(1),
                ..Default::default()
            });
        }
        Error::RaftEntryTooLarge {
            region_id,
            entry_bytes: entry_size,
            ..
        }
        | Error::ResponseTooLarge {
            region_id,
            limit_bytes: entry_size,
        } => {
            wire.raft_entry_too_large = Some(errorpb::RaftEntryTooLarge {
                region_id,
                entry_size,
            });
        }
        Error::ReadIndexNotReady { region_id } => return not_ready(wire.message, region_id),
        Error::DiskFull { store_id, .. } => {
            wire.disk_full = Some(errorpb::DiskFull {
                store_id: vec![store_id],
                reason: wire.message.clone(),
            });
        }
        // Set both `undetermined_result` and `not_leader`. Published clients ignore the former, and
        // retry at the leader that `not_leader` names. StrataKV's client reads
        // `undetermined_result`, so it knows that the write may have been executed.
        Error::Undetermined { region_id, leader } => {
            wire.not_leader =
                leader
                    .filter(|leader| leader.store_id != own_store_id)
                    .map(|leader| errorpb::NotLeader {
                        region_id,
                        leader: Some(leader),
                    });
            wire.undetermined_result = Some(errorpb::UndeterminedResult {
                message: wire.message.clone(),
            });
        }
        // The retry is redirected to another replica.
        Error::Damaged(_) => return not_ready(wire.message, 0),
        Error::Unreadable(_) => return Refusal::TextAlone(wire.message),
        Error::Invalid(_) => return Refusal::Text(wire.message),
        // An error with only a message makes clients evict the region from their cache, back off
        // and retry.
        _ => {}
    }
    Refusal::Region(Box::new(wire))
}

/// Builds the region error `read_index_not_ready`, which every client retries after a short pause.
pub(crate) fn not_ready(message: String, region_id: u64) -> Refusal {
    Refusal::Region(Box::new(errorpb::Error {
        read_index_not_ready: Some(errorpb::ReadIndexNotReady {
            reason: message.clone(),
            region_id,
        }),
        message,
        ..Default::default()
    }))
}

/// If a batched command was not proposed in time, converts its error to `ServerIsBusy`. The reason
/// is TiKV's exact text, which Go clients look for. With any other text, Go clients would try each
/// replica in turn without backing off.
pub(crate) fn deadline_as_busy(error: Error) -> Error {
    match error {
        Error::DeadlineExceeded | Error::Cancelled => Error::ServerIsBusy {
            reason: "deadline is exceeded",
            backoff_ms: 0,
        },
        other => other,
    }
}

/// Returns the error for a command that was applied without effect, or `None` if it took effect.
pub(crate) fn refuse_outcome(outcome: CommandOutcome, region_id: u64) -> Option<Refusal> {
    match outcome {
        CommandOutcome::KeyNotInRegion {
            key,
            start_key,
            end_key,
        } => Some(Refusal::Region(Box::new(errorpb::Error {
            message: "the key is not in the region".to_owned(),
            key_not_in_region: Some(errorpb::KeyNotInRegion {
                key,
                region_id,
                start_key,
                end_key,
            }),
            ..Default::default()
        }))),
        CommandOutcome::Unreadable(damage) => {
            Some(Refusal::text(Error::Unreadable(damage).to_string()))
        }
        CommandOutcome::Refused => Some(Refusal::text(
            "the command was rejected when it was applied",
        )),
        CommandOutcome::ValueTooLarge { bytes, limit_bytes } => Some(Refusal::text(format!(
            "the value would grow to {bytes} bytes, above the limit of {limit_bytes}"
        ))),
        // These outcomes should not occur, because raw requests carry no session.
        CommandOutcome::SessionExpired | CommandOutcome::SequenceMismatch { .. } => {
            Some(Refusal::text("the session rejected the command"))
        }
        CommandOutcome::Done
        | CommandOutcome::CompareAndSwap { .. }
        | CommandOutcome::Add(_)
        | CommandOutcome::SessionOpened(_)
        | CommandOutcome::System(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use strata_proto::metapb;
    use strata_raftstore::{DiskShortage, InvalidRequest};

    fn peer(store_id: u64) -> metapb::Peer {
        metapb::Peer {
            id: store_id + 100,
            store_id,
            ..Default::default()
        }
    }

    fn fields_set(error: &errorpb::Error) -> usize {
        usize::from(error.not_leader.is_some())
            + usize::from(error.region_not_found.is_some())
            + usize::from(error.key_not_in_region.is_some())
            + usize::from(error.epoch_not_match.is_some())
            + usize::from(error.server_is_busy.is_some())
            + usize::from(error.stale_command.is_some())
            + usize::from(error.store_not_match.is_some())
            + usize::from(error.raft_entry_too_large.is_some())
            + usize::from(error.read_index_not_ready.is_some())
            + usize::from(error.disk_full.is_some())
            + usize::from(error.mismatch_peer_id.is_some())
            + usize::from(error.undetermined_result.is_some())
    }

    #[test]
    fn each_error_sets_exactly_one_field_and_a_message() {
        let errors = [
            Error::NotLeader {
                region_id: 2,
                leader: None,
            },
            Error::RegionNotFound { region_id: 2 },
            Error::KeyNotInRegion {
                key: Bytes::from_static(b"k"),
                region_id: 2,
                start_key: Bytes::new(),
                end_key: Bytes::from_static(b"a"),
            },
            Error::EpochNotMatch {
                region_id: 2,
                current: vec![metapb::Region::default()],
            },
            Error::StaleCommand { region_id: 2 },
            Error::StoreNotMatch {
                requested: 1,
                actual: 2,
            },
            Error::MismatchPeerId {
                requested: 1,
                actual: 2,
            },
            Error::ServerIsBusy {
                reason: "inbox",
                backoff_ms: 10,
            },
            Error::RaftEntryTooLarge {
                region_id: 2,
                entry_bytes: 9 << 20,
                limit_bytes: 8 << 20,
            },
            Error::ResponseTooLarge {
                region_id: 2,
                limit_bytes: 32 << 20,
            },
            Error::ReadIndexNotReady { region_id: 2 },
            Error::DiskFull {
                store_id: 1,
                shortage: Some(DiskShortage {
                    free_bytes: 1 << 20,
                    reserve_bytes: 2 << 20,
                }),
            },
            Error::Undetermined {
                region_id: 2,
                leader: None,
            },
        ];
        for error in errors {
            let Refusal::Region(wire) = refuse(error.clone(), 1) else {
                panic!("{error} is not a region error");
            };
            assert_eq!(fields_set(&wire), 1, "{error}");
            assert!(!wire.message.is_empty(), "{error}");
        }
    }

    #[test]
    fn errors_are_counted_as_redirected_busy_or_failed() {
        let of = |error| outcome_of::<()>(&Err(refuse(error, 1)));
        assert_eq!(outcome_of(&Ok(())), Outcome::Served);
        for (leader, outcome) in [(Some(peer(3)), Outcome::Redirected), (None, Outcome::Busy)] {
            let region_id = 2;
            assert_eq!(of(Error::NotLeader { region_id, leader }), outcome);
            assert_eq!(
                of(Error::Undetermined { region_id, leader }),
                Outcome::Failed
            );
        }
        let (reason, backoff_ms) = ("inbox", 10);
        assert_eq!(
            of(Error::ServerIsBusy { reason, backoff_ms }),
            Outcome::Busy
        );
        assert_eq!(of(Error::DeadlineExceeded), Outcome::Failed);
        assert_eq!(
            of(Error::Invalid(InvalidRequest::RangeInverted)),
            Outcome::Failed
        );
    }

    #[test]
    fn timeouts_are_retryable_but_invalid_requests_are_not() {
        for error in [
            Error::DeadlineExceeded,
            Error::Cancelled,
            Error::Stopping("x".to_owned()),
        ] {
            let Refusal::Region(wire) = refuse(error, 1) else {
                panic!("not retried");
            };
            assert_eq!(fields_set(&wire), 0);
            assert!(!wire.message.is_empty());
        }
        let invalid = refuse(Error::Invalid(InvalidRequest::RangeInverted), 1);
        assert_eq!(
            invalid,
            Refusal::text(InvalidRequest::RangeInverted.to_string())
        );
        let (region_error, pairs) = invalid.into_pairs();
        assert_eq!(region_error, None);
        let error = pairs[0].error.as_ref().expect("the pair carries the error");
        assert_eq!(error.abort, InvalidRequest::RangeInverted.to_string());
    }

    #[test]
    fn timed_out_command_is_reported_as_server_busy() {
        for error in [Error::DeadlineExceeded, Error::Cancelled] {
            let wire = refuse(deadline_as_busy(error), 1).into_fields().0.unwrap();
            assert_eq!(wire.server_is_busy.unwrap().reason, "deadline is exceeded");
        }
        let unknown = Error::Undetermined {
            region_id: 2,
            leader: None,
        };
        assert_eq!(
            deadline_as_busy(unknown.clone()),
            unknown,
            "the write may still be applied"
        );
    }

    #[test]
    fn refusal_that_forbids_kv_pairs_is_reported_as_a_region_error() {
        let alone = Refusal::text("not here").without_pairs();
        assert_eq!(alone.clone().into_fields(), (None, "not here".to_owned()));
        let (region_error, pairs) = alone.into_pairs();
        assert_eq!(region_error.unwrap().message, "not here");
        assert_eq!(pairs, []);
    }

    #[test]
    fn undetermined_result_never_names_this_store_as_leader() {
        let wire = |leader| {
            let error = Error::Undetermined {
                region_id: 2,
                leader,
            };
            refuse(error, 1).into_fields().0.unwrap()
        };
        assert_eq!(
            wire(Some(peer(3))).not_leader.unwrap().leader,
            Some(peer(3))
        );
        assert!(wire(Some(peer(1))).not_leader.is_none());
        assert!(wire(None).not_leader.is_none());
        for leader in [Some(peer(3)), Some(peer(1)), None] {
            assert!(wire(leader).undetermined_result.is_some(), "{leader:?}");
        }
    }
}
