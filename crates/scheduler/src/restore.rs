//! The markers that record incomplete restores, which region 1 replicates.
//!
//! Invariants
//! * While a marker exists, no restore of another archive begins on any of its keys.
//! * A restore may be resumed by a new run. Only the most recent run can advance or remove the
//!   marker.

use bytes::Bytes;
use prost::Message;
use strata_keys::is_before;
use strata_proto::stratapb::update_restore::Action;
use strata_proto::stratapb::{
    FeedRange, RestoreList, RestoreMarker, ScopedRestore, SystemResponse, UpdateRestores,
    system_request::Body,
};
use strata_raftstore::{SystemView, SystemViewError, SystemWrites};

use crate::command::request;
use crate::records::{RESTORE_KEY, SCOPED_RESTORES_KEY, read_restores};

/// Maximum number of incomplete restores.
pub const RESTORES_MAX: usize = 32;

/// Marks a command's hash as that of an undo. A flag would change a type in the client's API.
#[must_use]
pub fn undo_hash(command_hash: u64) -> u64 {
    u64::from_be_bytes(*b"undo\0\0\0\0") | (command_hash & u64::from(u32::MAX))
}

/// Returns whether a restore is an undo.
#[must_use]
pub fn is_undo(restore: &ScopedRestore) -> bool {
    undo_hash(restore.command_hash) == restore.command_hash
}

/// Builds a command that updates the marker of a restore.
pub fn update_restores(update: UpdateRestores) -> Bytes {
    request(Body::UpdateRestores(update))
}

/// Returns whether two lists of ranges share a key. An empty list stands for all keys.
#[must_use]
pub fn overlap(first: &[FeedRange], ranges: &[FeedRange]) -> bool {
    let begins_before_end = |one: &FeedRange, other: &FeedRange| is_before(&one.start, &other.end);
    let overlaps = |own: &FeedRange| {
        ranges.iter().any(|other| {
            own.space == other.space
                && begins_before_end(own, other)
                && begins_before_end(other, own)
        })
    };
    ranges.is_empty() || first.is_empty() || first.iter().any(overlaps)
}

pub(crate) fn apply(
    view: &dyn SystemView,
    action: Action,
    sent: ScopedRestore,
    writes: &mut SystemWrites,
) -> Result<SystemResponse, SystemViewError> {
    let before = read_restores(view)?;
    // Older versions must write the same record for the commands that they know.
    let is_scoped = !before.first().unwrap_or(&sent).ranges.is_empty();
    let key = if is_scoped {
        SCOPED_RESTORES_KEY
    } else {
        RESTORE_KEY
    };
    let list = RestoreList {
        restores: next_restores(before.clone(), action, sent),
    };
    match list.restores.first() {
        _ if list.restores == before => {}
        None => writes.delete(key),
        Some(_) if is_scoped => writes.put(key, list.encode_to_vec()),
        Some(only) => writes.put(key, only.marker.unwrap_or_default().encode_to_vec()),
    }
    Ok(SystemResponse {
        restores: list.restores,
        ..Default::default()
    })
}

fn next_restores(
    mut restores: Vec<ScopedRestore>,
    action: Action,
    sent: ScopedRestore,
) -> Vec<ScopedRestore> {
    let marker = sent.marker.unwrap_or_default();
    let is_in_the_way = |known: &ScopedRestore| {
        overlap(&known.ranges, &sent.ranges)
            || known.marker.unwrap_or_default().archive_id == marker.archive_id
    };
    if restores.len() < RESTORES_MAX && !restores.iter().any(is_in_the_way) {
        restores.push(ScopedRestore {
            marker: None,
            ..sent
        });
    }
    restores.retain_mut(|known| {
        known.marker = next_marker(known.marker, action, marker);
        known.marker.is_some()
    });
    restores
}

fn next_marker(
    known: Option<RestoreMarker>,
    action: Action,
    sent: RestoreMarker,
) -> Option<RestoreMarker> {
    let Some(known) = known else {
        return (action == Action::Begin).then_some(sent);
    };
    let is_same_archive = known.archive_id == sent.archive_id;
    let is_owner = is_same_archive && known.owner == sent.owner;
    match action {
        Action::Begin if is_same_archive => Some(RestoreMarker {
            owner: sent.owner,
            ..known
        }),
        Action::Advance if is_owner => Some(RestoreMarker {
            blocks_done: known.blocks_done.max(sent.blocks_done),
            ..known
        }),
        Action::End if is_owner => None,
        _ => Some(known),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latest_run_can_advance_or_remove_the_marker() {
        let marker = |(archive_id, owner, blocks_done)| RestoreMarker {
            archive_id,
            owner,
            blocks_done,
        };
        let mut known = None;
        for (action, sent, expected) in [
            (Action::Advance, (7, 1, 3), None),
            (Action::Begin, (7, 1, 0), Some((7, 1, 0))),
            (Action::Advance, (7, 1, 5), Some((7, 1, 5))),
            (Action::Advance, (7, 1, 4), Some((7, 1, 5))),
            (Action::Begin, (8, 2, 0), Some((7, 1, 5))),
            (Action::End, (8, 1, 0), Some((7, 1, 5))),
            (Action::Begin, (7, 2, 0), Some((7, 2, 5))),
            (Action::Advance, (7, 1, 9), Some((7, 2, 5))),
            (Action::End, (7, 1, 0), Some((7, 2, 5))),
            (Action::Read, (7, 2, 9), Some((7, 2, 5))),
            (Action::End, (7, 2, 0), None),
            (Action::End, (7, 2, 0), None),
        ] {
            known = next_marker(known, action, marker(sent));
            assert_eq!(known, expected.map(marker), "after {action:?} {sent:?}");
        }
    }

    #[test]
    fn restores_exclude_each_other_only_if_they_overlap() {
        let mut known = Vec::new();
        for (action, archive_id, range, expected) in [
            (Action::Begin, 1, Some((0, "a", "c")), &[1][..]),
            (Action::Begin, 2, Some((0, "b", "")), &[1]),
            (Action::Begin, 2, None, &[1]),
            (Action::Begin, 2, Some((0, "c", "")), &[1, 2]),
            (Action::Begin, 3, Some((1, "a", "c")), &[1, 2, 3]),
            (Action::End, 2, None, &[1, 3]),
        ] {
            let sent = ScopedRestore {
                marker: Some(RestoreMarker {
                    archive_id,
                    ..RestoreMarker::default()
                }),
                ranges: Vec::from_iter(range.map(|(space, start, end)| FeedRange {
                    space,
                    start: start.into(),
                    end: end.into(),
                })),
                ..ScopedRestore::default()
            };
            known = next_restores(known, action, sent);
            assert_eq!(
                Vec::from_iter(known.iter().map(|one| one.marker.unwrap().archive_id)),
                expected
            );
        }
    }
}
