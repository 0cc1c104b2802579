//! Decides how a region error changes the cache, and how long to back off.
//!
//! Every region error except `undetermined_result` means that the request was not executed, so even
//! a write can be retried safely.
//!
//! | region error | cache | next step |
//! |---|---|---|
//! | undetermined_result | leader updated if named, else route dropped | unknown outcome |
//! | not_leader with a leader | leader updated | retry, backing off after the first few |
//! | not_leader without a leader | route dropped | back off |
//! | epoch_not_match | route replaced from the error, or dropped | same as with a named leader |
//! | an outdated stamp | kept | retry with the named stamp, backing off after the first few |
//! | stale_command, read_index_not_ready, merging, not initialized | kept | back off |
//! | read_index_not_ready without a region | route dropped | back off |
//! | region_not_found, key_not_in_region, mismatch_peer_id | route dropped | back off |
//! | store_not_match | route and address dropped | back off |
//! | server_is_busy | kept | back off for at least `backoff_ms` |
//! | disk_full | kept | return an error |
//! | raft_entry_too_large, which also carries a refusal by access control | kept | return an error |
//! | only a message about damaged data | kept | return an error |
//! | anything else | route dropped | back off |

use crate::Error;
use crate::error::first_line;
use std::time::Duration;
use strata_proto::{PERMISSION_DENIED, QUOTA_EXCEEDED, errorpb, metapb};

/// When a call needs a corrupt or missing file, the store's error message starts with this text. If
/// another replica is about to take over, the store also sets `read_index_not_ready`, so that the
/// client retries.
const DAMAGED_PREFIX: &str = "this node's data is damaged: ";

/// What to do after a region error.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Reaction {
    /// Another replica is the leader.
    Leader(metapb::Peer),
    /// The region's epoch has changed. Holds the current regions that the store listed, if any.
    Regions(Vec<metapb::Region>),
    /// The leader expects this stamp.
    Stamp(errorpb::WriteStamp),
    /// The route is stale: back off, and look up the region again.
    Forget,
    /// Both the route and the store's address are stale.
    ForgetStore,
    /// The route is valid: retry after backing off for at least this long.
    Wait(Duration),
    /// Return this error to the caller.
    Fail(Error),
    /// The request may have been executed. `leader` is the new leader, if the store named one.
    Unknown {
        message: String,
        leader: Option<metapb::Peer>,
    },
}

/// Classifies a region error. If several of its fields are set, the first check below wins.
pub(crate) fn judge(error: &errorpb::Error) -> Reaction {
    let leader = error
        .not_leader
        .as_ref()
        .and_then(|not_leader| not_leader.leader)
        .filter(|leader| leader.id != 0 && leader.store_id != 0);
    // Check for an undetermined result first. A leader that stepped down sets `not_leader` as well,
    // to name its successor.
    if let Some(unknown) = &error.undetermined_result {
        return Reaction::Unknown {
            message: first_line(&unknown.message),
            leader,
        };
    }
    if error.not_leader.is_some() {
        return leader.map_or(Reaction::Forget, Reaction::Leader);
    }
    if error.store_not_match.is_some() {
        return Reaction::ForgetStore;
    }
    if let Some(changed) = &error.epoch_not_match {
        return Reaction::Regions(changed.current_regions.clone());
    }
    if let Some(current) = error.strata_stamp {
        return Reaction::Stamp(current);
    }
    if let Some(busy) = &error.server_is_busy {
        return Reaction::Wait(Duration::from_millis(busy.backoff_ms));
    }
    if let Some(large) = &error.raft_entry_too_large {
        if error.message.starts_with(PERMISSION_DENIED) || error.message.starts_with(QUOTA_EXCEEDED)
        {
            return Reaction::Fail(Error::refused(&error.message));
        }
        return Reaction::Fail(Error::EntryTooLarge {
            size: large.entry_size,
        });
    }
    if let Some(full) = &error.disk_full {
        return Reaction::Fail(Error::refused(&full.reason));
    }
    // The store has refused without checking the region. If it has lost its data, it will never serve
    // the region, nor name its leader.
    if error
        .read_index_not_ready
        .as_ref()
        .is_some_and(|waiting| waiting.region_id == 0)
    {
        return Reaction::Forget;
    }
    if error.stale_command.is_some()
        || error.read_index_not_ready.is_some()
        || error.proposal_in_merging_mode.is_some()
        || error.region_not_initialized.is_some()
        || error.max_timestamp_not_synced.is_some()
    {
        return Reaction::Wait(Duration::ZERO);
    }
    if error.message.starts_with(DAMAGED_PREFIX) {
        return Reaction::Fail(Error::refused(&error.message));
    }
    Reaction::Forget
}

/// Formats a region error as its name followed by the store's message.
pub(crate) fn describe(error: &errorpb::Error) -> String {
    let name = if error.not_leader.is_some() {
        "not leader"
    } else if error.epoch_not_match.is_some() {
        "epoch does not match"
    } else if error.region_not_found.is_some() {
        "region not found"
    } else if error.server_is_busy.is_some() {
        "server is busy"
    } else if error.stale_command.is_some() {
        "stale command"
    } else if error.store_not_match.is_some() {
        "store does not match"
    } else {
        "region error"
    };
    let message = first_line(&error.message);
    if message.is_empty() {
        name.into()
    } else {
        format!("{name}: {message}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(id: u64, store_id: u64) -> metapb::Peer {
        metapb::Peer {
            id,
            store_id,
            ..Default::default()
        }
    }

    #[test]
    fn each_region_error_maps_to_its_reaction() {
        let error = |set: fn(&mut errorpb::Error)| {
            let mut error = errorpb::Error::default();
            set(&mut error);
            judge(&error)
        };
        assert_eq!(
            error(|e| e.not_leader = Some(errorpb::NotLeader {
                region_id: 2,
                leader: Some(peer(7, 3)),
            })),
            Reaction::Leader(peer(7, 3))
        );
        assert_eq!(
            error(|e| e.not_leader = Some(errorpb::NotLeader {
                region_id: 2,
                leader: None,
            })),
            Reaction::Forget
        );
        assert_eq!(
            error(|e| e.epoch_not_match = Some(Default::default())),
            Reaction::Regions(Vec::new())
        );
        assert_eq!(
            error(|e| e.store_not_match = Some(Default::default())),
            Reaction::ForgetStore
        );
        assert_eq!(
            error(|e| e.server_is_busy = Some(errorpb::ServerIsBusy {
                backoff_ms: 30,
                ..Default::default()
            })),
            Reaction::Wait(Duration::from_millis(30))
        );
        assert_eq!(
            error(
                |e| e.raft_entry_too_large = Some(errorpb::RaftEntryTooLarge {
                    region_id: 2,
                    entry_size: 9,
                })
            ),
            Reaction::Fail(Error::EntryTooLarge { size: 9 })
        );
        assert_eq!(
            error(
                |e| e.undetermined_result = Some(errorpb::UndeterminedResult {
                    message: "lost".into(),
                })
            ),
            Reaction::Unknown {
                message: "lost".into(),
                leader: None,
            }
        );
        assert_eq!(error(|e| e.message = "new kind".into()), Reaction::Forget);
    }

    #[test]
    fn undetermined_result_takes_precedence_over_not_leader() {
        let error = errorpb::Error {
            not_leader: Some(errorpb::NotLeader {
                region_id: 2,
                leader: Some(peer(7, 3)),
            }),
            undetermined_result: Some(errorpb::UndeterminedResult {
                message: "stepped down".into(),
            }),
            ..Default::default()
        };
        assert_eq!(
            judge(&error),
            Reaction::Unknown {
                message: "stepped down".into(),
                leader: Some(peer(7, 3)),
            }
        );
    }

    #[test]
    fn leader_hint_without_ids_is_ignored() {
        let error = errorpb::Error {
            not_leader: Some(errorpb::NotLeader {
                region_id: 2,
                leader: Some(peer(0, 0)),
            }),
            ..Default::default()
        };
        assert_eq!(judge(&error), Reaction::Forget);
    }
}
