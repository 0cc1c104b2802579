//! Tests that regions keep intact replicas, that differing replicas are found, and that maintenance
//! waits for stores that are behind with compactions.

use bytes::Bytes;
use strata_proto::stratapb::{Comparison, RawSpace};
use strata_sim::{Cluster, ClusterOptions, Crash, Disk, FaultKind, Faults, Mix, Workload};
use strata_storage::{Cf, Durability, Engine, WriteBatch, keys, raw_value};

use crate::common::{SECOND, move_leader, ms, random_keys, seeds_or, started_with};

/// The region of the key `a`.
const REGION: u64 = 2;

fn scenario(stores: u64, replicas: u32, run: impl Fn(&mut Cluster)) {
    each_cluster(stores, replicas, |cluster| {
        run(cluster);
        cluster.finish_clean();
    });
}

/// Runs a scenario with [`overwrite`], which the simulator's own checks must notice too.
fn diverging(run: impl Fn(&mut Cluster)) {
    each_cluster(3, 3, |cluster| {
        run(cluster);
        for violation in cluster.finish().expect_err("the replicas differed") {
            assert!(violation.to_string().contains("differ at"), "{violation}");
        }
    });
}

fn each_cluster(stores: u64, replicas: u32, run: impl Fn(&mut Cluster)) {
    for seed in seeds_or(0..2) {
        let mut options = ClusterOptions::new(stores, seed);
        options.replicas = replicas;
        // Measuring a simulated region reads all its data, which would reveal latent corruption.
        options.store.region_split_bytes = 0;
        let mut options = options.with_scheduling();
        let settings = options.scheduling.as_mut().unwrap();
        (settings.balance_delay, settings.max_store_down_time) = (3600 * SECOND, 3600 * SECOND);
        let mut cluster = started_with(options);
        wait(&mut cluster, |cluster| cluster.why_not_upgraded().is_none());
        cluster.put("a", "1");
        cluster.run_for(2 * SECOND);
        run(&mut cluster);
    }
}

#[track_caller]
fn wait(cluster: &mut Cluster, condition: impl Fn(&Cluster) -> bool) {
    let is_reached = cluster.run_until(120 * SECOND, condition);
    assert!(
        is_reached,
        "seed {}: {:?}",
        cluster.options.seed,
        stores(cluster)
    );
}

fn stores(cluster: &Cluster) -> Vec<u64> {
    let region = cluster.current_region(REGION);
    let mut stores = Vec::from_iter(region.peers.iter().map(|peer| peer.store_id));
    stores.sort_unstable();
    stores
}

fn damage(cluster: &mut Cluster, id: u64) {
    (cluster.store(id).engines.kv.damage()).record("a flipped bit");
    cluster.rebuild_when_damaged(id);
}

/// Changes the value of `a` on one store, without a log entry.
fn overwrite(cluster: &Cluster, id: u64, value: &[u8]) {
    let (mut batch, key) = (WriteBatch::new(), keys::raw_key(RawSpace::RawV1, b"a"));
    batch.put(Cf::Raw, key, raw_value::encode(value, None));
    (cluster
        .store(id)
        .engines
        .kv
        .write(&batch, Durability::Synced))
    .unwrap();
}

fn checksums(comparison: &Comparison) -> usize {
    comparison
        .replicas
        .iter()
        .filter_map(|one| one.crc64)
        .count()
}

/// Returns the odd stores of each recorded mismatch.
fn recorded(cluster: &mut Cluster) -> Vec<Vec<u64>> {
    cluster.run_for(5 * SECOND);
    let leader = cluster.control_of(cluster.leader_of(1).unwrap()).unwrap();
    let list = leader.leading().unwrap().scheduling().unwrap().stores;
    Vec::from_iter(
        list.unwrap()
            .mismatches
            .into_iter()
            .map(|one| one.odd_stores),
    )
}

#[test]
fn fewer_replicas_keep_the_copies_without_latent_corruption() {
    for (before, after) in [(3, 1), (5, 3)] {
        scenario(before.into(), before, |cluster| {
            move_leader(cluster, "a", 1);
            cluster.run_for(2 * SECOND);
            (1..=2).for_each(|id| cluster.corrupt_keys(id, b"b", b"c"));
            cluster.run_for(2 * SECOND);
            assert_eq!(cluster.store(1).engines.kv.damage().get(), None);
            cluster.set_replicas(after);
            wait(cluster, |cluster| stores(cluster).len() == after as usize);
            assert_eq!(stores(cluster), Vec::from_iter(3..=u64::from(before)));
        });
    }
}

#[test]
fn fewer_replicas_wait_while_the_only_intact_copy_is_down() {
    scenario(3, 3, |cluster| {
        (1..=2).for_each(|id| cluster.corrupt_keys(id, b"b", b"c"));
        cluster.crash_store(3, Crash::Power);
        cluster.set_replicas(1);
        cluster.run_for(20 * SECOND);
        assert!(cluster.store(1).engines.kv.damage().get().is_some());
        assert_eq!(stores(cluster), [1, 2, 3]);
        cluster.start_store(3);
        wait(cluster, |cluster| stores(cluster) == [3]);
    });
}

#[test]
fn two_damaged_stores_that_share_a_region_are_both_replaced() {
    for is_unopened in [false, true] {
        scenario(5, 3, |cluster| {
            let shared = stores(cluster);
            damage(cluster, shared[0]);
            if is_unopened {
                cluster.crash_store(shared[1], Crash::Power);
                cluster.rebuild_unopened(shared[1]);
            } else {
                damage(cluster, shared[1]);
            }
            wait(cluster, |cluster| {
                shared[..2].iter().all(|id| cluster.store(*id).is_wiped())
            });
        });
    }
}

#[test]
fn two_damaged_stores_of_three_ask_for_another_node() {
    scenario(3, 3, |cluster| {
        (1..=2).for_each(|id| damage(cluster, id));
        wait(cluster, |cluster| {
            cluster
                .control_of(1)
                .unwrap()
                .repair_state()
                .contains("add a node")
        });
        cluster.join_store();
        wait(cluster, |cluster| {
            (1..=2).all(|id| cluster.store(id).is_wiped())
        });
    });
}

#[test]
fn requested_moves_and_merges_wait_for_a_throttled_store() {
    scenario(4, 3, |cluster| {
        let (before, regions) = (stores(cluster), cluster.regions().len());
        let spare = (1..=4).find(|id| !before.contains(id)).unwrap();
        cluster.split_region(REGION, vec!["b".into()]);
        wait(cluster, |cluster| cluster.regions().len() > regions);
        cluster.set_write_pressure(before[0], 60);
        cluster.run_for(2 * SECOND);
        cluster.merge_region(cluster.region_of(b"a").id);
        cluster.move_peer(REGION, before[0], spare);
        cluster.run_for(35 * SECOND);
        assert_eq!(
            (&stores(cluster), cluster.regions().len()),
            (&before, regions + 1)
        );
        cluster.set_write_pressure(before[0], 0);
        wait(cluster, Cluster::requests_have_ended);
        assert!(stores(cluster).contains(&spare));
        assert_eq!(cluster.regions().len(), regions);
    });
}

#[test]
fn comparison_names_the_odd_replica_until_all_replicas_agree() {
    diverging(|cluster| {
        let odd = cluster.leader_of(1).unwrap();
        move_leader(cluster, "a", odd);
        overwrite(cluster, odd, b"2");
        let began = cluster.now();
        let found = cluster.verify_region(REGION).unwrap();
        assert!(cluster.now() < began + ms(300), "followers were idle");
        assert_eq!(found.mismatch.unwrap().odd_stores, [odd]);

        cluster.crash_store(odd, Crash::Power);
        assert_eq!(recorded(cluster), [[odd]]);
        let partial = cluster.verify_region(REGION).unwrap();
        assert_eq!((checksums(&partial), partial.mismatch), (2, None));
        cluster.start_store(odd);
        assert_eq!(recorded(cluster), [[odd]]);

        overwrite(cluster, odd % 3 + 1, b"3");
        cluster.verify_region(REGION).unwrap();
        assert_eq!(recorded(cluster), [[0; 0]], "no majority agrees");

        cluster.put("a", "4");
        assert_eq!(cluster.verify_region(REGION).unwrap().mismatch, None);
        assert!(recorded(cluster).is_empty());
    });
}

#[test]
fn fewer_replicas_drop_the_copy_that_differs() {
    diverging(|cluster| {
        move_leader(cluster, "a", 1);
        overwrite(cluster, 1, b"2");
        cluster.verify_region(REGION).unwrap();
        cluster.set_replicas(1);
        wait(cluster, |cluster| stores(cluster).len() == 1);
        assert_eq!(cluster.get("a"), Some("1".into()));
    });
}

#[test]
fn comparison_finds_no_difference_during_writes_and_faults() {
    use FaultKind::{Merge, Pause, PowerCut, Split, Transfer, WallStep};
    scenario(3, 3, |cluster| {
        for (keys, is_clerk) in [(["b", "c", "d"], false), (["e", "f", "g"], true)] {
            let mix = if is_clerk { random_keys() } else { Mix::all() };
            let mut workload = Workload::new(vec![keys.map(Bytes::from).to_vec()], mix);
            workload.pause = (ms(1), ms(20));
            if is_clerk {
                cluster.add_clerk(Some(workload));
            } else {
                cluster.add_client(workload);
            }
        }
        // This store applies the checkpoints in the same tasks as earlier and later writes.
        cluster.store_mut(3).disk = Disk::slow();
        let kinds = [PowerCut, Pause, Transfer, WallStep, Split, Merge];
        cluster.start_faults(Faults::new(&kinds, (ms(500), ms(2000))));
        let mut complete = 0;
        for round in 0..40 {
            let ids = [1, cluster.region_of(b"b").id, cluster.region_of(b"f").id];
            let found = cluster.verify_region(ids[round % 3]).unwrap_or_default();
            assert_eq!(found.mismatch, None, "{found:?}");
            complete += usize::from(checksums(&found) == 3);
        }
        assert!(complete >= 5, "{complete} complete comparisons");
    });
}
