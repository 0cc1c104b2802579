//! A leader's heartbeat rounds and their send times.
//!
//! Rounds are numbered from 1 within a term, and followers echo the number. The lease starts at the
//! send time of the latest round that a quorum has acknowledged. A follower withholds its vote for
//! a fixed period after it receives the heartbeat, and that period may begin right after the round
//! was sent. If the lease started when the responses arrived, it could outlast that period, which
//! would be unsafe.

use std::collections::VecDeque;
use std::time::Duration;

/// Maximum number of unacknowledged rounds. Beyond this limit, the oldest rounds are dropped. That
/// is safe, because it can only shorten the lease.
const AWAITED_MAX: usize = 1024;

/// The rounds of one leader's term.
#[derive(Debug, Default)]
pub(crate) struct Rounds {
    current: u64,
    /// Number and send time of each round, oldest first. The latest confirmed round stays at the
    /// front.
    sent: VecDeque<(u64, Duration)>,
}

impl Rounds {
    /// Returns the number of the latest round, or 0 before the first.
    pub fn current(&self) -> u64 {
        self.current
    }

    /// Starts a round and returns its number. `now` is recorded as the send time, although the
    /// heartbeats may leave later.
    pub fn begin(&mut self, now: Duration) -> u64 {
        if let Some(&(round, at)) = self.sent.back() {
            assert!(
                at <= now,
                "a round at {now:?} after round {round} at {at:?}"
            );
        }
        self.current += 1;
        if self.sent.len() >= AWAITED_MAX {
            self.sent.pop_front();
        }
        self.sent.push_back((self.current, now));
        self.current
    }

    /// Records that a quorum has acknowledged `round`, and forgets earlier rounds. Returns the send
    /// time of that round, or `None` if it is no longer known.
    pub fn confirmed(&mut self, round: u64) -> Option<Duration> {
        while self.sent.get(1).is_some_and(|next| next.0 <= round) {
            self.sent.pop_front();
        }
        let &(oldest, at) = self.sent.front()?;
        (oldest <= round).then_some(at)
    }

    /// Overwrites the send time of the latest confirmed round. Used only by the planted fault that
    /// starts the lease when the response arrives.
    pub fn count_from(&mut self, at: Duration) {
        if let Some(confirmed) = self.sent.front_mut() {
            confirmed.1 = at;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn confirming_a_round_returns_its_send_time() {
        let mut rounds = Rounds::default();
        assert_eq!(rounds.confirmed(0), None);
        for at in [10, 20, 30] {
            rounds.begin(ms(at));
        }
        assert_eq!(rounds.confirmed(0), None);
        assert_eq!(rounds.confirmed(2), Some(ms(20)));
        assert_eq!(rounds.confirmed(2), Some(ms(20)));
        assert_eq!(rounds.confirmed(3), Some(ms(30)));
        assert_eq!(
            rounds.confirmed(2),
            None,
            "an earlier round is not known any more"
        );
    }

    #[test]
    fn number_of_tracked_rounds_is_bounded() {
        let mut rounds = Rounds::default();
        for at in 0..10_000 {
            rounds.begin(ms(at));
        }
        assert_eq!(rounds.sent.len(), AWAITED_MAX);
        assert_eq!(rounds.confirmed(10_000 - 1024), None);
        assert_eq!(rounds.confirmed(9_999), Some(ms(9_998)));
    }
}
