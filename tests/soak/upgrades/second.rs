//! Rolling upgrade from release 0.2.0 to this version and back, while clients write.

use nix::sys::signal::Signal;
use strata_client::TxnClient;
use strata_client::txn::ApiVersion;
use strata_proto::kvrpcpb::{Mutation, PrewriteRequest};
use strata_proto::tikvpb::tikv_client::TikvClient;
use strata_tests::{
    Cluster, ClusterOptions, Finished, Load, LoadOptions, eventually, eventually_sync, strata,
};

use strata_tests::steps::upgrade::{released, wait_for_lowered_record};

const COMMIT: &str = "a383571";
/// The highest cluster level that release 0.2.0 supports.
const LEVEL: u64 = 2;

fn key(job: u64) -> Vec<u8> {
    format!("job/{job:08}").into_bytes()
}

/// Runs `strata store drain`, and retries for as long as the scheduler is still waiting for a
/// store's report.
async fn drain(cluster: &Cluster, id: &str) -> Finished {
    let endpoints = cluster.endpoints_flag();
    let args = [
        "--endpoints",
        &endpoints,
        "--timeout",
        "60",
        "store",
        "drain",
        id,
    ];
    eventually_sync("a decision on the drain", || {
        let done = strata(&args, b"");
        let is_early = done.stderr.contains("which waits for store");
        if is_early { Err(done) } else { Ok(done) }
    })
    .await
}

/// Asserts three things about a partly upgraded cluster. Upgraded nodes refuse transactions with an
/// error that names an outdated store. Backups are refused. `strata why KEY` works.
///
/// Does nothing once all nodes are upgraded.
async fn assert_transactions_wait_for_the_upgrade(cluster: &Cluster) {
    let (old, new): (Vec<u64>, Vec<u64>) = cluster
        .running()
        .into_iter()
        .partition(|id| cluster.spec(*id).binary.is_some());
    if old.is_empty() {
        return;
    }
    let request = PrewriteRequest {
        mutations: vec![Mutation {
            key: "txn".into(),
            ..Default::default()
        }],
        primary_lock: "txn".into(),
        start_version: 1,
        ..Default::default()
    };
    for id in new {
        // Retry, because the scheduler may not yet know which version a restarted store runs.
        eventually("an outdated store to be named", async || {
            let mut store = TikvClient::connect(format!("http://{}", cluster.address(id))).await?;
            let response = store.kv_prewrite(request.clone()).await?.into_inner();
            let abort = response.errors.first().map_or("", |error| &error.abort);
            let is_named = |id| abort.contains(&format!("store {id} runs an earlier version"));
            anyhow::ensure!(old.iter().any(is_named), "{response:?}");
            Ok(())
        })
        .await;
    }
    let endpoints = cluster.endpoints_flag();
    eventually_sync("a backup to be refused", || {
        let backup = strata(&["--endpoints", &endpoints, "backup", "create", "-"], b"");
        backup
            .stderr
            .contains("upgrade all nodes")
            .then_some(())
            .ok_or(backup)
    })
    .await;
    eventually_sync("a key's diagnosis without locks", || {
        let why = strata(&["--endpoints", &endpoints, "why", "txn"], b"");
        (why.code == 0 && !why.stdout.contains("lock"))
            .then_some(())
            .ok_or(why)
    })
    .await;
}

/// The two versions differ in how they delete ranges and lay out SST files, but their replicas must
/// hold the same data.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_of_the_second_release_are_upgraded_and_rolled_back_under_load() {
    let mut cluster = Cluster::prepare(ClusterOptions::default());
    for id in cluster.ids() {
        cluster.spec_mut(id).binary = Some(released(COMMIT));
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
        (1, Some(released(COMMIT))),
        (3, None),
        (1, None),
    ];
    for (first, (id, binary)) in (0..).step_by(3000).zip(steps) {
        let refused = drain(&cluster, "3").await.expect(3);
        assert!(refused.stderr.contains("upgrade"), "{refused:?}");
        let jobs = (first..first + 3000).map(|job| (key(job).into(), "job".into()));
        eventually("a batch", || client.batch_put(jobs.clone().collect(), 0)).await;
        // A graceful stop flushes the memtables, so the binary that starts next has to open SST
        // files that the other version wrote.
        cluster.stop(id, Signal::SIGTERM).await;
        let is_rollback = binary.is_some();
        cluster.spec_mut(id).binary = binary;
        cluster.start_node(id);
        cluster.wait_ready().await;
        if is_rollback {
            wait_for_lowered_record(&client, id, LEVEL).await;
        }
        assert_transactions_wait_for_the_upgrade(&cluster).await;
        for head in (1..20).chain([2000, 2001]).map(|job| key(first + job)) {
            eventually("a trim", || client.delete_range(b"job/", &head)).await;
        }
        let left = eventually("a checksum", || client.checksum(b"job/", b"job0")).await;
        assert_eq!(left.pairs, 999);
        load.wait_for(200).await;
    }
    // Upgrading the last node raises the cluster level: transactions work, stores can be replaced,
    // and no store can be rolled back.
    cluster.wait_caught_up(1).await;
    for api in [ApiVersion::V1, ApiVersion::V2] {
        let transactions = TxnClient::new(client.scheduler().clone()).with_api_version(api);
        eventually("a commit", || {
            transactions.run(async |txn| txn.put(b"txn", "1").await)
        })
        .await;
        let read = eventually("a read", || {
            transactions.run(async |txn| txn.get(b"txn").await)
        });
        assert_eq!(read.await, Some("1".into()));
    }
    cluster.start_node(early);
    cluster.wait_caught_up(early).await;
    drain(&cluster, "1").await.expect(0);
    cluster.kill(1);
    cluster.spec_mut(1).binary = Some(released(COMMIT));
    cluster.start_node(1);
    assert_eq!(cluster.ended(1).await.code(), Some(3));
    let output = cluster.output(1);
    let reasons = ["the cluster is at level", "is newer than"];
    assert!(
        reasons.iter().any(|reason| output.contains(reason)),
        "{output}"
    );
    load.wait_for(200).await;
    load.stop().await.assert_all(&cluster).await;
}
