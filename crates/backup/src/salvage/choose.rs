//! Chooses the replica from which each range is read.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use strata_proto::kvrpcpb::KeyRange;
use strata_proto::metapb::Region;

/// A replica whose log has been applied.
pub(super) struct Replica {
    /// Its store's place among the survivors.
    pub(super) store: usize,
    pub(super) region: Region,
    /// Term and index of its last entry.
    pub(super) last: (u64, u64),
}

/// Returns ascending ranges, each under the id of its region and with its store, and the ranges that no replica covers.
/// A replica that has missed a split still fills the gaps between those that have not.
pub(super) fn choose(mut replicas: Vec<Replica>) -> (Vec<(Region, usize)>, Vec<KeyRange>) {
    replicas.sort_by_key(|replica| {
        let epoch = replica.region.region_epoch.unwrap_or_default();
        Reverse((epoch.version, epoch.conf_ver, replica.last))
    });
    // The uncovered ranges by their start. An empty end is unbounded.
    let mut gaps = BTreeMap::from([(Bytes::new(), Bytes::new())]);
    let is_before = |key: &Bytes, end: &Bytes| end.is_empty() || key < end;
    let mut chosen = Vec::new();
    for Replica { store, region, .. } in replicas {
        let before_end = match region.end_key.is_empty() {
            true => gaps.range::<Bytes, _>(..),
            false => gaps.range(..region.end_key.clone()),
        };
        let overlapping = before_end
            .rev()
            .take_while(|(_, end)| is_before(&region.start_key, end));
        for (start, end) in
            Vec::from_iter(overlapping.map(|(start, end)| (start.clone(), end.clone())))
        {
            let mut part = Region {
                id: region.id,
                start_key: start.clone(),
                end_key: end.clone(),
                ..Region::default()
            };
            gaps.remove(&start);
            if start < region.start_key {
                part.start_key = region.start_key.clone();
                gaps.insert(start, region.start_key.clone());
            }
            if !region.end_key.is_empty() && is_before(&region.end_key, &end) {
                part.end_key = region.end_key.clone();
                gaps.insert(region.end_key.clone(), end);
            }
            chosen.push((part, store));
        }
    }
    chosen.sort_by(|(one, _), (other, _)| one.start_key.cmp(&other.start_key));
    let missing = gaps
        .into_iter()
        .map(|(start_key, end_key)| KeyRange { start_key, end_key });
    (chosen, missing.collect())
}

#[cfg(test)]
mod tests {
    use strata_proto::metapb::RegionEpoch;

    use super::*;

    /// Range, version, `conf_ver` and last entry.
    type Case = (&'static str, &'static str, u64, u64, (u64, u64));

    /// Each replica is on its own store.
    fn chosen(replicas: &[Case]) -> String {
        let replica = |(store, &(start, end, version, conf_ver, last)): (usize, &Case)| {
            let region_epoch = Some(RegionEpoch { version, conf_ver });
            let region = Region {
                start_key: start.into(),
                end_key: end.into(),
                region_epoch,
                ..Region::default()
            };
            Replica {
                store,
                region,
                last,
            }
        };
        let (chosen, missing) = choose(replicas.iter().enumerate().map(replica).collect());
        let range = |start: &Bytes, end: &Bytes| {
            format!("{}..{}", start.escape_ascii(), end.escape_ascii())
        };
        let chosen = chosen
            .iter()
            .map(|(part, store)| format!("{}@{store}", range(&part.start_key, &part.end_key)));
        let missing = missing
            .iter()
            .map(|gap| format!("!{}", range(&gap.start_key, &gap.end_key)));
        Vec::from_iter(chosen.chain(missing)).join(" ")
    }

    #[test]
    fn the_epoch_decides_then_the_term_then_the_index() {
        assert_eq!(
            chosen(&[("", "", 1, 1, (5, 9)), ("", "", 1, 1, (5, 10))]),
            "..@1"
        );
        assert_eq!(
            chosen(&[("", "", 1, 1, (6, 9)), ("", "", 1, 1, (5, 10))]),
            "..@0"
        );
        assert_eq!(
            chosen(&[("", "", 1, 1, (6, 9)), ("", "", 1, 2, (5, 8))]),
            "..@1"
        );
    }

    #[test]
    fn an_older_replica_fills_gaps_and_the_rest_is_missing() {
        let replicas = [
            ("b", "x", 1, 1, (9, 99)),
            ("d", "f", 2, 1, (5, 5)),
            ("m", "x", 3, 1, (5, 5)),
        ];
        assert_eq!(chosen(&replicas), "b..d@0 d..f@1 f..m@0 m..x@2 !..b !x..");
        assert_eq!(chosen(&[]), "!..");
    }
}
