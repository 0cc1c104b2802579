//! Adds and removes nodes with the commands that an operator uses.

mod addresses;
mod cluster_id;
mod lifecycle;
mod space;
mod zones;

use nix::sys::signal::Signal;
use serde_json::Value;
use strata_tests::steps::membership::{one_node, run, wait_for, wait_repaired};
use strata_tests::{Cluster, ClusterOptions, eventually, eventually_sync, strata};

use strata_tests::Up;
use strata_tests::steps::snapshot::{MIB, assert_written, patient_client, write_mib};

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
    assert!(strata_tests::steps::data_dir::table_bytes(&tables) > 8 * MIB);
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
        let bytes = strata_tests::steps::data_dir::table_bytes(&tables);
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
