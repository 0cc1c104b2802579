//! Log compaction: the leader decides, every replica truncates, a worker deletes.
//!
//! Tick      Every `log_gc_tick_interval` a leader looks at its log ([`compact_to`]) and
//!           proposes a CompactLog entry if enough may go.
//! Apply     The truncated index and its term go into the same batch as the applied index
//!           (`apply::admin`).
//! Applied   The shard frees the entries from its cache and lets the log gc worker delete
//!           them from the raft engine, once the kv engine holds the truncated index
//!           durably (rule `truncate-before-delete`).
//!
//! Policy
//! * Entries that every member has are deleted, once there are enough of them to be worth a log entry.
//! * Once the log exceeds its limits of count or bytes, a member that was not heard from for two election
//!   timeouts is ignored. A live follower that lags keeps the log up to twice the limits.
//! * For a follower that recovers by a snapshot, the log behind the snapshot is kept: while the snapshot is
//!   made, sent and installed, and until the follower has caught up. Without any part of it the follower
//!   would need another snapshot at once. So this log may exceed the limits, as far as every store with a
//!   replica has room:
//!   - A store gives such logs half of its free space above `store.reserve-space`, and at most
//!     [`HELD_LOG_BYTES_MAX`](crate::HELD_LOG_BYTES_MAX) (4 GiB), for all its regions together. The log that
//!     has been kept for the longest time comes first (`held_logs`).
//!   - The leader's heartbeats ask the followers for their limits (`log_room`). A store without an answer
//!     has an earlier version, which may fail to start with many log files: there the log may have four
//!     times the limit of bytes.
//!   - It has at most [`HELD_ENTRIES_MAX`] entries.
//!   - A log that exceeds this is no longer kept at all, as a part of it would be useless. The other rules
//!     apply again.
//!   - No log is kept for a snapshot or follower without progress for a minute, nor for a snapshot that no
//!     follower needs any more (`recovery`).
//!
//! Invariant: truncated <= applied, on every replica; a CompactLog that does not move the
//! truncated index forward changes nothing.

use prost::Message as _;
use strata_proto::raft_cmdpb::{AdminCmdType, AdminRequest, CompactLogRequest};
use strata_proto::stratapb::EntryCommand;
use strata_raft::{Storage as _, planted};
use strata_storage::Engine;

use crate::message::job::RegionJob;
use crate::options::StoreOptions;
use crate::peer::Peer;
use crate::peer::context::StepContext;

/// Most entries of a log that is kept for a snapshot: each takes 32 bytes of memory, and a start reads
/// them all.
const HELD_ENTRIES_MAX: u64 = 4 << 20;
/// Size up to which a live follower that lags keeps the log, in limits.
const SLOW_FOLLOWER_LIMITS: u64 = 2;

/// Input of the policy: one follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FollowerLog {
    /// Its log matches the leader's up to here.
    pub matched: u64,
    /// It was heard from lately.
    pub live: bool,
    /// It has received a snapshot, and now receives the log behind that.
    pub catches_up: bool,
}

/// Input of the policy: a leader's log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogFacts {
    pub truncated: u64,
    pub applied: u64,
    pub last: u64,
    /// Encoded bytes of the log.
    pub bytes: u64,
    pub followers: Vec<FollowerLog>,
    /// Lowest index of a snapshot that is being made or sent.
    pub snapshot: Option<u64>,
    /// Most bytes that the log may have on every store with a replica, while it is kept for snapshots.
    pub room: u64,
}

impl LogFacts {
    /// The index from which on the log is within `times` times the limits, if all entries are equally large.
    fn horizon(&self, limits: &LogLimits, times: u64) -> u64 {
        let count = self.last.saturating_sub(self.truncated).max(1);
        let average = (self.bytes / count).max(1);
        let window = times.saturating_mul(limits.count);
        let window = window.min(times.saturating_mul(limits.bytes) / average);
        self.last.saturating_sub(window)
    }

    /// The lowest index behind which a recovering follower needs the log.
    fn recovers_from(&self) -> Option<u64> {
        // Ignores a snapshot that no follower needs any more.
        let needed = self
            .snapshot
            .filter(|index| self.followers.iter().any(|f| f.matched < *index));
        let behind = self.followers.iter().filter(|f| f.catches_up);
        behind.map(|f| f.matched).chain(needed).min()
    }
}

/// The limits of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogLimits {
    /// Entries.
    pub count: u64,
    /// Bytes.
    pub bytes: u64,
    /// Fewer entries than this are not worth a compaction.
    pub threshold: u64,
}

/// The policy: the index up to which the log should be compacted, if that is worth an entry. It is above the
/// truncated index and not above the applied one.
pub(crate) fn compact_to(limits: &LogLimits, facts: &LogFacts) -> Option<u64> {
    let count = facts.last.saturating_sub(facts.truncated);
    let held_by_all = facts.followers.iter().map(|follower| follower.matched);
    let mut target = held_by_all.fold(facts.applied, u64::min);
    let over = count > limits.count || facts.bytes > limits.bytes;
    if over {
        let horizon = facts.horizon(limits, SLOW_FOLLOWER_LIMITS);
        let holding = facts
            .followers
            .iter()
            .filter(|follower| follower.live && follower.matched >= horizon)
            .map(|follower| follower.matched);
        target = holding.fold(facts.applied, u64::min);
    }
    // Within the ordinary limits there is always room.
    if facts.bytes <= facts.room.max(limits.bytes) && count <= HELD_ENTRIES_MAX.max(limits.count) {
        target = target.min(facts.recovers_from().unwrap_or(u64::MAX));
    }
    // A compaction adds an entry itself. If it removed only one, it would cause the next compaction.
    let worth = match over {
        true => 1,
        false => limits.threshold.max(2),
    };
    (target >= facts.truncated + worth).then_some(target)
}

impl<E: Engine> Peer<E> {
    /// Proposes a compaction if a check is due and the policy asks for one.
    pub(crate) fn maybe_compact_log(&mut self, context: &mut StepContext<'_>) {
        let now = context.now.monotonic;
        if !self.leads() {
            if self.log_gc.has_led() {
                self.log_gc.next_at = None;
                self.log_gc.heard.clear();
            }
            return;
        }
        let interval = context.options.log_gc_tick_interval;
        let due = *self.log_gc.next_at.get_or_insert(now + interval);
        if now < due {
            return;
        }
        self.log_gc.next_at = Some(now + interval);
        let facts = self.log_facts(context);
        let mut followers = facts.followers.iter();
        if self.snapshots.leads_since.is_some() && followers.any(|f| f.live && f.matched == 0) {
            // A follower that has not answered yet may need the log behind a snapshot of the last leader.
            return;
        }
        let Some(index) = compact_to(&log_limits(context.options), &facts) else {
            return;
        };
        assert!(
            facts.truncated < index && index <= facts.applied,
            "region {}: compaction to {index}, truncated is {} and applied {}",
            self.region.id,
            facts.truncated,
            facts.applied
        );
        if facts.recovers_from().is_some_and(|from| from < index) {
            // This log is given up, so the next one that the region keeps ranks behind those of others.
            self.snapshots.since_ms = Some(context.now.wall_ms);
        }
        let Ok(term) = self.raft.storage().term(index) else {
            return;
        };
        let command = EntryCommand {
            leader_clock_ms: self.view.region_time_ms(context.now),
            region_epoch: self.region.region_epoch,
            commands: Vec::new(),
            admin: Some(AdminRequest {
                cmd_type: AdminCmdType::CompactLog.into(),
                compact_log: Some(CompactLogRequest {
                    compact_index: index,
                    compact_term: term,
                    ..CompactLogRequest::default()
                }),
                ..AdminRequest::default()
            }),
        };
        // Refused during a leader transfer, or with too many uncommitted bytes: the next check tries again.
        if self
            .raft
            .propose(bytes::Bytes::new(), command.encode_to_vec().into())
            .is_ok()
        {
            context.metrics.log_compactions_proposed.increment();
            if planted!(CompactAboveApplied) {
                // Planted: entries go when their compaction is applied, up to what is applied.
                let (region_id, to_index) = (self.region.id, self.raft.storage().last().index);
                let job = RegionJob::GcLog {
                    region_id,
                    to_index,
                };
                context.out.jobs.push(job);
            }
        }
    }

    /// Collects the input of the policy.
    pub(crate) fn log_facts(&self, context: &StepContext<'_>) -> LogFacts {
        let now = context.now.monotonic;
        let storage = self.raft.storage();
        let sends = &self.snapshots;
        let recovery_of = |id: &u64| sends.recoveries.get(id).filter(|r| !r.is_stalled(now));
        // A follower whose next entry is compacted needs a snapshot, and has no use for the rest of the log.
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
            applied: storage.applied_index(),
            last: storage.last().index,
            bytes: storage.log_bytes(),
            followers,
            snapshot: snapshots.filter(|index| *index >= truncated).min(),
            room: self.log_room(context),
        }
    }

    /// The index from which on the log is within its ordinary limits.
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

    /// Has the log gc worker delete the entries up to the truncated index.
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

    /// The log gc worker has deleted entries. The answer may be meant for an earlier peer of the region,
    /// which was destroyed meanwhile.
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

    /// A log of entries of ten bytes that is applied to its end.
    fn log(truncated: u64, last: u64, followers: &[FollowerLog]) -> LogFacts {
        LogFacts {
            truncated,
            applied: last,
            last,
            bytes: (last - truncated) * 10,
            followers: followers.to_vec(),
            snapshot: None,
            room: 0,
        }
    }

    #[test]
    fn compaction_is_no_reason_for_the_next_one() {
        let limits = LogLimits {
            threshold: 1,
            ..LIMITS
        };
        let both = |last| [follower(last, true), follower(last, true)];
        assert_eq!(compact_to(&limits, &log(10, 12, &both(12))), Some(12));
        // What is left is the entry that truncated the log.
        assert_eq!(compact_to(&limits, &log(12, 13, &both(13))), None);
    }

    #[test]
    fn what_all_have_goes_once_it_is_worth_it() {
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
            "not above what is applied"
        );
    }

    #[test]
    fn silent_follower_holds_the_log_up_to_the_limits_only() {
        let one_silent = [follower(900, true), follower(20, false)];
        assert_eq!(compact_to(&LIMITS, &log(10, 1_010, &one_silent)), None);
        assert_eq!(compact_to(&LIMITS, &log(10, 1_011, &one_silent)), Some(900));
    }

    #[test]
    fn live_slow_follower_holds_the_log_up_to_twice_the_limits() {
        let slow = [follower(2_000, true), follower(20, true)];
        assert_eq!(compact_to(&LIMITS, &log(10, 2_000, &slow)), Some(20));
        assert_eq!(compact_to(&LIMITS, &log(20, 2_020, &slow)), None);
        assert_eq!(compact_to(&LIMITS, &log(20, 2_021, &slow)), Some(2_000));
    }

    #[test]
    fn bytes_count_as_the_number_of_entries_does() {
        let slow = [follower(100, true), follower(20, true)];
        let heavy = |bytes| LogFacts {
            bytes,
            ..log(20, 120, &slow)
        };
        assert_eq!(compact_to(&LIMITS, &heavy(200_000)), None);
        assert_eq!(compact_to(&LIMITS, &heavy(210_000)), Some(100));
    }

    #[test]
    fn running_snapshot_holds_what_is_behind_it_as_far_as_there_is_room() {
        let gone = [follower(3, false)];
        let sending = |bytes, room| LogFacts {
            bytes,
            snapshot: Some(400),
            room,
            ..log(10, 3_000, &gone)
        };
        let most = 40 * LIMITS.bytes;
        assert_eq!(compact_to(&LIMITS, &sending(most, most)), Some(400));
        assert_eq!(compact_to(&LIMITS, &sending(most + 1, most)), Some(3_000));
        // Where there is none the ordinary limits hold.
        assert_eq!(compact_to(&LIMITS, &sending(LIMITS.bytes, 0)), Some(400));
        let over = sending(LIMITS.bytes + 1, 0);
        assert_eq!(compact_to(&LIMITS, &over), Some(3_000));
    }

    /// With a snapshot alone it would need the next one: the log went on meanwhile.
    #[test]
    fn follower_that_has_its_snapshot_holds_the_log_until_it_has_caught_up() {
        let behind = |catches_up| {
            let lagging = FollowerLog {
                catches_up,
                ..follower(400, true)
            };
            LogFacts {
                room: 40 * LIMITS.bytes,
                ..log(10, 9_000, &[follower(9_000, true), lagging])
            }
        };
        assert_eq!(compact_to(&LIMITS, &behind(true)), Some(400));
        assert_eq!(compact_to(&LIMITS, &behind(false)), Some(9_000));
        let without_room = LogFacts {
            bytes: LIMITS.bytes + 1,
            room: LIMITS.bytes,
            ..behind(true)
        };
        assert_eq!(compact_to(&LIMITS, &without_room), Some(9_000));
    }

    /// Two followers took what they needed from the log while a snapshot was made for one.
    #[test]
    fn snapshot_that_nobody_is_behind_holds_nothing() {
        let arrived = [follower(100, true), follower(100, true)];
        let made = LogFacts {
            snapshot: Some(59),
            ..log(10, 100, &arrived)
        };
        assert_eq!(compact_to(&LIMITS, &made), Some(100));
    }
}
