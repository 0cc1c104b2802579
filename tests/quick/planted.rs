//! Planted faults, which prove that each final check of the process tests can fail.

use nix::sys::signal::Signal;
use std::panic::AssertUnwindSafe;
use std::time::Duration;
use strata_checker::history::{Action, Outcome};
use strata_client::{Options, RawClient};
use strata_tests::steps::data_dir::drop_key;
use strata_tests::{
    Cluster, ClusterOptions, Load, LoadOptions, Recorded, SyncRecord, eventually, eventually_sync,
    strata, truncate_to_synced,
};

/// Checks a recorded run for linearizability, and returns any violation as an error. Tests also
/// call this function before they plant a fault, to prove that a later violation is caused by the
/// fault.
fn check_registers(recorded: &Recorded) -> Result<(), String> {
    std::panic::catch_unwind(AssertUnwindSafe(|| recorded.assert_linearizable())).map_err(|cause| {
        let text = cause.downcast_ref::<String>();
        text.cloned().unwrap_or_default()
    })
}

async fn small_run(cluster: &Cluster) -> Recorded {
    let options = LoadOptions {
        registers: 6,
        ..LoadOptions::default()
    };
    let load = Load::start(&cluster.endpoints(), options).await;
    load.wait_for(600).await;
    let mut recorded = load.stop().await;
    let client = cluster.client().await;
    recorded.acknowledged.assert_present(&client).await;
    recorded.read_registers(&client).await;
    assert_eq!(check_registers(&recorded), Ok(()));
    recorded
}

/// Adds a read to the history that returns a value which was overwritten long before.
#[tokio::test(flavor = "multi_thread")]
async fn planted_fault_process_harness_detects_a_stale_read() {
    let cluster = Cluster::start().await;
    let mut recorded = small_run(&cluster).await;
    let history = &mut recorded.history;
    let registers = history.by_key().into_iter();
    let (key, oldest) = registers
        .filter_map(|(key, operations)| {
            // Pick the oldest value of a key that was overwritten several times. No value is
            // written twice, so a read that returns this value at the end of the history is
            // certainly stale.
            let puts: Vec<_> = operations
                .iter()
                .filter(|of| of.returned.is_some())
                .filter_map(|of| match &of.first().action {
                    Action::Put(value) => Some(value.clone()),
                    _ => None,
                })
                .collect();
            (puts.len() > 3).then(|| (key, puts[0].clone()))
        })
        .next()
        .expect("a register that was written several times");
    let stale = history.invoke(0, key, Action::Get, 0);
    history.complete(stale, Outcome::Value(Some(oldest)), 0);
    let verdict = check_registers(&recorded).unwrap_err();
    assert!(verdict.contains("not linearizable"), "{verdict}");
}

/// Acknowledged data is removed from every replica without the harness's knowledge.
#[tokio::test(flavor = "multi_thread")]
async fn planted_fault_process_harness_detects_a_lost_write() {
    let cluster = Cluster::start().await;
    let recorded = small_run(&cluster).await;
    let client = cluster.client().await;
    let victim = recorded.acknowledged.first().expect("a write").clone();
    client.delete(&victim).await.unwrap();
    assert_eq!(
        recorded.acknowledged.missing(&client).await.unwrap(),
        std::slice::from_ref(&victim)
    );
    client.put(&victim, "another value").await.unwrap();
    assert_eq!(
        recorded.acknowledged.missing(&client).await.unwrap(),
        [victim]
    );
}

/// Deletes a key from one follower's data engine while all nodes are down. Clients that read from
/// leaders may never notice, so the comparison of replicas must detect it.
#[tokio::test(flavor = "multi_thread")]
async fn planted_fault_process_harness_detects_a_diverged_replica() {
    let mut cluster = Cluster::start().await;
    let recorded = small_run(&cluster).await;
    let victim = recorded.acknowledged.first().expect("a write").clone();
    let client = cluster.client().await;
    let info = cluster.region_of(&client, &victim).await;
    let leader = info.leader.expect("region_of waits for a leader").store_id;
    let follower = cluster.ids().into_iter().find(|id| *id != leader);
    let follower = follower.expect("there are three nodes");
    // Wait until every replica has applied all entries. Otherwise a log replay at the restart could
    // restore the deleted key.
    let before = cluster.assert_replicas_equal().await;
    for id in cluster.ids() {
        cluster.stop(id, Signal::SIGTERM).await;
    }
    drop_key(&cluster.spec(follower).dir, &victim);
    cluster.start_all();
    cluster.wait_ready().await;
    let place = format!("region {}: replicas differ", info.region.id);
    eventually("the difference to be reported", async || {
        let verdict = cluster
            .replicas_equal_within(&cluster.ids(), Duration::from_secs(2))
            .await;
        let difference = verdict.expect_err("the checks missed a diverged replica");
        difference
            .starts_with(&place)
            .then_some(())
            .ok_or(difference)
    })
    .await;
    // `strata check` also detects that the replicas differ, although its own clients see no
    // violation.
    let endpoints = cluster.endpoints().join(",");
    let args = ["check", "--seconds", "2", "--endpoints", &endpoints];
    // Retry, because `strata check` skips a replica that responds too late.
    let checked = eventually_sync("`strata check` to report it", || {
        let checked = strata(&args, b"");
        match checked.stdout.contains(&place) {
            true => Ok(checked),
            false => Err(checked),
        }
    })
    .await
    .expect(1);
    assert!(checked.stdout.contains("\nlinearizable: "), "{checked:?}");
    // A write restores the key on all replicas, and the check passes.
    client.put(&victim, "again").await.unwrap();
    assert_eq!(cluster.assert_replicas_equal().await, before);
}

/// Simulates a disk that loses synced data in a power cut. Either the nodes refuse to start, or the
/// harness must notice that acknowledged writes are missing.
#[tokio::test(flavor = "multi_thread")]
async fn planted_fault_process_harness_detects_loss_of_synced_data() {
    let mut cluster = Cluster::start_with(ClusterOptions {
        record_syncs: true,
        ..ClusterOptions::default()
    })
    .await;
    let early: Vec<Vec<SyncRecord>> = cluster
        .ids()
        .into_iter()
        .map(|id| cluster.syncs(id))
        .collect();
    let recorded = small_run(&cluster).await;
    cluster.kill_all();
    for (id, syncs) in cluster.ids().into_iter().zip(early) {
        // Truncate the logs to the lengths that were synced before the load began. This discards
        // data that was synced during the load.
        truncate_to_synced(&cluster.spec(id).dir, &syncs).unwrap();
    }
    cluster.start_all();
    let is_refused = |id| cluster.output(id).contains("\nerror: ");
    let is_noticed = eventually("a refusal to start, or the data", async || {
        if cluster.ids().into_iter().any(is_refused) {
            return Ok(true);
        }
        let options = Options {
            operation_timeout: Duration::from_secs(2),
            ..Options::default()
        };
        let client = RawClient::connect(&cluster.endpoints(), options).await?;
        recorded
            .acknowledged
            .missing(&client)
            .await
            .map(|missing| !missing.is_empty())
    });
    assert!(
        is_noticed.await,
        "the checks missed the loss of synced data"
    );
}
