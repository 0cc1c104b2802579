//! Tests of the scheduler's region totals, and of which regions a round examines.

use super::super::SEARCHES_MAX;
use super::super::search::Group;
use super::super::view::View;
use super::*;

const REGIONS: u64 = 6000;

fn three_stores() -> Model {
    let mut model = Model::new(3, REGIONS, |id| (id..id + 3).map(|n| n % 3 + 1).collect());
    model.settings.balance_delay = Duration::ZERO;
    model.run(3);
    model
}

/// Returns how many regions the next round examines for repairs and for moves.
fn examined(model: &Model) -> [usize; 2] {
    let LeaderState {
        schedule, cluster, ..
    } = &model.leader_state;
    let mut view = View::new(cluster, model.now, &model.settings);
    view.count_all(cluster, model.now);
    let groups = Group::all(cluster, model.now);
    [
        schedule
            .search_repairs(model.now, cluster, &view, &groups)
            .len(),
        schedule
            .search_moves(model.now, cluster, &view, &groups)
            .len(),
    ]
}

#[test]
fn round_examines_regions_only_while_there_is_work() {
    let mut model = three_stores();
    assert_eq!(examined(&model), [0, 0]);
    model.join(4);
    model.run(2);
    assert_eq!(examined(&model), [0, SEARCHES_MAX]);
    model.change(Change::Drain(3)).unwrap();
    let [repairs, _] = examined(&model);
    assert!((1..=SEARCHES_MAX).contains(&repairs), "{repairs}");
    let status = model.status();
    assert!(status.regions_left >= status.replicas[&3], "{status:?}");
}

#[test]
fn regions_of_a_failed_store_are_leaderless_until_a_new_leader_reports() {
    let mut model = three_stores();
    let leaderless = |model: &Model| model.leader_state.region_counts(model.now).leaderless;
    let counts = model.leader_state.region_counts(model.now);
    assert_eq!(
        (counts.regions, counts.bytes),
        (REGIONS, REGIONS * 10 * MIB)
    );
    assert_eq!(leaderless(&model), 0);
    model
        .leader_state
        .on_absences(model.now, &[(3, crate::Absence::KILLED)].into());
    assert_eq!(leaderless(&model), REGIONS / 3);
    // The store restarts, and leads nothing.
    model.leader_state.on_absences(model.now, &[].into());
    model.now += SECOND;
    model.stores.get_mut(&3).unwrap().0.start_timestamp += 1;
    model.send(3, Vec::new());
    assert_eq!(leaderless(&model), REGIONS / 3);
    model.down.insert(3);
    model.run(1);
    assert_eq!(leaderless(&model), 0);
}

#[test]
fn totals_match_the_regions_after_moves_and_transfers() {
    let mut model = Model::new(5, 40, |_| vec![1, 2, 3]);
    model.converge();
    assert!(model.moves() > 0);
    let reports = model.leader_state.reports();
    let leaders = Vec::from_iter((1..=5).map(|id| reports.leader_count(id)));
    assert_eq!(model.leaders(), leaders);
    let replicas = model.leader_state.cluster.census.replicas().values();
    let totals = replicas.map(|replicas| (replicas.count, replicas.bytes));
    let voters = model.count(PeerRole::Voter).into_iter();
    assert!(totals.eq(voters.map(|count| (count as u64, count as u64 * 10 * MIB))));
}

#[test]
fn failed_update_of_a_region_is_retried_without_another_report() {
    let mut model = Model::balanced(3);
    let mut report = model.regions[&2].clone();
    let changed = report.region.as_mut().unwrap();
    changed.region_epoch.as_mut().unwrap().conf_ver += 1;
    let changed = changed.clone();
    let updates = model
        .send(report.leader.unwrap().store_id, vec![report])
        .updates;
    assert_eq!(updates.len(), 1);
    for update in updates {
        model.leader_state.on_response(update, None);
    }
    let (system, known) = (model.regions[&1].region.clone().unwrap(), model.known());
    let retries = (model.leader_state).tick(model.now, &model.settings, system, &known);
    model.replicate(retries);
    assert_eq!(model.leader_state.directory().by_id(2), Some(&changed));
}
