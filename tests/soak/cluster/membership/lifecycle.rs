//! How a node behaves and what it reports while it joins, catches up, stops or is drained, and
//! after its removal.

use std::os::unix::process::ExitStatusExt;

use nix::sys::signal::Signal;
use strata_proto::pdpb::pd_client::PdClient;
use strata_proto::pdpb::{GetMembersRequest, GetRegionRequest, QueryRegionRequest, TsoRequest};
use strata_proto::stratapb::ChangeClusterRequest;
use strata_proto::stratapb::change_cluster_request::Change;
use strata_proto::stratapb::strata_client::StrataClient;
use strata_tests::{
    Cluster, ClusterOptions, SmallDisk, SyncShim, eventually, eventually_sync, strata,
};
use tonic::codegen::tokio_stream;

use super::{one_node, run, wait_for, wait_repaired};
use strata_tests::steps::snapshot::{
    KEY, MIB, leave_behind, patient_client, short_logs, write_mib,
};

async fn wait_unready(cluster: &Cluster, id: u64, reason: &str) {
    eventually_sync(reason, || {
        let response = cluster.page(id, "/readyz")?;
        anyhow::ensure!(
            response.status == 503 && response.body.contains(reason),
            "{response:?}"
        );
        Ok(())
    })
    .await;
}

async fn transfer_leader(cluster: &Cluster, region_id: u64, to: u64) {
    eventually_sync("a leader transfer", || {
        let done = run(
            cluster,
            &format!("region transfer-leader {region_id} --to {to}"),
        );
        if done.code == 0 { Ok(()) } else { Err(done) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn join_can_be_retried_after_a_kill_at_any_sync() {
    let mut cluster = Cluster::start_with(one_node().stable()).await;
    wait_repaired(&cluster).await;
    let id = cluster.prepare_join();
    let log = cluster.spec(id).dir.with_extension("syncs");
    (cluster.spec_mut(id).environment).extend(SyncShim::build().environment(&log));
    for sync in 1.. {
        assert!(sync < 200, "the join does not end");
        let kill_at = ("STRATA_SYNC_KILL_AT".into(), sync.to_string());
        cluster.spec_mut(id).environment.push(kill_at);
        cluster.start_node(id);
        let ended = eventually_sync("the node to be ready or killed", || {
            let is_ready = (cluster.page(id, "/readyz")).is_ok_and(|page| page.status == 200);
            let ended = cluster.node(id).ended();
            (is_ready || ended.is_some())
                .then_some(ended)
                .ok_or("it starts")
        })
        .await;
        cluster.kill(id);
        let Some(status) = ended else {
            assert!(sync > 5, "the node was killed only {sync} times");
            break;
        };
        assert_eq!(status.signal(), Some(9), "{}", cluster.output(id));
    }
    wait_for(&cluster, "store list", |stores| {
        stores.as_array().is_some_and(|stores| stores.len() == 2) && stores[1]["store_id"] == id
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_waits_for_the_store_that_is_joining() {
    let mut cluster = Cluster::start_stable().await;
    cluster.wait_bootstrapped().await;
    let admin = cluster.client().await.admin();
    let id = cluster.prepare_join();
    let usual = cluster.spec(id).clone();
    let log = usual.dir.with_extension("syncs");
    (cluster.spec_mut(id).environment).extend(SyncShim::build().environment(&log));
    // Kill the joining node at its first sync, then at its second, and so on, until the cluster has
    // recorded its join request. The store is then stuck in the joining state.
    for sync in 1.. {
        let kill_at = ("STRATA_SYNC_KILL_AT".into(), sync.to_string());
        cluster.spec_mut(id).environment.push(kill_at);
        cluster.start_node(id);
        cluster.ended(id).await;
        if admin.status().await.unwrap().stores.len() == 4 {
            break;
        }
    }
    // Every node must report why the drain has to wait. This includes nodes that only forward the
    // drain request to the scheduler's leader.
    for asked in 1..=3 {
        let address = format!("http://{}", cluster.address(asked));
        let client = StrataClient::connect(address).await.unwrap();
        eventually("the reason for the wait", || async {
            let change = Some(Change::Drain(3));
            let mut client = client.clone();
            match client.change_cluster(ChangeClusterRequest { change }).await {
                Err(status) if status.message().contains("store 4 is still joining") => Ok(()),
                other => Err(other),
            }
        })
        .await;
    }
    let command = format!(
        "store drain 3 --endpoints {} --timeout 60",
        cluster.address(1)
    );
    let drain = std::thread::spawn(move || strata(&Vec::from_iter(command.split(' ')), b""));
    *cluster.spec_mut(id) = usual;
    cluster.start_node(id);
    let drained = drain.join().unwrap().expect(0);
    assert!(drained.stdout.contains("is removed"), "{drained:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_node_is_not_ready_while_it_waits_for_a_snapshot() {
    // At this rate, the snapshot does not finish during the test.
    let options = short_logs(&[
        ("STRATA_SNAPSHOT_RATE_LIMIT", "8KiB"),
        ("STRATA_SNAPSHOT_CHUNK_SIZE", "4KiB"),
    ]);
    let mut cluster = Cluster::start_with(options).await;
    let client = patient_client(&cluster).await;
    let region = cluster.region_of(&client, KEY).await.region.id;
    cluster.kill(3);
    write_mib(&client, 24).await;
    leave_behind(&cluster, &client, 3, KEY).await;
    cluster.start_node(3);
    wait_unready(&cluster, 3, &format!("catching up in region {region}")).await;
    assert_eq!(cluster.page(3, "/healthz").unwrap().status, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_does_not_transfer_leaders_to_a_store_with_a_full_disk() {
    let options = ClusterOptions::default().stable();
    let mut cluster = Cluster::start_with(options.with("STRATA_SERVER_SHUTDOWN_TIME", "1m")).await;
    cluster.stop(2, Signal::SIGTERM).await;
    let spec = cluster.spec_mut(2);
    let disk = SmallDisk::mount(&spec.dir, 512 * MIB);
    disk.copy_from(&spec.dir);
    spec.enter = disk.enter();
    (spec.environment).push(("STRATA_STORE_RESERVE_SPACE".into(), "1GiB".into()));
    cluster.start_node(2);
    cluster.wait_caught_up(2).await;
    for region_id in 2..=7 {
        transfer_leader(&cluster, region_id, 1).await;
    }
    cluster.wait_finding(1, "disk-full").await;
    cluster.stop(1, Signal::SIGTERM).await;
    wait_for(&cluster, "store show 3", |store| store["leaders"] == 6).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_can_run_in_the_background_and_be_cancelled() {
    let mut cluster = Cluster::start_stable().await;
    cluster.join().await;
    run(&cluster, "operator pause").expect(0);
    run(&cluster, "store drain 1 --no-wait").expect(0);
    wait_for(&cluster, "store show 1", |store| {
        store["health"] == "draining"
    })
    .await;
    eventually_sync("the reason why the drain is stuck", || {
        let why = run(&cluster, "why");
        why.stdout
            .contains("strata operator resume")
            .then_some(())
            .ok_or(why)
    })
    .await;
    run(&cluster, "store drain 1 --cancel").expect(0);
    run(&cluster, "operator resume").expect(0);
    wait_repaired(&cluster).await;
    wait_for(&cluster, "store show 1", |store| {
        store["health"] == "up" && store["regions"] == 6
    })
    .await;
}

/// A drained store must learn that it was removed, even in the hardest case. Here, the other stores
/// no longer connect to the drained store, and the scheduler has moved to a new store that the
/// drained store does not know.
#[tokio::test(flavor = "multi_thread")]
async fn store_learns_at_restart_that_it_was_drained_while_down() {
    let mut cluster = Cluster::start().await;
    wait_repaired(&cluster).await;
    cluster.kill(3);
    let new = cluster.join().await;
    run(&cluster, "store drain 3").expect(0);
    transfer_leader(&cluster, 1, new).await;
    cluster.start_node(3);
    wait_unready(&cluster, 3, "was removed").await;
    assert_eq!(cluster.page(3, "/why").unwrap().status, 410);

    let url = format!("http://{}", cluster.address(3));
    let mut pd = PdClient::connect(url).await.unwrap();
    let members = eventually("the new scheduler among the members", || async {
        let response = pd.clone().get_members(GetMembersRequest::default()).await?;
        let response = response.into_inner();
        anyhow::ensure!(response.leader.is_some(), "{response:?}");
        Ok(response.members)
    })
    .await;
    assert!(
        members
            .iter()
            .map(|member| member.member_id)
            .eq([1, 2, new])
    );
    let timestamps = tokio_stream::iter([TsoRequest::default()]);
    let lookups = tokio_stream::iter([QueryRegionRequest::default()]);
    for status in [
        pd.get_region(GetRegionRequest::default())
            .await
            .unwrap_err(),
        pd.tso(timestamps).await.unwrap_err(),
        pd.query_region(lookups).await.unwrap_err(),
    ] {
        assert!(status.message().contains("is not leader"), "{status}");
    }
    eventually_sync("the stale replicas to be dropped", || {
        let left = (1..=7).filter(|id| cluster.region_state(3, *id).is_ok());
        let left = Vec::from_iter(left);
        left.is_empty().then_some(()).ok_or(left)
    })
    .await;
}
