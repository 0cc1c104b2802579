//! Tests `strata slow` on a cluster that has lost its majority.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use strata_client::clerk::Clerk;
use strata_proto::kvrpcpb::{Context, RawPutRequest};
use strata_proto::tikvpb::BatchCommandsRequest;
use strata_proto::tikvpb::batch_commands_request::{Request, request::Cmd};
use strata_proto::tikvpb::tikv_client::TikvClient;
use strata_tests::{Cluster, eventually, eventually_sync, strata};

#[tokio::test(flavor = "multi_thread")]
async fn puts_that_wait_for_frozen_followers_are_listed() {
    let mut cluster = Cluster::start_stable().await;
    cluster.wait_bootstrapped().await;
    let client = cluster.client().await;
    let region = cluster.region_of(&client, b"zslow1").await.region;
    let region_id = region.id;
    let admin = client.admin();
    eventually("a transfer", || admin.transfer_leader(region_id, 1)).await;
    eventually("a cached route", || client.put(b"zslow0", "v")).await;
    for id in [2, 3] {
        let pid = cluster.node(id).pid();
        kill(Pid::from_raw(pid as i32), Signal::SIGSTOP).unwrap();
        // On a busy machine, the node runs on for a moment after the signal, and could acknowledge the puts.
        eventually_sync("a stopped follower", || {
            let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
            stat.contains(") T ").then_some(()).ok_or(stat)
        })
        .await;
    }
    let address = cluster.address(1);
    let batched = |key: &'static str, max_execution_duration_ms| Request {
        cmd: Some(Cmd::RawPut(RawPutRequest {
            context: Some(Context {
                region_id,
                region_epoch: region.region_epoch,
                peer: region.peers.iter().copied().find(|peer| peer.store_id == 1),
                max_execution_duration_ms,
                ..Context::default()
            }),
            key: key.into(),
            value: "secret".into(),
            ..RawPutRequest::default()
        })),
    };
    let message = BatchCommandsRequest {
        requests: vec![batched("zslow2", 1000), batched("zslow3", 0)],
        request_ids: vec![2, 3],
    };
    let mut tikv = TikvClient::connect(format!("http://{address}"))
        .await
        .unwrap();
    let stream = tikv.batch_commands(futures::stream::iter([message])).await;
    let mut stream = stream.unwrap().into_inner();
    let mut clerk = Clerk::new(client.clone());
    // When the first batched put times out, the two other puts are cancelled.
    tokio::select! {
        put = clerk.put(b"zslow1", "secret") => panic!("{put:?} without a majority"),
        response = stream.message() => assert!(response.unwrap().is_some()),
    }
    drop((stream, tikv));
    let keys = ["zslow1", "zslow2", "zslow3"];
    eventually_sync("the puts to be listed", || {
        // This page has the keys in hexadecimal.
        let page = cluster.page(1, "/slow")?.body;
        assert!(!page.contains("736563726574"), "a value in {page}");
        anyhow::ensure!(
            (1..=3).all(|digit| page.contains(&format!("7a736c6f773{digit}"))),
            "{page}"
        );
        Ok(())
    })
    .await;

    let finished = eventually_sync("the list", || {
        let finished = strata(&["--endpoints", &address, "--format", "json", "slow"], b"");
        anyhow::ensure!(finished.stderr.contains("lacks"), "{}", finished.stderr);
        Ok(finished.expect(0))
    })
    .await;
    let list: Value = serde_json::from_str(&finished.stdout).unwrap();
    for key in keys {
        let mut requests = list["requests"].as_array().unwrap().iter();
        let put = requests.rfind(|request| request["key"] == key).unwrap();
        assert_ne!(put["outcome"], "served", "{put}");
        let mut stages = put["stages"].as_array().unwrap().iter();
        assert!(stages.any(|stage| stage["name"] == "commit"), "{put}");
        assert!(put["address"].as_str().unwrap().starts_with("127."));
    }
    assert!(!finished.stdout.contains("secret"));
    for (place, id) in [2, 3].into_iter().enumerate() {
        assert_eq!(list["missing"][place]["store_id"], id, "{list}");
        assert!(finished.stderr.contains(&format!("lacks node {id} at")));
    }
}
