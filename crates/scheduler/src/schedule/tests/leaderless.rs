//! Operators whose region has no leader. During every leader transfer, the old leader reports that
//! it has stepped down, and that report can arrive before the report of the new leader.

use strata_proto::pdpb::PeerStats;

use super::*;
use crate::schedule::view::RegionView;

impl Model {
    /// Creates a cluster in which the scheduler has just sent a leader transfer for `reason`.
    /// Returns the cluster and the ID of the region.
    fn transferring(reason: &str) -> (Self, u64) {
        let mut model = Model::balanced(3);
        model.fails = |step| step.changes.is_empty();
        model.join(4);
        model.stores.get_mut(&3).unwrap().1.refuses_leaders = reason == "balance-leaders";
        if reason == "drain" {
            model.run(5);
            model.change(Change::Drain(2)).unwrap();
        }
        for _ in 0..60 {
            model.run(1);
            for step in std::mem::take(&mut model.failed) {
                if step.region_id > 1 && model.reason(step.region_id).as_deref() == Some(reason) {
                    model.fails = |_| false;
                    return (model, step.region_id);
                }
            }
        }
        panic!("no leader transfer was sent for {reason}");
    }

    /// Returns the reason of the region's operator, if it has one.
    fn reason(&self, region_id: u64) -> Option<String> {
        let mut operators = self.status().operators.into_iter();
        Some(operators.find(|one| one.region_id == region_id)?.reason)
    }

    /// Makes the region's leader step down, and runs the model while the region has no leader.
    fn run_leaderless(&mut self, region_id: u64, seconds: u64) {
        let report = self.regions.remove(&region_id).unwrap();
        let inquiry = RegionHeartbeatRequest {
            leader: None,
            down_peers: vec![PeerStats {
                peer: report.leader,
                down_seconds: 0,
            }],
            ..report.clone()
        };
        self.send(report.leader.unwrap().store_id, vec![inquiry]);
        self.run(seconds);
        self.regions.insert(region_id, report);
    }
}

#[test]
fn move_survives_the_transfer_of_its_own_leader() {
    let (mut model, id) = Model::transferring("balance-replicas");
    let learner = *model.peers(id).last().unwrap();
    assert_eq!(learner.role(), PeerRole::Learner);
    model.run_leaderless(id, 2);
    model.run(60);
    let mut peers = model.peers(id).iter();
    assert!(peers.any(|peer| peer.id == learner.id && peer.role() == PeerRole::Voter));
}

#[test]
fn leader_transfer_waits_for_the_report_of_the_new_leader() {
    let (mut model, id) = Model::transferring("balance-leaders");
    model.run_leaderless(id, 2);
    assert_eq!(model.reason(id).unwrap(), "balance-leaders");
}

#[test]
fn drain_is_reported_as_stuck_only_if_the_region_stays_without_a_leader() {
    let (mut model, id) = Model::transferring("drain");
    model.run_leaderless(id, 2);
    assert_eq!(model.status().stuck, "");
    model.run_leaderless(id, 8);
    assert!(model.status().stuck.contains("has no leader"));
}

/// The size of a moving region is subtracted from its store's total. If the size were forgotten,
/// the store would look larger than it is, and lose another replica.
#[test]
fn region_without_a_leader_keeps_its_size() {
    let (mut model, id) = Model::transferring("balance-replicas");
    model.run_leaderless(id, 2);
    let region = RegionView::of(&model.leader_state.cluster, model.now, id).unwrap();
    assert_eq!((region.leader, region.bytes), (0, 10 * MIB));
}

#[test]
fn move_is_cancelled_only_if_one_period_without_a_leader_is_long() {
    let (mut model, id) = Model::transferring("balance-replicas");
    model.fails = |_| true;
    for _ in 0..3 {
        model.run_leaderless(id, 4);
        model.run(1);
        assert_eq!(model.reason(id).unwrap(), "balance-replicas");
    }
    model.run_leaderless(id, 8);
    assert_eq!(model.reason(id), None);
}
