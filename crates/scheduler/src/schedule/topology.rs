//! Describes to users which failures the actual replicas survive, and how the zones are connected.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use strata_proto::metapb::{Region, Store};
use strata_proto::stratapb::link_quality::Problem;
use strata_proto::stratapb::{
    CriticalDomain, CutLink, FailureDomains, RoundTrip, Survival, Topology,
};
use strata_raftstore::voter_sets;

use super::search::Group;
use crate::cluster_state::ClusterState;
use crate::stores::{HOST, ZONE, label};

/// Limits on the lists, which every node receives.
const CRITICAL_MAX: usize = 3;
const BAD_LINKS_MAX: usize = 16;
const ROUND_TRIPS_MAX: usize = 28;

type Running<'a> = BTreeMap<u64, &'a Store>;

/// What keeps running stores from acknowledging a write.
#[derive(Debug, Default)]
pub struct Handicaps {
    /// The stores that are full, stuck, damaged, stopping or behind.
    pub stores: BTreeSet<u64>,
    /// The failed links between running stores.
    pub cuts: Vec<CutLink>,
}

/// `scheduler` is the store that leads region 1.
pub(crate) fn topology(
    cluster: &ClusterState,
    now: Duration,
    scheduler: u64,
    handicaps: &Handicaps,
) -> Topology {
    let running = cluster.stores.members().filter(|store| {
        !cluster.reports.is_down(now, store.id) && cluster.reports.absent_since(store.id).is_none()
    });
    let running = Running::from_iter(running.map(|store| (store.id, store)));
    let bad_links = cluster.links.iter().filter(|link| {
        link.problem() != Problem::None
            && running.contains_key(&link.from_store_id)
            && running.contains_key(&link.to_store_id)
    });
    let wanted = cluster.leader_zones.first();
    let outside = running
        .values()
        .filter(|store| wanted.is_some_and(|zone| label(store, ZONE) != Some(zone)));
    let is_known = cluster.system.is_some()
        && running.keys().all(|id| {
            cluster.reports.store(*id).is_some() || !cluster.census.replicas().contains_key(id)
        })
        && cluster
            .census
            .replicas()
            .keys()
            .all(|id| cluster.stores.by_id().contains_key(id));
    Topology {
        leader_zones: cluster.leader_zones.clone(),
        misplaced_leaders: outside
            .map(|store| cluster.leader_count(store.id) + u64::from(store.id == scheduler))
            .sum(),
        survival: is_known.then(|| survival(&Group::all(cluster, now), &running, handicaps)),
        round_trips: round_trips(cluster, &running),
        bad_links: bad_links.take(BAD_LINKS_MAX).copied().collect(),
    }
}

fn survival(groups: &[Group], running: &Running, handicaps: &Handicaps) -> Survival {
    let spare = |handicaps| {
        let regions = groups.iter().map(|group| group.sample.region);
        let runs = |id| running.contains_key(&id);
        regions.map(|it| spare_voters(it, handicaps, runs)).min()
    };
    // A handicap may affect only some of a store's regions, so it proves no outage.
    let (none, able) = (Handicaps::default(), spare(handicaps).max(Some(0)));
    Survival {
        nodes: able.min(spare(&none)).unwrap_or(0),
        zones: domains(groups, running, handicaps, ZONE),
        hosts: domains(groups, running, handicaps, HOST),
    }
}

/// Returns by how many voters a region exceeds its quorum. A joint configuration has two quorums.
///
/// Only voters that all reach each other count. Through a cut link, the one with the newest log may not
/// get enough votes, and votes for no other.
fn spare_voters(region: &Region, handicaps: &Handicaps, is_running: impl Fn(u64) -> bool) -> i32 {
    let [old, new] = voter_sets(region).map(|voters| {
        let mut able = Vec::from_iter(voters.clone());
        able.retain(|id| is_running(*id) && !handicaps.stores.contains(id));
        while let Some(worst) = most_cut(&able, &handicaps.cuts) {
            able.retain(|id| *id != worst);
        }
        able.len() as i32 - (voters.count() as i32 / 2 + 1)
    });
    old.min(new)
}

/// Returns the store with the most cut links to the other `stores`, if it has any.
fn most_cut(stores: &[u64], cuts: &[CutLink]) -> Option<u64> {
    let links = cuts.iter().map(|cut| [cut.one, cut.other]);
    let inner = links.filter(|ends| ends.iter().all(|id| stores.contains(id)));
    let ends = inner.flatten();
    (ends.clone()).max_by_key(|id| ends.clone().filter(|end| end == id).count())
}

/// Returns `None` if a store with a replica lacks the label `key`.
fn domains(
    groups: &[Group],
    running: &Running,
    handicaps: &Handicaps,
    key: &str,
) -> Option<FailureDomains> {
    let mut critical = BTreeMap::<&str, CriticalDomain>::new();
    for group in groups {
        let stores = group.sample.voters().filter_map(|id| running.get(&id));
        for name in stores
            .map(|store| label(store, key))
            .collect::<Option<BTreeSet<_>>>()?
        {
            let remains = |id| {
                running
                    .get(&id)
                    .is_some_and(|store| label(store, key) != Some(name))
            };
            if spare_voters(group.sample.region, handicaps, remains) < 0 {
                let domain = critical.entry(name).or_default();
                name.clone_into(&mut domain.name);
                match group.sample.is_system() {
                    true => domain.stops_scheduler = true,
                    false => domain.regions += group.count(),
                }
            }
        }
    }
    let mut critical = Vec::from_iter(critical.into_values());
    critical.sort_by_key(|domain| Reverse((domain.stops_scheduler, domain.regions)));
    critical.truncate(CRITICAL_MAX);
    let names = BTreeSet::from_iter(running.values().filter_map(|store| label(store, key)));
    Some(FailureDomains {
        count: names.len() as u32,
        critical,
    })
}

fn round_trips(cluster: &ClusterState, running: &Running) -> Vec<RoundTrip> {
    let zone = |id| label(running.get(&id)?, ZONE);
    let mut distances = BTreeMap::<_, Vec<u32>>::new();
    for link in cluster.links.iter() {
        if let Some((one, other)) = zone(link.from_store_id).zip(zone(link.to_store_id))
            && one != other
        {
            distances
                .entry((one.min(other), one.max(other)))
                .or_default()
                .push(link.distance_us);
        }
    }
    let median = |((one, other), mut all): ((&str, &str), Vec<u32>)| {
        all.sort_unstable();
        RoundTrip {
            zone: one.to_owned(),
            other_zone: other.to_owned(),
            distance_us: all[all.len() / 2],
        }
    };
    distances
        .into_iter()
        .take(ROUND_TRIPS_MAX)
        .map(median)
        .collect()
}
