//! Limits on a batch of applied entries.
//!
//! * A batch accepts no more entries once its writes and responses reach `batch_bytes`.
//! * A *quick batch* is one that a Raft shard applies on its own task, which must not block. A
//!   quick batch therefore also ends before the first entry that may be expensive despite being
//!   small.
//!
//! These small entries may be expensive:
//!
//! * An append, which rewrites the whole value even if it adds one byte.
//! * A compare-and-swap or an add, which reads a value.
//! * A range deletion, which looks up its keys.
//! * A session command, which may have to load the region's session table.
//! * A conf change or admin command, which may change the region.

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
    /// Returns a budget that accepts any entries, up to `batch_bytes`.
    pub fn whole(batch_bytes: usize) -> Self {
        BatchBudget {
            batch_bytes,
            quick: false,
        }
    }

    /// Returns a budget that accepts only blind writes, up to `batch_bytes`.
    pub fn quick(batch_bytes: usize) -> Self {
        BatchBudget {
            batch_bytes,
            quick: true,
        }
    }

    /// Returns the batch's size limit, which counts both writes and responses.
    pub fn batch_bytes(self) -> usize {
        self.batch_bytes
    }

    /// Returns whether the batch accepts an entry. `command` is the entry's decoded command, if
    /// any.
    pub fn takes(self, entry: &Entry, command: Option<&EntryCommand>) -> bool {
        !self.quick
            || entry.entry_type() == EntryType::EntryNormal
                && command.is_none_or(|command| {
                    command.admin.is_none() && command.commands.iter().all(writes_only)
                })
    }
}

/// Returns whether a command is a blind write: one that can be applied without reading any data.
fn writes_only(command: &DataCommand) -> bool {
    let blind = match &command.body {
        Some(Body::Write(_) | Body::Load(_)) => true,
        Some(Body::Changes(command)) => command.changes.iter().all(|one| one.end_key.is_empty()),
        _ => false,
    };
    blind && command.session.is_none()
}
