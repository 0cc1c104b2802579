//! Tests that stores find each other at new addresses, and that clones and strangers stay out.

use strata_control::membership::{read_decisions, write_decisions};
use strata_proto::metapb::NodeState;
use strata_proto::stratapb::change_cluster_request::Change;
use strata_raftstore::FLOOR_LEVEL;
use strata_sim::{Addresses, Cluster, ClusterOptions, Crash, Workload};

use crate::common::space::settled;
use crate::common::{SECOND, appends, ms, seeds_or, started_with};

fn scenario(run: impl Fn(&mut Cluster)) {
    for seed in seeds_or(0..3) {
        let mut cluster = started_with(ClusterOptions::new(3, seed).with_scheduling());
        wait(&mut cluster, |cluster| cluster.why_not_upgraded().is_none());
        let mut workload = Workload::new(vec![vec!["a".into()]], appends());
        workload.pause = (ms(50), ms(200));
        cluster.add_clerk(Some(workload));
        cluster.run_for(2 * SECOND);
        run(&mut cluster);
        assert!(cluster.finish_clean().acknowledged > 0);
    }
}

#[track_caller]
fn wait(cluster: &mut Cluster, condition: impl Fn(&Cluster) -> bool) {
    let seed = cluster.options.seed;
    assert!(cluster.run_until(60 * SECOND, condition), "seed {seed}");
}

fn join(cluster: &mut Cluster) -> u64 {
    let id = cluster.join_store();
    // The node's join addresses are random. If all of them are down, it times out and starts again.
    assert!(cluster.run_until(900 * SECOND, |cluster| cluster.store_ids().contains(&id)));
    wait(cluster, |cluster| {
        cluster.store_state(id) == Some(NodeState::Serving)
    });
    id
}

/// Returns whether store `from` has a stream to the current address of `to`.
fn is_connected(cluster: &Cluster, from: u64, to: u64) -> bool {
    cluster.control_of(from).is_some_and(|control| {
        let mut connected = control.cluster().connected().into_iter();
        connected.any(|other| other.address == cluster.address(to))
    })
}

fn are_connected(cluster: &Cluster, ids: &[u64]) -> bool {
    let reaches_all = |from| {
        ids.iter()
            .all(|to| from == *to || is_connected(cluster, from, *to))
    };
    ids.iter().copied().all(reaches_all)
}

#[test]
fn joined_stores_find_each_other_through_one_member_without_a_scheduler() {
    scenario(|cluster| {
        for id in [join(cluster), join(cluster)] {
            cluster.set_join_flag(id, &[1]);
        }
        cluster.run_for(5 * SECOND);
        for id in 1..=5 {
            let is_late = id == 2 || id == 3;
            Addresses::move_store(cluster, id, if is_late { 30 * SECOND } else { SECOND });
        }
        assert!(cluster.run_until(15 * SECOND, |cluster| are_connected(cluster, &[1, 4, 5])));
        wait(cluster, |cluster| are_connected(cluster, &[1, 2, 3, 4, 5]));
    });
}

#[test]
fn cluster_without_its_initial_stores_forms_at_new_addresses() {
    scenario(|cluster| {
        for old in 1..=3 {
            join(cluster);
            cluster.change_cluster(Change::Drain(old));
            wait(cluster, |cluster| {
                cluster.store_state(old) == Some(NodeState::Removed)
            });
        }
        cluster.run_for(5 * SECOND);
        for (id, through) in [(4, 1), (5, 4), (6, 5)] {
            cluster.set_join_flag(id, &[through]);
            Addresses::move_store(cluster, id, SECOND);
        }
        assert!(cluster.run_until(15 * SECOND, |cluster| are_connected(cluster, &[4, 5, 6])));
    });
}

#[test]
fn clone_is_refused_even_by_a_store_that_cannot_reach_the_original() {
    for is_cut in [false, true] {
        scenario(|cluster| {
            if is_cut {
                cluster.network.cut(1, 3);
                cluster.network.cut(3, 1);
                wait(cluster, |cluster| !is_connected(cluster, 1, 3));
            }
            let clone = Addresses::start_clone(cluster, 3).unwrap();
            let is_disturbed = |cluster: &Cluster| {
                (1..=3).any(|id| {
                    let known = cluster.control_of(id).unwrap().cluster();
                    let decisions = known.decisions();
                    let record = &decisions.stores.as_ref().unwrap().records[2];
                    known.address(3) != Some(cluster.address(3))
                        || record.store.as_ref().unwrap().address != cluster.address(3)
                })
            };
            assert!(!cluster.run_until(10 * SECOND, is_disturbed));
            assert_eq!(cluster.counters().clones_refused, 2);
            // The clone knows nobody whom it could ask for a repair.
            assert_eq!(Vec::from_iter(clone.client_addresses().into_keys()), [3]);
            assert_eq!((clone.next_address(1), clone.reverted()), (None, None));
        });
    }
}

#[test]
fn store_that_has_moved_gets_in_within_seconds() {
    scenario(|cluster| {
        Addresses::move_store(cluster, 3, ms(1));
        assert!(cluster.run_until(8 * SECOND, |cluster| are_connected(cluster, &[1, 2, 3])));
    });
}

#[test]
fn store_returns_although_all_members_that_it_knows_were_replaced() {
    returns_to_replaced_members(FLOOR_LEVEL);
}

#[test]
fn store_is_upgraded_although_all_members_that_it_knows_were_replaced() {
    returns_to_replaced_members(FLOOR_LEVEL - 1);
}

/// `level` is the cluster level in the data directory of the store that was away.
fn returns_to_replaced_members(level: u64) {
    scenario(|cluster| {
        cluster.crash_store(3, Crash::Kill);
        join(cluster);
        for old in [1, 2] {
            join(cluster);
            cluster.change_cluster(Change::Drain(old));
            wait(cluster, |cluster| {
                cluster.store_state(old) == Some(NodeState::Removed)
            });
            cluster.run_for(5 * SECOND);
            cluster.crash_store(old, Crash::Kill);
        }
        let engines = &cluster.store(3).engines;
        let mut known = read_decisions(&engines.kv, u64::MAX).unwrap();
        (known.level, known.in_use) = (level, level);
        write_decisions(engines, &known).unwrap();
        cluster.start_store(3);
        assert_eq!(cluster.control_of(3).unwrap().cluster().others(), [1, 2]);
        wait(cluster, |cluster| are_connected(cluster, &[3, 4, 5, 6]));
    });
}

#[test]
fn store_that_joined_a_copy_changes_nothing_even_on_an_isolated_store() {
    for is_isolated in [false, true] {
        scenario(|cluster| {
            // The stranger knows what store 1 knew when it was copied. Its cluster has removed store 2.
            let mut hello = cluster.control_of(1).unwrap().cluster().hello(3, 0);
            let decisions = hello.decisions.as_mut().unwrap();
            let list = decisions.stores.as_mut().unwrap();
            let mut record = list.records[0].clone();
            (hello.store_id, record.store.as_mut().unwrap().id) = (9, 9);
            list.records.push(record);
            list.version += 100;
            decisions.left_out.push(2);
            if is_isolated {
                cluster.network.isolate(3, &[1, 2, 3]);
                wait(cluster, |cluster| {
                    !is_connected(cluster, 3, 1) && !is_connected(cluster, 3, 2)
                });
            }
            for _ in 0..10 {
                Addresses::send_handshake(cluster, hello.clone());
                cluster.run_for(3 * SECOND);
            }
            let known = cluster.control_of(3).unwrap().cluster();
            assert_eq!(known.others(), [1, 2]);
            assert!(known.strangers(cluster.now())[0].contains("no member confirms store 9"));
            cluster.network.heal();
        });
    }
}

#[test]
fn two_outdated_stores_form_a_majority_with_a_member_that_they_do_not_know() {
    for seed in seeds_or(0..2) {
        let mut options = ClusterOptions::new(5, seed).with_scheduling();
        options.scheduling.as_mut().unwrap().max_store_down_time = 3600 * SECOND;
        let cluster = &mut settled(options);
        cluster.run_for(2 * SECOND);
        (4..=5).for_each(|id| cluster.crash_store(id, Crash::Kill));
        join(cluster);
        cluster.change_cluster(Change::Drain(1));
        wait(cluster, |cluster| {
            cluster.store_state(1) == Some(NodeState::Removed)
        });
        cluster.put("a", "missed");
        (1..=3).for_each(|id| cluster.crash_store(id, Crash::Kill));
        (4..=5).for_each(|id| cluster.start_store(id));
        assert!(!cluster.control_of(4).unwrap().cluster().is_member(6));
        wait(cluster, |cluster| are_connected(cluster, &[4, 5, 6]));
        assert_eq!(cluster.get("a").unwrap(), "missed");
        cluster.finish_clean();
    }
}
