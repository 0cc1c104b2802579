//! Postpones reclamation while large ranges keep being deleted, as when regions move away.
//!
//! Each compaction also rewrites the live data that shares its tables. Compacting after every
//! removal would rewrite that data many times, and even the regions that are about to leave.
//!
//! With small tables, waiting keeps the rewriting below twice the moved data
//! (`make bench-data ONLY=grow`), so tables need not be cut at region boundaries.
//! `DeleteFilesInRange` was rejected, because it ignores open snapshots, can drop tombstones, and
//! does not record blob garbage.

/// Smaller deletions in one round postpone nothing.
const LARGE_BYTES: u64 = 16 << 20;
/// Reclamation resumes after this many rounds without a large deletion.
const QUIET_ROUNDS: u32 = 3;
/// Maximum number of consecutive rounds that are skipped: five minutes by default.
const ROUNDS_MAX: u32 = 30;
/// The garbage that waits may take `1 / FREE_PART` as much space as is free.
const FREE_PART: u64 = 8;

/// The rounds and bytes since reclamation last finished all its work.
#[derive(Default)]
pub(super) struct Postponement {
    deleted_bytes: u64,
    rounds: u32,
    until_round: u32,
}

impl Postponement {
    /// Starts a round, given the size of the ranges that were deleted since the previous one.
    pub fn on_round(&mut self, deleted_bytes: u64) {
        self.rounds = self.rounds.saturating_add(1);
        self.deleted_bytes += deleted_bytes;
        if deleted_bytes >= LARGE_BYTES {
            self.until_round = self.rounds.saturating_add(QUIET_ROUNDS);
        }
    }

    pub fn is_active(&self, free_bytes: u64) -> bool {
        self.rounds < self.until_round
            && self.rounds <= ROUNDS_MAX
            && self.deleted_bytes <= free_bytes / FREE_PART
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn postponement_ends_with_the_deletions_the_time_or_the_space() {
        let skipped = |deletions: u32, bytes, free_bytes| {
            let mut state = Postponement::default();
            (0..100).find(|round| {
                state.on_round(if *round < deletions { bytes } else { 0 });
                !state.is_active(free_bytes)
            })
        };
        assert_eq!(skipped(100, LARGE_BYTES - 1, u64::MAX), Some(0));
        assert_eq!(skipped(5, LARGE_BYTES, u64::MAX), Some(4 + QUIET_ROUNDS));
        assert_eq!(skipped(100, LARGE_BYTES, u64::MAX), Some(ROUNDS_MAX));
        assert_eq!(
            skipped(100, LARGE_BYTES, 2 * FREE_PART * LARGE_BYTES),
            Some(2)
        );
    }
}
