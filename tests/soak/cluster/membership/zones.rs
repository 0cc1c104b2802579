//! Nodes with zone labels.

use strata_tests::{Cluster, ClusterOptions};

use super::{run, wait_for, wait_repaired};
use strata_tests::steps::snapshot::patient_client;

fn label(cluster: &mut Cluster, id: u64, zone: &str) {
    let flag = ["--labels".to_owned(), format!("zone={zone}")];
    cluster.spec_mut(id).args.extend(flag);
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_survives_a_zone_outage_after_a_node_in_another_zone_is_replaced() {
    let options = ClusterOptions {
        nodes: 4,
        replicas: Some(3),
        ..ClusterOptions::default()
    };
    let mut cluster = Cluster::prepare(options.with("STRATA_SCHEDULER_BALANCE_DELAY", "1s"));
    for (id, zone) in (1..).zip(["a", "b", "c", "a"]) {
        label(&mut cluster, id, zone);
    }
    cluster.start_all();
    cluster.wait_ready().await;
    wait_repaired(&cluster).await;
    run(&cluster, "store drain 3").expect(0);
    cluster.kill(3);

    // Pause scheduling, so that the replicas stay badly placed until the test has seen the finding.
    run(&cluster, "operator pause").expect(0);
    let new = cluster.prepare_join();
    label(&mut cluster, new, "c");
    cluster.start_node(new);
    cluster.wait_finding(1, "badly-placed").await;
    let status = run(&cluster, "status").stdout;
    for part in [
        "zone=c",
        "7 regions have no majority without one zone, such as zone a",
    ] {
        assert!(status.contains(part), "{part} is missing in: {status}");
    }

    run(&cluster, "operator resume").expect(0);
    cluster.wait_no_finding(1, "badly-placed").await;
    wait_for(&cluster, "operator list", |list| {
        list["operators"].as_array().is_some_and(Vec::is_empty)
    })
    .await;
    wait_for(&cluster, "store show 5", |store| store["regions"] == 6).await;
    let client = patient_client(&cluster).await;
    cluster.kill(1);
    cluster.kill(4);
    for key in ["a", "s", "y"] {
        client.put(key.as_bytes(), "1").await.unwrap();
    }
}
