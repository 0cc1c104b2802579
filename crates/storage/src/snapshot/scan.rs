//! Scans the snapshot directory at startup, and removes useless files.
//!
//! * Temporary files and generated snapshots are removed, because no sender outlives the process.
//! * A received snapshot is complete if it has its metadata and every table has its full length.
//! * An incomplete snapshot that has an offer record keeps its parts, so that the transfer can
//!   resume. A crash may have come after its tables were renamed but before its metadata was
//!   written. Such tables are renamed back to parts.
//! * Any other file with a snapshot file name is removed. Unrelated files are left alone.

use std::collections::BTreeMap;

use strata_proto::stratapb::SnapshotMeta;

use super::error::SnapshotError;
use super::files::{FileStore, read_record};
use super::meta::{check, contents};
use super::name::{Origin, Role, SnapshotKey, is_leftover};
use crate::record::RecordKind;

/// Usable snapshots.
#[derive(Default)]
pub(super) struct Found {
    pub(super) complete: Vec<(SnapshotKey, SnapshotMeta)>,
    /// Partly received snapshots, at most one per region.
    pub(super) partial: Vec<(SnapshotKey, SnapshotMeta)>,
}

/// Cleans up the directory and returns its usable snapshots.
pub(super) fn scan<F: FileStore>(files: &F) -> Result<Found, SnapshotError> {
    let mut groups: BTreeMap<SnapshotKey, Vec<String>> = BTreeMap::new();
    for (name, _) in files.list()? {
        if is_leftover(&name, F::SUFFIX) {
            files.remove(&name)?;
        } else if let Some((key, _)) = SnapshotKey::parse(&name, F::SUFFIX) {
            groups.entry(key).or_default().push(name);
        }
    }
    let mut found = Found::default();
    // Iterate in descending order, so that the newest partial snapshot of each region is kept.
    for (key, names) in groups.into_iter().rev() {
        if let Some(meta) = complete(files, &key)? {
            found.complete.push((key, meta));
            continue;
        }
        let taken = |(other, _): &(SnapshotKey, _)| other.region_id == key.region_id;
        match read_meta(files, &key, Role::Offer)? {
            Some(offer) if !found.partial.iter().any(taken) => {
                reopen(files, &key, &offer)?;
                found.partial.push((key, offer));
            }
            _ => names.iter().try_for_each(|name| files.remove(name))?,
        }
    }
    files.sync_dir()?;
    Ok(found)
}

fn complete<F: FileStore>(
    files: &F,
    key: &SnapshotKey,
) -> Result<Option<SnapshotMeta>, SnapshotError> {
    let Some(meta) = read_meta(files, key, Role::Meta)? else {
        return Ok(None);
    };
    for (content, file) in contents(&meta).zip(&meta.files) {
        let name = key.name(Role::Table(content), F::SUFFIX);
        if files.length(&name)? != Some(file.length) {
            return Ok(None);
        }
    }
    // The snapshot is complete, so the offer and progress records are no longer needed.
    for role in [Role::Offer, Role::Progress] {
        files.remove(&key.name(role, F::SUFFIX))?;
    }
    Ok(Some(meta))
}

/// Reads a received snapshot's metadata. Returns `None` if it is missing or corrupt.
fn read_meta<F: FileStore>(
    files: &F,
    key: &SnapshotKey,
    role: Role,
) -> Result<Option<SnapshotMeta>, SnapshotError> {
    if key.origin == Origin::Generated {
        return Ok(None);
    }
    let name = key.name(role, F::SUFFIX);
    let meta: Option<SnapshotMeta> = read_record(files, RecordKind::SnapshotMeta, &name)?;
    Ok(meta
        .filter(|meta| check(meta, F::FORM).is_ok() && SnapshotKey::new(key.origin, meta) == *key))
}

fn reopen<F: FileStore>(
    files: &F,
    key: &SnapshotKey,
    meta: &SnapshotMeta,
) -> Result<(), SnapshotError> {
    files.remove(&key.name(Role::Meta, F::SUFFIX))?;
    for content in contents(meta) {
        let table = key.name(Role::Table(content), F::SUFFIX);
        if files.length(&table)?.is_some() {
            files.rename(&table, &key.name(Role::Part(content), F::SUFFIX))?;
        }
    }
    Ok(())
}
