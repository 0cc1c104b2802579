//! When a peer without a leader asks whether it was removed (`region::stale_peer`).

use std::time::Duration;

/// Measures how long a peer has not heard from a leader.
#[derive(Debug, Default)]
pub(crate) struct StaleTimers {
    /// The start of the current wait, after which the peer asks the scheduler.
    since: Option<Duration>,
    /// The total of the completed waits since the peer last asked the other members.
    waited: Duration,
}

impl StaleTimers {
    pub(crate) fn on_leader_message(&mut self, now: Duration) {
        self.restart(now);
        self.waited = Duration::ZERO;
    }

    /// Restarts the current wait.
    pub(crate) fn restart(&mut self, now: Duration) {
        self.since = Some(now);
    }

    pub(crate) fn has_waited(&self, now: Duration, length: Duration) -> bool {
        self.since.is_some_and(|since| since + length <= now)
    }

    /// If the current wait has lasted for `length`, starts another and returns its actual length.
    pub(crate) fn take_wait(&mut self, now: Duration, length: Duration) -> Option<Duration> {
        let wait = now.saturating_sub(*self.since.get_or_insert(now));
        (wait >= length).then(|| {
            self.restart(now);
            self.waited += wait;
            wait
        })
    }

    /// If the completed waits add up to `length`, resets their total and returns true.
    pub(crate) fn take_total(&mut self, length: Duration) -> bool {
        let is_due = self.waited >= length;
        if is_due {
            self.waited = Duration::ZERO;
        }
        is_due
    }
}
