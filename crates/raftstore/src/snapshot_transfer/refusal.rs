//! Converts a receiver's error into the refusal that the snapshot's sender receives.

use strata_proto::stratapb::{
    SnapshotRefusal, SnapshotRefusalKind, SnapshotReply, snapshot_reply::Reply,
};
use strata_storage::snapshot::SnapshotError;

/// Maximum length of the reason, in bytes.
const REASON_BYTES_MAX: usize = 512;

/// Returns the final reply for a stream that ends with `error`.
#[must_use]
pub fn refusal(error: &SnapshotError) -> SnapshotReply {
    let mut reason = error.to_string().replace('\n', " ");
    reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
    SnapshotReply {
        reply: Some(Reply::Refused(SnapshotRefusal {
            kind: kind_of(error).into(),
            reason,
        })),
    }
}

fn kind_of(error: &SnapshotError) -> SnapshotRefusalKind {
    match error {
        SnapshotError::Busy { .. }
        | SnapshotError::SizeLimitExceeded { .. }
        | SnapshotError::TooMany { .. } => SnapshotRefusalKind::Busy,
        SnapshotError::ForeignId { .. }
        | SnapshotError::UnknownFile { .. }
        | SnapshotError::Gap { .. }
        | SnapshotError::Overlap { .. }
        | SnapshotError::BeyondEnd { .. }
        | SnapshotError::ChunkSize { .. }
        | SnapshotError::ChunkChecksum { .. }
        | SnapshotError::Incomplete { .. }
        | SnapshotError::UnexpectedFrame { .. }
        | SnapshotError::Stalled { .. } => SnapshotRefusalKind::DamagedFrame,
        SnapshotError::FileChecksum { .. } | SnapshotError::FileLength { .. } => {
            SnapshotRefusalKind::DamagedFile
        }
        SnapshotError::NoSuchRegion { .. }
        | SnapshotError::NotServing { .. }
        | SnapshotError::Overlapping { .. }
        | SnapshotError::Stale { .. }
        | SnapshotError::StaleEpoch { .. }
        | SnapshotError::Misaddressed { .. }
        | SnapshotError::TermBehind { .. } => SnapshotRefusalKind::Unwanted,
        SnapshotError::BadMeta(_) => SnapshotRefusalKind::Malformed,
        SnapshotError::Storage(_)
        | SnapshotError::DiskFull { .. }
        | SnapshotError::NoSpace { .. }
        | SnapshotError::SyncFailed { .. }
        | SnapshotError::File { .. }
        | SnapshotError::Table { .. }
        | SnapshotError::Crashed
        | SnapshotError::InstallRecord { .. }
        | SnapshotError::FilesMissing { .. } => SnapshotRefusalKind::Failed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_reason_is_truncated_at_a_character_boundary() {
        let error = SnapshotError::File {
            path: "ä".repeat(REASON_BYTES_MAX),
            action: "open",
            detail: "x\ny".to_owned(),
        };
        let Some(Reply::Refused(refused)) = refusal(&error).reply else {
            panic!("expected a refusal");
        };
        assert_eq!(refused.kind(), SnapshotRefusalKind::Failed);
        assert_eq!(refused.reason, "ä".repeat(REASON_BYTES_MAX / 2));
    }
}
