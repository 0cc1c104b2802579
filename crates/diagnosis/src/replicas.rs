//! Totals over this store's replicas. The totals are cached until a replica changes.
//!
//! A sleeping replica is slow to notice that its leader's store is down, or that its region has
//! lost its majority. The totals are therefore corrected using pulses (store-level heartbeats),
//! which show immediately which stores are running.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use strata_control::Control;
use strata_proto::stratapb::{Connectivity, LaggingReplica, ReplicaGroup};
use strata_raftstore::{LocalRegions, RegionsStamp, SYSTEM_REGION_ID};

use crate::findings::{REGIONS_NAMED, merge_groups};

/// Why a removed node serves no page about its cluster.
pub const REMOVED: &str = "this store was removed from the cluster";
/// A replica that lacks this many entries counts as far behind.
pub const FAR_BEHIND_ENTRIES: u64 = 100_000;
/// Maximum number of lagging replicas in a summary.
const LAGGING_MAX: usize = 20;
/// If the store has at most this many regions, a request handler recounts the replicas itself. With
/// more regions, the handler uses the last count of the node's summary. Handlers share their threads
/// with Raft, so a long count would delay Raft.
const COUNTED_IN_REQUEST_MAX: usize = 4096;

/// The replicas of a store, including that of region 1.
#[derive(Default)]
pub struct Replicas {
    /// Number of replicas on this store.
    pub regions: u64,
    /// Number of this store's replicas that lead their regions.
    pub leaders: u64,
    /// Like `leaders`, but without region 1.
    pub user_leaders: u64,
    /// The followers that lag the most, across all regions that this store leads. The worst is
    /// first.
    pub lagging: Vec<LaggingReplica>,
    /// Number of replicas that need a snapshot, or lack [`FAR_BEHIND_ENTRIES`].
    pub behind: usize,
    /// The largest number of log entries by which any replica lags.
    pub lag_entries: u64,
    /// The replicas, grouped by their region's voters and leader. The leader is the one that the
    /// local peer knows. Whether the leader's store is running has not been checked yet.
    groups: Vec<ReplicaGroup>,
}

impl Replicas {
    fn count(regions: &LocalRegions) -> Self {
        let mut all = Replicas::default();
        let (mut groups, mut key) = (BTreeMap::new(), (Vec::new(), 0));
        for entry in regions.iter() {
            let region_id = entry.region.id;
            key.0.clear();
            key.0.extend(entry.region.voter_stores());
            key.1 = entry.leader().map_or(0, |leader| leader.store_id);
            if !groups.contains_key(&key) {
                groups.insert(key.clone(), ReplicaGroup::default());
            }
            if let Some(group) = groups.get_mut(&key) {
                group.regions += 1;
                let is_named = group.region_ids.len() < REGIONS_NAMED;
                group.region_ids.extend(is_named.then_some(region_id));
            }
            all.regions += 1;
            if entry.leads() {
                all.leaders += 1;
                all.user_leaders += u64::from(region_id != SYSTEM_REGION_ID);
                let lagging = entry.view.lagging().into_iter();
                all.lagging.extend(lagging.map(|lag| LaggingReplica {
                    region_id,
                    store_id: lag.peer.store_id,
                    entries: lag.entries,
                    needs_snapshot: lag.needs_snapshot,
                    snapshots_sent: 0,
                }));
            }
        }
        all.behind = all
            .lagging
            .iter()
            .filter(|lag| lag.needs_snapshot || lag.entries >= FAR_BEHIND_ENTRIES)
            .count();
        all.lag_entries = all.lagging.iter().map(|lag| lag.entries).max().unwrap_or(0);
        all.lagging
            .sort_by_key(|lag| Reverse((lag.needs_snapshot, lag.entries)));
        all.lagging.truncate(LAGGING_MAX);
        all.lagging.shrink_to_fit();
        let groups = groups
            .into_iter()
            .filter(|((voters, _), _)| !voters.is_empty());
        let complete = |((voters, leader), group)| ReplicaGroup {
            voters,
            leader,
            ..group
        };
        all.groups = groups.map(complete).collect();
        all
    }

    /// Iterates over the groups. A group's leader is reset to 0 unless both the leader's store and
    /// a majority of the voters are running.
    fn checked(&self, stores: Option<&Connectivity>) -> impl Iterator<Item = ReplicaGroup> {
        let is_running = move |id: &&u64| stores.is_none_or(|stores| !stores.silent.contains(id));
        self.groups.iter().cloned().map(move |mut group| {
            let running = group.voters.iter().filter(is_running).count();
            if !is_running(&&group.leader) || running <= group.voters.len() / 2 {
                group.leader = 0;
            }
            group
        })
    }

    /// Returns the groups for a summary.
    pub fn groups(&self, stores: Option<&Connectivity>) -> Vec<ReplicaGroup> {
        merge_groups(self.checked(stores))
    }

    /// Returns why the node should get no new clients, or `None` if it is healthy and caught up, and knows
    /// the leader of every region that it holds. This is the result of `/readyz`.
    pub fn unready_reason(&self, control: &Control) -> Option<String> {
        let removed = || control.cluster().is_removed().then(|| REMOVED.to_owned());
        let leaderless = || {
            let (_, first) = self.leaderless(control.connectivity().as_ref());
            first.map(|region_id| format!("region {region_id} has no leader"))
        };
        let reason = control
            .unready_reason()
            .or_else(removed)
            .or_else(leaderless);
        reason.or_else(|| control.reports().lag())
    }

    /// Returns the number of leaderless regions, and the lowest ID among those regions.
    pub fn leaderless(&self, stores: Option<&Connectivity>) -> (u64, Option<u64>) {
        let groups = Vec::from_iter(self.checked(stores).filter(|group| group.leader == 0));
        let first = groups.iter().flat_map(|group| &group.region_ids).min();
        (
            groups.iter().map(|group| group.regions).sum(),
            first.copied(),
        )
    }
}

/// Caches the most recently computed totals of this store's replicas.
#[derive(Default)]
pub struct ReplicaCounter(Mutex<Option<(RegionsStamp, Arc<Replicas>)>>);

impl ReplicaCounter {
    /// Returns the current totals.
    pub fn current(&self, regions: &LocalRegions) -> Arc<Replicas> {
        let (stamp, last) = (regions.leaders_stamp(), self.0.lock().clone());
        if let Some((_, last)) = last.filter(|(counted_at, _)| *counted_at == stamp) {
            return last;
        }
        let counted = Arc::new(Replicas::count(regions));
        *self.0.lock() = Some((stamp, counted.clone()));
        counted
    }

    /// Returns the totals for use in a request handler. If the store has many regions, the totals
    /// may be a few seconds old.
    pub fn recent(&self, regions: &LocalRegions) -> Arc<Replicas> {
        let last = self.0.lock().clone();
        match last.filter(|_| regions.user_regions() > COUNTED_IN_REQUEST_MAX) {
            Some((_, last)) => last,
            None => self.current(regions),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_is_ignored_if_its_store_or_a_majority_is_down() {
        let group = |leader, region_id| ReplicaGroup {
            voters: vec![1, 2, 3],
            leader,
            regions: 10,
            region_ids: vec![region_id],
        };
        let replicas = Replicas {
            groups: vec![group(1, 4), group(2, 5), group(3, 6)],
            ..Replicas::default()
        };
        let without = |silent: &[u64]| Connectivity {
            silent: silent.to_vec(),
            ..Connectivity::default()
        };
        assert_eq!(replicas.leaderless(None), (0, None));
        assert_eq!(replicas.leaderless(Some(&without(&[4]))), (0, None));
        assert_eq!(replicas.leaderless(Some(&without(&[3]))), (10, Some(6)));
        let all = ReplicaGroup {
            regions: 30,
            region_ids: vec![4, 5, 6],
            ..group(0, 0)
        };
        assert_eq!(replicas.groups(Some(&without(&[2, 3]))), [all]);
    }

    #[test]
    fn replicas_are_counted_again_only_after_a_change() {
        let (counter, regions) = (ReplicaCounter::default(), LocalRegions::default());
        let first = counter.current(&regions);
        assert!(Arc::ptr_eq(&first, &counter.current(&regions)));
        assert!(!Arc::ptr_eq(
            &first,
            &counter.current(&regions.without(1, 2))
        ));
    }
}
