//! Derives the cluster level and the set of removed stores from the store records.
//!
//! 1. Support: a store's record contains the highest level that its binary supports. The cluster
//!    level is the minimum over all records. A store that is down therefore blocks a new level if
//!    its record has a lower level. Removed stores do not count, and their records stay `Tombstone`
//!    permanently.
//! 2. Follow: once a store learns of the cluster level, it refuses other stores whose binary does
//!    not support that level. It also refuses to restart with such a binary. The store then reports
//!    that it follows the level.
//! 3. Use: once all stores follow the level, the commands that the level introduces may be sent,
//!    because every store understands them.
//!
//! If a store is downgraded before the cluster level has risen, the level in its record drops too.
//!
//! A store's level is kept in a label of its record. All releases replicate labels unchanged, so
//! the records are identical on all replicas of region 1, even if the replicas run different
//! releases.

use std::collections::{BTreeMap, BTreeSet};

use strata_proto::metapb::{Store, StoreLabel, StoreState};
use strata_proto::stratapb::ClusterDecisions;

/// The key of the label that holds the level.
const LABEL: &str = "strata-level";

/// Returns the level in a store's record, or 0 if it has none.
#[must_use]
pub fn level_of(store: &Store) -> u64 {
    let label = store.labels.iter().find(|label| label.key == LABEL);
    label.map_or(0, |label| label.value.parse().unwrap_or(0))
}

/// Sets the level in a store's record.
pub fn set_level(store: &mut Store, level: u64) {
    store.labels.retain(|label| label.key != LABEL);
    if level > 0 {
        store.labels.push(StoreLabel {
            key: LABEL.to_owned(),
            value: level.to_string(),
        });
    }
}

/// Returns whether a store has been permanently removed from the cluster.
#[must_use]
pub fn is_removed_store(store: &Store) -> bool {
    store.state == StoreState::Tombstone as i32
}

/// Builds a store's new record from its report. `level` is the cluster level. If the level in the
/// old record is at least `level`, the level in the new record is also at least `level`, even if
/// the store was downgraded. A removed store stays removed.
#[must_use]
pub fn record_of(known: Option<&Store>, reported: &Store, level: u64) -> Store {
    let mut record = Store {
        // Volatile fields are not replicated.
        start_timestamp: 0,
        last_heartbeat: 0,
        ..reported.clone()
    };
    let named = known.map_or(0, level_of).min(level);
    set_level(&mut record, named.max(level_of(reported)));
    if let Some(known) = known.filter(|known| is_removed_store(known)) {
        record.state = known.state;
    }
    record
}

/// Derives the cluster-wide decisions from the store records. `members` lists all known stores,
/// even those without a record. `followed` holds the cluster level that each store has
/// acknowledged.
#[must_use]
pub fn decisions(
    members: impl IntoIterator<Item = u64>,
    stores: &BTreeMap<u64, Store>,
    followed: &BTreeMap<u64, u64>,
) -> ClusterDecisions {
    let removed = stores.values().filter(|store| is_removed_store(store));
    let removed: BTreeSet<u64> = removed.map(|store| store.id).collect();
    let members = members.into_iter().chain(stores.keys().copied());
    let levels = members.filter(|id| !removed.contains(id)).map(|id| {
        let follows = followed.get(&id).copied().unwrap_or(0);
        (stores.get(&id).map_or(0, level_of), follows)
    });
    let lowest = |(level, follows): (u64, u64), (other, other_follows): (u64, u64)| {
        (level.min(other), follows.min(other_follows))
    };
    let (level, follows) = levels.reduce(lowest).unwrap_or((0, 0));
    ClusterDecisions {
        level,
        left_out: removed.into_iter().collect(),
        in_use: follows.min(level),
        ..ClusterDecisions::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store(id: u64, level: u64) -> Store {
        let mut store = Store {
            id,
            address: format!("{id}:1"),
            start_timestamp: 7,
            ..Store::default()
        };
        set_level(&mut store, level);
        store
    }

    fn decide(members: &[u64], stores: &[Store]) -> (u64, Vec<u64>) {
        let stores = stores.iter().map(|store| (store.id, store.clone()));
        let decided = decisions(members.iter().copied(), &stores.collect(), &BTreeMap::new());
        (decided.level, decided.left_out)
    }

    #[test]
    fn cluster_level_is_the_lowest_level_of_its_stores() {
        let all = [1, 2, 3];
        assert_eq!(decide(&all, &[]), (0, vec![]));
        assert_eq!(decide(&all, &[store(1, 2), store(2, 1)]), (0, vec![]));
        let three = [store(1, 2), store(2, 1), store(3, 3)];
        assert_eq!(decide(&all, &three), (1, vec![]));
        assert_eq!(decide(&[1], &three), (1, vec![]), "records count, too");
    }

    #[test]
    fn removed_store_does_not_block_a_new_level() {
        let mut lost = store(3, 0);
        lost.state = StoreState::Tombstone as i32;
        let stores = [store(1, 1), store(2, 1), lost.clone()];
        assert_eq!(decide(&[1, 2, 3], &stores), (1, vec![3]));
        // The store stays removed even if it reports again.
        assert!(is_removed_store(&record_of(Some(&lost), &store(3, 1), 0)));
    }

    #[test]
    fn downgrade_never_lowers_a_record_below_the_cluster_level() {
        let record = record_of(None, &store(1, 2), 0);
        assert_eq!((level_of(&record), record.start_timestamp), (2, 0));
        assert_eq!(level_of(&record_of(Some(&record), &store(1, 0), 0)), 0);
        assert_eq!(level_of(&record_of(Some(&record), &store(1, 0), 1)), 1);
        assert_eq!(level_of(&record_of(Some(&record), &store(1, 4), 1)), 4);
    }

    #[test]
    fn level_is_in_use_once_every_store_has_acknowledged_it() {
        let stores = [store(1, 2), store(2, 1)];
        let stores = stores.map(|store| (store.id, store)).into();
        for (followed, in_use) in [
            (vec![], 0),
            (vec![(1, 1)], 0),
            (vec![(1, 1), (2, 0)], 0),
            (vec![(1, 1), (2, 1)], 1),
            // The stores acknowledge a level that is higher than the levels in their records.
            (vec![(1, 9), (2, 9)], 1),
        ] {
            let decided = decisions([1, 2], &stores, &followed.into_iter().collect());
            assert_eq!((decided.level, decided.in_use), (1, in_use));
        }
    }

    #[test]
    fn non_numeric_level_label_means_level_zero() {
        let mut strange = store(1, 1);
        for value in ["", "-1", "1.5", "99999999999999999999999"] {
            strange.labels[0].value = value.to_owned();
            assert_eq!(level_of(&strange), 0, "{value}");
        }
    }
}
