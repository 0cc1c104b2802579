//! Log compaction: the leader decides, every replica truncates, and a worker deletes the entries.
//!
//! 1. Every `log_gc_tick_interval`, a leader checks its log ([`compact_to`]) and proposes a
//!    CompactLog entry if enough entries can be removed. A busy log is checked more often, so that
//!    its entries can be deleted before the Raft engine flushes them.
//! 2. Applying the entry writes the truncated index and term in the same batch as the applied index
//!    (`admin::compact_log`).
//! 3. The shard then frees the cached entries. The log GC worker deletes them from the Raft engine
//!    once the truncated index is durable in the data engine (rule `truncate-before-delete`).
//!
//! Policy:
//! * Entries that every member has are removed once there are at least `log_gc_threshold` of them.
//!   A large entry counts once per [`THRESHOLD_ENTRY_BYTES`].
//!   The threshold does not apply if the leader's log starts at an installed snapshot. Such a
//!   leader has itself recovered from a snapshot, and its followers may still hold the long log
//!   that was retained for that recovery.
//! * Once the log exceeds its entry or size limit, the leader stops keeping entries for members
//!   that have been unresponsive for two election timeouts. For a responsive but lagging follower,
//!   the log can grow to twice the limits.
//! * A follower that recovers from a snapshot needs all entries after that snapshot. If any were
//!   missing, it would immediately need another snapshot. The leader therefore retains these
//!   entries from the time when it starts generating the snapshot until the follower has caught up.
//!   Such a log may exceed the normal limits, provided that every store with a replica has space
//!   for it:
//!   - On each store, all such logs together may use half of the free space above
//!     `store.reserve-space`, up to [`HELD_LOG_BYTES_MAX`](crate::HELD_LOG_BYTES_MAX) (4 GiB). The
//!     log that has been retained longest has priority (`held_logs`).
//!   - The leader's heartbeats ask the followers for their limits (`log_capacity`). A store that
//!     reports no limit runs an older version, which may fail to start if it has many log files.
//!     For such a store, the log is capped at four times `log_gc_size_limit`.
//!   - The log may have at most [`HELD_ENTRIES_MAX`] entries.
//!   - If the log exceeds these limits, no entries are retained for the recovery, because a partial
//!     log would be useless. The first two rules of the policy then decide alone.
//!   - Retention also ends if the snapshot or the follower has made no progress for a minute, or if
//!     no follower needs the snapshot any more (`recovery`).
//! * To avoid sending a snapshot to an absent or lagging follower, the log may grow to
//!   [`ABSENCE_LIMIT_FACTOR`] times its size limit, for at most [`ABSENCE_MAX`]. The log must stay
//!   within its entry limit and be smaller than the region. It may use only the space that
//!   recoveries from snapshots leave free. If splits by size are disabled, regions are not
//!   measured, and this rule has no effect.
//!
//! Invariant: on every replica, the truncated index never exceeds the applied index. A CompactLog
//! that does not advance the truncated index has no effect.

use std::time::Duration;

use strata_proto::raft_cmdpb::CompactLogRequest;
use strata_raft::Storage as _;
use strata_storage::Engine;

use crate::message::job::RegionJob;
use crate::options::StoreOptions;
use crate::peer::Peer;
use crate::peer::context::StepContext;

/// Maximum number of entries in a log that is retained for a snapshot. Each entry takes 32 bytes of
/// memory, and startup reads them all.
const HELD_ENTRIES_MAX: u64 = 4 << 20;
/// How large the log may grow while it is retained for a responsive but lagging follower, as a
/// multiple of the normal limits.
const SLOW_FOLLOWER_LIMIT_FACTOR: u64 = 2;
/// How large the log may grow while it is retained for an absent follower, as a multiple of the
/// size limit.
const ABSENCE_LIMIT_FACTOR: u64 = 4;
/// How long the log may exceed its size limit for a follower that makes no progress.
const ABSENCE_MAX: Duration = Duration::from_secs(600);
/// The size that counts as one entry towards `log_gc_threshold`.
const THRESHOLD_ENTRY_BYTES: u64 = 4 << 10;
/// A log is busy if it had this size when it was compacted.
const BUSY_LOG_BYTES: u64 = 128 << 10;
/// How many times as often a busy log is checked.
const BUSY_CHECKS: u32 = 8;

/// A follower's state, as input to the compaction policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FollowerLog {
    /// The follower's log matches the leader's up to this index.
    pub matched: u64,
    /// Whether the leader has heard from the follower recently.
    pub live: bool,
    /// Whether the follower has received a snapshot and is now receiving the entries after it.
    pub catches_up: bool,
}

/// The state of a leader's log, as input to the compaction policy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogFacts {
    pub truncated: u64,
    /// Whether the log was last truncated by a snapshot rather than a compaction.
    pub starts_at_snapshot: bool,
    pub applied: u64,
    pub last: u64,
    /// Encoded size of the log.
    pub bytes: u64,
    pub followers: Vec<FollowerLog>,
    /// Lowest index of any snapshot that is being generated or sent.
    pub snapshot: Option<u64>,
    /// How large the log may grow while it is retained for snapshots. This is the smallest limit
    /// among the stores of the region's replicas.
    pub capacity: u64,
    /// The region's size in bytes. The value is 0 if size checks are disabled for the region, and
    /// `u64::MAX` while a measurement is still pending.
    pub region_bytes: u64,
    /// Whether this leader has proposed a compaction.
    pub has_compacted: bool,
    /// How large the log may grow while it is retained for absent followers. The value depends on
    /// the stores' free space. It drops to 0 once the log has been retained for [`ABSENCE_MAX`].
    pub absence_capacity: u64,
}

impl LogFacts {
    /// Returns the index up to which the log must be compacted to fit within its limits. Both
    /// limits are first multiplied by `times`. Assumes that all entries have the same size.
    fn horizon(&self, limits: &LogLimits, times: u64) -> u64 {
        let count = self.last.saturating_sub(self.truncated).max(1);
        let average = (self.bytes / count).max(1);
        let window = times.saturating_mul(limits.count);
        let window = window.min(times.saturating_mul(limits.bytes) / average);
        self.last.saturating_sub(window)
    }

    /// Returns the index after which the log must be kept for followers that are recovering from a
    /// snapshot, or `None` if there is no such follower.
    fn recovers_from(&self) -> Option<u64> {
        // Ignore a snapshot that no follower needs any more.
        let needed = self
            .snapshot
            .filter(|index| self.followers.iter().any(|f| f.matched < *index));
        let behind = self.followers.iter().filter(|f| f.catches_up);
        behind.map(|f| f.matched).chain(needed).min()
    }

    /// Decides which entries of an oversized log are still worth keeping. Entries are worth keeping
    /// if they let a follower catch up more cheaply than a snapshot would. Returns the index after
    /// which to keep entries, or `None` to keep no entries.
    fn worth_keeping_from(&self, limits: &LogLimits) -> Option<u64> {
        let bytes_max = (limits.bytes.saturating_mul(ABSENCE_LIMIT_FACTOR)).min(self.region_bytes);
        let count = self.last.saturating_sub(self.truncated);
        if self.bytes <= limits.bytes || self.bytes > bytes_max || count > limits.count {
            return None;
        }
        let needs = self.followers.iter().map(|f| match f.matched {
            // The follower's match index is unknown. The follower may be the previous leader, and
            // need only a few entries. Keep the whole log until this leader's first compaction.
            0 if !self.has_compacted => self.truncated,
            matched => matched,
        });
        needs.filter(|index| *index >= self.truncated).min()
    }
}

/// The limits of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogLimits {
    /// Maximum number of entries.
    pub count: u64,
    /// Maximum size in bytes.
    pub bytes: u64,
    /// Fewer entries than this are not worth a compaction.
    pub threshold: u64,
}

/// Returns the index up to which the log should be compacted, or `None` if too few entries can be
/// removed. The index is above the truncated index and not above the applied index.
pub(crate) fn compact_to(limits: &LogLimits, facts: &LogFacts) -> Option<u64> {
    let count = facts.last.saturating_sub(facts.truncated);
    let held_by_all = facts.followers.iter().map(|follower| follower.matched);
    let mut target = held_by_all.fold(facts.applied, u64::min);
    let over = count > limits.count || facts.bytes > limits.bytes;
    if over {
        let horizon = facts.horizon(limits, SLOW_FOLLOWER_LIMIT_FACTOR);
        let holding = facts
            .followers
            .iter()
            .filter(|follower| follower.live && follower.matched >= horizon)
            .map(|follower| follower.matched);
        target = holding.fold(facts.applied, u64::min);
    }
    // Keep the entries that recovering followers need, if every store has space for the log. A log
    // within the normal limits always fits.
    if facts.bytes <= facts.capacity.max(limits.bytes)
        && count <= HELD_ENTRIES_MAX.max(limits.count)
    {
        target = target.min(facts.recovers_from().unwrap_or(u64::MAX));
    }
    if facts.bytes <= facts.absence_capacity {
        target = target.min(facts.worth_keeping_from(limits).unwrap_or(u64::MAX));
    }
    // While the log is within its limits, compact only if at least two entries can be removed. Each
    // compaction appends a CompactLog entry. If one entry were enough, that entry would trigger the
    // next compaction.
    let weight = (facts.bytes / count.max(1) / THRESHOLD_ENTRY_BYTES).max(1);
    let worth = if over || facts.starts_at_snapshot {
        1
    } else {
        (limits.threshold / weight).max(2)
    };
    (target >= facts.truncated + worth).then_some(target)
}

impl<E: Engine> Peer<E> {
    /// Returns the compaction to propose, if a check is due and the policy calls for one.
    pub(crate) fn due_compaction(
        &mut self,
        context: &StepContext<'_>,
    ) -> Option<CompactLogRequest> {
        let now = context.now.monotonic;
        if !self.leads() {
            if self.log_gc.has_led() {
                self.log_gc.next_at = None;
                self.log_gc.contacts.clear();
                (self.log_gc.waits_since, self.log_gc.has_compacted) = (None, false);
            }
            return None;
        }
        let interval = context.options.log_gc_tick_interval;
        let due = *self.log_gc.next_at.get_or_insert(now + interval);
        if now < due {
            return None;
        }
        self.log_gc.next_at = Some(now + interval);
        let limits = log_limits(context.options);
        let mut facts = self.log_facts(context);
        let since = self.log_gc.waits_since.unwrap_or(now);
        self.log_gc.waits_since = facts.worth_keeping_from(&limits).map(|_| since);
        if self.log_gc.waits_since.is_some() && now < since + ABSENCE_MAX {
            facts.absence_capacity = self.log_capacity(context);
            // Heartbeats ask the followers for their log size limits. Send a round now, because a
            // quiet leader sends no periodic heartbeats.
            self.raft.send_heartbeats(now);
        }
        let mut followers = facts.followers.iter();
        if self.snapshots.leads_since.is_some() && followers.any(|f| f.live && f.matched == 0) {
            // This leader is new and does not know a follower's match index yet. Wait, because the
            // follower may be recovering from the previous leader's snapshot and need the log.
            return None;
        }
        let index = compact_to(&limits, &facts)?;
        if facts.bytes >= BUSY_LOG_BYTES {
            self.log_gc.next_at = Some(now + interval / BUSY_CHECKS);
        }
        self.log_gc.has_compacted = true;
        self.log_gc.waits_since = self.log_gc.waits_since.map(|_| now);
        assert!(
            facts.truncated < index && index <= facts.applied,
            "region {}: compaction to {index}, truncated is {} and applied {}",
            self.region.id,
            facts.truncated,
            facts.applied
        );
        if facts.recovers_from().is_some_and(|from| from < index) {
            // This compaction removes entries that a recovering follower needs, so reset the time
            // at which retention started. This gives the region the lowest priority for disk space,
            // because logs that have been retained longer come first (`held_logs`).
            self.snapshots.since_ms = Some(context.now.wall_ms);
        }
        Some(CompactLogRequest {
            compact_index: index,
            compact_term: self.raft.storage().term(index).ok()?,
            ..CompactLogRequest::default()
        })
    }

    /// Returns whether this leader must stay awake for its next check. The last one may have been
    /// too early: entries were not applied yet, or Raft refused the proposal.
    pub(crate) fn awaits_compaction(&self, context: &StepContext<'_>) -> bool {
        compact_to(&log_limits(context.options), &self.log_facts(context)).is_some()
    }

    /// Collects the input for the compaction policy.
    pub(crate) fn log_facts(&self, context: &StepContext<'_>) -> LogFacts {
        let now = context.now.monotonic;
        let storage = self.raft.storage();
        let sends = &self.snapshots;
        let recovery_of = |id: &u64| sends.recoveries.get(id).filter(|r| !r.is_stalled(now));
        // A follower whose next entry has been compacted needs a snapshot first, so it does not
        // count as catching up from the log.
        let truncated = storage.truncated().index;
        let status = self.raft.status();
        let followers = status
            .progress
            .iter()
            .filter(|(id, _)| *id != self.peer.id)
            .map(|(id, progress)| FollowerLog {
                matched: progress.matched,
                live: self.log_gc.is_live(*id, now, context.options),
                catches_up: progress.matched >= truncated
                    && recovery_of(id).is_some_and(|r| progress.matched >= r.index),
            })
            .collect();
        let sent = sends.recoveries.values().filter(|r| !r.is_stalled(now));
        let sent = sent.filter(|r| !r.catches_up()).map(|r| r.index);
        let generating = sends.generating(now).map(|generating| generating.index);
        let snapshots = sent.chain(generating).chain(self.fresh_snapshot(context));
        LogFacts {
            truncated,
            starts_at_snapshot: truncated == self.log_gc.installed_index,
            applied: storage.applied_index(),
            last: storage.last().index,
            bytes: storage.log_bytes(),
            followers,
            snapshot: snapshots.filter(|index| *index >= truncated).min(),
            capacity: self.log_capacity(context),
            region_bytes: match self.size.bytes {
                Some(bytes) => bytes,
                // An election or a split has discarded the size. Wait for the next measurement.
                None if self.splits_by_size(context.options) => u64::MAX,
                None => 0,
            },
            has_compacted: self.log_gc.has_compacted,
            absence_capacity: 0,
        }
    }

    /// Returns the index up to which the log must be compacted to fit within its normal limits.
    pub(crate) fn log_horizon(&self, options: &StoreOptions) -> u64 {
        let storage = self.raft.storage();
        let facts = LogFacts {
            truncated: storage.truncated().index,
            last: storage.last().index,
            bytes: storage.log_bytes(),
            ..LogFacts::default()
        };
        facts.horizon(&log_limits(options), 1)
    }

    /// Asks the log GC worker to delete the entries up to the truncated index.
    pub(crate) fn ask_log_gc(&mut self, context: &mut StepContext<'_>) {
        let to_index = self.raft.storage().truncated().index;
        if self.log_gc.outstanding || to_index <= self.log_gc.requested_to {
            return;
        }
        self.log_gc.outstanding = true;
        self.log_gc.requested_to = to_index;
        context.out.jobs.push(RegionJob::GcLog {
            region_id: self.region.id,
            to_index,
        });
    }

    /// Handles the log GC worker's response. The response may be meant for an earlier peer of this
    /// region, if that peer was destroyed while the job was pending.
    pub(crate) fn on_log_deleted(&mut self, context: &mut StepContext<'_>, index: u64) {
        if !self.log_gc.outstanding {
            return;
        }
        let truncated = self.raft.storage().truncated().index;
        assert!(
            index <= truncated,
            "region {}: log deleted up to {index}, truncated is {truncated}",
            self.region.id
        );
        self.log_gc.outstanding = false;
        context.metrics.logs_deleted.increment();
        self.ask_log_gc(context);
    }
}

fn log_limits(options: &StoreOptions) -> LogLimits {
    LogLimits {
        count: options.log_gc_count_limit,
        bytes: options.log_gc_size_limit,
        threshold: options.log_gc_threshold,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: LogLimits = LogLimits {
        count: 1_000,
        bytes: 100_000,
        threshold: 50,
    };

    fn follower(matched: u64, live: bool) -> FollowerLog {
        FollowerLog {
            matched,
            live,
            catches_up: false,
        }
    }

    /// Returns a fully applied log of ten-byte entries.
    fn log(truncated: u64, last: u64, followers: &[FollowerLog]) -> LogFacts {
        LogFacts {
            truncated,
            starts_at_snapshot: false,
            applied: last,
            last,
            bytes: (last - truncated) * 10,
            followers: followers.to_vec(),
            ..LogFacts::default()
        }
    }

    #[test]
    fn compaction_entry_does_not_trigger_another_compaction() {
        let limits = LogLimits {
            threshold: 1,
            ..LIMITS
        };
        let both = |last| [follower(last, true), follower(last, true)];
        assert_eq!(compact_to(&limits, &log(10, 12, &both(12))), Some(12));
        // Only the CompactLog entry itself remains.
        assert_eq!(compact_to(&limits, &log(12, 13, &both(13))), None);
    }

    #[test]
    fn fully_replicated_entries_are_compacted_at_the_threshold() {
        let both = [follower(60, true), follower(80, true)];
        assert_eq!(compact_to(&LIMITS, &log(10, 90, &both)), Some(60));
        assert_eq!(compact_to(&LIMITS, &log(11, 90, &both)), None);
        assert_eq!(compact_to(&LIMITS, &log(10, 90, &[])), Some(90));
        let behind = LogFacts {
            applied: 30,
            ..log(10, 90, &both)
        };
        assert_eq!(
            compact_to(&LIMITS, &behind),
            None,
            "never above the applied index"
        );
    }

    #[test]
    fn large_entries_reach_the_threshold_sooner() {
        let limits = LogLimits {
            bytes: 1 << 30,
            ..LIMITS
        };
        let large = |count: u64| LogFacts {
            bytes: count * 10 * THRESHOLD_ENTRY_BYTES,
            ..log(0, count, &[])
        };
        assert_eq!(compact_to(&limits, &large(4)), None);
        assert_eq!(compact_to(&limits, &large(5)), Some(5));
    }

    #[test]
    fn unresponsive_follower_delays_compaction_only_up_to_the_log_limits() {
        let one_silent = [follower(900, true), follower(20, false)];
        assert_eq!(compact_to(&LIMITS, &log(10, 1_010, &one_silent)), None);
        assert_eq!(compact_to(&LIMITS, &log(10, 1_011, &one_silent)), Some(900));
    }

    #[test]
    fn lagging_follower_delays_compaction_up_to_twice_the_log_limits() {
        let slow = [follower(2_000, true), follower(20, true)];
        assert_eq!(compact_to(&LIMITS, &log(10, 2_000, &slow)), Some(20));
        assert_eq!(compact_to(&LIMITS, &log(20, 2_020, &slow)), None);
        assert_eq!(compact_to(&LIMITS, &log(20, 2_021, &slow)), Some(2_000));
    }

    #[test]
    fn size_limit_triggers_compaction_like_the_entry_limit() {
        let slow = [follower(100, true), follower(20, true)];
        let heavy = |bytes| LogFacts {
            bytes,
            ..log(20, 120, &slow)
        };
        assert_eq!(compact_to(&LIMITS, &heavy(200_000)), None);
        assert_eq!(compact_to(&LIMITS, &heavy(210_000)), Some(100));
    }

    /// Returns the state of an oversized log in a large region. One follower is absent, and its
    /// match index is `matched`.
    fn one_absent(matched: u64) -> LogFacts {
        LogFacts {
            bytes: 4 * LIMITS.bytes,
            region_bytes: u64::MAX,
            absence_capacity: u64::MAX,
            ..log(10, 900, &[follower(900, true), follower(matched, false)])
        }
    }

    #[test]
    fn log_is_retained_for_an_absent_follower_only_if_no_limit_is_exceeded() {
        assert_eq!(compact_to(&LIMITS, &one_absent(20)), Some(20));
        let changes: [fn(&mut LogFacts); 5] = [
            |facts| facts.bytes += 1,
            |facts| facts.region_bytes = facts.bytes - 1,
            |facts| facts.absence_capacity = facts.bytes - 1,
            |facts| facts.last = facts.truncated + LIMITS.count + 1,
            |facts| facts.truncated = 21,
        ];
        for change in changes {
            let mut facts = one_absent(20);
            change(&mut facts);
            assert_eq!(compact_to(&LIMITS, &facts), Some(900), "{facts:?}");
        }
    }

    #[test]
    fn new_leader_retains_its_log_for_an_absent_follower_until_its_first_compaction() {
        let mut facts = one_absent(0);
        assert_eq!(compact_to(&LIMITS, &facts), None);
        facts.has_compacted = true;
        assert_eq!(compact_to(&LIMITS, &facts), Some(900));
    }

    #[test]
    fn log_is_retained_during_a_snapshot_transfer_while_space_allows() {
        let gone = [follower(3, false)];
        let sending = |bytes, capacity| LogFacts {
            bytes,
            snapshot: Some(400),
            capacity,
            ..log(10, 3_000, &gone)
        };
        let most = 40 * LIMITS.bytes;
        assert_eq!(compact_to(&LIMITS, &sending(most, most)), Some(400));
        assert_eq!(compact_to(&LIMITS, &sending(most + 1, most)), Some(3_000));
        // Without extra capacity, the normal limits apply.
        assert_eq!(compact_to(&LIMITS, &sending(LIMITS.bytes, 0)), Some(400));
        let over = sending(LIMITS.bytes + 1, 0);
        assert_eq!(compact_to(&LIMITS, &over), Some(3_000));
    }

    /// The follower has installed a snapshot but still lacks the entries written since. If they
    /// were compacted, it would need another snapshot.
    #[test]
    fn log_is_retained_until_a_follower_catches_up_after_a_snapshot() {
        let behind = |catches_up| {
            let lagging = FollowerLog {
                catches_up,
                ..follower(400, true)
            };
            LogFacts {
                capacity: 40 * LIMITS.bytes,
                ..log(10, 9_000, &[follower(9_000, true), lagging])
            }
        };
        assert_eq!(compact_to(&LIMITS, &behind(true)), Some(400));
        assert_eq!(compact_to(&LIMITS, &behind(false)), Some(9_000));
        let over_capacity = LogFacts {
            bytes: LIMITS.bytes + 1,
            capacity: LIMITS.bytes,
            ..behind(true)
        };
        assert_eq!(compact_to(&LIMITS, &over_capacity), Some(9_000));
    }

    /// Both followers caught up from the log while a snapshot was being generated for one of them.
    #[test]
    fn unneeded_snapshot_does_not_delay_compaction() {
        let arrived = [follower(100, true), follower(100, true)];
        let facts = LogFacts {
            snapshot: Some(59),
            ..log(10, 100, &arrived)
        };
        assert_eq!(compact_to(&LIMITS, &facts), Some(100));
    }
}
