//! Tests which regions the scheduler merges, and that merges survive a scheduler failover.

use std::time::Duration;

use bytes::Bytes;
use strata_control::Call;
use strata_mutator::by_tier;
use strata_proto::stratapb::change_cluster_request::Change;
use strata_proto::stratapb::update_restore::Action;
use strata_proto::stratapb::{
    MergeRegionRequest, MergeStatus, RestoreMarker, ScopedRestore, UpdateRestores,
};
use strata_scheduler::LeaderState;
use strata_sim::NEWEST_LEVEL;
use strata_sim::{ClientOperation, Cluster, ClusterOptions, Crash, Mix, Workload};

use crate::common::{SECOND, appends, ms, seeds_or, started_with};

/// The setting `scheduler.merge-delay`.
const DELAY: Duration = Duration::from_secs(6);
/// The number of regions in a new cluster.
const INITIAL: usize = 6;
const SPLIT_BYTES: u64 = 4_000;

fn start(options: ClusterOptions) -> Cluster {
    let mut cluster = started_with(options.with_scheduling().with_merge_delay(DELAY));
    if cluster.options.initial_level == NEWEST_LEVEL {
        wait(&mut cluster, |cluster| cluster.why_not_upgraded().is_none());
    }
    cluster
}

fn start_with_small_regions(seed: u64) -> Cluster {
    let mut options = ClusterOptions::new(3, seed);
    options.store.region_split_bytes = SPLIT_BYTES;
    start(options)
}

#[track_caller]
fn wait(cluster: &mut Cluster, condition: impl Fn(&Cluster) -> bool) {
    let is_met = cluster.run_until(120 * SECOND, condition);
    assert!(
        is_met,
        "seed {}: {:?}",
        cluster.options.seed,
        regions(cluster)
    );
}

fn inspect<T>(cluster: &Cluster, inspect: impl FnOnce(&LeaderState) -> T) -> Option<T> {
    let leader = cluster.control_of(cluster.leader_of(1)?)?.leading()?;
    Some(leader.inspect(inspect))
}

/// Returns the number of regions in the scheduler's region directory.
fn regions(cluster: &Cluster) -> Option<usize> {
    inspect(cluster, |state| state.directory().len())
}

#[track_caller]
fn wait_for_regions(cluster: &mut Cluster, count: usize) {
    wait(cluster, |cluster| regions(cluster) == Some(count));
}

/// Splits at a key, and returns the IDs of the left and the right part.
#[track_caller]
fn split(cluster: &mut Cluster, key: &'static str, is_temporary: bool) -> (u64, u64) {
    wait(cluster, |cluster| {
        regions(cluster).is_some() && cluster.why_unconverged().is_none()
    });
    let (count, right) = (
        regions(cluster).unwrap(),
        cluster.region_of(key.as_bytes()).id,
    );
    match is_temporary {
        true => cluster.split_temporarily(right, vec![key.into()]),
        false => cluster.split_region(right, vec![key.into()]),
    }
    wait_for_regions(cluster, count + 1);
    let left = cluster
        .regions()
        .iter()
        .find(|region| region.end_key == key);
    (left.unwrap().id, right)
}

fn add_clerk(cluster: &mut Cluster, keys: [&'static str; 2]) {
    let mut workload = Workload::new(keys.map(|key| vec![key.into()]).to_vec(), appends());
    workload.pause = (ms(50), ms(200));
    cluster.add_clerk(Some(workload));
}

fn key(number: usize) -> String {
    format!("k{number:04}")
}

fn stores_of(cluster: &Cluster, region_id: u64) -> Vec<u64> {
    let mut stores = Vec::from_iter(
        cluster
            .current_region(region_id)
            .peers
            .iter()
            .map(|peer| peer.store_id),
    );
    stores.sort_unstable();
    stores
}

#[test]
fn regions_are_merged_only_after_their_data_is_deleted() {
    let mut cluster = start_with_small_regions(1);
    (0..200).for_each(|number| cluster.put(&key(number), &"v".repeat(100)));
    cluster.run_for(4 * DELAY);
    let full = regions(&cluster).unwrap();
    assert!(full >= INITIAL + 5, "{full} regions");

    (0..100).for_each(|number| _ = cluster.must(ClientOperation::Delete(key(number).into())));
    wait(&mut cluster, |cluster| {
        regions(cluster).is_some_and(|left| left < full)
    });
    (100..200).for_each(|number| _ = cluster.must(ClientOperation::Delete(key(number).into())));
    wait_for_regions(&mut cluster, INITIAL);
    cluster.run_for(2 * SECOND);
    let reported = inspect(&cluster, |state| state.reports().regions().count());
    assert_eq!(reported, Some(INITIAL));
    cluster.finish_clean();
}

#[test]
fn manual_and_bootstrap_boundaries_are_removed_only_by_manual_merges() {
    let mut cluster = start(ClusterOptions {
        regions: 8,
        ..ClusterOptions::new(3, 2)
    });
    let (requested, _) = split(&mut cluster, "d", false);
    // A user requested the boundary "d", so it is protected from automatic merges. It must stay
    // protected after the region that ends at "d" is split.
    split(&mut cluster, "b", true);
    split(&mut cluster, "f", true);
    cluster.run_for(DELAY / 2);
    assert_eq!(regions(&cluster), Some(11));
    wait_for_regions(&mut cluster, 9);
    cluster.run_for(50 * DELAY);
    assert_eq!(regions(&cluster), Some(9));
    assert_eq!(cluster.region_of(b"a").id, requested);

    // Region 2 ends at a boundary that was created at bootstrap, so a user may request its merge.
    // Region 3 ends at a keyspace boundary, so it is never merged.
    [requested, 2, 3]
        .into_iter()
        .for_each(|id| cluster.merge_region(id));
    wait(&mut cluster, Cluster::requests_have_ended);
    assert_eq!((regions(&cluster), cluster.region_of(b"").id), (Some(7), 3));
    cluster.finish_clean();
}

#[test]
fn temporary_boundary_is_protected_until_the_merge_delay_ends() {
    crate::common::merge_traps::boundary_is_protected(0).unwrap();
}

/// Each seed simulates a week, so few run by default. Use `SIM_SEEDS=0..50` after a policy change.
#[test]
fn daily_load_splits_regions_only_once_and_they_merge_when_the_load_ends() {
    for seed in seeds_or(0..by_tier(1, 3)) {
        // A split needs ten busy seconds. Load is averaged over 30 s, and a day is not a multiple of
        // that, so on some days a short peak falls into two periods.
        for seconds in by_tier(vec![12], vec![12, 20, 45]) {
            println!("a peak of {seconds} s");
            run_daily_load(seed, seconds * SECOND);
        }
    }
}

fn run_daily_load(seed: u64, peak: Duration) {
    const DAY: Duration = DELAY.saturating_mul(24);
    let mut cluster = start(ClusterOptions {
        split_load: 500,
        ..ClusterOptions::new(3, seed)
    });
    let reads = Mix {
        get: 1,
        ..Mix::none()
    };
    let groups = (0..100).map(|number| vec![Bytes::from(key(number))]);
    let workload = Workload::new(groups.collect(), reads);
    let mut first_day = None;
    for day in 0..7 {
        (0..3).for_each(|_| _ = cluster.add_client(workload.clone()));
        cluster.run_for(peak);
        cluster.stop_clients();
        cluster.run_for(DAY - peak);
        let ids = Vec::from_iter(cluster.regions().iter().map(|region| region.id));
        assert!(ids.len() > INITIAL + 2, "seed {seed}: {ids:?}");
        // A region that merges and splits again returns with a new ID.
        assert_eq!(
            &ids,
            first_day.get_or_insert(ids.clone()),
            "seed {seed}, day {day}"
        );
    }
    cluster.run_for(DAY);
    wait_for_regions(&mut cluster, INITIAL);
}

#[test]
fn region_count_stays_bounded_under_a_queue_workload() {
    const LENGTH: usize = 60;
    let mut cluster = start_with_small_regions(4);
    let mut most = 0;
    for head in 0..1_200 {
        cluster.put(&key(head), &"v".repeat(100));
        if let Some(tail) = head.checked_sub(LENGTH) {
            cluster.must(ClientOperation::Delete(key(tail).into()));
        }
        cluster.run_for(ms(150));
        most = most.max(regions(&cluster).unwrap_or(0));
    }
    let splits = cluster
        .regions()
        .iter()
        .filter_map(|region| region.region_epoch);
    let version = splits.map(|epoch| epoch.version).max().unwrap();
    assert!(
        version > 40 && most <= INITIAL + 10,
        "version {version}, {most} regions"
    );
    cluster.finish_clean();
}

/// The scheduler's leader crashes during a merge. The merge request is not repeated, and scheduling
/// is paused. Only the next scheduler leader's recovery can therefore complete or undo the merge.
#[test]
fn new_scheduler_leader_completes_or_undoes_a_merge_in_any_state() {
    type Reached = fn(MergeStatus, MergeStatus) -> bool;
    let states: [Reached; 3] = [
        |source, target| target.expects.is_some() && source.frozen.is_none(),
        |source, _| source.frozen.is_some() && !source.is_sealed,
        |source, _| source.is_sealed,
    ];
    let status = |cluster: &Cluster, id| {
        let status = |state: &LeaderState| state.reports().region(id)?.strata_merge.clone();
        *inspect(cluster, status).flatten().unwrap_or_default()
    };
    let mut undone = 0;
    for (seed, (state, is_reached)) in seeds_or(0..4).flat_map(|seed| {
        states
            .into_iter()
            .enumerate()
            .map(move |state| (seed, state))
    }) {
        let mut cluster = start(ClusterOptions::new(3, seed));
        let (source, target) = split(&mut cluster, "b", false);
        add_clerk(&mut cluster, ["a", "c"]);
        cluster.change_cluster(Change::Paused(true));
        cluster.call_scheduler(Call::MergeRegion(MergeRegionRequest {
            region_id: source,
            end_key: Some("b".into()),
        }));
        wait(&mut cluster, |cluster| {
            is_reached(status(cluster, source), status(cluster, target))
        });
        let leader = cluster.leader_of(1).unwrap();
        cluster.crash_store(leader, Crash::Power);
        cluster.run_for(15 * SECOND);
        for id in [source, target] {
            assert_eq!(
                status(&cluster, id),
                MergeStatus::default(),
                "seed {seed}, state {state}"
            );
        }
        let is_merged = regions(&cluster) == Some(INITIAL);
        assert!(
            is_merged || state < 2,
            "seed {seed}: a sealed region is left"
        );
        undone += u32::from(!is_merged);
        cluster.start_store(leader);
        split(&mut cluster, "d", false);
        cluster.change_cluster(Change::Paused(false));
        assert!(cluster.finish_clean().acknowledged > 0);
    }
    assert!(undone > 0);
}

#[test]
fn requested_merge_moves_replicas_first_and_survives_a_failover() {
    for seed in seeds_or(0..3) {
        let mut cluster = start(ClusterOptions {
            regions: 8,
            replicas: 3,
            ..ClusterOptions::new(5, seed)
        });
        cluster.change_cluster(Change::Paused(true));
        add_clerk(&mut cluster, ["0", "a"]);
        assert_ne!(stores_of(&cluster, 2), stores_of(&cluster, 3));
        cluster.merge_region(2);
        wait(&mut cluster, |cluster| {
            stores_of(cluster, 2) == stores_of(cluster, 3)
        });
        let leader = cluster.leader_of(1).unwrap();
        cluster.restart_gracefully(leader, ms(100), NEWEST_LEVEL);
        wait(&mut cluster, Cluster::requests_have_ended);
        // Repeat the merge request, because the first request may have been refused while the
        // restarting store was down.
        cluster.run_for(5 * SECOND);
        cluster.merge_region(2);
        wait_for_regions(&mut cluster, 7);
        cluster.change_cluster(Change::Paused(false));
        assert!(cluster.finish_clean().acknowledged > 0);
    }
}

#[test]
fn smaller_region_moves_to_the_stores_of_its_neighbour_before_a_merge() {
    let mut cluster = start(ClusterOptions::new(4, 5));
    cluster.change_cluster(Change::Merges(false));
    let (source, target) = split(&mut cluster, "b", true);
    let before = stores_of(&cluster, target);
    let to = (1..=4).find(|id| !before.contains(id)).unwrap();
    cluster.move_peer(target, before[0], to);
    wait(&mut cluster, Cluster::requests_have_ended);
    let after = stores_of(&cluster, target);
    assert_ne!(stores_of(&cluster, source), after);
    cluster.change_cluster(Change::Merges(true));
    wait_for_regions(&mut cluster, INITIAL);
    assert_eq!(stores_of(&cluster, target), after);
    cluster.finish_clean();
}

#[test]
fn requested_merge_is_refused_if_it_keeps_failing() {
    let mut cluster = start(ClusterOptions::new(3, 8));
    let (source, _) = split(&mut cluster, "b", false);
    // Write while the wall clocks are 30 s ahead, and then set the clocks back. The source region's
    // clock stays 30 s ahead, which prevents the merge.
    for by_ms in [30_000, -30_000] {
        (1..=3).for_each(|id| cluster.store_mut(id).clock.step_wall(by_ms));
        // A store believes its clock once the others have confirmed it.
        cluster.run_for(10 * SECOND);
        cluster.put("a", "value");
    }
    cluster.merge_region(source);
    assert!(cluster.run_until(45 * SECOND, Cluster::requests_have_ended));
    assert_eq!(regions(&cluster), Some(INITIAL + 1));
    cluster.finish_clean();
}

#[test]
fn nothing_merges_during_a_restore() {
    let mut cluster = start(ClusterOptions::new(3, 6));
    let marker = |action: Action| {
        Call::Restores(UpdateRestores {
            action: action.into(),
            restore: Some(ScopedRestore {
                marker: Some(RestoreMarker::default()),
                ..ScopedRestore::default()
            }),
        })
    };
    cluster.call_scheduler(marker(Action::Begin));
    split(&mut cluster, "b", true);
    for _ in 0..2 {
        cluster.run_for(3 * DELAY);
        assert_eq!(regions(&cluster), Some(INITIAL + 1));
        cluster.restart_gracefully(cluster.leader_of(1).unwrap(), ms(100), NEWEST_LEVEL);
    }
    cluster.call_scheduler(marker(Action::End));
    wait_for_regions(&mut cluster, INITIAL);
    cluster.finish_clean();
}

#[test]
fn upgraded_cluster_merges_regions_only_after_merges_are_enabled() {
    let mut cluster = start(ClusterOptions {
        initial_level: 0,
        ..ClusterOptions::new(3, 7)
    });
    cluster.run_for(5 * SECOND);
    split(&mut cluster, "b", true);
    for id in cluster.store_ids() {
        cluster.restart_gracefully(id, ms(100), NEWEST_LEVEL);
        cluster.run_for(5 * SECOND);
    }
    wait(&mut cluster, |cluster| {
        inspect(cluster, LeaderState::mergeable_regions) == Some(1)
    });
    cluster.run_for(3 * DELAY);
    assert_eq!(regions(&cluster), Some(INITIAL + 1));
    cluster.change_cluster(Change::Merges(true));
    wait_for_regions(&mut cluster, INITIAL);
    assert_eq!(inspect(&cluster, LeaderState::mergeable_regions), Some(0));
    cluster.finish_clean();
}
