//! Removes a permanently lost store: the other stores continue, and refuse it if it returns.

use serde_json::{Value, json};
use strata_tests::{Cluster, eventually_sync, strata};

#[tokio::test(flavor = "multi_thread")]
async fn store_forget_command_prevents_the_store_from_rejoining() {
    let mut cluster = Cluster::start().await;
    let endpoints = cluster.endpoints_flag();
    let store = |word: &str, id: &str| {
        let args = ["--endpoints", &endpoints, "store", word, id];
        strata(&args, b"")
    };
    assert!(store("forget", "9").expect(1).stderr.contains("store list"));
    assert!(
        store("forget", "3")
            .expect(3)
            .stderr
            .contains("a moment ago")
    );
    let client = cluster.client().await;
    client.put(b"before", "1").await.unwrap();

    cluster.kill(3);
    eventually_sync("store 3 to be removed", || {
        let finished = store("forget", "3");
        (finished.code == 0).then_some(()).ok_or(finished.stderr)
    })
    .await;
    store("forget", "3").expect(0);
    client.put(b"after", "2").await.unwrap();

    // After a restart, store 1 must still know that store 3 was removed, even if no other member is
    // running.
    eventually_sync("store 1 to persist the decision", || {
        let status: Value = serde_json::from_str(&cluster.page(1, "/status")?.body)?;
        anyhow::ensure!(status["removed"] == json!([3]), "{status}");
        Ok(())
    })
    .await;
    cluster.kill_all();
    cluster.start_node(1);
    cluster.start_node(3);
    eventually_sync("store 3 to be refused", || {
        let output = cluster.output(3);
        let is_refused = output.contains("store forget");
        is_refused.then_some(()).ok_or(output)
    })
    .await;
    cluster.start_node(2);
    eventually_sync("the others to serve", || {
        let finished = store("show", "3");
        let is_out = finished.stdout.contains("removed");
        is_out.then_some(()).ok_or(finished.stderr)
    })
    .await;
    // The other stores refuse connections from store 3, so store 3 considers them lost.
    // `strata status` queries store 3 too, but must ignore what store 3 reports.
    eventually_sync("a status that ignores store 3", || {
        let finished = strata(&["--endpoints", &endpoints, "status"], b"");
        let expected = "store 3 was removed, and its regions have one fewer replica";
        let is_reported = finished.code == 0 && finished.stdout.contains(expected);
        is_reported.then_some(()).ok_or(finished.stdout)
    })
    .await;
    cluster.wait_finding(1, "replicas-missing").await;
    let value = client.get(b"before").await.unwrap();
    assert_eq!(value.as_deref(), Some(&b"1"[..]));
}
