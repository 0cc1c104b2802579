//! Latency of writes: a histogram for each stage on the leader.
//!
//! Each stage ends where the next one begins. "Flush" below means `Shard::flush`.
//!
//! | stage | ends when |
//! |---|---|
//! | `inbox` | the shard dequeues the request (the stage starts at the gate) |
//! | `propose` | the shard starts the flush that proposes and sends the entry |
//! | `commit` | the shard starts the flush that finds the entry committed and locally synced |
//! | `apply_queue` | the apply shard starts the entry's batch |
//! | `apply_write` | the batch has been executed and written to the data engine |
//! | `reply` | the batch's responses have been delivered |
//!
//! `total` is the time from the start of `inbox` to the end of `reply`. All stages are recorded
//! together when the response is delivered, so their counts are equal and their sums add up to
//! `total`. A write is not recorded if it is refused, or if its client has stopped waiting.
//!
//! Two more stages measure the log on both leaders and followers. `log_queue` is recorded once for
//! each synced batch. `log_write` is recorded once for each write to the Raft engine, which
//! combines all waiting batches. On a leader, both stages are part of `commit`:
//!
//! | stage | starts when | ends when |
//! |---|---|---|
//! | `log_queue` | the shard submits the batch | the log writer dequeues it |
//! | `log_write` | the log writer starts gathering batches | they are written and synced |
//!
//! A flush is timestamped when it begins, so the time that it takes counts towards the following
//! stage.
//!
//! The state machines never read a clock, and use the timestamps of their events instead. Some
//! stages end at a moment when no event occurs. To time those stages, the runtime reads the clock
//! once per batch.

use std::time::Duration;

use crate::metrics::histogram::Histogram;
use crate::metrics::samples::Samples;
use crate::request::pending::PendingRequest;

/// A histogram for each stage of a write. The module documentation lists the stages.
#[derive(Debug, Default)]
pub struct WriteStages {
    inbox: Histogram,
    propose: Histogram,
    log_queue: Histogram,
    log_write: Histogram,
    commit: Histogram,
    apply_queue: Histogram,
    apply_write: Histogram,
    reply: Histogram,
    total: Histogram,
    samples: Samples<WriteSample>,
}

/// Stages of a single write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteSample {
    /// Name and duration in microseconds of each stage, in order.
    pub stages: [(&'static str, u64); 6],
}

impl WriteSample {
    /// Returns the sum of all stages.
    pub fn total_us(&self) -> u64 {
        self.stages.iter().map(|(_, us)| us).sum()
    }
}

/// The times at which a write reached each stage, up to and including its proposal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteTimes {
    region_id: u64,
    /// This field and the next two are in whole microseconds on the driver's clock.
    arrived_us: u64,
    taken_us: u64,
    proposed_us: u64,
}

/// An executed write whose client is still waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ExecutedWrite {
    /// The times at which the write passed each stage, up to and including its proposal.
    pub times: WriteTimes,
    /// When the write's entry was passed to the apply shard, by the driver's clock.
    pub committed: Duration,
}

/// The times at which an apply shard's batch passed each stage, by the driver's clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchTimes {
    /// When execution started.
    pub begun: Duration,
    /// When the write to the data engine finished.
    pub written: Duration,
    /// When delivery of the responses finished.
    pub responded: Duration,
}

impl WriteTimes {
    /// Returns the times of a write that is proposed at `at`, by the driver's clock.
    pub(crate) fn proposed(pending: &PendingRequest, at: Duration) -> Self {
        WriteTimes {
            region_id: pending.request.header.region_id,
            arrived_us: micros(pending.arrived),
            taken_us: micros(pending.taken),
            proposed_us: micros(at),
        }
    }
}

impl WriteStages {
    /// Returns the name and histogram of every stage, in order.
    pub fn each(&self) -> [(&'static str, &Histogram); 9] {
        [
            ("inbox", &self.inbox),
            ("propose", &self.propose),
            ("commit", &self.commit),
            ("log_queue", &self.log_queue),
            ("log_write", &self.log_write),
            ("apply_queue", &self.apply_queue),
            ("apply_write", &self.apply_write),
            ("reply", &self.reply),
            ("total", &self.total),
        ]
    }

    /// Returns the number and total duration of all log syncs.
    pub fn log_syncs(&self) -> (u64, Duration) {
        let found = self.log_write.snapshot();
        (found.count, Duration::from_micros(found.sum_us))
    }

    /// Records the writes of a batch, in the order of their entries.
    pub(crate) fn record_batch(&self, writes: &[ExecutedWrite], batch: &BatchTimes) {
        if writes.is_empty() {
            return;
        }
        let (begun, written, responded) = (
            micros(batch.begun),
            micros(batch.written),
            micros(batch.responded),
        );
        let count = writes.len() as u64;
        for ExecutedWrite { times, .. } in writes {
            self.inbox
                .record(between(times.arrived_us, times.taken_us), 1);
            self.propose
                .record(between(times.taken_us, times.proposed_us), 1);
        }
        // Writes that were proposed and committed together have the same times, so record them as a
        // group.
        let together = |one: &ExecutedWrite, next: &ExecutedWrite| {
            (one.times.proposed_us, one.committed) == (next.times.proposed_us, next.committed)
        };
        for same in writes.chunk_by(together) {
            let (count, committed) = (same.len() as u64, micros(same[0].committed));
            let proposed = same[0].times.proposed_us;
            self.commit.record(between(proposed, committed), count);
            self.apply_queue.record(between(committed, begun), count);
        }
        self.apply_write.record(between(begun, written), count);
        self.reply.record(between(written, responded), count);
        let mut slowest = &writes[0];
        for write in writes {
            let arrived = write.times.arrived_us;
            self.total.record(between(arrived, responded), 1);
            if arrived < slowest.times.arrived_us {
                slowest = write;
            }
        }
        let ExecutedWrite { times, committed } = slowest;
        let total = Duration::from_micros(between(times.arrived_us, responded));
        self.samples.note(count, total, || {
            let committed = micros(*committed);
            let stages = [
                ("inbox", between(times.arrived_us, times.taken_us)),
                ("propose", between(times.taken_us, times.proposed_us)),
                ("commit", between(times.proposed_us, committed)),
                ("apply_queue", between(committed, begun)),
                ("apply_write", between(begun, written)),
                ("reply", between(written, responded)),
            ];
            (times.region_id, WriteSample { stages })
        });
    }

    /// Returns the samples of a region's writes, oldest first.
    pub fn samples_of(&self, region_id: u64) -> Vec<WriteSample> {
        self.samples.of_region(region_id)
    }

    /// Records how long a log batch waited for the log writer.
    pub(crate) fn record_log_queue(&self, handed_over: Duration, taken: Duration) {
        let waited = between(micros(handed_over), micros(taken));
        self.log_queue.record(waited, 1);
    }

    /// Records how long the log writer took to gather, write and sync batches.
    pub(crate) fn record_log_write(&self, begun: Duration, synced: Duration) {
        self.log_write
            .record(between(micros(begun), micros(synced)), 1);
    }
}

/// Converts a time on the driver's clock to whole microseconds. A `u64` covers 584,000 years.
fn micros(time: Duration) -> u64 {
    time.as_secs() * 1_000_000 + u64::from(time.subsec_micros())
}

/// Returns the elapsed time, or 0 if it is negative. The clock is monotonic, but two threads that
/// read it concurrently may report their times in either order.
fn between(from_us: u64, to_us: u64) -> u64 {
    to_us.saturating_sub(from_us)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn us(time: u64) -> Duration {
        Duration::from_micros(time)
    }

    fn write(arrived: u64, taken: u64, proposed: u64, committed: u64) -> ExecutedWrite {
        ExecutedWrite {
            times: WriteTimes {
                region_id: 7,
                arrived_us: arrived,
                taken_us: taken,
                proposed_us: proposed,
            },
            committed: us(committed),
        }
    }

    /// Returns the count and sum of each stage.
    fn found(stages: &WriteStages) -> Vec<(&'static str, u64, u64)> {
        let all = stages.each().into_iter();
        all.map(|(name, histogram)| {
            let found = histogram.snapshot();
            (name, found.count, found.sum_us)
        })
        .collect()
    }

    #[test]
    fn stages_of_a_batch_add_up_to_the_total() {
        let stages = WriteStages::default();
        // Two writes in one entry, one in the next entry, and one in another region.
        let writes = [
            write(1_000, 1_010, 1_100, 3_000),
            write(1_005, 1_050, 1_100, 3_000),
            write(1_200, 1_200, 1_300, 3_000),
            write(1_000, 1_010, 1_100, 3_100),
        ];
        let batch = BatchTimes {
            begun: us(3_500),
            written: us(3_900),
            responded: us(4_000),
        };
        stages.record_batch(&writes, &batch);
        let expected = [
            ("inbox", 4, 10 + 45 + 10),
            ("propose", 4, 90 + 50 + 100 + 90),
            ("commit", 4, 1_900 + 1_900 + 1_700 + 2_000),
            ("log_queue", 0, 0),
            ("log_write", 0, 0),
            ("apply_queue", 4, 500 + 500 + 500 + 400),
            ("apply_write", 4, 4 * 400),
            ("reply", 4, 4 * 100),
            ("total", 4, 3_000 + 2_995 + 2_800 + 3_000),
        ];
        assert_eq!(found(&stages), expected);
        stages.record_batch(&[write(0, 5, 7, 1_000_000); 64], &batch);
        let samples = stages.samples_of(7);
        assert_eq!(samples.len(), 1, "one of 64");
        assert_eq!(samples[0].stages[..2], [("inbox", 5), ("propose", 2)]);
        let parts: u64 = expected[..8].iter().map(|(_, _, sum)| sum).sum();
        assert_eq!(parts, expected[8].2);
    }

    #[test]
    fn batch_without_writes_records_nothing() {
        let stages = WriteStages::default();
        let batch = BatchTimes {
            begun: us(1),
            written: us(2),
            responded: us(3),
        };
        stages.record_batch(&[], &batch);
        assert!(
            found(&stages)
                .iter()
                .all(|(_, count, sum)| (*count, *sum) == (0, 0))
        );
    }

    #[test]
    fn negative_log_stage_durations_are_recorded_as_zero() {
        let stages = WriteStages::default();
        stages.record_log_queue(us(100), us(130));
        stages.record_log_queue(us(140), us(130));
        stages.record_log_write(us(130), us(1_130));
        let all = found(&stages);
        assert!(all.contains(&("log_queue", 2, 30)), "{all:?}");
        assert!(all.contains(&("log_write", 1, 1_000)), "{all:?}");
    }
}
