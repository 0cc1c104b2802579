//! Splits by size: when a leader measures its region, and what it does with the result.
//!
//! A leader measures its region after being elected, and whenever a sixteenth of the size limit has
//! been written since the last measurement. It also measures after deletions, because a small
//! region may be merged, and after flushes or compactions have changed its size (`store::resize`). The region
//! worker measures one region at a time.
//!
//! If the region is too large, the result contains split keys, and the leader requests a split from
//! the driver, which allocates the new IDs from region 1. If the region has not been split within
//! [`SPLIT_TIME`], the leader measures it again. The leader also repeats the measurement, after a
//! delay, if the region worker abandoned the search for split keys.

use std::time::Duration;

use strata_storage::Engine;

use super::uncompressed::MERGEABLE_PART;
use crate::local_regions::SYSTEM_REGION_ID;
use crate::message::job::RegionJob;
use crate::message::split::{Measured, SplitCause, SplitProposal};
use crate::options::StoreOptions;
use crate::peer::Peer;
use crate::peer::context::StepContext;

/// A region is measured again once the bytes written since its last measurement reach
/// `region_split_bytes / PARTS`.
const PARTS: u64 = 16;
/// How long a requested split may take.
const SPLIT_TIME: Duration = Duration::from_secs(10);
/// Delay before a region is measured again after the search for split keys was abandoned.
const ABANDONED_SEARCH_DELAY: Duration = Duration::from_secs(60);
/// Minimum interval between two measurements that are triggered by deletions.
const SHRINK_CHECK_INTERVAL: Duration = Duration::from_secs(5);

impl<E: Engine> Peer<E> {
    /// Returns whether a measurement is due or scheduled. The peer must stay awake while this is
    /// true.
    pub(crate) fn awaits_measure(&self, options: &StoreOptions) -> bool {
        let size = &self.size;
        self.splits_by_size(options)
            && !size.is_measuring
            && (self.has_outdated_size(options) || size.has_shrunk)
    }

    fn has_outdated_size(&self, options: &StoreOptions) -> bool {
        self.size.bytes.is_none()
            || self.size.is_expired
            || self.size.written >= options.region_split_bytes / PARTS
            || self.size.measures_again_at.is_some()
    }

    pub(crate) fn splits_by_size(&self, options: &StoreOptions) -> bool {
        self.leads() && self.region.id != SYSTEM_REGION_ID && options.region_split_bytes > 0
    }

    /// Schedules a measurement if one is due.
    pub(crate) fn maybe_measure(&mut self, context: &mut StepContext<'_>) {
        let now = context.now.monotonic;
        let waits = self.size.measures_again_at.is_some_and(|until| now < until);
        if !self.awaits_measure(context.options) || waits {
            return;
        }
        if !self.has_outdated_size(context.options) {
            if now < self.size.shrink_check_at {
                return;
            }
            self.size.shrink_check_at = now + SHRINK_CHECK_INTERVAL;
        }
        context.out.jobs.push(RegionJob::Measure {
            region_id: self.region.id,
            bytes_max: context.options.region_split_bytes,
            response_bytes_max: context.options.max_response_bytes as u64,
            uncompressed: self.size.start_measuring(),
        });
    }

    /// Handles the region worker's measurement. `version` is the region's epoch version at the time
    /// of the measurement.
    pub(crate) fn on_measured(
        &mut self,
        context: &mut StepContext<'_>,
        version: u64,
        measured: Measured,
    ) {
        self.size.is_measuring = false;
        self.size.measures_again_at = None;
        if !self.leads() || version != self.region.range_version() {
            self.size.bytes = None;
            return;
        }
        self.size.bytes = Some(measured.bytes);
        let unmergeable = context.options.region_split_bytes / MERGEABLE_PART;
        self.size.reported_min = if measured.is_large() { unmergeable } else { 0 };
        self.size.uncompressed = measured.uncompressed;
        if !measured.split_keys.is_empty() {
            self.size.measures_again_at = Some(context.now.monotonic + SPLIT_TIME);
            context.out.splits.push(SplitProposal {
                region_id: self.region.id,
                epoch: self.region.region_epoch,
                keys: measured.split_keys,
                cause: SplitCause::Size,
            });
        } else if measured.search_abandoned {
            self.size.measures_again_at = Some(context.now.monotonic + ABANDONED_SEARCH_DELAY);
        }
    }
}
