//! A leader's tracking of a follower that is recovering from a snapshot.
//!
//! 1. The snapshot is sent. The transport reports progress, and finally success or failure.
//! 2. The follower has the snapshot, and receives the entries after it.
//! 3. The recovery ends when the follower is close enough to the end of the log that normal
//!    compaction keeps the entries it needs.
//!
//! A new leader does not know which followers received a snapshot from the previous leader. It
//! therefore assumes that a lagging follower is recovering if the follower responds and the entries
//! that it needs next are still in the log. Such a recovery is called inherited.
//!
//! The log is retained for a recovering follower (`compact_log`) as long as the follower makes
//! progress. After [`STALLED_AFTER`] without progress, compaction ignores the follower, no matter
//! how often the snapshot is resent.
//!
//! Invariant: only progress updates `progressed_at`. A retry does not count as progress.

use std::time::Duration;

/// If a recovery makes no progress for this long, the leader stops retaining the log for it. The
/// transport abandons a stalled snapshot after the same time.
pub(crate) const STALLED_AFTER: Duration = Duration::from_secs(60);

/// The state of a snapshot transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sending {
    /// The snapshot is being sent.
    InFlight,
    /// The follower's store has the whole snapshot.
    Arrived,
    /// The transfer failed. Raft retries if the follower still needs a snapshot.
    Failed,
}

/// A follower that is recovering from a snapshot.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Recovery {
    /// Index of the last snapshot that was sent to the follower.
    pub index: u64,
    /// When the transfer of the last snapshot started.
    pub since: Duration,
    pub sending: Sending,
    /// How many bytes of this snapshot the follower's store has acknowledged. This is the highest
    /// value reported so far.
    held_bytes: u64,
    /// The follower's log matches the leader's up to this index.
    pub matched: u64,
    /// When the follower last made progress.
    progressed_at: Duration,
    /// Whether the leader only assumes that the follower is recovering. This is the case if the
    /// follower was lagging when the leader was elected, and has made no progress since. Such a
    /// follower may simply have crashed.
    pub is_inherited: bool,
}

impl Recovery {
    /// Starts tracking the transfer of the snapshot at `index`. `before` is the follower's recovery
    /// so far, if any.
    pub(crate) fn begin(before: Option<Recovery>, index: u64, now: Duration) -> Self {
        let same = before.filter(|before| before.index == index);
        Recovery {
            index,
            since: now,
            sending: Sending::InFlight,
            held_bytes: same.map_or(0, |before| before.held_bytes),
            matched: before.map_or(0, |before| before.matched),
            progressed_at: before.map_or(now, |before| before.progressed_at),
            is_inherited: false,
        }
    }

    /// Starts tracking a follower that was lagging when this leader was elected. The follower is
    /// treated as if it had just received a snapshot at index `matched`.
    pub(crate) fn inherited(matched: u64, now: Duration) -> Self {
        Recovery {
            index: matched,
            since: now,
            sending: Sending::Arrived,
            held_bytes: 0,
            matched,
            progressed_at: now,
            is_inherited: true,
        }
    }

    /// Handles the transport's report that `held_bytes` of the snapshot have arrived. `None` means
    /// that the snapshot is queued after other snapshots.
    pub(crate) fn on_progress(&mut self, now: Duration, held_bytes: Option<u64>) {
        let has_progressed = held_bytes.is_none_or(|bytes| bytes > self.held_bytes);
        if self.sending == Sending::InFlight && has_progressed {
            self.held_bytes = held_bytes.unwrap_or(self.held_bytes);
            self.progressed_at = now;
        }
    }

    /// Records that the follower's log matches up to `matched`. Once `matched` reaches the
    /// snapshot's index, the follower has the snapshot, even if the transport has not reported
    /// success yet.
    pub(crate) fn on_matched(&mut self, now: Duration, matched: u64) {
        if matched > self.matched {
            self.matched = matched;
            self.progressed_at = now;
            self.is_inherited = false;
        }
        if self.catches_up() {
            self.sending = Sending::Arrived;
        }
    }

    /// Returns whether the follower has the snapshot and needs the entries after it.
    pub(crate) fn catches_up(&self) -> bool {
        self.matched >= self.index
    }

    /// Returns whether there has been no progress for [`STALLED_AFTER`]. The log is not retained
    /// for a stalled recovery.
    pub(crate) fn is_stalled(&self, now: Duration) -> bool {
        now >= self.progressed_at + STALLED_AFTER
    }

    /// Returns whether the transfer has made no progress for `timeout`.
    pub(crate) fn is_late(&self, now: Duration, timeout: Duration) -> bool {
        now >= self.since.max(self.progressed_at) + timeout
    }

    /// Returns the highest index at which the log can be truncated while keeping all entries that
    /// the follower needs.
    pub(crate) fn needs_from(&self) -> u64 {
        self.index.max(self.matched)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn transfer_that_makes_progress_never_stalls_or_times_out() {
        let mut recovery = Recovery::begin(None, 90, Duration::ZERO);
        for second in 1..1_000 {
            let now = SECOND * second;
            recovery.on_progress(now, Some(u64::from(second)));
            assert!(!recovery.is_stalled(now) && !recovery.is_late(now, 2 * SECOND));
        }
        assert!(recovery.is_late(SECOND * 1_001, 2 * SECOND));
        assert!(!recovery.is_stalled(SECOND * 1_058));
        assert!(recovery.is_stalled(SECOND * 1_059));
        // Waiting in the send queue counts as progress, because the snapshots ahead in the queue
        // are being sent.
        recovery.on_progress(SECOND * 1_100, None);
        assert!(!recovery.is_stalled(SECOND * 1_100));
    }

    #[test]
    fn resending_a_snapshot_does_not_count_as_progress() {
        let mut recovery = Recovery::begin(None, 90, Duration::ZERO);
        recovery.on_progress(SECOND, Some(500));
        for second in 2..=61 {
            let now = SECOND * second;
            assert_eq!(recovery.is_stalled(now), second == 61, "{second} s");
            recovery.sending = Sending::Failed;
            recovery = Recovery::begin(Some(recovery), 90, now);
            recovery.on_progress(now, Some(500));
        }
        // Sending a newer snapshot is not progress either, until some of it arrives.
        let mut newer = Recovery::begin(Some(recovery), 190, SECOND * 62);
        assert!(newer.is_stalled(SECOND * 62));
        newer.on_progress(SECOND * 63, Some(1));
        assert!(!newer.is_stalled(SECOND * 63));
    }

    #[test]
    fn follower_with_the_snapshot_needs_entries_after_its_match_index() {
        let mut recovery = Recovery::begin(None, 90, Duration::ZERO);
        recovery.on_matched(SECOND, 20);
        assert!(!recovery.catches_up());
        assert_eq!(recovery.needs_from(), 90);
        recovery.on_matched(50 * SECOND, 95);
        assert!(recovery.catches_up());
        assert_eq!(recovery.sending, Sending::Arrived);
        assert_eq!(recovery.needs_from(), 95);
        assert!(!recovery.is_stalled(109 * SECOND) && recovery.is_stalled(110 * SECOND));
    }
}
