//! Distinguishes a slow link from an unresponsive node.
//!
//! Only received bytes count as progress, because the kernel of a frozen node still accepts data.
//! Progress is recorded per connection, because small calls and pings queue behind large messages.
//! Small messages alone never count, so they cannot hide a lost response.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

/// Minimum size of a large request, or of a chunk of a large response. A full frame has 16 KiB.
pub(super) const LARGE_BYTES: usize = 8 << 10;

/// The progress of a connection's large messages.
#[derive(Default)]
pub(super) struct Progress {
    last: Mutex<Option<Instant>>,
    /// Number of large requests without a response.
    uploads: watch::Sender<usize>,
}

/// Counts a large request until it is dropped.
pub(super) struct Upload<'a>(&'a Progress);

impl Drop for Upload<'_> {
    fn drop(&mut self) {
        self.0.uploads.send_modify(|count| *count -= 1);
    }
}

impl Progress {
    pub(super) fn record(&self) {
        *self.last.lock() = Some(Instant::now());
    }

    /// Returns what remains of a `timeout` that started with the last progress.
    pub(super) fn time_left(&self, timeout: Duration) -> Duration {
        let last = *self.last.lock();
        last.map_or(Duration::ZERO, |last| {
            timeout.saturating_sub(last.elapsed())
        })
    }

    pub(super) fn begin_upload(&self) -> Upload<'_> {
        self.uploads.send_modify(|count| *count += 1);
        Upload(self)
    }

    pub(super) fn is_uploading(&self) -> bool {
        *self.uploads.borrow() > 0
    }

    pub(super) async fn wait_for_upload(&self) {
        let mut uploads = self.uploads.subscribe();
        // The wait cannot fail, because `self` holds the sender.
        let _ = uploads.wait_for(|count| *count > 0).await;
    }
}
