//! From the latest release to this version and back, node by node, while clients write.

use nix::sys::signal::Signal;
use strata_client::RawClient;
use strata_tests::{
    Cluster, ClusterOptions, Finished, Load, LoadOptions, eventually, eventually_sync, strata,
};

use crate::released;

fn key(job: u64) -> Vec<u8> {
    format!("job/{job:08}").into_bytes()
}

/// Runs `strata store drain` until it reaches a scheduler that has heard from all stores.
async fn drain(cluster: &Cluster, id: &str) -> Finished {
    let endpoints = cluster.endpoints_flag();
    let words = [
        "--endpoints",
        &endpoints,
        "--timeout",
        "60",
        "store",
        "drain",
        id,
    ];
    eventually_sync("a decision on the drain", || {
        let done = strata(&words, b"");
        let is_early = done.stderr.contains("which waits for store");
        if is_early { Err(done) } else { Ok(done) }
    })
    .await
}

/// Until the scheduler has recorded a rollback, upgrading the other nodes would raise the cluster's level.
async fn wait_for_lowered_record(client: &RawClient, id: u64) {
    eventually("the rollback to be recorded", || async {
        let store = eventually("a store", || client.scheduler().store(id)).await;
        let is_new = store
            .labels
            .iter()
            .any(|label| label.key == "strata-level" && label.value == "3");
        if is_new { Err(store.labels) } else { Ok(()) }
    })
    .await;
}

/// The versions delete ranges and lay out tables differently, and must still hold the same data.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_of_the_latest_release_are_upgraded_and_rolled_back_under_load() {
    let mut cluster = Cluster::prepare(ClusterOptions::default());
    for id in cluster.ids() {
        cluster.spec_mut(id).program = Some(released());
    }
    cluster.start_all();
    cluster.wait_ready().await;
    let client = cluster.client().await;
    let load = Load::start(&cluster.endpoints(), LoadOptions::default()).await;
    let early = cluster.prepare_join();
    cluster.start_node(early);
    assert_eq!(cluster.ended(early).await.code(), Some(3));
    assert!(cluster.output(early).contains("upgrade all nodes first"));
    let steps = [
        (1, None),
        (2, None),
        (1, Some(released())),
        (3, None),
        (1, None),
    ];
    for (first, (id, program)) in (0..).step_by(3000).zip(steps) {
        let refused = drain(&cluster, "3").await.expect(3);
        assert!(refused.stderr.contains("upgrade"), "{refused:?}");
        let jobs = (first..first + 3000).map(|job| (key(job).into(), "job".into()));
        eventually("a batch", || client.batch_put(jobs.clone().collect(), 0)).await;
        // A stop flushes, so the other version opens tables of this one.
        cluster.stop(id, Signal::SIGTERM).await;
        let is_rollback = program.is_some();
        cluster.spec_mut(id).program = program;
        cluster.start_node(id);
        cluster.wait_ready().await;
        if is_rollback {
            wait_for_lowered_record(&client, id).await;
        }
        for head in (1..20).chain([2000, 2001]).map(|job| key(first + job)) {
            eventually("a trim", || client.delete_range(b"job/", &head)).await;
        }
        let left = eventually("a checksum", || client.checksum(b"job/", b"job0")).await;
        assert_eq!(left.pairs, 999);
        load.wait_for(200).await;
    }
    // With the last node the level rises: stores can be replaced, and none can be rolled back.
    cluster.wait_caught_up(1).await;
    cluster.start_node(early);
    cluster.wait_caught_up(early).await;
    drain(&cluster, "1").await.expect(0);
    cluster.kill(1);
    cluster.spec_mut(1).program = Some(released());
    cluster.start_node(1);
    assert_eq!(cluster.ended(1).await.code(), Some(3));
    assert!(cluster.output(1).contains("the cluster is at level 3"));
    load.wait_for(200).await;
    load.stop().await.assert_all(&cluster).await;
}
