//! Chooses the replica from which each range is read.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use strata_keys::{ends_before, is_before};
use strata_proto::kvrpcpb::KeyRange;
use strata_proto::metapb::Region;

/// A replica whose log has been applied.
#[derive(Clone)]
pub(super) struct Replica {
    /// Index of the replica's store among the survivors.
    pub(super) store: usize,
    pub(super) region: Region,
    /// Term and index of the replica's last entry.
    pub(super) last: (u64, u64),
    pub(super) quality: Quality,
}

/// How far a replica can be trusted, ordered from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Quality {
    Whole,
    /// The replica's locks are unreadable, so it is read as if no key were locked.
    WithoutLocks,
    /// The store's region list is unreadable, so all data on the store is treated as one replica.
    Unlisted,
}

impl Replica {
    fn progress(&self) -> (u64, u64, (u64, u64)) {
        let epoch = self.region.epoch();
        (epoch.version, epoch.conf_ver, self.last)
    }
}

/// A range, and the replica from which it is read.
pub(super) struct Part<'a> {
    pub(super) range: KeyRange,
    pub(super) replica: &'a Replica,
    /// Whether this replica is a fallback, chosen because the range is unreadable on a more
    /// advanced replica.
    pub(super) is_behind: bool,
}

/// Chooses the most advanced readable replica for each range. Returns the chosen parts in key
/// order, and the ranges that no replica can supply. A replica that has missed a split is still
/// used for ranges that no newer replica covers.
///
/// `unreadable` returns the damaged subranges of a range on one replica, disjoint and in key order.
pub(super) fn choose(
    replicas: &[Replica],
    mut unreadable: impl FnMut(&Replica, &KeyRange) -> Vec<KeyRange>,
) -> (Vec<Part<'_>>, Vec<KeyRange>) {
    let mut replicas = Vec::from_iter(replicas);
    replicas.sort_by_key(|replica| (Reverse(replica.progress()), replica.quality));
    // The ranges that have no chosen replica yet, as a map from start key to `(end, failed)`.
    // `failed` is the progress of the most advanced replica on which the range was unreadable, or
    // `None` if there is no such replica.
    let mut gaps = BTreeMap::from([(Bytes::new(), (Bytes::new(), None))]);
    let mut chosen = Vec::new();
    for replica in replicas {
        let region = &replica.region;
        let before_end = match region.end_key.is_empty() {
            true => gaps.range::<Bytes, _>(..),
            false => gaps.range(..region.end_key.clone()),
        };
        let overlapping = before_end
            .rev()
            .take_while(|(_, (end, _))| is_before(&region.start_key, end));
        for (start, (end, failed)) in
            Vec::from_iter(overlapping.map(|(start, gap)| (start.clone(), gap.clone())))
        {
            gaps.remove(&start);
            let mut rest = range(&start, &end);
            if start < region.start_key {
                rest.start_key = region.start_key.clone();
                gaps.insert(start, (region.start_key.clone(), failed));
            }
            if ends_before(&region.end_key, &end) {
                rest.end_key = region.end_key.clone();
                gaps.insert(region.end_key.clone(), (end, failed));
            }
            let progress = Some(replica.progress());
            let mut take = |range| {
                chosen.push(Part {
                    range,
                    replica,
                    is_behind: failed > progress,
                })
            };
            let mut is_finished = false;
            for gap in unreadable(replica, &rest) {
                if rest.start_key < gap.start_key {
                    take(range(&rest.start_key, &gap.start_key));
                }
                is_finished = gap.end_key == rest.end_key;
                rest.start_key = gap.end_key.clone();
                gaps.insert(gap.start_key, (gap.end_key, failed.max(progress)));
            }
            if !is_finished {
                take(rest);
            }
        }
    }
    chosen.sort_by(|one, other| one.range.start_key.cmp(&other.range.start_key));
    let missing = gaps.iter().map(|(start, (end, _))| range(start, end));
    (chosen, missing.collect())
}

fn range(start: &Bytes, end: &Bytes) -> KeyRange {
    KeyRange {
        start_key: start.clone(),
        end_key: end.clone(),
    }
}

#[cfg(test)]
mod tests {
    use strata_proto::metapb::RegionEpoch;

    use super::*;

    /// Describes a replica as `(start key, end key, epoch version, conf_ver, last entry)`. The last
    /// entry is given as `(term, index)`.
    type Case = (&'static str, &'static str, u64, u64, (u64, u64));

    /// Formats the chosen parts. Each replica is on its own store.
    fn chosen(replicas: &[Case]) -> String {
        chosen_with(replicas, &[])
    }

    /// Like `chosen`, but `damage` lists unreadable ranges as `(store, start, end)`. In the result,
    /// a `?` marks a part that is read from a lagging replica.
    fn chosen_with(replicas: &[Case], damage: &[(usize, &'static str, &'static str)]) -> String {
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
                quality: Quality::Whole,
            }
        };
        let replicas = Vec::from_iter(replicas.iter().enumerate().map(replica));
        let (chosen, missing) = choose(&replicas, |replica, asked| {
            let own = damage.iter().filter(|(store, ..)| *store == replica.store);
            let gaps = own.map(|&(_, start, end)| range(&start.into(), &end.into()));
            gaps.filter(|gap| {
                asked.start_key <= gap.start_key && is_before(&gap.start_key, &asked.end_key)
            })
            .collect()
        });
        let range = |start: &Bytes, end: &Bytes| {
            format!("{}..{}", start.escape_ascii(), end.escape_ascii())
        };
        let chosen = chosen.iter().map(|part| {
            let (keys, store) = (
                range(&part.range.start_key, &part.range.end_key),
                part.replica.store,
            );
            format!("{keys}@{store}{}", if part.is_behind { "?" } else { "" })
        });
        let missing = missing
            .iter()
            .map(|gap| format!("!{}", range(&gap.start_key, &gap.end_key)));
        Vec::from_iter(chosen.chain(missing)).join(" ")
    }

    #[test]
    fn replicas_are_ranked_by_epoch_then_term_then_index() {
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
    fn unreadable_ranges_come_from_the_next_replica() {
        let replicas = [
            ("", "", 1, 1, (5, 9)),
            ("", "", 1, 1, (5, 9)),
            ("", "", 1, 1, (5, 8)),
        ];
        let damage = [
            (0, "", "b"),
            (0, "d", "h"),
            (0, "x", ""),
            (1, "e", "g"),
            (2, "f", "g"),
        ];
        assert_eq!(
            chosen_with(&replicas, &damage),
            "..b@1 b..d@0 d..e@1 e..f@2? g..h@1 h..x@0 x..@1 !f..g"
        );
    }

    #[test]
    fn older_replica_fills_the_gaps_between_newer_replicas() {
        let replicas = [
            ("b", "x", 1, 1, (9, 99)),
            ("d", "f", 2, 1, (5, 5)),
            ("m", "x", 3, 1, (5, 5)),
        ];
        assert_eq!(chosen(&replicas), "b..d@0 d..f@1 f..m@0 m..x@2 !..b !x..");
        assert_eq!(chosen(&[]), "!..");
    }
}
