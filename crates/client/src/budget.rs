//! The deadline and backoff of one operation.
//!
//! The backoff doubles from `pause_min` to `pause_max`. Each pause is a random 50 to 100 % of the
//! backoff, so that clients interrupted by the same election do not all retry at once.
//!
//! Invariants
//! * No attempt starts after the deadline.
//! * After an attempt with an unknown outcome, the operation either succeeds or returns
//!   [`Error::Unknown`], regardless of how later attempts fail.

use crate::environment::Environment;
use crate::{Error, Options, Result};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::borrow::Cow;
use std::time::Duration;
use tokio::time::Instant;

/// The remaining time, backoff state and recorded failures of one operation.
pub(crate) struct RetryBudget {
    environment: Environment,
    started: Instant,
    deadline: Instant,
    pause: Duration,
    pause_max: Duration,
    attempts: u32,
    skipped_backoffs: u32,
    last: Cow<'static, str>,
    unknown: Option<String>,
    /// Whether the deadline passed while a large message was making progress.
    pub(crate) ended_in_transfer: bool,
    seed: u64,
    stream: u64,
    /// Random generator for the backoff jitter. It is created on the first pause, because most
    /// operations never pause.
    jitter: Option<Box<ChaCha8Rng>>,
}

impl RetryBudget {
    /// Starts a budget at the current time. `stream` selects the random sequence for the backoff
    /// jitter, so that each operation of a client gets a different sequence.
    pub(crate) fn start(environment: Environment, options: &Options, stream: u64) -> Self {
        let started = environment.now();
        Self {
            environment,
            started,
            deadline: started + options.operation_timeout,
            pause: options.pause_min,
            pause_max: options.pause_max,
            attempts: 0,
            skipped_backoffs: 0,
            last: "no attempt was made".into(),
            unknown: None,
            ended_in_transfer: false,
            seed: options.seed,
            stream,
            jitter: None,
        }
    }

    /// Shortens the budget so that it ends at most `time` after its start.
    pub(crate) fn limited_to(mut self, time: Duration) -> Self {
        self.deadline = self.started + time.min(self.deadline - self.started);
        self
    }

    /// Counts a new attempt and returns its timeout, which is at most `longest`.
    ///
    /// # Errors
    /// Returns the operation's final error if the deadline has passed.
    pub(crate) fn next_attempt(&mut self, longest: Duration) -> Result<Duration> {
        let left = self.left();
        if left.is_zero() {
            return Err(self.timeout_error());
        }
        self.attempts += 1;
        Ok(left.min(longest))
    }

    /// Returns the time until the deadline.
    pub(crate) fn left(&self) -> Duration {
        self.deadline
            .saturating_duration_since(self.environment.now())
    }

    /// Records the failure of an attempt that certainly changed nothing.
    pub(crate) fn note(&mut self, reason: String) {
        self.last = reason.into();
    }

    /// Returns the failure that was recorded last.
    pub(crate) fn last(&self) -> &str {
        &self.last
    }

    /// Records the failure of an attempt that may have been executed.
    pub(crate) fn note_unknown(&mut self, reason: String) {
        self.unknown = Some(reason.clone());
        self.last = reason.into();
    }

    /// Returns whether any attempt may have been executed.
    pub(crate) fn is_unknown(&self) -> bool {
        self.unknown.is_some()
    }

    /// Returns whether the next attempt may skip the backoff. Only the first `max` calls of this
    /// method return true.
    pub(crate) fn try_skip_backoff(&mut self, max: u32) -> bool {
        self.skipped_backoffs += 1;
        self.skipped_backoffs <= max
    }

    /// Adds the attempts, backoff and failures recorded in `other` to this budget. `other` is the
    /// budget of one part of the same operation.
    pub(crate) fn absorb(&mut self, other: RetryBudget) {
        self.attempts += other.attempts;
        self.pause = self.pause.max(other.pause);
        self.skipped_backoffs = self.skipped_backoffs.max(other.skipped_backoffs);
        if other.attempts > 0 {
            self.last = other.last;
        }
        self.unknown = self.unknown.take().or(other.unknown);
    }

    /// Creates a budget for one part of the operation. The new budget has the same deadline.
    pub(crate) fn part(&self, stream: u64) -> Self {
        Self {
            environment: self.environment.clone(),
            attempts: 0,
            last: self.last.clone(),
            unknown: None,
            ended_in_transfer: false,
            stream,
            jitter: None,
            ..*self
        }
    }

    /// Returns the length of the next pause, and doubles the backoff.
    fn next_pause(&mut self, at_least: Duration) -> Duration {
        let half = self.pause / 2;
        let jitter = self.jitter.get_or_insert_with(|| {
            let mut jitter = ChaCha8Rng::seed_from_u64(self.seed);
            jitter.set_stream(self.stream);
            Box::new(jitter)
        });
        let jittered = half + jitter.random_range(Duration::ZERO..=half);
        self.pause = (self.pause * 2).min(self.pause_max);
        jittered.max(at_least.min(self.pause_max))
    }

    /// Sleeps before the next attempt. The pause is extended to `at_least` if it would be shorter,
    /// but it never exceeds `pause_max` or lasts past the deadline.
    pub(crate) async fn pause(&mut self, at_least: Duration) {
        let until = self.environment.now() + self.next_pause(at_least);
        self.environment.sleep_until(until.min(self.deadline)).await;
    }

    /// Returns the error for an operation that has run out of time.
    pub(crate) fn timeout_error(&self) -> Error {
        self.final_error(Error::Exhausted {
            attempts: self.attempts,
            waited: self.environment.now() - self.started,
            last: self.last.clone().into_owned(),
        })
    }

    /// Returns the error to report after an attempt failed with `error`. If the outcome of an
    /// earlier attempt is unknown, the outcome of the operation is unknown too.
    pub(crate) fn final_error(&self, error: Error) -> Error {
        match &self.unknown {
            Some(last) => Error::Unknown { last: last.clone() },
            None => error,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_with_deterministic_jitter() {
        let options = Options::default();
        let pauses = |stream| {
            let mut budget = RetryBudget::start(Environment::default(), &options, stream);
            (0..12)
                .map(|_| budget.next_pause(Duration::ZERO))
                .collect::<Vec<_>>()
        };
        assert_eq!(pauses(1), pauses(1));
        assert_ne!(pauses(1), pauses(2));
        let mut full = options.pause_min;
        for pause in pauses(3) {
            assert!(
                pause >= full / 2 && pause <= full,
                "{pause:?} outside the upper half of {full:?}"
            );
            full = (full * 2).min(options.pause_max);
        }
    }

    #[test]
    fn backoff_requested_by_the_server_is_honoured_up_to_the_maximum() {
        let options = Options::default();
        let mut budget = RetryBudget::start(Environment::default(), &options, 0);
        let hint = Duration::from_millis(100);
        assert!(budget.next_pause(hint) >= hint);
        assert_eq!(
            budget.next_pause(Duration::from_secs(3600)),
            options.pause_max
        );
    }

    #[tokio::test(start_paused = true)]
    async fn no_attempt_begins_after_the_deadline() {
        let options = Options::default();
        let mut budget = RetryBudget::start(Environment::default(), &options, 0);
        let mut attempts = 0;
        let error = loop {
            match budget.next_attempt(options.attempt_timeout) {
                Ok(time) => {
                    assert!(time <= options.attempt_timeout);
                    attempts += 1;
                    budget.note("no leader".into());
                }
                Err(error) => break error,
            }
            budget.pause(Duration::ZERO).await;
        };
        assert!(attempts < 64, "{attempts} attempts in one budget");
        assert_eq!(
            error,
            Error::Exhausted {
                attempts,
                waited: options.operation_timeout,
                last: "no leader".into()
            }
        );
    }

    #[tokio::test(start_paused = true)]
    async fn unknown_outcome_overrides_later_errors() {
        let options = Options::default();
        let mut budget = RetryBudget::start(Environment::default(), &options, 0);
        let mut part = budget.part(7);
        part.note_unknown("connection lost".into());
        budget.absorb(part);
        budget.note("not leader".into());
        let unknown = Error::Unknown {
            last: "connection lost".into(),
        };
        assert_eq!(budget.timeout_error(), unknown);
        assert_eq!(
            budget.final_error(Error::EntryTooLarge { size: 1 }),
            unknown
        );
    }
}
