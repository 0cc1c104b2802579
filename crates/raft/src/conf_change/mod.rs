//! Decodes, validates and applies membership changes.
//!
//! An entry holds one `ConfChange` or `ConfChangeV2`. The change takes effect only when the entry
//! is applied, at which point `changer` derives the next membership from the current one.

mod changer;
mod membership;

pub(crate) use changer::change_membership;
pub use membership::Membership;

use prost::Message as _;
use strata_proto::eraftpb::{ConfChange, ConfChangeSingle, ConfChangeV2, Entry, EntryType};

use crate::error::ConfChangeError;

/// Converts a `ConfChange` into the equivalent `ConfChangeV2`.
pub fn conf_change_to_v2(change: ConfChange) -> ConfChangeV2 {
    ConfChangeV2 {
        changes: vec![ConfChangeSingle {
            change_type: change.change_type,
            node_id: change.node_id,
        }],
        context: change.context,
        ..ConfChangeV2::default()
    }
}

/// Decodes the membership change in `entry`, whether v1 or v2. Returns `None` for a normal entry.
pub fn conf_change_of(entry: &Entry) -> Result<Option<ConfChangeV2>, ConfChangeError> {
    match EntryType::try_from(entry.entry_type) {
        Ok(EntryType::EntryNormal) => Ok(None),
        Ok(EntryType::EntryConfChange) => ConfChange::decode(entry.data.clone())
            .map(|change| Some(conf_change_to_v2(change)))
            .map_err(|_| ConfChangeError::Undecodable),
        Ok(EntryType::EntryConfChangeV2) => ConfChangeV2::decode(entry.data.clone())
            .map(Some)
            .map_err(|_| ConfChangeError::Undecodable),
        Err(_) => Err(ConfChangeError::Undecodable),
    }
}
