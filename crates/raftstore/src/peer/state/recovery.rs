//! Recovery of a follower by a snapshot, as its leader tracks it.
//!
//! Send      A snapshot is being sent. The transport reports the progress, and at last success or failure.
//! Catch up  The follower has the snapshot and receives the log behind it.
//! Inherit   A new leader does not know which followers have received a snapshot from the last leader. It
//!           takes those for recovering that lag, find their next entries in the log, and answer.
//! End       The follower is so close to the end of the log that ordinary compaction keeps what it needs.
//!
//! Until then the log is kept for the follower (`compact_log`), as long as it makes progress: after
//! [`STALLED_AFTER`] without any, compaction ignores it, however often the snapshot is sent again.
//!
//! Invariant: only progress moves `progressed_at`; another attempt is none.

use std::time::Duration;

/// Time without progress after which no log is kept for a recovery. The transport gives up a snapshot that
/// does not arrive after the same time.
pub(crate) const STALLED_AFTER: Duration = Duration::from_secs(60);

/// State of the sending of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sending {
    /// It is being sent.
    UnderWay,
    /// The follower's store has all of it.
    Arrived,
    /// It failed. Raft tries again if the follower still needs one.
    Failed,
}

/// A follower that recovers by a snapshot.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Recovery {
    /// Index of the last snapshot that was sent to it.
    pub index: u64,
    /// When that sending began.
    pub since: Duration,
    pub sending: Sending,
    /// Most bytes of this snapshot that the follower's store has reported to hold.
    held_bytes: u64,
    /// Its log matches the leader's up to here.
    pub matched: u64,
    /// When it last made progress.
    progressed_at: Duration,
    /// Taken over from an earlier leader, and without progress since: the follower may as well have just
    /// died.
    pub is_inherited: bool,
}

impl Recovery {
    /// Begins to send the snapshot at `index`. `before`: the follower's recovery so far.
    pub(crate) fn begin(before: Option<Recovery>, index: u64, now: Duration) -> Self {
        let same = before.filter(|before| before.index == index);
        Recovery {
            index,
            since: now,
            sending: Sending::UnderWay,
            held_bytes: same.map_or(0, |before| before.held_bytes),
            matched: before.map_or(0, |before| before.matched),
            progressed_at: before.map_or(now, |before| before.progressed_at),
            is_inherited: false,
        }
    }

    /// A follower that lags behind a new leader, whose log has all entries that it needs.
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

    /// The transport's report: `held_bytes` of the snapshot have arrived; `None`: it waits behind other
    /// snapshots.
    pub(crate) fn on_progress(&mut self, now: Duration, held_bytes: Option<u64>) {
        let news = held_bytes.is_none_or(|bytes| bytes > self.held_bytes);
        if self.sending == Sending::UnderWay && news {
            self.held_bytes = held_bytes.unwrap_or(self.held_bytes);
            self.progressed_at = now;
        }
    }

    /// The follower's log matches up to `matched`. From the snapshot's index on it has the snapshot, even if
    /// the report of the sending is still missing.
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

    /// Whether it has the snapshot and needs the log behind it.
    pub(crate) fn catches_up(&self) -> bool {
        self.matched >= self.index
    }

    /// Whether it has made no progress for [`STALLED_AFTER`], so that no log is kept for it.
    pub(crate) fn is_stalled(&self, now: Duration) -> bool {
        now >= self.progressed_at + STALLED_AFTER
    }

    /// Whether its sending has had neither an answer nor progress for `timeout`.
    pub(crate) fn is_late(&self, now: Duration, timeout: Duration) -> bool {
        now >= self.since.max(self.progressed_at) + timeout
    }

    /// The log is needed from behind this index on.
    pub(crate) fn needs_from(&self) -> u64 {
        self.index.max(self.matched)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_snapshot_that_gets_on_is_never_stalled_nor_late() {
        let mut recovery = Recovery::begin(None, 90, Duration::ZERO);
        for second in 1..1_000 {
            let now = SECOND * second;
            recovery.on_progress(now, Some(u64::from(second)));
            assert!(!recovery.is_stalled(now) && !recovery.is_late(now, 2 * SECOND));
        }
        assert!(recovery.is_late(SECOND * 1_001, 2 * SECOND));
        assert!(!recovery.is_stalled(SECOND * 1_058));
        assert!(recovery.is_stalled(SECOND * 1_059));
        // Those before it got on.
        recovery.on_progress(SECOND * 1_100, None);
        assert!(!recovery.is_stalled(SECOND * 1_100));
    }

    #[test]
    fn to_send_the_same_again_is_no_news() {
        let mut recovery = Recovery::begin(None, 90, Duration::ZERO);
        recovery.on_progress(SECOND, Some(500));
        for second in 2..=61 {
            let now = SECOND * second;
            assert_eq!(recovery.is_stalled(now), second == 61, "{second} s");
            recovery.sending = Sending::Failed;
            recovery = Recovery::begin(Some(recovery), 90, now);
            recovery.on_progress(now, Some(500));
        }
        // Neither is a newer one, before something of it arrives.
        let mut newer = Recovery::begin(Some(recovery), 190, SECOND * 62);
        assert!(newer.is_stalled(SECOND * 62));
        newer.on_progress(SECOND * 63, Some(1));
        assert!(!newer.is_stalled(SECOND * 63));
    }

    #[test]
    fn a_follower_that_has_the_snapshot_needs_what_is_behind_its_log() {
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
