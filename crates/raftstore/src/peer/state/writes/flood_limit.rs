//! Keeps a flood of writes in its own region's queue.
//!
//! All regions share the links, the log writer and the apply shard, so they all wait for the bytes
//! that one region has in flight. A region therefore proposes only enough to keep those busy: what
//! it applies in twice its *base latency*, the time from proposal to apply without a queue. A distant
//! quorum or a slow disk thus raises the limit.
//!
//! A flood's own queue would inflate that latency, and with it the limit. So every few seconds, one
//! entry, the *probe*, waits until nothing is in flight.

use std::time::Duration;

const PROBE_INTERVAL: Duration = Duration::from_secs(4);
/// Allows for the scheduling of threads.
const LATENCY_MARGIN: Duration = Duration::from_millis(5);
/// The limit always allows this rate, so that a burst on a distant link need not start slowly.
const BYTES_PER_MICROSECOND_MIN: usize = 64;

/// Limits the bytes that a region has proposed but not applied.
#[derive(Debug, Default)]
pub(super) struct FloodLimit {
    inflight_bytes: usize,
    probed_at: Duration,
    /// Whether the last probe is still in flight.
    is_probing: bool,
    /// The lowest latency since each of the last two probes, newest first.
    latencies: [Option<Duration>; 2],
    period_began: Duration,
    period_bytes: usize,
    /// The bytes that were applied in the previous period.
    carried_bytes: usize,
}

impl FloodLimit {
    pub(super) fn inflight_bytes(&self) -> usize {
        self.inflight_bytes
    }

    pub(super) fn on_proposed(&mut self, bytes: usize) {
        self.inflight_bytes += bytes;
    }

    /// Call this after proposing an entry that the limit did not hold back.
    pub(super) fn start_probe_if_due(&mut self, now: Duration) {
        if self.needs_probe(now) {
            (self.probed_at, self.is_probing) = (now, true);
        }
    }

    pub(super) fn on_applied(&mut self, bytes: usize, proposed_at: Duration, now: Duration) {
        assert!(
            bytes <= self.inflight_bytes,
            "{bytes} bytes are applied with {self:?}"
        );
        self.inflight_bytes -= bytes;
        if self.is_probing && proposed_at >= self.probed_at {
            (self.is_probing, self.latencies) = (false, [None, self.latencies[0]]);
        }
        let latency = now.saturating_sub(proposed_at);
        self.latencies[0] = Some(self.latencies[0].map_or(latency, |lowest| lowest.min(latency)));
        self.period_bytes += bytes;
        let (period, passed) = (
            self.base() * 2 + LATENCY_MARGIN,
            now.saturating_sub(self.period_began),
        );
        if passed >= period {
            self.carried_bytes =
                (self.period_bytes as f64 * period.div_duration_f64(passed)) as usize;
            (self.period_began, self.period_bytes) = (now, 0);
        }
    }

    /// Returns whether the queued writes should wait. `free_bytes` in total never do.
    pub(super) fn holds(&self, now: Duration, queued_bytes: usize, free_bytes: usize) -> bool {
        if self.inflight_bytes == 0 || self.inflight_bytes + queued_bytes <= free_bytes {
            return false;
        }
        let least = self.base().as_micros() as usize * BYTES_PER_MICROSECOND_MIN;
        self.needs_probe(now)
            || self.inflight_bytes >= free_bytes.max(least).max(self.carried_bytes)
    }

    fn needs_probe(&self, now: Duration) -> bool {
        now >= self.probed_at + PROBE_INTERVAL
    }

    fn base(&self) -> Duration {
        self.latencies
            .into_iter()
            .flatten()
            .min()
            .unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const ENTRY: usize = 256 << 10;

    /// Floods a pipeline for a minute. Returns its utilization, and the most entries in flight.
    fn flood(round_trip_ms: u64, entry_us: u64) -> (f64, usize) {
        let (round_trip, work) = (
            Duration::from_millis(round_trip_ms),
            Duration::from_micros(entry_us),
        );
        let (mut limit, mut inflight) = (FloodLimit::default(), VecDeque::new());
        let (mut now, mut busy_until, mut applied, mut most) =
            (Duration::ZERO, Duration::ZERO, 0, 0);
        while now.as_secs() < 60 {
            while !limit.holds(now, 100 * ENTRY, 4 * ENTRY) {
                limit.on_proposed(ENTRY);
                limit.start_probe_if_due(now);
                busy_until = busy_until.max(now) + work;
                inflight.push_back((now, busy_until + round_trip));
            }
            most = most.max(inflight.len());
            let (proposed_at, applied_at) = inflight.pop_front().unwrap();
            now = applied_at;
            limit.on_applied(ENTRY, proposed_at, now);
            applied += 1;
        }
        ((work * applied).div_duration_f64(now), most)
    }

    #[test]
    fn limit_fills_the_pipeline_and_does_not_grow_with_its_own_queue() {
        for (round_trip_ms, entry_us, entries_max) in
            [(1, 6000, 5), (20, 500, 110), (150, 6000, 60)]
        {
            let (utilization, most) = flood(round_trip_ms, entry_us);
            assert!(
                utilization > 0.93 && most <= entries_max,
                "{round_trip_ms} ms: {utilization}, {most}"
            );
        }
    }
}
