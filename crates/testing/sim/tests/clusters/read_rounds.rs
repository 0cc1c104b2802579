//! A majority confirms each read, in rounds between stores. These tests check what that prevents,
//! and what it costs.

use std::time::Duration;

use strata_raftstore::{FLOOR_LEVEL, SYSTEM_REGION_ID};
use strata_sim::{
    AttemptResult, Cluster, ClusterOptions, Crash, FaultKind, FilterAction, Mix, Scenario,
};

use crate::common::read_rounds::{lead_on_store_1, replace_paused_leader, start_get};
use crate::common::sleep::{asleep, asleep_with, awake, total};
use crate::common::{SECOND, get_at, leader_at, move_leader, ms, started, started_with_leases};

fn rounds(cluster: &Cluster) -> u64 {
    total(cluster, |metrics| metrics.read_rounds.get())
}

fn read_index_rounds(cluster: &Cluster) -> u64 {
    total(cluster, |metrics| metrics.read_index_rounds.get())
}

/// Returns how long each of `count` consecutive gets at store 1 takes, shortest first.
fn time_gets(cluster: &mut Cluster, count: usize) -> Vec<Duration> {
    let mut times = Vec::from_iter((0..count).map(|_| {
        let began = cluster.now();
        assert_eq!(get_at(cluster, 1, "k", false), Ok(Some("old".into())));
        cluster.now() - began
    }));
    times.sort();
    times
}

#[test]
fn paused_machine_serves_a_stale_read_only_under_a_lease() {
    let read_after_pause = |mut cluster: Cluster| {
        lead_on_store_1(&mut cluster);
        cluster.network.isolate(1, &[1, 2, 3]);
        replace_paused_leader(&mut cluster);
        get_at(&mut cluster, 1, "k", false).ok()
    };
    for seed in 0..4 {
        assert_eq!(read_after_pause(started(3, seed)), None);
        assert_eq!(
            read_after_pause(started_with_leases(3, seed)),
            Some(Some("old".into()))
        );
    }
}

#[test]
fn reads_stay_fresh_under_load_while_machines_pause_and_members_change() {
    let mut served = 0;
    for seed in 0..6 {
        let report = Scenario {
            stores: 3 + 2 * (seed % 2),
            mix: Mix {
                get: 10,
                put: 3,
                scan: 2,
                ..Mix::none()
            },
            unreliable: seed % 3 == 2,
            faults: vec![
                FaultKind::Pause,
                FaultKind::IsolateLeader,
                FaultKind::Transfer,
                FaultKind::MovePeers,
            ],
            rounds: 1,
            round: 5 * SECOND,
            ..Scenario::new(seed)
        }
        .run_clean();
        served += report.counters.confirmed_reads;
    }
    assert!(served >= 1000, "only {served} confirmed reads");
}

#[test]
fn reads_of_many_sleeping_regions_share_rounds_and_wake_none() {
    let mut cluster = asleep(60, 1);
    let before = (rounds(&cluster), read_index_rounds(&cluster));
    let regions = cluster.regions().to_vec();
    let regions = regions
        .iter()
        .filter(|region| region.id != SYSTEM_REGION_ID);
    let calls = Vec::from_iter(regions.map(|region| {
        let body = strata_sim::ClientOperation::Get([&region.start_key[..], b"\0"].concat().into());
        let leader = cluster.leader_of(region.id).unwrap();
        cluster.call(
            leader,
            region.id,
            body.body(Default::default()),
            &Default::default(),
        )
    }));
    for call in calls {
        let result = cluster.wait_for(call);
        assert!(matches!(result, AttemptResult::Responded(_)), "{result:?}");
        assert_eq!(awake(&cluster), 0);
    }
    let used = rounds(&cluster) - before.0;
    assert!((3..=24).contains(&used), "{used} rounds for 60 regions");
    assert_eq!(read_index_rounds(&cluster), before.1);
    cluster.finish_clean();
}

#[test]
fn read_asks_only_the_nearer_follower_and_passes_one_that_stops() {
    for (near, far) in [(2, 3), (3, 2)] {
        let mut cluster = started(3, near);
        lead_on_store_1(&mut cluster);
        cluster
            .network
            .add_filter(move |envelope| match envelope.to == far {
                true => FilterAction::Delay(ms(20)),
                false => FilterAction::Pass,
            });
        time_gets(&mut cluster, 50);
        let before = (rounds(&cluster), read_index_rounds(&cluster));
        let times = time_gets(&mut cluster, 200);
        assert!(times[199] < ms(15), "{times:?}");
        assert!(rounds(&cluster) - before.0 < 240);

        cluster.pause_store(near, 10 * SECOND);
        let times = time_gets(&mut cluster, 50);
        assert!(times[48] < ms(35) && times[49] < ms(135), "{times:?}");
        assert_eq!(read_index_rounds(&cluster), before.1);
        cluster.finish_clean();
    }
}

#[test]
fn concurrent_reads_take_one_round_trip_to_distant_followers() {
    let mut cluster = started(3, 1);
    lead_on_store_1(&mut cluster);
    cluster.network.add_filter(|_| FilterAction::Delay(ms(30)));
    time_gets(&mut cluster, 2);
    for gap_us in [300, 600, 900, 10_000] {
        start_get(&mut cluster, 1, "k");
        cluster.run_for(Duration::from_micros(gap_us));
        let times = time_gets(&mut cluster, 1);
        assert!(
            (ms(58)..ms(66)).contains(&times[0]),
            "{times:?} after {gap_us} us"
        );
    }
    cluster.finish_clean();
}

#[test]
fn read_passes_a_nearer_follower_that_has_missed_the_election() {
    let mut cluster = started(3, 1);
    move_leader(&mut cluster, "k", 3);
    let region_id = cluster.region_of(b"k").id;
    cluster.network.add_filter(
        move |envelope| match envelope.message.region_id == region_id {
            true if envelope.to == 2 || envelope.from == 2 => FilterAction::Drop,
            false if envelope.to == 3 => FilterAction::Delay(ms(5)),
            _ => FilterAction::Pass,
        },
    );
    lead_on_store_1(&mut cluster);
    let before = read_index_rounds(&cluster);
    let times = time_gets(&mut cluster, 50);
    assert!(times[49] < ms(15), "{times:?}");
    assert_eq!(read_index_rounds(&cluster), before);
}

#[test]
fn read_needs_a_majority_of_five() {
    let mut cluster = started(5, 1);
    lead_on_store_1(&mut cluster);
    for store in [2, 3] {
        cluster.crash_store(store, Crash::Kill);
        time_gets(&mut cluster, 3);
    }
    cluster.crash_store(4, Crash::Kill);
    assert!(get_at(&mut cluster, 1, "k", false).is_err());
    cluster.finish_clean();
}

#[test]
fn single_replica_asks_nobody() {
    let mut cluster = started(1, 1);
    lead_on_store_1(&mut cluster);
    assert_eq!((rounds(&cluster), read_index_rounds(&cluster)), (0, 0));
}

#[test]
fn reads_continue_through_a_transfer() {
    let mut cluster = started(3, 1);
    lead_on_store_1(&mut cluster);
    for to in [2, 3, 1, 3] {
        let leader = leader_at(&mut cluster, "k");
        let (began, read) = (cluster.now(), start_get(&mut cluster, leader, "k"));
        move_leader(&mut cluster, "k", to);
        cluster.wait_for(read);
        assert_eq!(get_at(&mut cluster, to, "k", false), Ok(Some("old".into())));
        assert!(
            cluster.now() < began + ms(150),
            "{:?}",
            cluster.now() - began
        );
    }
    cluster.finish_clean();
}

/// A store of the last release would ignore a round.
#[test]
fn reads_use_a_read_index_until_every_store_knows_rounds() {
    let mut options = ClusterOptions::new(3, 1);
    options.initial_level = FLOOR_LEVEL;
    let mut cluster = asleep_with(options);
    let before = read_index_rounds(&cluster);
    lead_on_store_1(&mut cluster);
    assert!(read_index_rounds(&cluster) > before);
    assert_eq!(rounds(&cluster), 0);
    cluster.finish_clean();
}
