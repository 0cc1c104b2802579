//! A store's decisions about splitting the regions that it leads.
//!
//! 1. Request: users and clients request splits directly. The store's own proposals, by size or by
//!    load (`load`), are queued in [`AutoSplits`], and the driver runs them one at a time.
//! 2. Filter: if the API v1 mode is transactional, only memcomparable-encoded keys may be
//!    boundaries. Unencoded ("plain") keys are then dropped from each proposal. If no key remains,
//!    the region is reported as oversized.
//! 3. Split: a [`Split`] guides the driver through each step (`procedure`).

mod load;
mod procedure;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use strata_keys::memcomparable::is_encoding;
use strata_proto::metapb::Region;
use strata_proto::stratapb::Version1Use;
use strata_raftstore::{KeySample, MAX_SPLIT_KEYS, RequestHeader, SplitCause, SplitProposal};

pub use load::BusyRegion;
use load::BusyRegions;
pub use procedure::{IdBlock, Split, SplitStep};

/// Timeout of an automatic split. The store proposes the split again while its cause persists.
const SPLIT_TIME: Duration = Duration::from_secs(8);
/// If a split would not help a busy region, the store reports the region as a hot range. The report
/// continues for this many seconds after the region was last detected as busy. Detection takes ten
/// busy seconds in a row, so without this delay, one quiet second would interrupt the report for
/// ten seconds.
const HOT_RANGE_SECONDS: u64 = 20;
/// How long the store reports an oversized region that cannot be split. The region's leader
/// proposes the split again every ten seconds, which renews the report.
const OVERSIZED_TIME: Duration = Duration::from_secs(30);

/// The splits that a store proposes by itself.
#[derive(Debug, Default)]
pub struct AutoSplits {
    /// Queued proposals, at most one per region.
    waiting: BTreeMap<u64, SplitProposal>,
    busy: BusyRegions,
    /// The busy region that is not being split, and the number of seconds for which the store will
    /// still report it.
    hot_range: Option<(BusyRegion, u64)>,
    /// For each oversized region: the time until which it is reported, and one of its unencoded
    /// split keys.
    oversized: BTreeMap<u64, (Duration, Bytes)>,
}

impl AutoSplits {
    /// Queues a proposal, replacing any earlier one for its region.
    pub fn propose(&mut self, proposal: SplitProposal) {
        self.waiting.insert(proposal.region_id, proposal);
    }

    /// Handles the store's key samples, once a second. A region is too busy above `requests_max`
    /// requests per second; 0 disables the check. Followers also serve reads, so the samples can
    /// include regions that this store does not lead. `led` must return `None` for those regions.
    pub fn on_samples(
        &mut self,
        samples: &[KeySample],
        requests_max: u64,
        v1: Version1Use,
        led: impl Fn(u64) -> Option<Region>,
    ) {
        // Allow unencoded split keys only if the API v1 mode is already raw. A split at an
        // unencoded key permanently sets the mode to raw, and a burst of load must not make
        // transactions impossible.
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

    /// Returns whether a queued split would make the API v1 mode raw, if it is undecided.
    #[must_use]
    pub fn has_plain_keys(&self) -> bool {
        let mut keys = self.waiting.values().flat_map(|proposal| &proposal.keys);
        keys.any(|key| !is_encoding(key))
    }

    /// Drops the queued unencoded keys without reporting their regions, which propose them again.
    pub fn postpone_plain_keys(&mut self) {
        for proposal in self.waiting.values_mut() {
            proposal.keys.retain(|key| is_encoding(key));
        }
    }

    /// Returns the next split to run. If it succeeds, the driver calls [`AutoSplits::on_split`].
    pub fn next_split(&mut self, now: Duration, v1: Version1Use) -> Option<(Split, SplitCause)> {
        self.oversized.retain(|_, (until, _)| now < *until);
        let proposal = loop {
            let (region_id, mut proposal) = self.waiting.pop_first()?;
            let first = proposal.keys.first().cloned();
            if v1 == Version1Use::Transactional {
                proposal.keys.retain(|key| is_encoding(key));
            }
            if !proposal.keys.is_empty() {
                self.oversized.remove(&region_id);
                break proposal;
            }
            if let (SplitCause::Size, Some(key)) = (proposal.cause, first) {
                self.oversized
                    .insert(region_id, (now + OVERSIZED_TIME, key));
            }
        };
        let header = RequestHeader {
            region_id: proposal.region_id,
            epoch: proposal.epoch,
            deadline: now + SPLIT_TIME,
            ..RequestHeader::default()
        };
        let split = Split::new(header, proposal.keys, MAX_SPLIT_KEYS);
        Some((split, proposal.cause))
    }

    /// Records that a proposed split has succeeded.
    pub fn on_split(&mut self, cause: SplitCause) {
        if cause == SplitCause::Load {
            self.busy.on_split();
        }
    }

    /// Returns the region, if any, that is too busy but is not being split.
    #[must_use]
    pub fn hot_range(&self) -> Option<&BusyRegion> {
        self.hot_range.as_ref().map(|(region, _)| region)
    }

    /// Iterates over the regions that are too large, but cannot be split because none of their
    /// split keys is memcomparable-encoded. Yields each region's ID and one such key.
    pub fn oversized(&self, now: Duration) -> impl Iterator<Item = (u64, &Bytes)> {
        let current = self
            .oversized
            .iter()
            .filter(move |(_, (until, _))| now < *until);
        current.map(|(region_id, (_, key))| (*region_id, key))
    }
}

#[cfg(test)]
mod tests {
    use strata_keys::memcomparable::encode;
    use strata_raftstore::RequestBody;

    use super::*;

    const NOW: Duration = Duration::from_secs(1);
    const PLAIN: Bytes = Bytes::from_static(b"customer/7");

    fn propose(splits: &mut AutoSplits, region_id: u64, keys: &[Bytes]) {
        splits.propose(SplitProposal {
            region_id,
            epoch: None,
            keys: keys.to_vec(),
            cause: SplitCause::Size,
        });
    }

    /// Returns the region ID and keys of the next split.
    fn next(splits: &mut AutoSplits, v1: Version1Use) -> Option<(u64, Vec<Bytes>)> {
        let (mut split, _) = splits.next_split(NOW, v1)?;
        let step = split.step(NOW, &Region::default(), v1, &mut IdBlock::default());
        let SplitStep::Request(request) = step else {
            panic!("{step:?}")
        };
        let RequestBody::Split { keys, .. } = request.body else {
            panic!("{request:?}")
        };
        Some((request.header.region_id, keys))
    }

    #[test]
    fn split_by_size_drops_unencoded_keys_only_in_transactional_mode() {
        let keys = [encode(b"a").into(), PLAIN, encode(b"z").into()];
        for (v1, expected) in [
            (Version1Use::Undecided, keys.to_vec()),
            (Version1Use::Raw, keys.to_vec()),
            (
                Version1Use::Transactional,
                vec![keys[0].clone(), keys[2].clone()],
            ),
        ] {
            let mut splits = AutoSplits::default();
            propose(&mut splits, 2, &keys);
            assert_eq!(next(&mut splits, v1), Some((2, expected)));
            assert_eq!(splits.oversized(NOW).count(), 0);
        }
    }

    #[test]
    fn region_with_only_unencoded_split_keys_is_reported_as_oversized() {
        let (mut splits, v1) = (AutoSplits::default(), Version1Use::Transactional);
        let encoded = vec![Bytes::from(encode(b"z"))];
        propose(&mut splits, 2, &[PLAIN]);
        propose(&mut splits, 3, &encoded);
        assert_eq!(next(&mut splits, v1), Some((3, encoded.clone())));
        assert_eq!(next(&mut splits, v1), None);
        assert_eq!(Vec::from_iter(splits.oversized(NOW)), [(2, &PLAIN)]);
        assert_eq!(splits.oversized(NOW + OVERSIZED_TIME).count(), 0);
        propose(&mut splits, 2, &encoded);
        assert_eq!(next(&mut splits, v1), Some((2, encoded)));
        assert_eq!(splits.oversized(NOW).count(), 0);
    }
}
