//! How far a peer's committed entries have come on their way to the apply shard.
//!
//! Invariant: `applied <= submitted <= applicable <= committed`. The peer owns the outer two.

use strata_proto::eraftpb::Entry;

/// The entries that are committed and locally synced, but not applied yet.
#[derive(Debug)]
pub(crate) struct ApplyIndexes {
    /// The last entry that was passed to the apply shard.
    submitted: u64,
    /// The last entry that may be applied. It is above `submitted` only while the backlog is full,
    /// a snapshot is being installed, or entries are being read from the log.
    applicable: u64,
    /// Encoded size of the entries that are submitted but not applied.
    backlog_bytes: usize,
    replay_to: u64,
}

impl ApplyIndexes {
    pub(crate) fn new(applied: u64, replay_to: u64) -> Self {
        ApplyIndexes {
            submitted: applied,
            applicable: applied,
            backlog_bytes: 0,
            replay_to,
        }
    }

    pub(crate) fn submitted(&self) -> u64 {
        self.submitted
    }

    pub(crate) fn applicable(&self) -> u64 {
        self.applicable
    }

    /// Returns the commit index on disk at startup. Until it is applied, the peer's region may be
    /// outdated, because a crash can lose applied splits and membership changes.
    pub(crate) fn replay_to(&self) -> u64 {
        self.replay_to
    }

    /// Returns whether some applicable entries have not been submitted.
    pub(crate) fn has_deferred(&self) -> bool {
        self.applicable > self.submitted
    }

    /// Returns how many more bytes fit into a backlog of `max_bytes`, or `None` if it is exceeded.
    pub(crate) fn spare_bytes(&self, max_bytes: usize) -> Option<usize> {
        max_bytes.checked_sub(self.backlog_bytes)
    }

    /// Records that the entries from `first` to `last` may be applied.
    pub(crate) fn on_committed(&mut self, region_id: u64, first: u64, last: u64) {
        assert!(
            first == self.applicable + 1,
            "region {region_id}: committed entry {first} does not follow {self:?}"
        );
        self.applicable = last;
    }

    /// Records that entries are passed to the apply shard.
    pub(crate) fn submit(&mut self, region_id: u64, entries: &[Entry]) {
        for Entry { index, data, .. } in entries {
            assert!(
                *index == self.submitted + 1 && *index <= self.applicable,
                "region {region_id}: entry {index} is submitted with {self:?}"
            );
            self.submitted = *index;
            self.backlog_bytes += data.len();
        }
    }

    pub(crate) fn on_applied(&mut self, region_id: u64, index: u64, bytes: usize) {
        assert!(
            index <= self.submitted && bytes <= self.backlog_bytes,
            "region {region_id}: entry {index} and {bytes} bytes are applied with {self:?}"
        );
        self.backlog_bytes -= bytes;
    }

    /// Records that the apply shard has dropped the entries after `applied`.
    pub(crate) fn on_halted(&mut self, applied: u64) {
        self.submitted = applied;
        self.backlog_bytes = 0;
    }

    /// Skips the entries that a snapshot replaces.
    pub(crate) fn on_snapshot(&mut self, index: u64) {
        self.submitted = index;
        self.applicable = index;
    }
}
