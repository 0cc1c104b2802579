//! Snapshot metadata: its ID, its validation, and its conversion to and from Raft snapshots.
//!
//! Metadata comes from the network or from a file, and must pass [`check`] before it is used.

use bytes::Bytes;
use prost::Message;
use strata_keys::is_before;
use strata_proto::eraftpb::{Snapshot, SnapshotMetadata};
use strata_proto::metapb::Region;
use strata_proto::stratapb::{SnapshotForm, SnapshotMeta};

use super::content::Content;
use super::error::{MetaError, SnapshotError};
use crate::bootstrap::hash64;
use crate::region_records::conf_state_of;

/// Upper bound on the total size of a snapshot's files, so that sums never overflow.
const BYTES_BOUND: u64 = 1 << 50;

/// Computes a snapshot's ID as a hash of all its metadata (rule `same-snapshot`). The ID therefore
/// also detects a range, membership or clock that was corrupted in transit.
#[must_use]
pub fn snapshot_id(meta: &SnapshotMeta) -> u64 {
    let without_id = SnapshotMeta {
        id: 0,
        ..meta.clone()
    };
    // The encoding is deterministic: fields are encoded in order, and there are no maps.
    hash64(&without_id.encode_to_vec())
}

/// Returns the total size of a snapshot's files. This cannot overflow if `meta` has passed
/// [`check`].
#[must_use]
pub fn total_bytes(meta: &SnapshotMeta) -> u64 {
    meta.files.iter().map(|file| file.length).sum()
}

/// Checks that the metadata is consistent, and that its files have the format `form`.
///
/// # Errors
/// The first problem that is found.
pub fn check(meta: &SnapshotMeta, form: SnapshotForm) -> Result<(), MetaError> {
    let region = meta.region.as_ref().ok_or(MetaError::Region)?;
    if region.id == 0 || region.region_epoch.is_none() || region.peers.is_empty() {
        return Err(MetaError::Region);
    }
    if !is_before(&region.start_key, &region.end_key) {
        return Err(MetaError::Range);
    }
    if meta.index == 0 || meta.term == 0 {
        return Err(MetaError::Position {
            index: meta.index,
            term: meta.term,
        });
    }
    if meta.conf_state.as_ref() != Some(&conf_state_of(region)) {
        return Err(MetaError::ConfState);
    }
    if meta.form != i32::from(form) {
        return Err(MetaError::Form {
            found: meta.form,
            expected: form.into(),
        });
    }
    check_files(meta, region)?;
    let expected = snapshot_id(meta);
    if meta.id != expected {
        return Err(MetaError::Id {
            found: meta.id,
            expected,
        });
    }
    Ok(())
}

fn check_files(meta: &SnapshotMeta, region: &Region) -> Result<(), MetaError> {
    let mut last = None;
    let mut total = 0u64;
    for file in &meta.files {
        let foreign = || MetaError::File(file.name.clone());
        let content = Content::from_name(&file.name).ok_or_else(foreign)?;
        if last >= Some(content) || content.range(region).is_none() {
            return Err(foreign());
        }
        last = Some(content);
        total = total.saturating_add(file.length);
        if file.length == 0 || total > BYTES_BOUND {
            return Err(MetaError::Length {
                name: file.name.clone(),
                length: file.length,
            });
        }
    }
    Ok(())
}

/// Returns the snapshot's region. `meta` must have passed [`check`].
pub(super) fn region_of(meta: &SnapshotMeta) -> &Region {
    meta.region
        .as_ref()
        .expect("validated metadata has a region")
}

/// Returns the content kind of each file, for metadata that has passed [`check`].
pub(super) fn contents(meta: &SnapshotMeta) -> impl Iterator<Item = Content> + '_ {
    meta.files.iter().map(|file| {
        Content::from_name(&file.name).expect("validated metadata has only known files")
    })
}

/// Returns a Raft snapshot whose data is the encoded metadata.
#[must_use]
pub fn to_raft(meta: &SnapshotMeta) -> Snapshot {
    Snapshot {
        data: Bytes::from(meta.encode_to_vec()),
        metadata: Some(SnapshotMetadata {
            conf_state: meta.conf_state.clone(),
            index: meta.index,
            term: meta.term,
        }),
    }
}

/// Decodes and validates the metadata in a Raft snapshot.
///
/// # Errors
/// `BadMeta`.
pub fn from_raft(snapshot: &Snapshot, form: SnapshotForm) -> Result<SnapshotMeta, SnapshotError> {
    let meta = SnapshotMeta::decode(snapshot.data.clone()).map_err(|_| MetaError::Malformed)?;
    check(&meta, form)?;
    if snapshot.metadata != to_raft(&meta).metadata {
        return Err(MetaError::Message.into());
    }
    Ok(meta)
}
