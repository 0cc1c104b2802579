//! Shows a request's sender how far the request has got, and when. Unlike the histograms in
//! `metrics::write_stages`, it also explains a request that fails or is abandoned.
//!
//! The times are those that the store reads anyway, and share the allocation of the cancellation
//! flag.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// The stages in the order in which requests pass them. Each request skips some.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Stage {
    /// A request that is still in this stage when the gate returns was read by the gate.
    Gate,
    Inbox,
    ReadIndex,
    Read,
    Propose,
    Commit,
    ApplyQueue,
    ApplyWrite,
    Done,
}

const NAMES: [&str; Stage::Done as usize] = [
    "read",
    "inbox",
    "read_index",
    "read",
    "propose",
    "commit",
    "apply_queue",
    "apply_write",
];

/// The state that a request shares with its sender.
#[derive(Debug, Default)]
pub(super) struct Shared {
    pub is_cancelled: AtomicBool,
    /// When each stage began, in nanoseconds on the driver's clock plus one, or 0 if it has not.
    entered: [AtomicU64; Stage::Done as usize + 1],
}

impl Shared {
    fn entered(&self, stage: usize) -> Option<Duration> {
        let stored = self.entered[stage].load(Ordering::Relaxed);
        stored.checked_sub(1).map(Duration::from_nanos)
    }

    pub fn is_proposed(&self) -> bool {
        self.entered(Stage::Commit as usize).is_some()
    }
}

/// The stages of one request. It is empty if the gate refused the request.
#[derive(Clone, Debug, Default)]
pub struct Timeline(pub(super) Option<Arc<Shared>>);

impl Timeline {
    pub(crate) fn enter(&self, stage: Stage, now: Duration) {
        if let Some(shared) = &self.0 {
            let stored = (now.as_nanos() as u64).saturating_add(1);
            shared.entered[stage as usize].store(stored, Ordering::Relaxed);
        }
    }

    /// Returns the name and duration of each stage that took any time. An unfinished stage lasts
    /// until `now`, on the driver's clock.
    pub fn stages(&self, now: Duration) -> Vec<(&'static str, Duration)> {
        let entered = |stage| self.0.as_ref()?.entered(stage);
        let (mut stages, mut end) = (Vec::new(), entered(Stage::Done as usize).unwrap_or(now));
        for (stage, name) in NAMES.into_iter().enumerate().rev() {
            // Threads may report their times out of order.
            if let Some(begun) = entered(stage).filter(|begun| *begun < end) {
                stages.push((name, end - begun));
                end = begun;
            }
        }
        stages.reverse();
        stages
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::RequestToken;

    #[test]
    fn only_an_unfinished_stage_lasts_until_now() {
        let (timeline, ms) = (Timeline(Some(Arc::default())), Duration::from_millis);
        timeline.enter(Stage::Gate, ms(0));
        assert_eq!(timeline.stages(ms(9)), [("read", ms(9))]);
        timeline.enter(Stage::Inbox, ms(0));
        timeline.enter(Stage::Commit, ms(2));
        assert_eq!(
            timeline.stages(ms(9)),
            [("inbox", ms(2)), ("commit", ms(7))]
        );
        timeline.enter(Stage::Done, ms(5));
        assert_eq!(
            timeline.stages(ms(9)),
            [("inbox", ms(2)), ("commit", ms(3))]
        );
    }

    #[test]
    fn proposed_request_keeps_its_timeline_but_no_longer_waits() {
        let (token, cancellation) = RequestToken::new();
        assert!(token.is_waiting() && token.watch().is_waiting(true));
        cancellation.timeline.enter(Stage::Commit, Duration::ZERO);
        assert!(!token.is_waiting() && !token.watch().is_waiting(true));
    }
}
