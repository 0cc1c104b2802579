//! Tests which peer becomes the leader when the leader's replica is moved. Region 4 starts with its
//! leader on store 5 and its followers on stores 1 and 2. Each test moves a replica to store 3.

use super::*;

/// A step that changes the leader or the voters.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Transfer(u64),
    Promotion,
    JointChange,
}

/// Classifies a step. Returns `None` if it only adds a learner, demotes a voter or removes a peer.
fn kind(step: &RegionStep) -> Option<Kind> {
    match &step.changes[..] {
        [] => Some(Kind::Transfer(step.to_store_id)),
        [only] => (only.change_type() == ConfChangeType::AddNode).then_some(Kind::Promotion),
        _ => Some(Kind::JointChange),
    }
}

impl Model {
    /// Creates a cluster without automatic moves. The `unfit` stores cannot take over leadership.
    fn with_unfit(unfit: &[u64]) -> Self {
        let mut model = Model::balanced(5);
        model.change(Change::Paused(true)).unwrap();
        assert_eq!(model.regions[&4].leader.unwrap().store_id, 5);
        assert_eq!(model.placement(), [1, 2, 5]);
        model.set_unfit(unfit);
        model
    }

    fn set_unfit(&mut self, unfit: &[u64]) {
        for (id, (_, condition)) in &mut self.stores {
            condition.refuses_leaders = unfit.contains(id);
        }
        self.run(1);
    }

    /// Requests a move from store `from`, and runs the model for a few seconds. Every step that has
    /// a [`Kind`] is made to fail. Returns the kinds of the steps attempted so far, with
    /// consecutive duplicates removed.
    fn attempts(&mut self, from: u64) -> Vec<Kind> {
        self.fails = |step| kind(step).is_some();
        self.request(4, Some(from), Some(3)).unwrap();
        self.run(5);
        let mut kinds = Vec::from_iter(self.failed.iter().filter_map(kind));
        kinds.dedup();
        kinds
    }
}

#[test]
fn leadership_moves_to_the_new_voter_if_no_follower_can_lead() {
    let mut model = Model::with_unfit(&[1, 2]);
    model.finish(Some(5), Some(3)).unwrap();
    let kinds = Vec::from_iter(model.executed.iter().filter_map(kind));
    assert_eq!(kinds, [Kind::Promotion, Kind::Transfer(3)]);
    assert_eq!(model.placement(), [1, 2, 3]);
}

#[test]
fn leader_hands_over_to_a_fit_follower_before_any_promotion() {
    assert_eq!(Model::with_unfit(&[1]).attempts(5), [Kind::Transfer(2)]);
}

#[test]
fn follower_is_replaced_in_one_joint_change() {
    assert_eq!(Model::with_unfit(&[1, 2]).attempts(1), [Kind::JointChange]);
}

#[test]
fn leader_is_replaced_in_one_joint_change_if_no_other_voter_can_lead() {
    let mut model = Model::with_unfit(&[1, 2, 3]);
    assert_eq!(model.attempts(5), [Kind::JointChange]);
}

/// The leader may still execute the joint change, so the operator must not replace that change with
/// a separate promotion and demotion.
#[test]
fn voter_change_is_not_split_after_it_has_been_sent() {
    let mut model = Model::with_unfit(&[1, 2, 3]);
    assert_eq!(model.attempts(5), [Kind::JointChange]);
    model.set_unfit(&[1, 2]);
    model.failed.clear();
    assert_eq!(model.attempts(5), [Kind::JointChange]);
}

/// If the new voter were promoted first, the lagging follower would cause the demotion of the old
/// voter to be cancelled. The region would be left with an extra voter.
#[test]
fn voter_change_is_not_split_while_a_follower_lags() {
    let mut model = Model::with_unfit(&[1, 2]);
    model.lagging.insert(1);
    assert_eq!(model.attempts(5), [Kind::JointChange]);
}

/// If the new voter were promoted first, the demotion of the old voter would be cancelled, because
/// the region has fewer voters than configured.
#[test]
fn voter_change_is_not_split_while_the_region_has_too_few_voters() {
    let mut model = Model::with_unfit(&[]);
    model.change(Change::Replicas(5)).unwrap();
    model.set_unfit(&[1, 2]);
    assert_eq!(model.attempts(5), [Kind::JointChange]);
}

#[test]
fn voter_change_is_not_split_before_the_learner_has_caught_up() {
    let mut model = Model::with_unfit(&[1, 2]);
    model.lagging.insert(3);
    assert_eq!(model.attempts(5), []);
    assert_eq!(model.placement(), [1, 2, 3, 5]);
    model.set_unfit(&[1]);
    model.lagging.clear();
    assert_eq!(model.attempts(5), [Kind::Transfer(2)]);
}
