//! Reports the progress of a command, and limits its rate.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// Limits the burst after a stall. The rate limiter catches up on at most this much idle time.
const BURST: Duration = Duration::from_millis(250);

/// A stage of a command. Each stage makes one pass over the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Reading a cluster or data directories into an archive.
    Reading,
    /// Checking an archive.
    Verifying,
    /// Writing an archive to a cluster.
    Writing,
    /// Reading the restored data back.
    Comparing,
}

/// Receives the progress of a command, in bytes of keys and values.
pub trait Progress: Send + Sync {
    /// Reports the start of a stage. The total size is not always known.
    fn begin(&self, stage: Stage, total_bytes: Option<u64>);
    /// Reports that `bytes` more bytes have been processed.
    fn advance(&self, bytes: u64);
    /// Reports a problem that does not stop the command.
    fn warn(&self, line: &str);
    /// Reports what the user needs to know if the command is killed.
    fn note(&self, _line: &str) {}
    /// Reports what a script needs to continue after the command is killed. A person does not need
    /// it, because repeating the command gives the same advice.
    fn note_for_script(&self, _line: &str) {}
}

/// Reports nothing.
impl Progress for () {
    fn begin(&self, _: Stage, _: Option<u64>) {}
    fn advance(&self, _: u64) {}
    fn warn(&self, _: &str) {}
}

pub(crate) struct Pace {
    pub(crate) progress: Arc<dyn Progress>,
    bytes_per_second: Option<NonZeroU64>,
    /// When the bytes counted so far would be done if they were processed exactly at the rate
    /// limit.
    due: Instant,
}

impl Pace {
    pub(crate) fn new(progress: Arc<dyn Progress>, bytes_per_second: Option<NonZeroU64>) -> Self {
        Pace {
            progress,
            bytes_per_second,
            due: Instant::now(),
        }
    }

    /// Reports `bytes` as progress, and sleeps as long as the rate limit requires.
    pub(crate) async fn pass(&mut self, bytes: u64) {
        self.progress.advance(bytes);
        if let Some(rate) = self.bytes_per_second {
            let now = Instant::now();
            let earliest = now.checked_sub(BURST).unwrap_or(now);
            self.due =
                self.due.max(earliest) + Duration::from_secs_f64(bytes as f64 / rate.get() as f64);
            sleep_until(self.due).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn rate_limit_allows_only_a_short_burst_after_a_stall() {
        let (mut pace, start) = (
            Pace::new(Arc::new(()), NonZeroU64::new(1000)),
            Instant::now(),
        );
        for _ in 0..10 {
            pace.pass(500).await;
        }
        assert_eq!(start.elapsed(), Duration::from_secs(5));
        tokio::time::sleep(Duration::from_secs(60)).await;
        pace.pass(1000).await;
        assert_eq!(start.elapsed(), Duration::from_secs(66) - BURST);
    }
}
