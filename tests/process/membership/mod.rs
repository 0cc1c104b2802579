//! Adds and removes nodes with the commands that an operator uses.

mod addresses;
mod bad_input;
mod cluster_id;
mod lifecycle;
mod placement;
mod space;
mod zones;

use nix::sys::signal::Signal;
use serde_json::Value;
use strata_tests::{
    Cluster, ClusterOptions, Finished, Load, LoadOptions, eventually, eventually_sync, strata,
};

use crate::snapshot::{MIB, assert_written, patient_client, write_mib};
use crate::tikv_client_raw::Up;

fn run(cluster: &Cluster, command: &str) -> Finished {
    let endpoints =
        Vec::from_iter(cluster.running().into_iter().map(|id| cluster.address(id))).join(",");
    let command = format!("{command} --endpoints {endpoints} --timeout 60");
    strata(&Vec::from_iter(command.split(' ')), b"")
}

async fn wait_for(cluster: &Cluster, command: &str, holds: impl Fn(&Value) -> bool) {
    eventually_sync(command, || {
        let finished = run(cluster, &format!("{command} --format json"));
        holds(&serde_json::from_str(&finished.stdout).unwrap_or_default())
            .then_some(())
            .ok_or(finished)
    })
    .await;
}

async fn wait_repaired(cluster: &Cluster) {
    wait_for(cluster, "operator list", |list| {
        list["regions_left"] == 0 && list["replicas"].is_u64()
    })
    .await;
}

fn one_node() -> ClusterOptions {
    ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_grows_and_drains_its_original_nodes_under_load() {
    let mut cluster = Cluster::start_with(one_node()).await;
    let load = Load::start(&cluster.endpoints(), LoadOptions::default()).await;
    let idle = cluster.client().await;
    cluster.grow_and_drain().await;
    // The idle client must still be able to write, although the only address that it knows belongs
    // to the drained node 1.
    idle.put(b"idle", "1").await.unwrap();
    for id in 1..=3 {
        cluster.stop(id, Signal::SIGTERM).await;
    }
    load.wait_for(300).await;
    // Node 4 must be able to restart, even though its `--join` flag lists only nodes that have left
    // the cluster.
    cluster.kill_all();
    (4..=6).for_each(|id| cluster.start_node(id));
    load.wait_for(300).await;
    eventually("three members", || async {
        let members = idle.scheduler().members().await?.members;
        anyhow::ensure!(members.len() == 3, "{members:?}");
        Ok(())
    })
    .await;
    load.stop().await.assert_all(&cluster).await;
    wait_for(&cluster, "status", |status| status["healthy"] == true).await;
}

/// Follows "Replace a lost node" in `docs/operating.md`.
#[tokio::test(flavor = "multi_thread")]
async fn a_lost_node_is_replaced_at_the_same_address() {
    let mut cluster = Cluster::start().await;
    let load = Load::start(&cluster.endpoints(), LoadOptions::default()).await;
    wait_repaired(&cluster).await;
    load.wait_for(200).await;
    cluster.kill(3);
    let new = cluster.prepare_join();
    cluster.spec_mut(new).address = cluster.address(3);
    cluster.start_node(new);
    // The scheduler moves the replicas from store 3 to the new node, even before store 3 is
    // drained.
    wait_for(&cluster, "store show 4", |store| store["regions"] == 6).await;
    run(&cluster, "store drain 3").expect(0);

    // Restart node 1 with its original bootstrap flags, which do not name the new node. Node 2
    // stays down for now, so node 1 needs the new node for a majority.
    cluster.kill_all();
    cluster.start_node(1);
    cluster.start_node(new);
    load.wait_for(200).await;
    cluster.spec_mut(2).args = vec!["--join".into(), cluster.address(1)];
    cluster.start_node(2);
    load.stop().await.assert_all(&cluster).await;
    wait_for(&cluster, "status", |status| status["healthy"] == true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_store_rejoins_after_all_its_peers_were_replaced() {
    let options = ClusterOptions::default()
        .with("STRATA_SCHEDULER_MAX_STORE_DOWN_TIME", "1s")
        .with("STRATA_SCHEDULER_BALANCE_DELAY", "24h")
        .with("STRATA_STORE_EXPIRY_INTERVAL", "1s");
    let mut cluster = Cluster::start_with(options).await;
    let client = patient_client(&cluster).await;
    write_mib(&client, 8).await;
    wait_repaired(&cluster).await;
    cluster.assert_replicas_equal().await;
    cluster.stop(3, Signal::SIGTERM).await;
    let tables = cluster.spec(3).dir.clone();
    assert!(crate::real_data::table_bytes(&tables) > 8 * MIB);
    cluster.join().await;
    wait_for(&cluster, "store show 4", |store| store["regions"] == 6).await;
    for id in [1, 2] {
        cluster.join().await;
        run(&cluster, &format!("store drain {id}")).expect(0);
        cluster.stop(id, Signal::SIGTERM).await;
    }
    wait_repaired(&cluster).await;

    cluster.start_node(3);
    wait_for(&cluster, "store show 3", |store| {
        store["health"] == "up" && store["regions"] == 0
    })
    .await;
    eventually_sync("the stale replicas to free their space", || {
        let bytes = crate::real_data::table_bytes(&tables);
        (bytes < MIB).then_some(()).ok_or(bytes)
    })
    .await;
    cluster.wait_caught_up(3).await;
    assert_written(&cluster.client().await, 8).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leaders_return_to_a_restarted_node_once_scheduling_resumes() {
    let options = ClusterOptions {
        regions: Some(30),
        ..ClusterOptions::default().stable()
    };
    let mut cluster =
        Cluster::start_with(options.with("STRATA_SCHEDULER_BALANCE_DELAY", "1s")).await;
    run(&cluster, "operator pause").expect(0);
    cluster.stop(3, Signal::SIGTERM).await;
    wait_for(&cluster, "store show 3", |store| store["leaders"] == 0).await;
    cluster.start_node(3);
    cluster.wait_caught_up(3).await;
    wait_for(&cluster, "status", |status| {
        status["scheduling"]["paused"] == true
    })
    .await;
    run(&cluster, "operator resume").expect(0);
    wait_for(&cluster, "store list", |stores| {
        (0..3).all(|n| stores[n]["leaders"] == 10)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_joins_under_tls_and_gets_replicas() {
    let options = ClusterOptions {
        tls: true,
        ..one_node()
    };
    let mut cluster =
        Cluster::start_with(options.with("STRATA_SCHEDULER_BALANCE_DELAY", "1s")).await;
    let id = cluster.join().await;
    eventually_sync("half of the regions", || {
        let regions = (2..=7)
            .filter(|region| cluster.region_state(id, *region).is_ok())
            .count();
        (regions == 3).then_some(()).ok_or(regions)
    })
    .await;
}

#[test]
fn strata_up_grows_an_existing_cluster() {
    let directory = tempfile::tempdir().unwrap();
    for (nodes, args) in [(1, &["--nodes", "1"][..]), (3, &["--nodes", "3"]), (3, &[])] {
        let up = Up::start_nodes(nodes, directory.path(), 6, args);
        let kv = |args: &[&str]| {
            strata(
                &[
                    &[
                        "--endpoints",
                        up.endpoints.last().unwrap(),
                        "--timeout",
                        "60",
                        "kv",
                    ],
                    args,
                ]
                .concat(),
                b"",
            )
            .expect(0)
        };
        if nodes == 1 {
            kv(&["put", "key", "value"]);
        }
        assert_eq!(kv(&["get", "key"]).stdout.trim_end(), "value");
        up.stop();
    }
}
