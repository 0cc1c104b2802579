//! Who decides the API v1 mode of a cluster that applications share.

use nix::sys::signal::Signal;
use strata_proto::stratapb::Version1Use;
use strata_tests::tls_flags;
use strata_tests::{Cluster, ClusterOptions, Finished, eventually, strata};

use strata_tests::steps::snapshot::random_bytes;

/// Restarts the only node, because a region's size counts only flushed data.
async fn flush(cluster: &mut Cluster) {
    cluster.stop(1, Signal::SIGTERM).await;
    cluster.start_node(1);
    cluster.wait_ready().await;
}

fn run(cluster: &Cluster, user: &str, command: &str) -> Finished {
    let (flags, address) = (
        tls_flags(&cluster.certificates_of(user)),
        cluster.address(1),
    );
    let mut args = vec!["--endpoints", &address, "--timeout", "60"];
    args.extend(flags.iter().map(String::as_str).chain(command.split(' ')));
    strata(&args, b"")
}

/// Starts a node for the applications `sessions` and `site`.
async fn start(split_size: &str) -> Cluster {
    let options = ClusterOptions {
        nodes: 1,
        tls: true,
        ..ClusterOptions::default()
    };
    let options = options
        .stable()
        .with("STRATA_STORE_REGION_SPLIT_SIZE", split_size);
    let cluster = Cluster::start_with(options).await;
    let security = cluster.security.as_ref().unwrap();
    let node = security.credentials.name().unwrap();
    for command in [
        &format!("user add {node} --role node"),
        "user add admin --role admin",
        "user add sessions",
        "user grant sessions --prefix sessions/",
        "user grant sessions --prefix unused/ --read-only",
        "user add site",
        "user grant site --prefix site/",
        "auth enable",
    ] {
        run(&cluster, "admin", command).expect(0);
    }
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn administrator_is_asked_if_raw_data_holds_up_transactions_of_another_application() {
    let mut cluster = start("128MiB").await;
    let (client, value) = (cluster.client().await, random_bytes(0, 1 << 20));
    for number in 0..70 {
        let key = format!("sessions/{number}");
        eventually("a put", || client.put(key.as_bytes(), value.clone())).await;
    }
    flush(&mut cluster).await;
    run(&cluster, "site", "txn put site/a 1").expect(3);
    cluster.wait_finding(1, "api-undecided").await;
    run(&cluster, "admin", "cluster set api-v1 transactional").expect(0);
    run(&cluster, "site", "txn put site/a 1").expect(0);
    cluster.wait_no_finding(1, "api-undecided").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn split_by_size_makes_api_v1_raw_only_if_every_writable_prefix_holds_raw_data() {
    let mut cluster = start("512KiB").await;
    let client = cluster.client().await;
    let boundary = strata_keys::memcomparable::encode(b"site/m").into();
    strata_tests::steps::backup::split_at(&client, &boundary).await;
    let pair = |number| {
        (
            format!("sessions/{number:02}").into(),
            random_bytes(number, 32 << 10),
        )
    };
    let pairs = Vec::from_iter((0..48).map(pair));
    eventually("a batch", || client.batch_put(pairs.clone(), 0)).await;
    run(&cluster, "admin", "kv put site0 outside").expect(0);
    flush(&mut cluster).await;
    cluster.wait_finding(1, "api-undecided").await;
    let advice = run(&cluster, "admin", "why").stdout;
    assert!(advice.contains("strata cluster set api-v1 raw"), "{advice}");
    let admin = client.admin();
    let status = eventually("the status", || admin.status()).await;
    assert_eq!(status.api_v1(), Version1Use::Undecided);

    // This key lies in the prefix's second region.
    run(&cluster, "admin", "kv put site/z 1").expect(0);
    flush(&mut cluster).await;
    eventually("a split", async || {
        let region = cluster.region_of(&client, b"sessions/47").await.region;
        region
            .start_key
            .starts_with(b"sessions/")
            .then_some(())
            .ok_or(region)
    })
    .await;
    cluster.wait_no_finding(1, "api-undecided").await;
}
