//! A planted fault: the partly received files (*parts*) of one snapshot are reused for another.
//!
//! Rule `same-snapshot` requires that the parts are discarded when a snapshot with a different ID
//! is offered. This fault instead renames them for the new snapshot, and writes the new ID into the
//! progress record.

use strata_planted_faults::planted;
use strata_proto::stratapb::{SnapshotMeta, SnapshotPart, SnapshotProgress};

use super::error::SnapshotError;
use super::files::{FileStore, read_record, write_record};
use super::meta::contents;
use super::name::{Role, SnapshotKey};
use crate::record::RecordKind;

/// Reuses the partly received files of snapshot `old` for the newly offered snapshot `key`.
pub(super) fn adopt<F: FileStore, M: AsRef<SnapshotMeta>>(
    files: &F,
    old: Option<&(SnapshotKey, M)>,
    key: SnapshotKey,
    meta: &SnapshotMeta,
) -> Result<(), SnapshotError> {
    let Some((old_key, old_meta)) = old.filter(|_| planted!(ResumeOntoForeignParts)) else {
        return Ok(());
    };
    let name = old_key.name(Role::Progress, F::SUFFIX);
    let recorded = read_record::<F, SnapshotProgress>(files, RecordKind::SnapshotProgress, &name);
    let Ok(Some(recorded)) = recorded else {
        return Ok(());
    };
    let mut progress = SnapshotProgress {
        id: key.id,
        parts: Vec::new(),
    };
    for (content, file) in contents(meta).zip(&meta.files) {
        let position = contents(old_meta.as_ref()).position(|other| other == content);
        let part = position
            .and_then(|position| recorded.parts.get(position))
            .copied();
        let part = part.filter(|part| 0 < part.synced && part.synced <= file.length);
        if part.is_some() {
            let from = old_key.name(Role::Part(content), F::SUFFIX);
            files.rename(&from, &key.name(Role::Part(content), F::SUFFIX))?;
        }
        progress.parts.push(part.unwrap_or(SnapshotPart::default()));
    }
    write_record(files, &key.name(Role::Progress, F::SUFFIX), &progress)
}
