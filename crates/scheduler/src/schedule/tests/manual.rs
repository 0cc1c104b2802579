//! Moves that a user requests. Region 4 starts on stores 5, 1 and 2.

use super::*;

impl Model {
    pub(super) fn request(
        &mut self,
        region_id: u64,
        from_store_id: Option<u64>,
        to_store_id: Option<u64>,
    ) -> Result<String, String> {
        let request = MovePeerRequest {
            region_id,
            from_store_id,
            to_store_id,
        };
        let progress = self
            .leader_state
            .move_peer(self.now, &self.settings, request);
        let progress = progress.map_err(|refused| refused.to_string())?;
        self.replicate(progress.update);
        Ok(progress.waits_for)
    }

    pub(super) fn finish(&mut self, from: Option<u64>, to: Option<u64>) -> Result<(), String> {
        for _ in 0..400 {
            if self.request(4, from, to)?.is_empty() {
                return Ok(());
            }
            self.run(1);
        }
        Err(self.request(4, from, to)?)
    }

    pub(super) fn placement(&self) -> Vec<u64> {
        Vec::from_iter(BTreeSet::from_iter(
            self.peers(4).iter().map(|peer| peer.store_id),
        ))
    }
}

fn model() -> Model {
    let mut model = Model::new(5, 10, |id| (id..id + 3).map(|n| n % 5 + 1).collect());
    model.run(60);
    model.executed.clear();
    model
}

#[test]
fn manual_move_during_a_pause_is_not_undone_by_balancing() {
    let mut model = model();
    model.change(Change::Paused(true)).unwrap();
    model.finish(Some(5), Some(3)).unwrap();
    model.change(Change::Paused(false)).unwrap();
    model.run(500);
    assert_eq!(model.placement(), [1, 2, 3]);
}

#[test]
fn manual_move_survives_a_scheduler_failover_at_any_step() {
    for seconds in 0..12 {
        let mut model = model();
        model.request(4, Some(5), Some(3)).unwrap();
        model.run(seconds);
        model.new_term();
        model.run(2);
        model.finish(Some(5), Some(3)).unwrap();
        assert_eq!(model.placement(), [1, 2, 3], "after {seconds} s");
    }
}

#[test]
fn manually_added_replica_is_kept_for_ten_minutes() {
    let mut model = model();
    model.finish(None, Some(3)).unwrap();
    model.run(500);
    assert_eq!(model.placement(), [1, 2, 3, 5]);
    assert!(
        model
            .finish(None, Some(4))
            .unwrap_err()
            .contains("extra replica")
    );
    model.finish(Some(5), None).unwrap();
    assert_eq!(model.placement(), [1, 2, 3]);
    model.finish(None, Some(4)).unwrap();
    model.run(650);
    assert_eq!(model.placement().len(), 3);
}

#[test]
fn a_healthy_replica_is_not_removed_while_another_lags() {
    let mut model = model();
    model.finish(None, Some(3)).unwrap();
    model.lagging.insert(3);
    model.run(1);
    assert_eq!(
        model.finish(Some(1), None).unwrap_err(),
        "the other replicas to catch up"
    );
    model.down.insert(3);
    assert!(
        model
            .finish(Some(1), None)
            .unwrap_err()
            .contains("store 3 is down")
    );
    assert_eq!(model.placement(), [1, 2, 3, 5]);
}

#[test]
fn a_move_to_a_store_that_never_catches_up_fails() {
    let mut model = model();
    model.lagging.insert(3);
    assert!(
        model
            .finish(Some(1), Some(3))
            .unwrap_err()
            .contains("did not catch up")
    );
    model.run(10);
    assert_eq!(model.placement(), [1, 2, 5]);
}

#[test]
fn bad_input_invalid_move_requests_are_refused() {
    let mut model = model();
    model.stores.get_mut(&4).unwrap().1.spare_bytes = 15 * MIB;
    model.run(1);
    for (region, from, to, reason) in [
        (1, Some(1), Some(3), "placed automatically"),
        (99, Some(1), Some(3), "region 99 does not exist"),
        (4, Some(0), Some(3), "store 0 does not exist"),
        (4, None, Some(9), "store 9 does not exist"),
        (4, None, None, "different stores"),
        (4, Some(1), Some(1), "different stores"),
        (4, Some(1), Some(2), "already has a replica on store 2"),
        (4, Some(4), Some(3), "no replica on store 4"),
        (4, Some(1), None, "too few replicas"),
        (4, Some(1), Some(4), "free disk space"),
    ] {
        let refused = model.request(region, from, to).unwrap_err();
        assert!(refused.contains(reason), "{refused}");
    }
    model.run(10);
    assert_eq!(model.executed, []);
}

#[test]
fn a_move_keeps_its_learner_when_the_epoch_changes() {
    let mut model = model();
    model.lagging.insert(3);
    model.request(4, Some(1), Some(3)).unwrap();
    model.run(5);
    let learner = model.peers(4)[3].id;
    assert_eq!(model.status().regions_left, 0);
    let region = model.regions.get_mut(&4).unwrap().region.as_mut().unwrap();
    region.region_epoch.as_mut().unwrap().version += 1;
    model.run(3);
    model.lagging.clear();
    model.finish(Some(1), Some(3)).unwrap();
    assert!(model.peers(4).iter().any(|peer| peer.id == learner));
}

#[test]
fn single_replica_can_be_moved_but_a_second_cannot_be_added() {
    let mut model = Model::new(2, 4, |id| vec![id % 2 + 1]);
    model.run(60);
    assert!(
        model
            .finish(None, Some(2))
            .unwrap_err()
            .contains("need both")
    );
    model.finish(Some(1), Some(2)).unwrap();
    assert_eq!(model.placement(), [2]);
}

#[test]
fn operators_report_whether_they_finished_or_were_cancelled() {
    let ended = |model: &mut Model| {
        let ended = model.leader_state.take_ended().into_iter();
        let manual = ended.filter(|ended| ended.status.reason == "manual");
        Vec::from_iter(manual.map(|ended| (ended.outcome, ended.status.step)))
    };
    let mut model = model();
    model.finish(Some(5), Some(3)).unwrap();
    assert_eq!(
        ended(&mut model),
        [(OperatorOutcome::Finished, "done".into())]
    );
    model.lagging.insert(4);
    model.finish(Some(1), Some(4)).unwrap_err();
    assert_eq!(
        ended(&mut model),
        [(OperatorOutcome::Cancelled, "catch-up-and-promote".into())]
    );
}
