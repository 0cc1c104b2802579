//! Limits of a batch of applied entries.
//!
//! Bytes   A batch takes no further entry once its writes and answers have `batch_bytes`.
//! Quick   A batch that is built on a shard's task, which must not block, also ends before the first entry
//!         whose size does not tell its work: an append of a byte writes a whole value, a compare-and-swap
//!         reads one, a range deletion looks up its keys, the first command of a session reads the region's
//!         table, and an install or a removal of the peer is synced.

use strata_proto::eraftpb::{Entry, EntryType};
use strata_proto::stratapb::data_command::Body;
use strata_proto::stratapb::{DataCommand, EntryCommand};

/// Limits of a batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchBudget {
    batch_bytes: usize,
    quick: bool,
}

impl BatchBudget {
    /// Any entries, up to `batch_bytes`.
    pub fn whole(batch_bytes: usize) -> Self {
        BatchBudget {
            batch_bytes,
            quick: false,
        }
    }

    /// Only entries that write their own data without reading, up to `batch_bytes`.
    pub fn quick(batch_bytes: usize) -> Self {
        BatchBudget {
            batch_bytes,
            quick: true,
        }
    }

    /// Bytes of writes and answers at which the batch ends.
    pub fn batch_bytes(self) -> usize {
        self.batch_bytes
    }

    /// Whether the batch may take an entry. `command`: the decoded entry, if it has a command.
    pub fn takes(self, entry: &Entry, command: Option<&EntryCommand>) -> bool {
        !self.quick
            || entry.entry_type() == EntryType::EntryNormal
                && command.is_none_or(|command| {
                    command.admin.is_none() && command.commands.iter().all(writes_only)
                })
    }
}

/// Whether a command writes its own data without reading.
fn writes_only(command: &DataCommand) -> bool {
    let blind = match &command.body {
        Some(Body::Write(_) | Body::Load(_)) => true,
        Some(Body::Changes(command)) => command.changes.iter().all(|one| one.end_key.is_empty()),
        _ => false,
    };
    blind && command.session.is_none()
}
