//! The marker that records an incomplete restore. Region 1 replicates this marker.
//!
//! Invariants
//! * While a marker exists, no restore of another archive begins.
//! * A restore may be resumed by a new run. Only the most recent run can advance or remove the
//!   marker.

use bytes::Bytes;
use prost::Message;
use strata_proto::stratapb::update_restore::Action;
use strata_proto::stratapb::{
    RestoreMarker, SystemRequest, SystemResponse, UpdateRestore, system_request::Body,
};
use strata_raftstore::{SystemView, SystemViewError, SystemWrites};

use crate::records::{RESTORE_KEY, read_restore};

/// Builds a command that updates the marker. Requires
/// [`RESTORE_LEVEL`](strata_raftstore::RESTORE_LEVEL).
pub fn update_restore(update: UpdateRestore) -> Bytes {
    let body = Some(Body::UpdateRestore(update));
    SystemRequest { body }.encode_to_vec().into()
}

pub(crate) fn apply(
    view: &dyn SystemView,
    update: UpdateRestore,
    writes: &mut SystemWrites,
) -> Result<SystemResponse, SystemViewError> {
    let before = read_restore(view)?;
    let restore = next_marker(before, update.action(), update.marker.unwrap_or_default());
    match restore {
        _ if restore == before => {}
        Some(marker) => writes.put(RESTORE_KEY, marker.encode_to_vec()),
        None => writes.delete(RESTORE_KEY),
    }
    Ok(SystemResponse {
        restore,
        ..Default::default()
    })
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
}
