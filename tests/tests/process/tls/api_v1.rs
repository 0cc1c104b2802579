//! Who decides the API v1 mode of a cluster that applications share.

use nix::sys::signal::Signal;
use strata_proto::stratapb::Version1Use;
use strata_tests::{Cluster, ClusterOptions, eventually, strata};

use crate::snapshot::random_bytes;

/// Restarts the only node, because a region's size counts only flushed data.
async fn flush(cluster: &mut Cluster) {
    cluster.stop(1, Signal::SIGTERM).await;
    cluster.start_node(1);
    cluster.wait_ready().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn split_by_size_makes_api_v1_raw_only_if_every_writable_prefix_holds_raw_data() {
    let options = ClusterOptions {
        nodes: 1,
        tls: true,
        ..ClusterOptions::default()
    };
    let options = options
        .stable()
        .with("STRATA_STORE_REGION_SPLIT_SIZE", "512KiB");
    let mut cluster = Cluster::start_with(options).await;
    let (flags, address) = (super::flags(&cluster.certificates()), cluster.address(1));
    let run = |command: &str| {
        let mut args = vec!["--endpoints", &address, "--timeout", "60"];
        args.extend(flags.iter().map(String::as_str).chain(command.split(' ')));
        strata(&args, b"")
    };
    let node = cluster
        .security
        .as_ref()
        .unwrap()
        .credentials
        .name()
        .unwrap();
    for command in [
        &format!("user add {node} --role node"),
        "user add sessions",
        "user grant sessions --prefix sessions/",
        "user grant sessions --prefix unused/ --read-only",
        "user add site",
        "user grant site --prefix site/",
        "auth enable",
    ] {
        run(command).expect(0);
    }
    let client = cluster.client().await;
    let boundary = strata_storage::memcomparable::encode(b"site/m").into();
    crate::backup::split_at(&client, &boundary).await;
    let pair = |number| {
        (
            format!("sessions/{number:02}").into(),
            random_bytes(number, 32 << 10),
        )
    };
    let pairs = Vec::from_iter((0..48).map(pair));
    eventually("a batch", || client.batch_put(pairs.clone(), 0)).await;
    run("kv put site0 outside").expect(0);
    flush(&mut cluster).await;
    cluster.wait_finding(1, "region-oversized").await;
    let advice = run("why").stdout;
    assert!(advice.contains("strata cluster set api-v1 raw"), "{advice}");
    let admin = client.admin();
    let status = eventually("the status", || admin.status()).await;
    assert_eq!(status.api_v1(), Version1Use::Undecided);

    // This key lies in the prefix's second region.
    run("kv put site/z 1").expect(0);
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
    cluster.wait_no_finding(1, "region-oversized").await;
}
