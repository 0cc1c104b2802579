//! Clusters whose stores are connected by links with a delay and a rate.

use std::collections::BTreeSet;

use strata_control::Condition;
use strata_proto::stratapb::Topology;
use strata_sim::{Cluster, ClusterOptions, Link};

use super::SECOND;
use super::space::settled;

/// Starts one store for each element of `zones`, with three replicas and scheduling.
pub fn in_zones(zones: &'static [&'static str], seed: u64, link: Link) -> Cluster {
    let options = ClusterOptions {
        replicas: 3,
        zones,
        ..ClusterOptions::new(zones.len() as u64, seed)
    };
    let mut options = options.with_scheduling();
    options.store.report_interval = 5 * SECOND;
    options.scheduling.as_mut().unwrap().max_store_down_time = 600 * SECOND;
    let mut cluster = settled(options);
    connect_all(&mut cluster, link);
    cluster.run_for(15 * SECOND);
    cluster
}

/// Sets all links of one store.
pub fn connect(cluster: &mut Cluster, id: u64, link: Link) {
    for other in cluster.store_ids().into_iter().filter(|other| *other != id) {
        cluster.network.set_link(id, other, link);
    }
}

pub fn connect_all(cluster: &mut Cluster, link: Link) {
    for id in cluster.store_ids() {
        connect(cluster, id, link);
    }
}

/// Returns the sum of the regions' terms, which grows with each election.
pub fn terms(cluster: &Cluster) -> u64 {
    let term = |region| {
        cluster
            .store_ids()
            .into_iter()
            .filter_map(|id| Some(cluster.store(id).entry(region)?.view.term()))
            .max()
    };
    cluster
        .regions()
        .iter()
        .filter_map(|region| term(region.id))
        .sum()
}

/// Returns the stores that lead any region, with 0 for a region without a leader.
pub fn leading(cluster: &Cluster) -> Vec<u64> {
    let leaders = cluster
        .regions()
        .iter()
        .map(|region| cluster.leader_of(region.id).unwrap_or(0));
    BTreeSet::from_iter(leaders).into_iter().collect()
}

/// Returns the problems that store 1 sees.
pub fn problems(cluster: &Cluster) -> Vec<(u64, Condition)> {
    cluster
        .control_of(1)
        .unwrap()
        .diagnosis()
        .conditions()
        .collect()
}

/// Returns the scheduler's topology, which is empty during its election.
pub fn topology(cluster: &Cluster) -> Topology {
    cluster.topology().unwrap_or_default()
}
