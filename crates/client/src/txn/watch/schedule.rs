//! Decides when a watch runs its next round.
//!
//! A round normally begins when a store reports a change. But a store may be
//! unreachable, so until all of them hold a survey, the watch also polls. It does that with one round
//! per interval or, if it shares [`WatchLimits`] with other watches, with the cheaper surveys of
//! `hints`. Even an idle watch runs a round now and then, so that its resolved timestamp advances.

use std::time::Duration;

use super::{IDLE_INTERVAL, JOURNAL_TIME, Outlook, STALL_TIME, WatchLimits, Watcher};
use crate::txn::backend::Backend;
use crate::txn::feed::Wake;

/// A watch that sees more commits than this in an interval reads them in batches.
const COMMITS_PER_INTERVAL: u32 = 32;

impl Watcher {
    /// Waits until the next round is worthwhile, and the shared limits allow it.
    pub(super) async fn await_round(&mut self) {
        let Some(feed) = &mut self.feed else {
            return;
        };
        let (backend, limits) = (self.client.backend(), &mut self.buffer.limits);
        let (began, outlook) = (backend.now(), std::mem::take(&mut self.outlook));
        // If the watch has shared limits, this call also tells them that its round has ended.
        let mut idle_until = began + idle_time(limits);
        let due_at = match outlook {
            _ if self.resolved_ts == self.buffer.horizon => began,
            Outlook::Unknown => self.round_at,
            _ => self.paced_at,
        };
        sleep_until(backend, due_at).await;
        feed.is_woken = outlook == Outlook::Behind;
        let mut is_idle = outlook == Outlook::Current && self.buffer.versions.is_empty();
        while outlook != Outlook::Unknown && !feed.is_woken {
            let reserve = |stores| limits.as_mut().is_none_or(|it| it.reserve_surveys(stores));
            let is_pushed = self.held.renew(feed, reserve) && is_idle;
            let (step, round_at) = match is_pushed {
                true => (
                    self.interval.max(IDLE_INTERVAL),
                    self.round_at.max(self.resolved_at),
                ),
                false => (self.interval, self.round_at),
            };
            let now = backend.now();
            let is_last = !is_idle || now + step >= idle_until;
            // An idle watch wakes at the interval `step`. Round its next wake-up to a multiple of
            // that interval. All idle watches of a process then wake together, which is cheaper
            // than waking each on its own.
            let passed = now.as_nanos() % step.as_nanos().max(1);
            let tick_at = now + step - Duration::from_nanos(passed as u64);
            // A feed that only polls does not know of a commit until its next poll.
            set_at_rest(limits, is_idle && self.held.covers(feed));
            let timer = async {
                sleep_until(backend, if is_last { round_at } else { tick_at }).await;
                if is_last && let Some(limits) = limits {
                    limits.next_round().await;
                }
            };
            let wake = self.held.wait(feed, timer).await;
            set_at_rest(limits, false);
            match wake {
                Wake::Changed => feed.is_woken = true,
                Wake::Failed => {}
                Wake::Timeout if is_last => return,
                Wake::Timeout => {
                    if !is_pushed && let Some(limits) = limits {
                        is_idle = match feed.seems_quiet(tick_at + step) {
                            Some(is_quiet) => is_quiet,
                            None => {
                                limits.next_round().await;
                                Box::pin(feed.renew_hints()).await
                            }
                        };
                    }
                    idle_until = began + idle_time(limits);
                    self.stalled_at = backend.now() + STALL_TIME;
                }
            }
        }
        match limits {
            Some(limits) if feed.is_woken => limits.next_woken_round().await,
            Some(limits) => limits.next_round().await,
            None => {}
        }
    }

    /// Sets how soon a change may start the next round.
    ///
    /// A round for each commit would slow busy writers down. Each round therefore has a cost in
    /// time, which grows with its commits and its duration, and delays the next one. An idle watch
    /// saves up to one interval of such time, so it reacts at once. Under load, it runs one round
    /// per interval.
    pub(super) fn pace(&mut self, began: Duration) {
        let commits = std::mem::take(&mut self.buffer.commits).clamp(1, 2 * COMMITS_PER_INTERVAL);
        let cost = (self.interval * commits / COMMITS_PER_INTERVAL)
            .max((self.client.backend().now() - began) * 3 / 2);
        let saved_at = self.paced_at.max(began.saturating_sub(self.interval));
        self.paced_at = self.round_at.min(saved_at + cost);
    }
}

fn idle_time(limits: &mut Option<Box<dyn WatchLimits>>) -> Duration {
    let time = limits.as_mut().map(|limits| limits.idle_time());
    time.unwrap_or_default().min(JOURNAL_TIME / 2)
}

fn set_at_rest(limits: &mut Option<Box<dyn WatchLimits>>, is_at_rest: bool) {
    if let Some(limits) = limits {
        limits.set_at_rest(is_at_rest);
    }
}

/// Sleeps until `time`. It starts no timer if that has passed, because even an expired timer takes
/// up to a millisecond.
async fn sleep_until(backend: &dyn Backend, time: Duration) {
    let left = time.saturating_sub(backend.now());
    if !left.is_zero() {
        backend.sleep(left).await;
    }
}
