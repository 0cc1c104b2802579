//! Rate-limits the warnings that can be triggered by anyone with access to the node's port.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Minimum time between two warnings of one kind.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Allows one warning per interval, by remembering when the last warning was logged.
#[derive(Default)]
pub(crate) struct WarningLimit(Mutex<Option<Instant>>);

impl WarningLimit {
    pub(crate) fn allows(&self, now: Instant) -> bool {
        let mut last = self.0.lock();
        let allows = last.is_none_or(|last| now.duration_since(last) >= WARNING_INTERVAL);
        if allows {
            *last = Some(now);
        }
        allows
    }
}
