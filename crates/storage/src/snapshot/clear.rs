//! Clears a region's data from the data engine, before a snapshot is installed or after its replica
//! is removed.
//!
//! A clear deletes only the keys that no live replica covers at the time when the clear runs (rule
//! `clears-in-turn`). This is necessary because another replica may have taken over the range while
//! the clear was queued. The system region has no key range, so it is ignored when another region
//! is cleared. When the system region itself is cleared, its records are deleted regardless of
//! other regions.

use strata_proto::metapb::Region;

use crate::batch::WriteBatch;
use crate::bootstrap::SYSTEM_REGION_ID;
use crate::engine::Cf;
use crate::keys;

use super::content::Content;

/// A half-open range of engine data keys.
type Range = (Vec<u8>, Vec<u8>);

/// Returns a batch that deletes a region's data, except for the keys that a region in `live`
/// covers. The batch also deletes the region's sessions and any system records, but keeps its state
/// records. If `live` contains `region` itself, that entry is ignored.
#[must_use]
pub fn clear_region<'a>(region: &Region, live: impl IntoIterator<Item = &'a Region>) -> WriteBatch {
    let mut batch = WriteBatch::new();
    let live = live.into_iter().filter(|other| other.id != region.id);
    clear_data(&mut batch, &uncovered(region, live));
    for content in [Content::Session, Content::System] {
        if let Some((start, end)) = content.range(region) {
            batch.delete_range(content.cf(), start, end);
        }
    }
    batch
}

/// Adds range deletions to `batch` that clear `ranges` in every data column family.
pub(super) fn clear_data(batch: &mut WriteBatch, ranges: &[Range]) {
    for (start, end) in ranges {
        for cf in Cf::DATA {
            batch.delete_range(cf, start.clone(), end.clone());
        }
    }
}

/// Returns the parts of a region's range that none of `others` covers, in ascending order.
pub(super) fn uncovered<'a>(
    region: &Region,
    others: impl IntoIterator<Item = &'a Region>,
) -> Vec<Range> {
    let Some((mut next, end)) = data_range(region) else {
        return Vec::new();
    };
    let mut covered: Vec<Range> = others.into_iter().filter_map(data_range).collect();
    covered.sort();
    let mut parts = Vec::new();
    for (from, to) in covered {
        if from >= end {
            break;
        }
        if from > next {
            parts.push((next.clone(), from));
        }
        next = next.max(to);
    }
    if next < end {
        parts.push((next, end));
    }
    parts
}

/// Returns whether two regions have keys in common.
pub fn overlaps(one: &Region, other: &Region) -> bool {
    match (data_range(one), data_range(other)) {
        (Some(one), Some(other)) => one.0 < other.1 && other.0 < one.1,
        _ => false,
    }
}

/// Returns a region's data range, or `None` for the system region and for an uninitialised replica.
fn data_range(region: &Region) -> Option<Range> {
    let has_range = region.id != SYSTEM_REGION_ID && !region.peers.is_empty();
    has_range.then(|| keys::data_range(&region.start_key, &region.end_key))
}

#[cfg(test)]
mod tests {
    use super::*;
    use strata_proto::metapb::Peer;

    fn region(id: u64, start: &str, end: &str) -> Region {
        Region {
            id,
            start_key: start.to_owned().into(),
            end_key: end.to_owned().into(),
            peers: vec![Peer::default()],
            ..Region::default()
        }
    }

    fn parts(of: &Region, others: &[Region]) -> Vec<(String, String)> {
        let text = |key: Vec<u8>| String::from_utf8(key).unwrap();
        let parts = uncovered(of, others).into_iter();
        parts.map(|(start, end)| (text(start), text(end))).collect()
    }

    #[test]
    fn crash_rule_late_clear_skips_ranges_of_live_peers() {
        let removed = region(7, "c", "m");
        let pair = |a: &str, b: &str| (a.to_owned(), b.to_owned());
        assert_eq!(parts(&removed, &[]), [pair("zc", "zm")]);
        let live = [region(8, "e", "g"), region(9, "", "d"), region(10, "k", "")];
        assert_eq!(parts(&removed, &live), [pair("zd", "ze"), pair("zg", "zk")]);
        assert!(parts(&removed, &[region(8, "", "")]).is_empty());
        assert_eq!(parts(&removed, &[region(8, "m", "x")]), [pair("zc", "zm")]);
    }

    #[test]
    fn clearing_the_system_region_deletes_no_user_data() {
        let system = region(SYSTEM_REGION_ID, "", "");
        let user = region(7, "c", "m");
        assert!(!overlaps(&system, &user) && !overlaps(&user, &system));
        assert_eq!(uncovered(&user, [&system]).len(), 1);
        let cleared = clear_region(&system, []);
        let families: Vec<_> = cleared.changes().iter().map(crate::Change::cf).collect();
        assert_eq!(families, [Cf::Raft, Cf::Raft]);
    }

    #[test]
    fn uninitialised_region_overlaps_no_other_region() {
        let created = Region {
            id: 8,
            ..Region::default()
        };
        assert!(!overlaps(&created, &region(7, "c", "m")));
        assert!(overlaps(&region(9, "", ""), &region(7, "c", "m")));
    }
}
