//! Implements `BatchScanRegions` by scanning each range and removing duplicate regions.

use std::collections::BTreeSet;

use strata_control::response;
use strata_keys::is_before;
use strata_proto::pdpb::{BatchScanRegionsResponse, ErrorType, KeyRange, Region};

/// Regions found so far.
pub(super) struct FoundRegions {
    regions: Vec<Region>,
    ids: BTreeSet<u64>,
    /// Maximum total number of regions.
    limit: usize,
    /// Whether a gap in a range is an error.
    require_coverage: bool,
    gap: bool,
}

impl FoundRegions {
    /// Creates an empty result. As in the request, a `limit` of 0 or less means no limit.
    pub(super) fn new(limit: i32, require_coverage: bool) -> Self {
        FoundRegions {
            regions: Vec::new(),
            ids: BTreeSet::new(),
            limit: match limit {
                1.. => limit as usize,
                _ => usize::MAX,
            },
            require_coverage,
            gap: false,
        }
    }

    /// Returns the limit for scanning the next range, or `None` if there are enough regions. The
    /// limit includes one extra region, because the first region of a range may repeat the last
    /// region of the previous range.
    pub(super) fn next_limit(&self) -> Option<i32> {
        let left = self.limit.saturating_sub(self.regions.len());
        let repeated = usize::from(!self.regions.is_empty());
        (left > 0).then(|| i32::try_from(left.saturating_add(repeated)).unwrap_or(0))
    }

    /// Adds the regions found by scanning `range`.
    pub(super) fn add(&mut self, range: &KeyRange, found: Vec<Region>) {
        let limit = self.next_limit().unwrap_or(0);
        let cut = limit > 0 && found.len() >= limit as usize;
        self.gap |= leaves_gap(range, &found, cut);
        for region in found {
            let id = region.region.as_ref().map_or(0, |region| region.id);
            if self.regions.len() < self.limit && self.ids.insert(id) {
                self.regions.push(region);
            }
        }
    }
}

/// Returns whether `range` contains a key that no region in `found` covers. `cut` means that the
/// scan stopped at its limit, in which case keys after the last region do not count as a gap.
fn leaves_gap(range: &KeyRange, found: &[Region], cut: bool) -> bool {
    let mut covered = &range.start_key[..];
    for region in found.iter().filter_map(|found| found.region.as_ref()) {
        if &region.start_key[..] > covered {
            return true;
        }
        covered = &region.end_key[..];
        if covered.is_empty() {
            return false;
        }
    }
    !cut && is_before(covered, &range.end_key)
}

/// Builds the call's response.
pub(super) fn response(cluster_id: u64, gathered: FoundRegions) -> BatchScanRegionsResponse {
    if gathered.require_coverage && gathered.gap {
        let kind = ErrorType::RegionsNotContainAllKeyRange;
        let message = "the regions found do not contain all key ranges; try again".to_owned();
        return BatchScanRegionsResponse {
            header: response::error_header(cluster_id, kind, message),
            regions: Vec::new(),
        };
    }
    BatchScanRegionsResponse {
        header: response::header(cluster_id),
        regions: gathered.regions,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use strata_proto::metapb;

    fn range(start: &'static str, end: &'static str) -> KeyRange {
        KeyRange {
            start_key: Bytes::from_static(start.as_bytes()),
            end_key: Bytes::from_static(end.as_bytes()),
        }
    }

    fn region(id: u64, start: &'static str, end: &'static str) -> Region {
        let KeyRange { start_key, end_key } = range(start, end);
        Region {
            region: Some(metapb::Region {
                id,
                start_key,
                end_key,
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    fn ids(response: &BatchScanRegionsResponse) -> Vec<u64> {
        let regions = response
            .regions
            .iter()
            .filter_map(|found| found.region.as_ref());
        regions.map(|region| region.id).collect()
    }

    #[test]
    fn region_shared_by_two_ranges_is_returned_once() {
        let mut gathered = FoundRegions::new(0, true);
        gathered.add(
            &range("a", "c"),
            vec![region(2, "", "b"), region(3, "b", "d")],
        );
        gathered.add(
            &range("c", ""),
            vec![region(3, "b", "d"), region(4, "d", "")],
        );
        let result = response(9, gathered);
        assert_eq!(result.header.as_ref().unwrap().error, None);
        assert_eq!(ids(&result), [2, 3, 4]);
    }

    #[test]
    fn the_limit_counts_each_region_once() {
        let mut gathered = FoundRegions::new(2, true);
        assert_eq!(gathered.next_limit(), Some(2));
        gathered.add(&range("a", "c"), vec![region(2, "", "c")]);
        assert_eq!(gathered.next_limit(), Some(2), "one of them may be known");
        gathered.add(
            &range("c", ""),
            vec![region(3, "c", "d"), region(4, "d", "e")],
        );
        assert_eq!(gathered.next_limit(), None);
        let result = response(9, gathered);
        assert_eq!(
            result.header.as_ref().unwrap().error,
            None,
            "reaching the limit is not a gap"
        );
        assert_eq!(ids(&result), [2, 3]);
    }

    #[test]
    fn gap_is_an_error_only_if_full_coverage_is_required() {
        for found in [
            vec![region(2, "", "b"), region(4, "c", "")],
            vec![region(2, "", "b")],
            vec![],
        ] {
            for require_coverage in [true, false] {
                let mut gathered = FoundRegions::new(0, require_coverage);
                gathered.add(&range("a", "d"), found.clone());
                let error = response(9, gathered).header.unwrap().error;
                assert_eq!(error.is_some(), require_coverage, "{found:?}");
            }
        }
    }
}
