//! The cluster as the policies see it in one round.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use strata_proto::metapb::{NodeState, Peer, PeerRole, Region, Store};
use strata_proto::stratapb::Mismatch;

use super::Settings;
use super::operator::Plan;
use crate::census::assumed_bytes;
use crate::cluster_state::ClusterState;
use crate::links::{Links, is_far, is_near};
use crate::records::SYSTEM_REGION_ID;
use crate::reports::is_impaired;
use crate::stores::{PLACEMENT_LABELS, ZONE, find_record, label};

/// A store as the policies see it. Its sizes and counts assume that running operators have
/// completed.
#[derive(Clone, Debug, Default)]
pub(super) struct StoreView {
    pub id: u64,
    /// The store is in state `Serving` and is not considered lost, so its replicas need not move.
    pub stays: bool,
    pub is_draining: bool,
    /// The store has reported and is not down.
    pub is_live: bool,
    /// The store is not [impaired](is_impaired), and its disk is not full.
    pub is_fit: bool,
    pub is_damaged: bool,
    /// The result of the store's verification for the current reduction of replicas.
    pub verification: Option<Result<(), String>>,
    /// The store is running, and is behind with flushes or compactions.
    pub is_throttled: bool,
    pub takes_replicas: bool,
    pub takes_leaders: bool,
    /// Whether a comparison has found one of its replicas to differ from the majority.
    pub is_odd: bool,
    /// The store has been healthy for long enough to be a balancing target.
    pub is_settled: bool,
    /// The store avoids leaders because of a fault, and must wait for them after one (`relapses`).
    pub has_setback: bool,
    pub has_relapsed: bool,
    /// Numeric IDs of the store's zone and host, or 0 if unlabelled.
    pub place: [usize; 2],
    /// The position of the store's zone among the leader zones, or their number if it is not listed.
    pub zone_rank: usize,
    /// The free space above the reserve, as last reported.
    pub spare_bytes: u64,
    /// The store's `store.reserve-space` setting, derived from its report. The value is correct
    /// only while `spare_bytes` is above 0.
    pub reserve_bytes: u64,
    /// The space needed by replicas that are moving to this store. The store's last report may not
    /// include these replicas yet.
    pub incoming_bytes: u64,
    /// The total size of the replicas that running operators are removing from the store.
    pub leaving_bytes: u64,
    pub bytes: u64,
    pub leaders: u64,
    /// The total load of the regions that the store leads.
    pub load: u64,
    pub snapshots_in: usize,
    pub snapshots_out: usize,
    pub transfers_in: usize,
}

/// Why a replica's data cannot be relied on, in order of increasing severity.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Flaw<'a> {
    Unverified(&'a str),
    Differs,
    Damaged,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct RegionView<'a> {
    pub region: &'a Region,
    /// The leader's store according to a recent report, or 0 if there is none.
    pub leader: u64,
    /// Whether the leader's recent report has the same epoch as the replicated directory.
    pub is_current: bool,
    pub pending: &'a [Peer],
    pub bytes: u64,
    /// The region's load in keys per second, or 0 if the region is not hot.
    pub load: u64,
}

impl<'a> RegionView<'a> {
    pub fn new(cluster: &'a ClusterState, now: Duration, region: &'a Region) -> Self {
        let report = cluster.reports.recent(now, region.id);
        let epoch = report.and_then(|report| report.region.as_ref()?.region_epoch);
        // The size outlasts the leader that reported it, as it does in the census.
        let sized = report.or_else(|| cluster.reports.region(region.id));
        RegionView {
            region,
            leader: report
                .and_then(|report| report.leader)
                .map_or(0, |peer| peer.store_id),
            is_current: epoch.is_some() && epoch == region.region_epoch,
            pending: report.map_or(&[], |report| &report.pending_peers),
            bytes: assumed_bytes(sized.map_or(0, |report| report.approximate_size)),
            load: cluster.loads.of(region.id),
        }
    }

    /// Returns the region with this ID, which may be region 1.
    pub fn of(cluster: &'a ClusterState, now: Duration, region_id: u64) -> Option<Self> {
        Some(RegionView::new(cluster, now, cluster.region(region_id)?))
    }

    /// Iterates over the hot regions.
    pub fn hot(cluster: &'a ClusterState, now: Duration) -> impl Iterator<Item = Self> {
        (cluster.loads.hot()).filter_map(move |id| RegionView::of(cluster, now, id))
    }

    pub fn is_system(&self) -> bool {
        self.region.id == SYSTEM_REGION_ID
    }

    pub fn peer_on(&self, store_id: u64) -> Option<Peer> {
        self.region.peer_on(store_id).copied()
    }

    /// Iterates over the stores of the region's voters.
    pub fn voters(&self) -> impl Iterator<Item = u64> + Clone + use<'a> {
        self.region.voter_stores()
    }

    /// Returns whether a store is among the [`voters`](Self::voters).
    pub fn has_voter(&self, store_id: u64) -> bool {
        self.voters().any(|id| id == store_id)
    }

    pub fn learners(&self) -> impl Iterator<Item = u64> + use<'a> {
        self.region
            .peers
            .iter()
            .filter(|peer| peer.role() == PeerRole::Learner)
            .map(|peer| peer.store_id)
    }
}

#[derive(Debug, Default)]
pub(super) struct View {
    /// All stores that have not been removed, in ID order.
    pub stores: Vec<StoreView>,
    /// A placeholder for removed and unknown stores.
    absent: StoreView,
    /// The desired number of voters for a user region, and for region 1. `None` if the cluster
    /// level is too low to move replicas.
    replicas: Option<(usize, usize)>,
    mismatches: Vec<Mismatch>,
    /// `None` if all stores are close to each other.
    pub links: Option<Arc<Links>>,
    /// Whether a store that stays is in the first leader zone.
    has_leader_zone: bool,
}

impl View {
    /// Creates a view of the stores, with no regions counted yet.
    pub fn new(cluster: &ClusterState, now: Duration, settings: &Settings) -> Self {
        let list = cluster.stores.list();
        let state = |store: &Store| list.map_or(NodeState::Serving, |_| store.node_state());
        let members = cluster.stores.members();
        let mut places = BTreeMap::new();
        let view = |store: &Store| {
            let report = cluster.reports.store(store.id);
            let condition = report.and_then(|it| it.condition).unwrap_or_default();
            let spare_bytes = condition.spare_bytes;
            let is_lost = list
                .and_then(|list| find_record(list, store.id))
                .is_some_and(|(_, record)| record.lost);
            let stays = state(store) == NodeState::Serving && !is_lost;
            let is_live = report.is_some() && !cluster.reports.is_down(now, store.id);
            let is_fit = is_live && !is_impaired(&condition) && spare_bytes > 0;
            let stats = report.and_then(|report| report.stats).unwrap_or_default();
            let mut mismatches = list.iter().flat_map(|list| &list.mismatches);
            let is_odd = mismatches.any(|known| known.odd_stores.contains(&store.id));
            StoreView {
                id: store.id,
                stays,
                is_draining: state(store) == NodeState::Removing,
                is_live,
                takes_replicas: stays && is_live && !condition.stopping && spare_bytes > 0,
                is_fit,
                is_damaged: cluster.files.damaged.contains(&store.id),
                verification: cluster.files.result(store.id).cloned(),
                is_throttled: is_live && condition.throttled,
                is_odd,
                has_setback: is_live
                    && !condition.stopping
                    && (condition.refuses_leaders || condition.has_bad_links),
                takes_leaders: stays && is_fit && !is_odd && !condition.has_bad_links,
                zone_rank: cluster
                    .leader_zones
                    .iter()
                    .take_while(|zone| label(store, ZONE) != Some(zone))
                    .count(),
                is_settled: report
                    .is_some_and(|report| now >= report.healthy_since + settings.balance_delay),
                place: PLACEMENT_LABELS.map(|key| {
                    let next = places.len() + 1;
                    label(store, key)
                        .map_or(0, |value| *places.entry(value.to_owned()).or_insert(next))
                }),
                spare_bytes,
                reserve_bytes: stats.available.saturating_sub(spare_bytes),
                ..StoreView::default()
            }
        };
        let stores: Vec<_> = members.clone().map(view).collect();
        let staying = stores.iter().filter(|store| store.stays).count();
        let up = members
            .filter(|store| state(store) == NodeState::Serving)
            .count();
        let is_draining = stores.iter().any(|store| store.is_draining);
        let replicas = list.map(|list| match list.replicas as usize {
            replicas if staying >= 5 && (replicas >= 5 || !is_three_safer(cluster, &stores)) => {
                (replicas, 5)
            }
            // If a cluster of three stores loses one store, keep the target for region 1 at three
            // replicas. A lower target would shrink region 1 to a single replica.
            replicas if staying >= 3 || replicas >= 3 || (up >= 3 && !is_draining) => (replicas, 3),
            replicas => (replicas, 1),
        });
        View {
            links: Some(cluster.links.clone()).filter(|links| !links.are_short()),
            has_leader_zone: !cluster.leader_zones.is_empty()
                && stores
                    .iter()
                    .any(|store| store.stays && store.zone_rank == 0),
            stores,
            replicas,
            mismatches: list.map_or_else(Vec::new, |list| list.mismatches.clone()),
            ..View::default()
        }
    }

    pub fn store(&self, id: u64) -> &StoreView {
        let found = self.stores.binary_search_by_key(&id, |store| store.id);
        found.map_or(&self.absent, |index| &self.stores[index])
    }

    pub fn change(&mut self, id: u64, change: impl FnOnce(&mut StoreView)) {
        if let Ok(index) = self.stores.binary_search_by_key(&id, |store| store.id) {
            change(&mut self.stores[index]);
        }
    }

    /// Returns the number of voters that a region should have, or `None` if replicas cannot move
    /// yet.
    pub fn wanted_voters(&self, region: &RegionView) -> Option<usize> {
        self.replicas
            .map(|(user, system)| if region.is_system() { system } else { user })
    }

    /// Returns the difference that the last comparison of the region's replicas found.
    pub fn mismatch(&self, region: &RegionView) -> Option<&Mismatch> {
        (self.mismatches.iter()).find(|known| known.region_id == region.region.id)
    }

    /// Returns why a store's replicas cannot be relied on. A mismatch counts against all of them,
    /// because its region may have split since, and because only some mismatches are recorded.
    pub fn flaw(&self, store_id: u64) -> Option<Flaw<'_>> {
        let store = self.store(store_id);
        let mut odd = self.mismatches.iter().map(|known| &known.odd_stores);
        if store.is_damaged {
            Some(Flaw::Damaged)
        } else if odd.any(|odd| odd.is_empty() || odd.contains(&store_id)) {
            Some(Flaw::Differs)
        } else {
            Some(Flaw::Unverified(
                store.verification.as_ref()?.as_ref().err()?,
            ))
        }
    }

    pub fn is_healthy(&self, region: &RegionView, store_id: u64) -> bool {
        self.store(store_id).is_live && region.pending.iter().all(|peer| peer.store_id != store_id)
    }

    /// Iterates over the stores to which a leader moves without need, for its place or for balance.
    pub fn leader_targets(&self, region: &RegionView) -> impl Iterator<Item = &StoreView> {
        (self.preferred(region, region.voters()))
            .filter(|store| store.is_settled && !store.has_relapsed)
    }

    /// Selects the stores that are preferred as a region's leader. In order, they are healthy, have had no
    /// recent relapse, are in the best leader zone, and are nearest to a quorum.
    pub fn preferred(
        &self,
        region: &RegionView,
        among: impl Iterator<Item = u64> + Clone,
    ) -> impl Iterator<Item = &StoreView> + Clone {
        let stores = among.map(|id| self.store(id));
        let stores =
            stores.filter(|store| store.takes_leaders && self.is_healthy(region, store.id));
        // A relapse keeps leaders from returning, but drives none away.
        let rank = |it: &StoreView| (it.has_relapsed && it.id != region.leader, it.zone_rank);
        let first = stores.clone().map(rank).min();
        let stores = stores.filter(move |store| Some(rank(store)) == first);
        let best = stores
            .clone()
            .filter_map(|store| self.cost(region, store))
            .min();
        stores.filter(move |store| {
            self.cost(region, store)
                .zip(best)
                .is_none_or(|(cost, best)| is_near(cost, best))
        })
    }

    /// Returns whether a leader on this store should move for its zone or its distance.
    pub fn is_misplaced(&self, region: &RegionView, leader: &StoreView) -> bool {
        self.preferred(region, region.voters()).any(|other| {
            let costs = self.cost(region, leader).zip(self.cost(region, other));
            other.zone_rank < leader.zone_rank
                || other.zone_rank == leader.zone_rank
                    && costs.is_some_and(|(own, best)| is_far(own, best))
        })
    }

    fn cost(&self, region: &RegionView, leader: &StoreView) -> Option<Duration> {
        self.links.as_ref()?.cost(leader.id, region.voters())
    }

    /// Rates the place of a voter on `store` beside voters on `others`; lower is better. Returns how
    /// many of them share its zone, how many share its host, and 1 if no voter is in the leader zone.
    pub fn neighbours(
        &self,
        store: &StoreView,
        others: impl Iterator<Item = u64> + Clone,
    ) -> [usize; 3] {
        let others = others.filter(|id| *id != store.id).map(|id| self.store(id));
        let [zone, host] = [0, 1].map(|level| match store.place[level] {
            0 => 0,
            place => others
                .clone()
                .filter(|other| other.place[level] == place)
                .count(),
        });
        let lacks_leader_zone =
            self.has_leader_zone && others.chain([store]).all(|one| one.zone_rank > 0);
        [zone, host, lacks_leader_zone.into()]
    }

    /// Sets each store's size, leader count and load to its totals over all regions.
    pub fn count_all(&mut self, cluster: &ClusterState, now: Duration) {
        for store in &mut self.stores {
            let replicas = cluster.census.replicas().get(&store.id);
            store.bytes = replicas.map_or(0, |replicas| replicas.bytes);
            store.leaders = cluster.leader_count(store.id);
        }
        for region in RegionView::hot(cluster, now) {
            self.change(region.leader, |store| store.load += region.load);
        }
    }

    /// Adds a region's size, leader and load to the totals of its stores. Region 1 is not balanced,
    /// so it is not counted.
    pub fn count_region(&mut self, region: &RegionView) {
        if !region.is_system() {
            self.change(region.leader, |store| {
                store.leaders += 1;
                store.load += region.load;
            });
            for peer in &region.region.peers {
                self.change(peer.store_id, |store| store.bytes += region.bytes);
            }
        }
    }

    /// Updates the stores' totals as if the plan had completed. The region must already have been
    /// counted.
    pub fn count_plan(&mut self, region: &RegionView, plan: &Plan) {
        let weight = if region.is_system() { 0 } else { region.bytes };
        for &to in &plan.to {
            if plan.moves_leader() {
                self.change(region.leader, |store| {
                    store.leaders = store.leaders.saturating_sub(1);
                    store.load -= region.load;
                });
                self.change(to, |store| {
                    store.leaders += 1;
                    store.load += region.load;
                    store.transfers_in += 1;
                });
            } else if !region.has_voter(to) {
                self.change(region.leader, |store| store.snapshots_out += 1);
                self.change(to, |store| {
                    store.snapshots_in += 1;
                    store.incoming_bytes += region.space_needed();
                    store.bytes += region.peer_on(to).map_or(weight, |_| 0);
                });
            } else {
                // The replica has arrived, but the store's last report may not include the space
                // that it uses.
                self.change(to, |store| store.incoming_bytes += region.space_needed());
            }
        }
        if let Some(from) = plan
            .from
            .filter(|from| !plan.moves_leader() && region.peer_on(*from).is_some())
        {
            self.change(from, |store| {
                store.bytes = store.bytes.saturating_sub(weight);
                store.leaving_bytes += weight;
            });
        }
    }
}

/// Returns whether three voters of region 1 can survive the loss of any zone or host, but five cannot.
/// For five, only the stores that a repair would choose count, or it would add to the wrong zone.
fn is_three_safer(cluster: &ClusterState, stores: &[StoreView]) -> bool {
    let has_peer = |id| {
        cluster
            .system
            .iter()
            .flat_map(|system| &system.peers)
            .any(|peer| peer.store_id == id)
    };
    let is_safe = |level: usize, voters: usize| {
        let mut counts = BTreeMap::<usize, usize>::new();
        for store in stores.iter().filter(|store| store.stays) {
            let place = store.place[level];
            *counts.entry(place).or_default() +=
                usize::from(voters == 3 || place == 0 || store.is_fit || has_peer(store.id));
        }
        let unlabelled = counts.remove(&0).unwrap_or(0);
        unlabelled
            + counts
                .values()
                .map(|count| (voters / 2).min(*count))
                .sum::<usize>()
            >= voters
    };
    (0..PLACEMENT_LABELS.len()).any(|level| is_safe(level, 3) && !is_safe(level, 5))
}
