//! Splits by size: when a leader has its region measured, and what follows.
//!
//! Measure  After its election, and whenever a sixteenth of the size limit was written since the last time.
//!          The region worker measures one region after the other.
//! Split    If the region is too large, the answer has split keys, and the driver is asked for the split: it
//!          gets the new ids from region 1. If the region is not split within [`SPLIT_TIME`], it is measured
//!          again. So it is after a pause if the search for keys gave up.

use std::time::Duration;

use strata_storage::Engine;

use super::proposal::{SplitCause, SplitProposal};
use super::size::Measured;
use crate::level::SPLIT_LEVEL;
use crate::local_regions::{SYSTEM_REGION_ID, range_version};
use crate::message::job::RegionJob;
use crate::options::StoreOptions;
use crate::peer::Peer;
use crate::peer::context::StepContext;

/// A region is measured again when its size limit divided by this was written.
const PARTS: u64 = 16;
/// How long a requested split may take.
const SPLIT_TIME: Duration = Duration::from_secs(10);
/// Pause before a region is measured again if the search for split keys gave up.
const GIVEN_UP_PAUSE: Duration = Duration::from_secs(60);

impl<E: Engine> Peer<E> {
    /// Whether the region is to be measured now or later, so that the peer must not hibernate.
    pub(crate) fn awaits_measure(&self, options: &StoreOptions) -> bool {
        let size = &self.size;
        let is_news = size.bytes.is_none() || size.written >= options.region_split_bytes / PARTS;
        self.splits_by_size(options)
            && !size.is_measuring
            && (is_news || size.measures_again_at.is_some())
    }

    fn splits_by_size(&self, options: &StoreOptions) -> bool {
        self.leads()
            && self.region.id != SYSTEM_REGION_ID
            && options.region_split_bytes > 0
            && options.cluster_level.get() >= SPLIT_LEVEL
    }

    /// Has the region measured if that is due.
    pub(crate) fn maybe_measure(&mut self, context: &mut StepContext<'_>) {
        let now = context.now.monotonic;
        let waits = self.size.measures_again_at.is_some_and(|until| now < until);
        if !self.awaits_measure(context.options) || waits {
            return;
        }
        self.size.is_measuring = true;
        self.size.written = 0;
        context.out.jobs.push(RegionJob::Measure {
            region_id: self.region.id,
            bytes_max: context.options.region_split_bytes,
        });
    }

    /// The region worker has measured the region, whose range had this version.
    pub(crate) fn on_measured(
        &mut self,
        context: &mut StepContext<'_>,
        version: u64,
        measured: Measured,
    ) {
        self.size.is_measuring = false;
        self.size.measures_again_at = None;
        if !self.leads() || version != range_version(&self.region) {
            self.size.bytes = None;
            return;
        }
        self.size.bytes = Some(measured.bytes);
        if !measured.cuts.is_empty() {
            self.size.measures_again_at = Some(context.now.monotonic + SPLIT_TIME);
            context.out.splits.push(SplitProposal {
                region_id: self.region.id,
                epoch: self.region.region_epoch,
                keys: measured.cuts,
                cause: SplitCause::Size,
            });
        } else if measured.gave_up {
            self.size.measures_again_at = Some(context.now.monotonic + GIVEN_UP_PAUSE);
        }
    }
}
