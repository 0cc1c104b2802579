//! The range, peers and epoch of every region of the cluster, in key order.
//!
//! Keys are in the wire format of region boundaries. Ranges are half-open, and an empty end key
//! means unbounded.
//!
//! When a region reports a new range, that range is cut out of the ranges of older regions. An
//! older region keeps the rest of its range until newer regions cover that too. If a lookup sends a
//! client to the older region, the store's response tells the client about the current region.
//!
//! Invariants
//! * No two ranges overlap, and a report never creates a gap.
//! * A report is accepted only if every other region that it overlaps has a lower version.
//! * A region's epoch never decreases.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use strata_keys::is_before;
use strata_planted_faults::planted;
use strata_proto::metapb::{Region, RegionEpoch};
use strata_raftstore::SYSTEM_REGION_ID;

/// An index of all regions except region 1, by ID and by key.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct RegionDirectory {
    /// The regions as last reported.
    by_id: BTreeMap<u64, Arc<Region>>,
    /// Disjoint ranges by start key, each with its region. A region can have several ranges if
    /// newer regions have cut pieces out of its reported range. If the reported range is intact,
    /// this map and `by_id` share one copy of the region.
    ranges: BTreeMap<Bytes, Arc<Region>>,
}

/// A change to a stored record, caused by a report.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Change {
    /// The new record of a region, or `None` if the region no longer has a range.
    Region(u64, Option<Region>),
    /// The new record of the range that starts at this key, or `None` if no range starts there any
    /// more.
    Range(Bytes, Option<Region>),
}

/// The effect of a report on the directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReportVerdict {
    /// The directory already contains this state of the region.
    Known,
    /// The region is new or has changed, and may overlap older regions.
    Changed {
        /// The IDs of the other regions that the reported region overlaps, in ascending order.
        replaced: Vec<u64>,
    },
}

/// Why a report was refused. The directory is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReportRefused {
    /// The region lacks an ID, an epoch or peers, has an empty range, or is region 1.
    #[error("region {0} is malformed or not for the directory")]
    Malformed(u64),
    /// The directory knows a newer state of the region.
    #[error(
        "region {region_id}: the reported epoch {reported_conf_ver}:{reported_version} is older \
         than {known_conf_ver}:{known_version}"
    )]
    StaleEpoch {
        /// The reported region.
        region_id: u64,
        /// The `conf_ver` in the report.
        reported_conf_ver: u64,
        /// The `version` in the report.
        reported_version: u64,
        /// The `conf_ver` in the directory.
        known_conf_ver: u64,
        /// The `version` in the directory.
        known_version: u64,
    },
    /// The epoch is the same, but the range or peers differ.
    #[error("region {0}: range or peers differ under the same epoch")]
    SameEpochDiffers(u64),
    /// Part of the range belongs to another region with the same or a higher version.
    #[error("region {region_id} overlaps region {other_id}, which is not older")]
    Overlaps {
        /// The reported region.
        region_id: u64,
        /// The region in the directory.
        other_id: u64,
    },
}

impl RegionDirectory {
    /// Creates a directory of these regions, except region 1, without checking them. Their IDs
    /// must differ.
    pub fn new(regions: impl IntoIterator<Item = Region>) -> Self {
        let mut directory = RegionDirectory::default();
        for region in regions {
            if region.id != SYSTEM_REGION_ID {
                directory.insert_by_id(region.clone());
                directory.insert_range(region);
            }
        }
        directory
    }

    /// Returns the number of regions.
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Returns whether the directory has no regions.
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Returns the region with this ID, or `None` for region 1 and unknown regions.
    pub fn by_id(&self, region_id: u64) -> Option<&Region> {
        self.by_id.get(&region_id).map(Arc::as_ref)
    }

    /// Returns the region that contains a key.
    pub fn find(&self, key: &[u8]) -> Option<&Region> {
        let (_, region) = self
            .ranges
            .range::<[u8], _>((Bound::Unbounded, Bound::Included(key)))
            .next_back()?;
        is_before(key, &region.end_key).then_some(region)
    }

    /// Returns the region that contains the last key before `end`. Returns `None` if `end` is empty.
    pub(crate) fn find_before(&self, end: &[u8]) -> Option<&Region> {
        let before = (Bound::Unbounded, Bound::Excluded(end));
        let (_, region) = self.ranges.range::<[u8], _>(before).next_back()?;
        (region.end_key.is_empty() || end <= &region.end_key[..]).then_some(region)
    }

    /// Returns whether another region has absorbed `region` in a merge. A region's end key never
    /// changes. Therefore, `region` was absorbed if and only if the last key of its range belongs
    /// to another region with a higher version.
    ///
    /// Returns false if the end key is empty. That is the case for the last region, and for a peer
    /// that does not know its range yet.
    pub(crate) fn is_dead(&self, region: &Region) -> bool {
        !region.end_key.is_empty()
            && region.range_version() > 0
            && (self.find_before(&region.end_key)).is_some_and(|owner| {
                owner.id != region.id && owner.range_version() > region.range_version()
            })
    }

    /// Returns the left neighbour of the region that contains a key.
    pub fn previous(&self, key: &[u8]) -> Option<&Region> {
        let holder = self.find(key)?;
        self.find_before(&holder.start_key)
            .filter(|previous| previous.end_key == holder.start_key)
    }

    /// Iterates in key order over the regions that overlap `start..end`. An empty `end` is
    /// unbounded.
    pub fn scan<'a>(
        &'a self,
        start: &'a [u8],
        end: &'a [u8],
    ) -> impl Iterator<Item = &'a Region> + 'a {
        let from = self
            .find(start)
            .map_or(start, |region| &region.start_key[..]);
        self.ranges
            .range::<[u8], _>((Bound::Included(from), Bound::Unbounded))
            .take_while(move |(key, _)| is_before(key, end))
            .map(|(_, region)| &**region)
    }

    /// Iterates over all ranges in key order. Each item is a `Region` whose start and end keys are
    /// the bounds of the range.
    pub fn ranges(&self) -> impl Iterator<Item = &Region> {
        self.ranges.values().map(Arc::as_ref)
    }

    /// Iterates over all regions as last reported, in ID order.
    pub fn iter(&self) -> impl Iterator<Item = &Region> {
        self.iter_from(0)
    }

    /// Like [`RegionDirectory::iter`], but starts at this ID.
    pub(crate) fn iter_from(&self, first_id: u64) -> impl Iterator<Item = &Region> {
        self.by_id.range(first_id..).map(|(_, region)| &**region)
    }

    /// Checks a report without applying it.
    ///
    /// # Errors
    /// Returns [`ReportRefused`] if the report is malformed, stale or conflicting.
    pub fn check(&self, region: &Region) -> Result<ReportVerdict, ReportRefused> {
        let epoch = well_formed_epoch(region)?;
        if let Some(known) = self.by_id(region.id) {
            let known_epoch = known.epoch();
            if epoch.is_behind(known_epoch) {
                return Err(ReportRefused::StaleEpoch {
                    region_id: region.id,
                    reported_conf_ver: epoch.conf_ver,
                    reported_version: epoch.version,
                    known_conf_ver: known_epoch.conf_ver,
                    known_version: known_epoch.version,
                });
            }
            if known == region {
                return Ok(ReportVerdict::Known);
            }
            if epoch == known_epoch {
                return Err(ReportRefused::SameEpochDiffers(region.id));
            }
        }
        let mut replaced = BTreeSet::new();
        for other in self.scan(&region.start_key, &region.end_key) {
            // The scan starts at or after the region that contains the start key, so every region
            // that it yields overlaps the reported range.
            if other.id == region.id {
                continue;
            }
            if other.range_version() >= epoch.version {
                return Err(ReportRefused::Overlaps {
                    region_id: region.id,
                    other_id: other.id,
                });
            }
            replaced.insert(other.id);
        }
        Ok(ReportVerdict::Changed {
            replaced: replaced.into_iter().collect(),
        })
    }

    /// Applies a report.
    ///
    /// # Errors
    /// Returns [`ReportRefused`] and leaves the directory unchanged if the report fails the check.
    pub fn take(&mut self, region: Region) -> Result<ReportVerdict, ReportRefused> {
        let verdict = self.check(&region)?;
        if let ReportVerdict::Changed { replaced } = &verdict {
            self.place(region, replaced);
        }
        Ok(verdict)
    }

    /// Applies reports in order, skipping those that are refused or change nothing. Returns the
    /// changed records.
    pub(crate) fn apply_all(&mut self, regions: Vec<Region>) -> Vec<Change> {
        let mut changes = Vec::new();
        for region in regions {
            if let Ok(ReportVerdict::Changed { replaced }) = self.check(&region) {
                changes.extend(self.place(region, &replaced));
            }
        }
        changes
    }

    /// Inserts a region, and cuts its range out of every existing range that it overlaps. Those
    /// ranges belong to the regions in `older`, or to the region itself. The caller has checked the
    /// report.
    fn place(&mut self, region: Region, older: &[u64]) -> Vec<Change> {
        if let Some(known) = self.by_id.get(&region.id) {
            let old = known.epoch();
            let new = region.epoch();
            assert!(
                !new.is_behind(old),
                "region {}: epoch regression {old:?} -> {new:?}",
                region.id
            );
        }
        let mut changes = Vec::new();
        let overlapped: Vec<Region> = self
            .scan(&region.start_key, &region.end_key)
            .cloned()
            .collect();
        // This call could create a gap only directly before or after the new range. Remember a
        // covered key on each side, to assert below that both keys are still covered. The assertion
        // ignores existing gaps, because releases below cluster level 2 may have left some.
        let first = overlapped.first().map(|other| other.start_key.clone());
        let end = self.find(&region.end_key).map(|_| region.end_key.clone());
        for other in overlapped {
            assert!(
                other.id == region.id || other.range_version() < region.range_version(),
                "{region:?} would replace {other:?}, which is not older"
            );
            self.ranges.remove(&other.start_key);
            changes.push(Change::Range(other.start_key.clone(), None));
            // Keep the parts of the older range that the report does not cover, so that no gap
            // appears. The planted fault drops these parts.
            let left =
                remaining_parts(&other, &region).filter(|_| !planted!(UncoveredRangeDropped));
            for part in left {
                changes.push(Change::Range(part.start_key.clone(), Some(part.clone())));
                self.ranges.insert(part.start_key.clone(), part.into());
            }
        }
        let start_key = region.start_key.clone();
        changes.push(Change::Range(start_key.clone(), Some(region.clone())));
        changes.push(Change::Region(region.id, Some(region.clone())));
        let region = Arc::new(region);
        self.ranges.insert(start_key, region.clone());
        let inside = || self.scan(&region.start_key, &region.end_key);
        assert!(
            inside().eq([&*region]),
            "{region:?} overlaps {:?}",
            Vec::from_iter(inside())
        );
        for key in first.iter().chain(&end) {
            assert!(
                self.find(key).is_some() || planted!(UncoveredRangeDropped),
                "{region:?} leaves a gap at {key:?}"
            );
        }
        self.by_id.insert(region.id, region);
        for id in older {
            let Some(known) = self.by_id.get(id) else {
                continue;
            };
            let has_range = self
                .scan(&known.start_key, &known.end_key)
                .any(|range| range.id == *id);
            if !has_range {
                self.by_id.remove(id);
                changes.push(Change::Region(*id, None));
            }
        }
        changes
    }

    /// Adds a region to the index by ID, but not to the index by key.
    pub(crate) fn insert_by_id(&mut self, region: Region) {
        if region.id != SYSTEM_REGION_ID {
            self.by_id.insert(region.id, region.into());
        }
    }

    /// Adds a range under its start key.
    pub(crate) fn insert_range(&mut self, region: Region) {
        let same = self
            .by_id
            .get(&region.id)
            .filter(|known| ***known == region);
        let region = same.cloned().unwrap_or_else(|| region.into());
        self.ranges.insert(region.start_key.clone(), region);
    }
}

/// Returns the parts of `range` before and after `taken`.
fn remaining_parts(range: &Region, taken: &Region) -> impl Iterator<Item = Region> {
    let front = (range.start_key < taken.start_key).then(|| Region {
        end_key: taken.start_key.clone(),
        ..range.clone()
    });
    let has_back = !taken.end_key.is_empty() && is_before(&taken.end_key, &range.end_key);
    let back = has_back.then(|| Region {
        start_key: taken.end_key.clone(),
        ..range.clone()
    });
    front.into_iter().chain(back)
}

/// Returns the region's epoch, or an error if the region is malformed.
fn well_formed_epoch(region: &Region) -> Result<RegionEpoch, ReportRefused> {
    let range_is_empty = !is_before(&region.start_key, &region.end_key);
    match region.region_epoch {
        Some(epoch)
            if region.id > SYSTEM_REGION_ID && !region.peers.is_empty() && !range_is_empty =>
        {
            Ok(epoch)
        }
        _ => Err(ReportRefused::Malformed(region.id)),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use strata_proto::metapb::Peer;

    pub(crate) fn region(id: u64, start: &str, end: &str, conf_ver: u64, version: u64) -> Region {
        Region {
            id,
            start_key: Bytes::copy_from_slice(start.as_bytes()),
            end_key: Bytes::copy_from_slice(end.as_bytes()),
            region_epoch: Some(RegionEpoch { conf_ver, version }),
            peers: (1..=3)
                .map(|store_id| Peer {
                    id: id * 10 + store_id,
                    store_id,
                    ..Default::default()
                })
                .collect(),
            ..Default::default()
        }
    }

    fn three() -> RegionDirectory {
        RegionDirectory::new([
            region(1, "", "", 1, 1),
            region(2, "", "g", 1, 1),
            region(3, "g", "p", 1, 1),
            region(4, "p", "", 1, 1),
        ])
    }

    fn ids<'a>(regions: impl Iterator<Item = &'a Region>) -> Vec<u64> {
        regions.map(|region| region.id).collect()
    }

    #[test]
    fn lookup_finds_user_regions_but_never_region_1() {
        let directory = three();
        let find = |key: &str| directory.find(key.as_bytes()).map(|region| region.id);
        assert_eq!(find(""), Some(2));
        assert_eq!(find("fz"), Some(2));
        assert_eq!(find("g"), Some(3));
        assert_eq!(find("zzz"), Some(4));
        assert_eq!(directory.by_id(1), None);
        assert_eq!(directory.len(), 3);
        assert_eq!(directory.previous(b"a"), None);
        assert_eq!(directory.previous(b"g").map(|region| region.id), Some(2));
        assert_eq!(directory.previous(b"z").map(|region| region.id), Some(3));
    }

    #[test]
    fn previous_region_is_not_found_across_a_gap() {
        let directory = RegionDirectory::new([region(2, "", "g", 1, 1), region(4, "p", "", 1, 1)]);
        assert_eq!(directory.find(b"h"), None);
        assert_eq!(directory.previous(b"z"), None);
    }

    #[test]
    fn scan_returns_exactly_the_overlapping_regions() {
        let directory = three();
        assert_eq!(ids(directory.scan(b"", b"")), [2, 3, 4]);
        assert_eq!(ids(directory.scan(b"h", b"")), [3, 4]);
        assert_eq!(ids(directory.scan(b"a", b"g")), [2]);
        assert_eq!(ids(directory.scan(b"a", b"h")), [2, 3]);
    }

    #[test]
    fn a_stale_epoch_is_refused() {
        let mut directory = three();
        directory.take(region(3, "g", "p", 3, 1)).unwrap();
        for (conf_ver, version) in [(2, 1), (2, 9), (9, 0)] {
            let report = region(3, "g", "p", conf_ver, version);
            assert!(
                matches!(
                    directory.take(report),
                    Err(ReportRefused::StaleEpoch { region_id: 3, .. })
                ),
                "{conf_ver}:{version}"
            );
        }
        assert_eq!(
            directory.take(region(3, "g", "p", 3, 1)),
            Ok(ReportVerdict::Known)
        );
        let mut other_peers = region(3, "g", "p", 3, 1);
        other_peers.peers.pop();
        assert_eq!(
            directory.take(other_peers),
            Err(ReportRefused::SameEpochDiffers(3))
        );
    }

    /// The parts of a split may be reported separately, in any order and with delays.
    #[test]
    fn report_trims_older_regions_without_leaving_a_gap() {
        let parts = [
            region(7, "g", "j", 1, 3),
            region(8, "j", "m", 1, 3),
            region(3, "m", "p", 1, 3),
        ];
        for order in [[0, 1, 2], [2, 1, 0], [1, 2, 0], [1, 0, 2]] {
            let mut directory = three();
            for at in order {
                directory.take(parts[at].clone()).unwrap();
                let ends: Vec<_> = directory.ranges().map(|one| one.end_key.clone()).collect();
                let starts = directory.ranges().skip(1).map(|one| one.start_key.clone());
                let starts: Vec<_> = starts.chain([Bytes::new()]).collect();
                assert_eq!(starts, ends, "{order:?}, after {at}");
            }
            assert_eq!(ids(directory.ranges()), [2, 7, 8, 3, 4]);
            let shown: Vec<_> = directory.scan(b"g", b"p").cloned().collect();
            assert_eq!(shown, parts);
        }
        // Until the new region reports, its keys still map to the old region.
        let mut directory = three();
        directory.take(parts[2].clone()).unwrap();
        let found = directory.find(b"h").unwrap();
        assert_eq!((found.id, &found.end_key[..]), (3, &b"m"[..]));
    }

    #[test]
    fn report_is_accepted_only_if_overlapping_regions_are_older() {
        let mut directory = three();
        assert_eq!(
            directory.take(region(9, "h", "k", 1, 1)),
            Err(ReportRefused::Overlaps {
                region_id: 9,
                other_id: 3
            })
        );
        directory.take(region(3, "g", "k", 1, 2)).unwrap();
        directory.take(region(9, "k", "p", 1, 2)).unwrap();
        assert_eq!(ids(directory.scan(b"", b"")), [2, 3, 9, 4]);
        assert_eq!(
            directory.take(region(3, "g", "p", 1, 3)),
            Ok(ReportVerdict::Changed { replaced: vec![9] })
        );
        assert_eq!(ids(directory.scan(b"", b"")), [2, 3, 4]);
    }

    #[test]
    fn malformed_reports_are_refused() {
        let mut directory = three();
        let mut no_epoch = region(5, "a", "b", 1, 9);
        no_epoch.region_epoch = None;
        let mut no_peers = region(5, "a", "b", 1, 9);
        no_peers.peers.clear();
        for wrong in [
            no_epoch,
            no_peers,
            region(5, "b", "b", 1, 9),
            region(1, "a", "b", 1, 9),
            region(0, "a", "b", 1, 9),
        ] {
            assert!(matches!(
                directory.take(wrong),
                Err(ReportRefused::Malformed(_))
            ));
        }
        assert_eq!(directory, three());
    }
}
