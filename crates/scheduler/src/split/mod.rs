//! A store's decisions about splitting the regions that it leads.
//!
//! Request   Users and clients request splits directly. The store's own proposals, by size or by load (`load`),
//!           wait in [`AutoSplits`], and the driver runs them one at a time.
//! Split     A [`Split`] tells the driver each step (`procedure`).

mod load;
mod procedure;

use std::collections::BTreeMap;
use std::time::Duration;

use strata_proto::metapb::Region;
use strata_proto::stratapb::Version1Use;
use strata_raftstore::{KeySample, MAX_SPLIT_KEYS, RequestHeader, SplitCause, SplitProposal};

pub use load::BusyRegion;
use load::BusyRegions;
pub use procedure::{IdBlock, Split, SplitStep};

/// Deadline of a split that the store itself has proposed. It proposes it again while the cause lasts.
const SPLIT_TIME: Duration = Duration::from_secs(8);
/// Seconds for which a busy region that no split helps is still reported. After a quiet second it takes ten to
/// find it again.
const HOT_RANGE_SECONDS: u64 = 20;

/// The splits that a store proposes by itself.
#[derive(Debug, Default)]
pub struct AutoSplits {
    /// At most one for each region.
    waiting: BTreeMap<u64, SplitProposal>,
    busy: BusyRegions,
    /// With the seconds for which it is still reported.
    hot_range: Option<(BusyRegion, u64)>,
}

impl AutoSplits {
    /// Queues a proposal, in place of an earlier one for its region.
    pub fn propose(&mut self, proposal: SplitProposal) {
        self.waiting.insert(proposal.region_id, proposal);
    }

    /// Takes the store's key samples, once a second. A region is too busy above `requests_max` requests per
    /// second; 0: never. `led` returns a region if this store leads it: followers serve reads, too.
    pub fn on_samples(
        &mut self,
        samples: &[KeySample],
        requests_max: u64,
        v1: Version1Use,
        led: impl Fn(u64) -> Option<Region>,
    ) {
        // The decision is permanent, and a burst of load is no reason to lock transactions out.
        let allows_plain_keys = v1 == Version1Use::Raw;
        let found = match requests_max {
            0 => None,
            _ => self.busy.observe(samples, requests_max, allows_plain_keys),
        };
        match found.and_then(|found| Some((led(found.region_id)?, found))) {
            Some((_, found)) if found.cuts.is_empty() => {
                self.hot_range = Some((found, HOT_RANGE_SECONDS));
            }
            Some((region, found)) => self.propose(SplitProposal {
                region_id: region.id,
                epoch: region.region_epoch,
                keys: found.cuts,
                cause: SplitCause::Load,
            }),
            None => {
                let left = self.hot_range.take().filter(|(_, seconds)| *seconds > 1);
                self.hot_range = left.map(|(region, seconds)| (region, seconds - 1));
            }
        }
    }

    /// The next split to run. If it succeeds, the driver calls [`AutoSplits::on_split`].
    pub fn next_split(&mut self, now: Duration) -> Option<(Split, SplitCause)> {
        let (region_id, proposal) = self.waiting.pop_first()?;
        let header = RequestHeader {
            region_id,
            epoch: proposal.epoch,
            deadline: now + SPLIT_TIME,
            ..RequestHeader::default()
        };
        let split = Split::new(header, proposal.keys, MAX_SPLIT_KEYS);
        Some((split, proposal.cause))
    }

    /// A proposed split has succeeded.
    pub fn on_split(&mut self, cause: SplitCause) {
        if cause == SplitCause::Load {
            self.busy.was_cut();
        }
    }

    /// The busy region that is not split, if there is one.
    #[must_use]
    pub fn hot_range(&self) -> Option<&BusyRegion> {
        self.hot_range.as_ref().map(|(region, _)| region)
    }
}
