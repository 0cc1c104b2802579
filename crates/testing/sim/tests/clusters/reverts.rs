//! Tests that a store on an older copy of its data directory does not vote, and is rebuilt only when
//! that is safe. Every simulated run also checks that no other store considers itself reverted.

use strata_sim::{Addresses, Cluster, ClusterOptions, Crash, DirectoryCopy};

use crate::common::{SECOND, move_leader, ms, seeds_or, started_with};

fn scenario(run: impl Fn(&mut Cluster)) {
    for seed in seeds_or(0..2) {
        let mut cluster = started_with(ClusterOptions::new(3, seed).with_scheduling());
        wait(&mut cluster, |cluster| cluster.why_not_upgraded().is_none());
        move_leader(&mut cluster, "a", 1);
        write(&mut cluster, "old");
        run(&mut cluster);
        assert_eq!(cluster.get("a").unwrap(), "new");
        cluster.finish_clean();
    }
}

/// Writes a value, and waits for as long as the witnesses may need.
fn write(cluster: &mut Cluster, value: &str) {
    cluster.put("a", value);
    cluster.run_for(2 * SECOND);
}

#[track_caller]
fn wait(cluster: &mut Cluster, condition: impl Fn(&Cluster) -> bool) {
    let is_reached = cluster.run_until(120 * SECOND, condition);
    assert!(is_reached, "seed {}", cluster.options.seed);
}

fn evidence(cluster: &Cluster, id: u64) -> Option<&str> {
    cluster.control_of(id)?.cluster().reverted()
}

fn restart(cluster: &mut Cluster, id: u64) {
    cluster.crash_store(id, Crash::Power);
    cluster.start_store(id);
}

#[track_caller]
fn wait_rebuilt(cluster: &mut Cluster) {
    wait(cluster, |cluster| {
        let regions = cluster.current_regions();
        regions.iter().all(|region| region.peers.len() == 3) && cluster.store_ids().len() == 4
    });
}

#[track_caller]
fn assert_nothing_happens(cluster: &mut Cluster) {
    let region = cluster.region_of(b"a").id;
    assert!(!cluster.run_until(30 * SECOND, |cluster| {
        cluster.leader_of(region).is_some() || cluster.store_ids().len() > 3
    }));
}

#[test]
fn copy_of_a_stopped_store_cannot_outvote_acknowledged_writes() {
    scenario(|cluster| {
        cluster.crash_store(2, Crash::Kill);
        let copy = DirectoryCopy::take(cluster, 2);
        cluster.start_store(2);
        cluster.run_for(ms(300));
        cluster.crash_store(3, Crash::Power);
        write(cluster, "new");
        cluster.crash_store(1, Crash::Power);
        copy.revert(cluster);
        cluster.start_store(2);
        cluster.start_store(3);
        cluster.rebuild_when_damaged(2);
        assert_nothing_happens(cluster);
        assert!(evidence(cluster, 2).unwrap().contains("store 3 has seen"));
        cluster.start_store(1);
        wait_rebuilt(cluster);
    });
}

#[test]
fn copy_of_a_running_store_does_not_catch_up_alone_and_the_newest_directory_returns() {
    scenario(|cluster| {
        let copy = DirectoryCopy::take(cluster, 2);
        write(cluster, "new");
        cluster.network.isolate(2, &[1, 2, 3]);
        copy.revert(cluster);
        cluster.start_store(2);
        for _ in 0..100 {
            cluster.run_for(ms(600));
            restart(cluster, 2);
        }
        assert_eq!(evidence(cluster, 2), None);
        cluster.network.heal();
        wait(cluster, |cluster| evidence(cluster, 2).is_some());
        restart(cluster, 2);
        assert!(evidence(cluster, 2).unwrap().contains("has seen"));
        cluster.return_directory(2);
        cluster.crash_store(1, Crash::Kill);
    });
}

#[test]
fn replica_that_lacks_acknowledged_entries_stops_its_store_without_a_witness() {
    scenario(|cluster| {
        let run = |cluster: &Cluster| cluster.control_of(2).unwrap().cluster().latest_run();
        // Copy just after a step, so that the next one cannot give the copy away.
        let before = run(cluster);
        cluster.put("a", "older");
        wait(cluster, |cluster| run(cluster) != before);
        let copy = DirectoryCopy::take(cluster, 2);
        cluster.put("a", "new");
        cluster.run_for(ms(50));
        copy.revert(cluster);
        cluster.start_store(2);
        wait(cluster, |cluster| evidence(cluster, 2).is_some());
        cluster.run_for(ms(200));
        restart(cluster, 2);
        assert!(evidence(cluster, 2).unwrap().contains("lacks acknowledged"));
        cluster.rebuild_when_damaged(2);
        wait_rebuilt(cluster);
    });
}

#[test]
fn leaders_step_down_when_their_store_turns_out_to_be_reverted() {
    scenario(|cluster| {
        write(cluster, "new");
        cluster.crash_store(2, Crash::Kill);
        DirectoryCopy::take(cluster, 2).revert(cluster);
        cluster.start_store(2);
        cluster.run_for(2 * SECOND);
        move_leader(cluster, "a", 2);
        cluster.run_for(5 * SECOND);
        assert_eq!(evidence(cluster, 2), None, "a current copy is not reverted");
        // Meanwhile, the scheduler may have balanced the leaders.
        move_leader(cluster, "a", 2);
        let region = cluster.region_of(b"a").id;
        let leads = |cluster: &Cluster| cluster.store(2).entry(region).unwrap().leads();
        assert!(leads(cluster));
        let flag = cluster.control_of(2).unwrap().cluster().reverted_flag();
        flag.mark("evidence".to_owned());
        assert!(cluster.run_until(ms(200), |cluster| !leads(cluster)));
        cluster.rebuild_when_damaged(2);
        wait_rebuilt(cluster);
    });
}

#[test]
fn nothing_is_rebuilt_if_all_stores_return_from_different_moments() {
    scenario(|cluster| {
        let copies = [1, 2].map(|id| {
            let copy = DirectoryCopy::take(cluster, id);
            write(cluster, "new");
            copy
        });
        restart(cluster, 3);
        for (id, copy) in (1..).zip(copies) {
            copy.revert(cluster);
            cluster.start_store(id);
            cluster.rebuild_when_damaged(id);
        }
        assert_nothing_happens(cluster);
        let marked = [1, 2, 3].map(|id| evidence(cluster, id).is_some());
        assert_eq!(marked, [true, true, false]);
        cluster.return_directory(1);
        wait_rebuilt(cluster);
    });
}

#[test]
fn power_cuts_at_any_moment_of_a_run_are_not_reverts() {
    scenario(|cluster| {
        for round in 0..80 {
            cluster.run_for(ms(round * 17));
            restart(cluster, 1);
            restart(cluster, 2 + round % 2);
        }
        write(cluster, "new");
        assert_eq!([1, 2, 3].map(|id| evidence(cluster, id)), [None; 3]);
    });
}

#[test]
fn older_copy_at_another_address_does_not_replace_its_stopped_original() {
    scenario(|cluster| {
        let copy = DirectoryCopy::take(cluster, 2);
        write(cluster, "new");
        copy.revert(cluster);
        Addresses::move_store(cluster, 2, ms(1));
        cluster.start_store(2);
        cluster.rebuild_when_damaged(2);
        assert!(!cluster.run_until(120 * SECOND, |cluster| cluster.store_ids().len() > 3));
        assert!(
            cluster
                .control_of(2)
                .unwrap()
                .repair_state()
                .contains("may be a copy")
        );
        let named = cluster
            .control_of(1)
            .unwrap()
            .cluster()
            .strangers(ms(0))
            .concat();
        assert!(named.contains(&cluster.address(2)), "{named}");
        cluster.return_directory(2);
    });
}
