//! Chooses the retention and the hold. The repository stores both, so that a run without their flags
//! never shortens them.

use std::time::Duration;

use super::{Follower, Source};
use crate::Result;
use crate::repository::{between, date};

const DAY: Duration = Duration::from_secs(86_400);
const RETAIN: Duration = DAY.saturating_mul(7);
const HOLD: Duration = DAY;
/// The default lag of a finding, unless three intervals are longer.
const MAX_LAG: Duration = Duration::from_secs(300);

impl<S: Source> Follower<'_, S> {
    pub(super) fn retention(&self) -> Duration {
        Duration::from_millis(self.state.borrow().head.manifest.retain_ms)
    }

    pub(super) fn hold_time(&self) -> Duration {
        Duration::from_millis(self.state.borrow().head.manifest.hold_ms)
    }

    pub(super) fn max_lag(&self) -> Duration {
        let usual = if self.options.once {
            self.hold_time()
        } else {
            MAX_LAG.max(3 * self.options.interval)
        };
        self.options.max_lag.unwrap_or(usual)
    }

    /// Sets the periods of this run, which its first entry then stores.
    pub(super) async fn choose_periods(&self) -> Result<()> {
        let (now_ts, options) = (self.source.now().await?, self.options);
        let stored = Some(self.retention()).filter(|time| !time.is_zero());
        let mut retain = options.retain.or(stored).unwrap_or(RETAIN);
        let hold = options
            .hold
            .unwrap_or(HOLD.max(self.hold_time()).max(2 * options.interval));
        let oldest_kept = self.oldest_base_within(retain, now_ts);
        let manifest = &mut self.state.borrow_mut().head.manifest;
        if let Some(kept) = oldest_kept.filter(|_| stored.is_none_or(|stored| retain < stored)) {
            if options.retain.is_some() {
                options.progress.warn(&format!(
                    "with this --retain, the times before {} expire now",
                    date(kept.from_ts)
                ));
            } else {
                let days = between(manifest.bases[0].from_ts, now_ts).as_secs() / DAY.as_secs() + 1;
                retain = DAY * days as u32;
                options.progress.warn(&format!(
                    "the repository has no stored retention, so it keeps its present span of {days}d: change that with --retain"
                ));
            }
        }
        (manifest.retain_ms, manifest.hold_ms) =
            (retain.as_millis() as u64, hold.as_millis() as u64);
        Ok(())
    }
}
