//! Nodes whose clients and links share one uplink.

use std::time::{Duration, Instant};

use strata_tests::Cluster;
use strata_tests::network::{Router, Shape};
use strata_tests::steps::snapshot::{patient_client, random_bytes};

/// Twice the time after which bad links get a verdict.
const EXPORT_TIME: Duration = Duration::from_secs(50);

#[test]
fn reads_that_fill_an_uplink_get_no_node_blamed() {
    Router::run(3, async |router: &mut Router| {
        let options = router.cluster_options().stable();
        for host in options.hosts.iter().flatten() {
            // Unlike BBR, Reno fills the buffer. Every kernel has it.
            let set = "echo reno >/proc/sys/net/ipv4/tcp_congestion_control";
            let mut command = std::process::Command::new(&host.enter[0]);
            let status = command
                .args(&host.enter[1..])
                .args(["sh", "-c", set])
                .status();
            assert!(status.unwrap().success());
        }
        let cluster = Cluster::start_with(options).await;
        cluster.wait_bootstrapped().await;
        let client = patient_client(&cluster).await;
        client
            .put(b"large", random_bytes(1, 512 << 10))
            .await
            .unwrap();
        cluster.assert_replicas_equal().await;
        let uplink = Shape {
            bits_per_second: 10_000_000,
            buffer_bytes: 125_000,
            ..Shape::default()
        };
        (1..=3).for_each(|id| router.shape(id, id, uplink));
        let end = Instant::now() + EXPORT_TIME;
        let export = async |_| {
            let client = patient_client(&cluster).await;
            while Instant::now() < end {
                assert!(client.get(b"large").await.unwrap().is_some());
            }
        };
        futures::future::join_all((0..4).map(export)).await;
        let exported: u64 = (1..=3)
            .map(|id| router.carried_bytes(Router::CLIENTS, id))
            .sum();
        let capacity = uplink.bits_per_second / 8 * EXPORT_TIME.as_secs();
        assert!(exported > capacity / 2, "{exported} of {capacity}");
        for log in (1..=3).map(|id| cluster.output(id)) {
            assert!(!log.contains("slow link"), "{log}");
        }
    });
}
