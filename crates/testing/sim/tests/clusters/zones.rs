//! Tests of which zones a cluster can lose, and of how replicas return to a zone.

use strata_proto::metapb::{NodeState, PeerRole};
use strata_proto::stratapb::BadPlacement;
use strata_proto::stratapb::change_cluster_request::Change;
use strata_sim::{Cluster, ClusterOptions, Crash, Link};

use crate::common::links::{in_zones, leading, topology};
use crate::common::space::settled;
use crate::common::{SECOND, seeds_or};

const ZONES: &[&str] = &["a", "b", "c", "a", "b", "c"];

/// Starts five stores, of which only store 3 is in zone c.
fn scenario(run: impl Fn(&mut Cluster)) {
    for seed in seeds_or(0..3) {
        let options = ClusterOptions {
            replicas: 3,
            zones: ZONES,
            ..ClusterOptions::new(5, seed)
        };
        let mut cluster = settled(options.with_scheduling());
        assert_eq!((at_risk(&cluster), reported(&cluster)), (0, None));
        run(&mut cluster);
        assert!(cluster.run_until(15 * SECOND, |cluster| at_risk(cluster) == 0));
        assert_eq!(cluster.finish_scheduling(), None);
        assert_eq!((at_risk(&cluster), reported(&cluster)), (0, None));
        cluster.finish_clean();
    }
}

/// Returns the number of regions that would lose their majority if a single zone failed.
fn at_risk(cluster: &Cluster) -> u64 {
    let regions = cluster.regions().iter();
    let at_risk = regions.filter(|region| {
        let region = cluster.current_region(region.id);
        let voters = (region.peers.iter()).filter(|peer| peer.role() != PeerRole::Learner);
        let zones = Vec::from_iter(voters.map(|peer| ZONES[peer.store_id as usize - 1]));
        let outside = |zone| zones.iter().filter(|other| *other != zone).count();
        zones.iter().any(|zone| outside(zone) <= zones.len() / 2)
    });
    at_risk.count() as u64
}

fn reported(cluster: &Cluster) -> Option<BadPlacement> {
    let mut stores = cluster.store_ids().into_iter();
    let (id, leader) = stores.find_map(|id| Some((id, cluster.control_of(id)?.leading()?)))?;
    let now = cluster.store(id).clock.monotonic(cluster.now());
    let settings = cluster.options.scheduling?;
    (leader.inspect(|state| state.scheduling(now, &settings)))?.badly_placed
}

fn set_paused(cluster: &mut Cluster, is_paused: bool) {
    cluster.change_cluster(Change::Paused(is_paused));
    assert!(cluster.run_until(60 * SECOND, Cluster::requests_have_ended));
}

#[test]
fn replicas_return_to_a_zone_after_its_only_store_is_replaced() {
    scenario(|cluster| {
        cluster.change_cluster(Change::Drain(3));
        assert!(cluster.run_until(60 * SECOND, |cluster| {
            cluster.store_state(3) == Some(NodeState::Removed)
        }));
        assert_eq!(cluster.finish_scheduling(), None);
        // The regions would not survive the loss of a zone. This risk is not reported, because no
        // better placement exists with only two zones.
        assert_eq!((at_risk(cluster), reported(cluster)), (7, None));

        set_paused(cluster, true);
        let new = cluster.join_store();
        // The time limit is long because the new node's only join address may belong to the removed
        // store. The join then has to time out and start again.
        assert!(cluster.run_until(300 * SECOND, |cluster| cluster.store_ids().contains(&new)));
        assert!(cluster.run_until(5 * SECOND, |cluster| reported(cluster).is_some()));
        let reported = reported(cluster).unwrap();
        assert_eq!((reported.regions, reported.region_ids.len()), (7, 7));
        assert!(["a", "b"].contains(&reported.zone.as_str()), "{reported:?}");
        set_paused(cluster, false);
    });
}

#[test]
fn replicas_return_to_a_zone_after_a_long_outage() {
    scenario(|cluster| {
        cluster.crash_store(3, Crash::Power);
        assert!(cluster.run_until(60 * SECOND, |cluster| at_risk(cluster) == 7));
        cluster.run_for(2 * SECOND);
        assert_eq!(reported(cluster), None);
        cluster.start_store(3);
    });
}

/// Returns how many nodes the cluster says it survives, and which zones it does not.
fn survives(cluster: &Cluster) -> Option<(i32, Vec<String>)> {
    let survival = topology(cluster).survival?;
    Some((
        survival.nodes,
        survival
            .zones?
            .critical
            .into_iter()
            .map(|zone| zone.name)
            .collect(),
    ))
}

#[test]
fn losing_a_zone_does_what_the_cluster_has_said() {
    let layouts: [(&[&str], &[&str]); 3] = [
        (&["a", "a", "a", "b", "c"], &[]),
        (&["a", "a", "b", "b", "c"], &[]),
        (&["a", "a", "b"], &["a"]),
    ];
    for (seed, (zones, critical)) in
        seeds_or(0..1).flat_map(|seed| layouts.map(|layout| (seed, layout)))
    {
        let mut cluster = in_zones(zones, seed, Link::new(2));
        for lost in ["a", "b"] {
            let (nodes, said) = survives(&cluster).unwrap();
            assert!(
                nodes == 1 && said == critical,
                "{zones:?}: {nodes}, {said:?}"
            );
            let stores = Vec::from_iter(
                (1..)
                    .zip(zones)
                    .filter_map(|(id, zone)| (*zone == lost).then_some(id)),
            );
            stores
                .iter()
                .for_each(|id| cluster.crash_store(*id, Crash::Power));
            cluster.run_for(10 * SECOND);
            let has_stopped = leading(&cluster).contains(&0);
            assert_eq!(
                has_stopped,
                critical.contains(&lost),
                "{zones:?} without {lost}"
            );
            assert_eq!(
                survives(&cluster).map(|(nodes, _)| nodes),
                (!has_stopped).then_some(0)
            );
            stores.iter().for_each(|id| cluster.start_store(*id));
            cluster.run_for(15 * SECOND);
        }
        cluster.finish_clean();
    }
}

#[test]
fn adding_nodes_never_lowers_what_the_cluster_survives() {
    for seed in seeds_or(0..2) {
        let options = ClusterOptions {
            zones: &["a", "b", "c", "a", "a", "b"],
            ..ClusterOptions::new(3, seed)
        };
        let mut cluster = settled(options.with_scheduling());
        for system_voters in [3, 3, 5] {
            let new = cluster.join_store();
            let is_lower =
                |cluster: &Cluster| survives(cluster).is_some_and(|now| now != (1, vec![]));
            assert!(
                !cluster.run_until(15 * SECOND, is_lower),
                "seed {seed}: {:?}",
                topology(&cluster)
            );
            assert_eq!(cluster.store_state(new), Some(NodeState::Serving));
            assert!(survives(&cluster).is_some());
            assert_eq!(cluster.current_region(1).peers.len(), system_voters);
        }
        cluster.finish_clean();
    }
}
