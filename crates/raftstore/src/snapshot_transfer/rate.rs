//! Rate limit for snapshots: one token bucket for all of a store's outgoing transfers.
//!
//! Before sending, a sender takes the tokens for its bytes, even if the bucket has too few. It then
//! waits until the deficit has been refilled. The next sender adds to the deficit, and so waits
//! longer. Requests are therefore served in arrival order, regardless of their sizes.

use std::time::Duration;

/// An idle bucket accumulates tokens for at most this long.
const BURST_TIME: Duration = Duration::from_millis(100);

/// A token bucket.
#[derive(Debug)]
pub struct RateLimit {
    /// The rate, or 0 for no limit.
    bytes_per_second: u64,
    /// The time at which the bucket will have refilled all tokens taken so far. To limit bursts,
    /// `take` first moves this time forward if it is more than [`BURST_TIME`] in the past.
    paid_until: Duration,
}

impl RateLimit {
    /// Creates a full bucket. A rate of 0 means no limit.
    #[must_use]
    pub fn new(bytes_per_second: u64) -> Self {
        RateLimit {
            bytes_per_second,
            paid_until: Duration::ZERO,
        }
    }

    /// Takes tokens for `bytes`, and returns how long to wait before sending them.
    pub fn take(&mut self, now: Duration, bytes: u64) -> Duration {
        if self.bytes_per_second == 0 {
            return Duration::ZERO;
        }
        let cost = u128::from(bytes) * 1_000_000_000 / u128::from(self.bytes_per_second);
        let cost = Duration::from_nanos(u64::try_from(cost).unwrap_or(u64::MAX));
        let earliest = now.saturating_sub(BURST_TIME);
        self.paid_until = self.paid_until.max(earliest).saturating_add(cost);
        self.paid_until.saturating_sub(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;

    #[test]
    fn throughput_is_limited_to_the_rate_plus_one_burst() {
        let mut limit = RateLimit::new(100 * MB);
        let (mut now, mut sent) = (Duration::from_secs(9), 0);
        while now < Duration::from_secs(10) {
            now += limit.take(now, MB);
            sent += MB;
        }
        assert!((100 * MB..=111 * MB).contains(&sent), "{sent}");
    }

    #[test]
    fn two_senders_share_the_rate() {
        let mut limit = RateLimit::new(100 * MB);
        let mut free_at = [Duration::from_secs(9); 2];
        let mut sent = [0; 2];
        loop {
            let next = usize::from(free_at[1] < free_at[0]);
            let now = free_at[next];
            if now >= Duration::from_secs(10) {
                break;
            }
            // The second sender has smaller chunks, so it gets a smaller share.
            let bytes = MB / (1 + next as u64);
            free_at[next] += limit.take(now, bytes);
            sent[next] += bytes;
        }
        let total: u64 = sent.iter().sum();
        assert!((100 * MB..=112 * MB).contains(&total), "{sent:?}");
        assert!(sent[1] > 25 * MB, "neither starves: {sent:?}");
    }

    #[test]
    fn idle_bucket_accumulates_at_most_one_burst() {
        let mut limit = RateLimit::new(100 * MB);
        let now = Duration::from_secs(3600);
        assert_eq!(limit.take(now, 10 * MB), Duration::ZERO);
        assert_eq!(limit.take(now, MB), Duration::from_millis(10));
        // Huge requests do not cause an overflow, even if no time passes between them.
        assert!(limit.take(now, u64::MAX) > Duration::from_secs(1));
        let _ = limit.take(now, u64::MAX);
    }

    #[test]
    fn unlimited_rate_never_delays_a_sender() {
        let mut limit = RateLimit::new(0);
        assert_eq!(limit.take(Duration::ZERO, u64::MAX), Duration::ZERO);
    }
}
