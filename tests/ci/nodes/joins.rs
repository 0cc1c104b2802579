//! Joins and drains that must be refused without changing anything.

use strata_tests::{Cluster, ReservedPort};

use strata_tests::steps::membership::{one_node, run, wait_for, wait_repaired};

async fn assert_refused(cluster: &mut Cluster, id: u64, code: i32, reason: &str) {
    cluster.start_node(id);
    let status = cluster.ended(id).await;
    let output = cluster.output(id);
    let error = output.lines().rfind(|line| line.starts_with("error: "));
    assert!(
        status.code() == Some(code) && error.is_some_and(|line| line.contains(reason)),
        "{status}: {output}"
    );
    // A node waits only for its name to resolve. These refusals must end it at once.
    assert!(!output.contains("waiting for the members"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_invalid_joins_and_drains_are_refused() {
    let mut cluster = Cluster::start_with(one_node()).await;
    wait_repaired(&cluster).await;
    let id = cluster.prepare_join();
    let (usual, closed) = (cluster.spec(id).clone(), ReservedPort::any().unwrap());
    for (flag, value, code, reason) in [
        ("--id", "1", 3, "never reused"),
        ("--cluster-token", "other", 3, "wrong cluster token"),
        (
            "--advertise-addr",
            &closed.address(),
            3,
            "cannot reach the new node",
        ),
        (
            "--advertise-addr",
            &format!("localhost:{}", closed.number()),
            3,
            "cannot reach the new node",
        ),
        (
            "--advertise-addr",
            &cluster.address(1).replace("127.0.0.1", "localhost"),
            3,
            "a process accepts the connection",
        ),
        ("--labels", "zone", 2, "zone=NAME"),
        ("--labels", "rack=1", 2, "unknown label"),
        ("--labels", "zone=a,zone=b", 2, "twice"),
    ] {
        cluster
            .spec_mut(id)
            .args
            .extend([flag.into(), value.into()]);
        assert_refused(&mut cluster, id, code, reason).await;
        *cluster.spec_mut(id) = usual.clone();
    }
    cluster
        .spec_mut(id)
        .environment
        .push(("STRATA_RAFT_ELECTION_TICKS".into(), "9".into()));
    assert_refused(&mut cluster, id, 3, "election").await;
    assert!(
        run(&cluster, "store drain 1")
            .expect(3)
            .stderr
            .contains("nowhere to go")
    );
    assert!(
        run(&cluster, "cluster set replicas 3")
            .expect(3)
            .stderr
            .contains("--join")
    );
    run(&cluster, "store drain 2").expect(1);

    // The refused attempts left the directory usable, and allocated no store id.
    *cluster.spec_mut(id) = usual;
    cluster
        .spec_mut(id)
        .args
        .extend(["--labels".into(), "zone=b".into()]);
    cluster.start_node(id);
    wait_for(&cluster, "store show 2", |store| {
        store["labels"]["zone"] == "b" && store["health"] == "up"
    })
    .await;
    let third = cluster.prepare_join();
    let taken = ["--advertise-addr".into(), cluster.address(2)];
    cluster.spec_mut(third).args.extend(taken);
    assert_refused(&mut cluster, third, 3, "the address of store 2").await;
}

/// The two clusters are bootstrapped with the same flags and so have the same internal cluster id.
/// The join must be refused anyway.
#[tokio::test(flavor = "multi_thread")]
async fn bad_input_join_with_another_clusters_directory_is_refused() {
    let (mut cluster, other) = (
        Cluster::start_with(one_node()).await,
        Cluster::start_with(one_node()).await,
    );
    // Wait until the other cluster has persisted its store list. Without that list, it cannot
    // recognize that the joining node's data directory belongs to a different cluster.
    other.wait_bootstrapped().await;
    cluster.kill(1);
    cluster.spec_mut(1).args = vec!["--join".into(), other.address(1)];
    cluster
        .spec_mut(1)
        .environment
        .push(("STRATA_TRANSPORT_HANDSHAKE_TIME".into(), "30s".into()));
    assert_refused(&mut cluster, 1, 3, "a different cluster").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_wiped_bootstrap_node_exits_when_an_old_member_connects() {
    let mut cluster = Cluster::start_with(one_node()).await;
    let client = cluster.client().await;
    client.put(b"key", "value").await.unwrap();
    cluster.join().await;
    cluster.kill_all();
    let original = cluster.spec(1).dir.clone();
    cluster.spec_mut(1).dir.set_extension("unmounted");
    // Simulate the restart after a power cut: node 1 starts first, with an empty directory, and
    // bootstraps a new cluster. Node 2 then contacts it through `--join`.
    cluster.start_node(1);
    wait_repaired(&cluster).await;
    cluster.start_node(2);
    assert_eq!(cluster.ended(1).await.code(), Some(3));
    cluster.kill(2);
    assert_refused(&mut cluster, 1, 3, "another data directory").await;
    cluster.spec_mut(1).dir = original;
    cluster.start_all();
    cluster.wait_ready().await;
    assert_eq!(client.get(b"key").await.unwrap().unwrap(), "value");
}
