//! Decides when calls are sent: either as soon as a client gets its previous response, or at a
//! fixed rate.
//!
//! With a rate, call i is due i/rate seconds after the start. Each idle client claims the next
//! call, and sends it immediately if it is overdue. Latency is measured from the due time. A server
//! stall therefore increases the latency of the calls that are waiting to be sent, as well as of
//! those in flight. Calls that no client has claimed by the end remain unsent.
//!
//! The runtime's timer has a resolution of a millisecond, so shorter latencies are not exact.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Nanoseconds per second.
const NANOSECONDS: u128 = 1_000_000_000;

/// Assigns calls to the clients of a load.
pub struct Schedule {
    started: Instant,
    length: Duration,
    rate: Option<u64>,
    /// Number of the next call.
    next: AtomicU64,
    sent: AtomicU64,
}

impl Schedule {
    /// Creates a schedule that begins at `started`. `rate` is in calls per second, and must be at
    /// least 1.
    pub fn new(started: Instant, length: Duration, rate: Option<u64>) -> Self {
        Self {
            started,
            length,
            rate,
            next: AtomicU64::new(0),
            sent: AtomicU64::new(0),
        }
    }

    /// Waits until the next call is due. Returns the time from which to measure its latency, or
    /// `None` at the end of the load.
    pub async fn turn(&self) -> Option<Instant> {
        let Some(rate) = self.rate else {
            // Always send the first call, even after the end of the run. Otherwise a stall at
            // startup could produce a run without any calls.
            let is_first = self.next.load(Ordering::Relaxed) == 0;
            if is_first {
                self.next.store(1, Ordering::Relaxed);
            }
            let now = Instant::now();
            return (is_first || now < self.started + self.length).then_some(now);
        };
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        if number >= calls(rate, self.length) {
            return None;
        }
        let due = self.started + due_after(rate, number);
        let now = Instant::now();
        if now < due {
            tokio::time::sleep_until(due.into()).await;
        } else if now >= self.started + self.length {
            return None;
        }
        self.sent.fetch_add(1, Ordering::Relaxed);
        Some(due)
    }

    /// Returns the number of calls that were due but not sent, or 0 if there is no rate.
    pub fn unsent(&self) -> u64 {
        let due = self.rate.map_or(0, |rate| calls(rate, self.length));
        due.saturating_sub(self.sent.load(Ordering::Relaxed))
    }
}

/// Returns the number of calls that are due within `length`.
fn calls(rate: u64, length: Duration) -> u64 {
    let calls = u128::from(rate) * length.as_nanos() / NANOSECONDS;
    u64::try_from(calls).unwrap_or(u64::MAX)
}

/// Returns the time from the start until a call is due.
fn due_after(rate: u64, number: u64) -> Duration {
    let nanoseconds = u128::from(number) * NANOSECONDS / u128::from(rate);
    Duration::from_nanos_u128(nanoseconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_evenly_spaced_without_rounding_drift() {
        let length = Duration::from_secs(10);
        assert_eq!(calls(3, length), 30);
        assert_eq!(due_after(3, 0), Duration::ZERO);
        assert_eq!(due_after(3, 1), Duration::from_nanos(333_333_333));
        assert_eq!(due_after(3, 3), Duration::from_secs(1));
        // The last call is due before the end of the run, and one more call would be too late.
        assert!(due_after(7_919, calls(7_919, length) - 1) < length);
        assert!(due_after(7_919, calls(7_919, length)) >= length);
        assert_eq!(calls(u64::MAX, Duration::from_secs(86_400)), u64::MAX);
    }

    #[tokio::test]
    async fn late_calls_keep_their_original_due_time() {
        // Thirty calls were due in the past 7.5 seconds, and none was sent.
        let started = Instant::now() - Duration::from_millis(7_500);
        let schedule = Schedule::new(started, Duration::from_secs(86_400), Some(4));
        for number in 0..30 {
            let due = schedule.turn().await.unwrap();
            assert_eq!(due, started + Duration::from_millis(250 * number));
        }
        let over = Schedule::new(started, Duration::from_secs(2), Some(4));
        assert_eq!(over.turn().await, None);
        assert_eq!(over.unsent(), 8);
    }

    #[tokio::test]
    async fn call_is_not_sent_before_it_is_due() {
        // Start in the future, so that even on a slow machine the first call has to wait.
        let started = Instant::now() + Duration::from_millis(50);
        let length = Duration::from_secs(3_600);
        let schedule = Schedule::new(started, length, Some(10));
        for number in 0..2 {
            let due = schedule.turn().await.unwrap();
            assert_eq!(due, started + Duration::from_millis(100 * number));
            assert!(Instant::now() >= due);
        }
        // The schedule ends after the last call.
        schedule.next.store(calls(10, length), Ordering::Relaxed);
        assert_eq!(schedule.turn().await, None);
        assert_eq!(schedule.unsent(), calls(10, length) - 2);
    }

    #[tokio::test]
    async fn without_a_rate_calls_are_sent_immediately_until_the_end() {
        let started = Instant::now();
        let schedule = Schedule::new(started, Duration::from_secs(86_400), None);
        assert!(schedule.turn().await.unwrap() >= started);
        let over = Schedule::new(started, Duration::ZERO, None);
        assert!(over.turn().await.is_some(), "the first call is always made");
        assert_eq!(over.turn().await, None);
        assert_eq!(over.unsent(), 0);
    }
}
