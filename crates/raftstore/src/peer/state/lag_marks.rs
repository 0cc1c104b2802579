//! Tells whether a follower lacks many bytes, without remembering the size of each entry.
//!
//! The committed entries form blocks of [`BLOCK_BYTES`]. A follower is far behind if it lacks a
//! whole block that was committed [`GRACE_TIME`] ago. Under load, every follower lacks newer ones.

use std::time::Duration;

use strata_proto::eraftpb::Entry;

const BLOCK_BYTES: usize = 1 << 20;
const GRACE_TIME: Duration = Duration::from_secs(1);

/// The recent blocks of a log, each identified by its first index.
#[derive(Debug, Default)]
pub(crate) struct LagMarks {
    open: u64,
    open_bytes: usize,
    /// The newest complete block, and when its grace time ends.
    newest: (u64, Duration),
    /// Like `newest`, but kept until its grace time has ended.
    aging: (u64, Duration),
    overdue: u64,
}

impl LagMarks {
    pub(crate) fn on_committed(&mut self, entries: &[Entry], now: Duration) {
        for entry in entries {
            // A large entry is a block of its own, so that lacking only this entry counts.
            if self.open_bytes == 0 || entry.data.len() >= BLOCK_BYTES {
                self.open = entry.index;
            }
            self.open_bytes += entry.data.len();
            if self.open_bytes >= BLOCK_BYTES {
                self.overdue = self.required(now);
                (self.newest, self.open_bytes) = ((self.open, now + GRACE_TIME), 0);
                if now >= self.aging.1 {
                    self.aging = self.newest;
                }
            }
        }
    }

    /// Returns the index that a follower must have reached, or else it is far behind.
    pub(crate) fn required(&self, now: Duration) -> u64 {
        let due = [self.newest, self.aging]
            .into_iter()
            .find(|(_, at)| now >= *at);
        due.map_or(self.overdue, |(index, _)| index)
    }
}
