//! Describes to users which failures the actual replicas survive, and how the zones are connected.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use strata_proto::metapb::{PeerRole, Region, Store};
use strata_proto::stratapb::link_quality::Problem;
use strata_proto::stratapb::{CriticalDomain, FailureDomains, RoundTrip, Survival, Topology};

use super::search::Group;
use crate::cluster_state::ClusterState;
use crate::level::is_removed_store;
use crate::stores::{HOST, ZONE, label};

/// Limits on the lists, which every node receives.
const CRITICAL_MAX: usize = 3;
const BAD_LINKS_MAX: usize = 16;
const ROUND_TRIPS_MAX: usize = 28;

type Running<'a> = BTreeMap<u64, &'a Store>;

/// `scheduler` is the store that leads region 1.
pub(crate) fn topology(cluster: &ClusterState, now: Duration, scheduler: u64) -> Topology {
    let running = cluster.stores.by_id().values().filter(|store| {
        !is_removed_store(store)
            && !cluster.reports.is_down(now, store.id)
            && cluster.reports.absent_since(store.id).is_none()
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
        survival: is_known.then(|| survival(&Group::all(cluster, now), &running)),
        round_trips: round_trips(cluster, &running),
        bad_links: bad_links.take(BAD_LINKS_MAX).copied().collect(),
    }
}

fn survival(groups: &[Group], running: &Running) -> Survival {
    let spare = |group: &Group| spare_voters(group.sample.region, |id| running.contains_key(&id));
    Survival {
        nodes: groups.iter().map(spare).min().unwrap_or(0),
        zones: domains(groups, running, ZONE),
        hosts: domains(groups, running, HOST),
    }
}

/// Returns by how many voters a region exceeds its quorum. A joint configuration has two quorums.
fn spare_voters(region: &Region, is_running: impl Fn(u64) -> bool) -> i32 {
    let spare = |role| {
        let voters = region
            .peers
            .iter()
            .filter(|peer| [PeerRole::Voter, role].contains(&peer.role()));
        let running = voters.clone().filter(|peer| is_running(peer.store_id));
        running.count() as i32 - (voters.count() as i32 / 2 + 1)
    };
    spare(PeerRole::IncomingVoter).min(spare(PeerRole::DemotingVoter))
}

/// Returns `None` if a store with a replica lacks the label `key`.
fn domains(groups: &[Group], running: &Running, key: &str) -> Option<FailureDomains> {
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
            if spare_voters(group.sample.region, remains) < 0 {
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
