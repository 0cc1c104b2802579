//! The effects of all inputs since the last Ready, for the driver to execute.
//!
//! Order of work for a [`Ready`]:
//! 1. send `messages`, which do not depend on anything being synced;
//! 2. write `snapshot`, `entries` and `hard_state` in one atomic batch, and sync it if `must_sync`
//!    is set;
//! 3. call `advance*`, after which the storage must return what was written;
//! 4. after the sync, call `on_persist_ready` and send `persisted_messages`;
//! 5. apply `committed_entries` in order, then call `advance_apply_to`.
//!
//! With `advance_append_async`, step 4 happens whenever the sync completes, and further Readys can
//! be taken in the meantime. Batches must reach the disk in the order of their numbers.

use strata_proto::eraftpb::{Entry, HardState, Message, Snapshot};

use crate::types::{Index, ReadState, SoftState};

/// Work for the driver to execute, in the order that the module documentation describes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Ready {
    /// Sequence number of this Ready, starting at 1. Pass it to `on_persist_ready`.
    pub number: u64,
    /// Leader and role, if they changed.
    pub soft_state: Option<SoftState>,
    /// Term, vote and commit to be saved, if they changed.
    pub hard_state: Option<HardState>,
    /// Reads that may be served once their index is applied.
    pub read_states: Vec<ReadState>,
    /// Entries to append to the saved log. Any saved entries at or after the first new entry's
    /// index must be deleted first.
    pub entries: Vec<Entry>,
    /// A snapshot that replaces the whole saved log. Install it before writing `entries`.
    pub snapshot: Option<Snapshot>,
    /// Entries to be applied: committed, and synced in this replica's own log.
    pub committed_entries: Vec<Entry>,
    /// Messages to send immediately, before the write.
    pub messages: Vec<Message>,
    /// Messages to send only after this Ready and all earlier ones are synced: vote requests,
    /// votes, and responses to appends and snapshots.
    pub persisted_messages: Vec<Message>,
    /// Whether the write must be synced. False if there is nothing to write. A write that holds
    /// only a new commit index needs a sync only if a change, such as a membership change, is
    /// waiting for that sync.
    pub must_sync: bool,
}

impl Ready {
    /// Returns whether there is anything to write.
    pub fn has_write(&self) -> bool {
        self.hard_state.is_some() || !self.entries.is_empty() || self.snapshot.is_some()
    }
}

/// Work that `advance*` has unblocked: messages to send immediately and entries to apply.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LightReady {
    /// The commit index to save, if it advanced. It need not be synced.
    pub commit_index: Option<Index>,
    /// Entries to apply after the `committed_entries` of the preceding Ready.
    pub committed_entries: Vec<Entry>,
    /// Messages to send immediately.
    pub messages: Vec<Message>,
}
