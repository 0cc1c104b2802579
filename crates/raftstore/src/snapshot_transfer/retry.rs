//! Decides whether and when to resend a snapshot after its stream has failed.
//!
//! After a transient error (a broken connection, a busy receiver or a corrupt frame), a new stream
//! is opened after a delay, as long as the transfer makes progress. The transfer is abandoned
//! immediately if the receiver does not need the snapshot or this store cannot read it. The failure
//! is then reported to the Raft core, which sends a newer snapshot if the follower still needs one.

use std::time::Duration;

use strata_proto::stratapb::SnapshotRefusalKind;

use super::TransferOptions;
use super::sender::SendError;

/// The retry state for sending one snapshot to one peer.
#[derive(Debug)]
pub struct SendRetry {
    pause_min: Duration,
    pause_max: Duration,
    timeout: Duration,
    pause: Duration,
    /// When the transfer last made progress, or when the first stream started.
    progressed_at: Duration,
    /// The largest number of bytes that the receiver has acknowledged.
    held_bytes: u64,
}

impl SendRetry {
    /// Creates the retry state for a transfer whose first stream starts at `now`.
    #[must_use]
    pub fn new(options: &TransferOptions, now: Duration) -> Self {
        SendRetry {
            pause_min: options.retry_pause_min,
            pause_max: options.retry_pause_max,
            timeout: options.send_timeout,
            pause: options.retry_pause_min,
            progressed_at: now,
            held_bytes: 0,
        }
    }

    /// Records how many bytes the receiver has. A transfer that makes progress is never abandoned.
    pub fn on_held(&mut self, now: Duration, held_bytes: u64) {
        if held_bytes > self.held_bytes {
            self.held_bytes = held_bytes;
            self.progressed_at = now;
            self.pause = self.pause_min;
        }
    }

    /// Records that the snapshot waited in the send queue for `time`. That wait does not count
    /// towards the timeout.
    pub fn on_waited(&mut self, time: Duration) {
        self.progressed_at += time;
    }

    /// Returns the delay before the next stream, or `None` to abandon the transfer.
    pub fn on_error(&mut self, now: Duration, cause: &SendError) -> Option<Duration> {
        let is_transient = match cause {
            SendError::Refused { kind, .. } => match kind {
                SnapshotRefusalKind::Busy
                | SnapshotRefusalKind::DamagedFrame
                | SnapshotRefusalKind::DamagedFile => true,
                SnapshotRefusalKind::UnspecifiedRefusal
                | SnapshotRefusalKind::Unwanted
                | SnapshotRefusalKind::Malformed
                | SnapshotRefusalKind::Failed => false,
            },
            SendError::Unexpected(_) | SendError::Stalled { .. } | SendError::Broken(_) => true,
            SendError::Files(_) | SendError::Gone | SendError::Outdated { .. } => false,
        };
        let pause = self.pause;
        if !is_transient || now + pause >= self.progressed_at + self.timeout {
            return None;
        }
        self.pause = (pause * 2).min(self.pause_max);
        Some(pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn options() -> TransferOptions {
        TransferOptions {
            retry_pause_min: SECOND,
            retry_pause_max: SECOND * 4,
            send_timeout: SECOND * 20,
            ..TransferOptions::default()
        }
    }

    fn broken() -> SendError {
        SendError::Broken("connection reset".to_owned())
    }

    fn refused(kind: SnapshotRefusalKind) -> SendError {
        SendError::Refused {
            kind,
            reason: String::new(),
        }
    }

    #[test]
    fn retries_back_off_exponentially_until_the_timeout() {
        let mut retry = SendRetry::new(&options(), SECOND);
        let mut now = SECOND;
        let mut pauses = Vec::new();
        while let Some(pause) = retry.on_error(now, &broken()) {
            pauses.push(pause.as_secs());
            now += pause;
            assert!(
                now < SECOND * 21,
                "retried at {now:?}, after the timeout at 21 s"
            );
        }
        assert_eq!(pauses, [1, 2, 4, 4, 4, 4]);
    }

    #[test]
    fn progress_resets_the_retry_delay() {
        let mut retry = SendRetry::new(&options(), Duration::ZERO);
        for second in 1..100 {
            let now = SECOND * second;
            retry.on_held(now, u64::from(second));
            assert_eq!(retry.on_error(now, &broken()), Some(SECOND));
        }
        // Acknowledging the same bytes again is not progress.
        retry.on_held(SECOND * 200, 99);
        assert_eq!(retry.on_error(SECOND * 200, &broken()), None);
    }

    #[test]
    fn time_spent_queued_does_not_count_towards_the_timeout() {
        let mut retry = SendRetry::new(&options(), Duration::ZERO);
        retry.on_waited(SECOND * 30);
        assert_eq!(retry.on_error(SECOND * 40, &broken()), Some(SECOND));
        assert_eq!(retry.on_error(SECOND * 48, &broken()), None);
    }

    #[test]
    fn only_transient_errors_are_retried() {
        for (kind, again) in [
            (SnapshotRefusalKind::Busy, true),
            (SnapshotRefusalKind::DamagedFrame, true),
            (SnapshotRefusalKind::DamagedFile, true),
            (SnapshotRefusalKind::Unwanted, false),
            (SnapshotRefusalKind::Malformed, false),
            (SnapshotRefusalKind::Failed, false),
            (SnapshotRefusalKind::UnspecifiedRefusal, false),
        ] {
            let mut retry = SendRetry::new(&options(), Duration::ZERO);
            let pause = retry.on_error(Duration::ZERO, &refused(kind));
            assert_eq!(pause.is_some(), again, "{kind:?}");
        }
        let mut retry = SendRetry::new(&options(), Duration::ZERO);
        let outdated = SendError::Outdated { term: 6 };
        assert_eq!(retry.on_error(Duration::ZERO, &outdated), None);
    }
}
