//! Compares the replicas of a region.

use std::num::NonZeroU64;
use std::time::Duration;

use strata_proto::stratapb::{Comparison, VerifyRegionRequest};
use tokio::time::{Instant, sleep_until};

use super::{Admin, Client};
use crate::error::Result;

/// The data of one second is read in this many steps.
const STEPS_PER_SECOND: u64 = 4;
/// Maximum pause after a step. Stores drop a comparison that has been idle for a minute.
const PAUSE_MAX: Duration = Duration::from_secs(20);
/// Pause after a step without progress.
const STALL_PAUSE: Duration = Duration::from_millis(100);

impl Admin {
    /// Compares the checksums of a region's voters at one log index. Each replica reads about
    /// `bytes_per_second` at most. `on_progress` receives the number of bytes of each step.
    ///
    /// The replicas agree if the result has no `mismatch`, and each of them has a `crc64`.
    ///
    /// # Errors
    /// [`Error::NotFound`](crate::Error::NotFound) if the region is unknown, and
    /// [`Error::Exhausted`](crate::Error::Exhausted) if the region or the scheduler is unavailable.
    pub async fn verify_region(
        &self,
        region_id: u64,
        bytes_per_second: NonZeroU64,
        mut on_progress: impl FnMut(u64),
    ) -> Result<Comparison> {
        let mut known = Comparison {
            region_id,
            ..Comparison::default()
        };
        while !known.is_done {
            let began = Instant::now();
            let request = VerifyRegionRequest {
                comparison: Some(known.clone()),
                step_bytes: bytes_per_second.get() / STEPS_PER_SECOND,
            };
            let next = self.call_any_node(request, Client::verify_region).await?;
            let pairs = next.replicas.iter().zip(&known.replicas);
            let steps = pairs.map(|(new, old)| new.read_bytes.saturating_sub(old.read_bytes));
            let bytes = steps.max().unwrap_or(0);
            on_progress(bytes);
            let pause = match bytes {
                0 if known.id != 0 && !next.is_done => STALL_PAUSE,
                _ => Duration::from_micros(bytes.saturating_mul(1_000_000) / bytes_per_second),
            };
            sleep_until(began + pause.min(PAUSE_MAX)).await;
            known = next;
        }
        Ok(known)
    }
}
