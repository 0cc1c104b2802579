//! Tests with real TCP that a node distinguishes delays which its own traffic causes from a bad
//! link.

use std::time::{Duration, Instant};

use strata_tests::Cluster;
use strata_tests::network::{Router, Shape};
use strata_tests::steps::snapshot::{patient_client, random_bytes};
use tokio::time::{MissedTickBehavior, interval};

/// Twice the time after which bad links get a verdict.
const EXPORT_TIME: Duration = Duration::from_secs(50);
/// How long a load must run before a node records it as its usual traffic, which no longer excuses
/// late pulses.
const USUAL_TIME: Duration = Duration::from_secs(20);
/// The pause between two writes. It results in 8 Mbit/s on each link of the leader.
const WRITE_INTERVAL: Duration = Duration::from_millis(50);

/// Returns whether a node has ever logged that any node's links are bad.
fn was_blamed(cluster: &Cluster, id: u64) -> bool {
    cluster.output(id).contains("slow link")
}

#[test]
fn lossy_links_get_their_node_blamed_under_steady_writes() {
    Router::run(3, async |router: &mut Router| {
        let cluster = Cluster::start_with(router.cluster_options().stable()).await;
        cluster.wait_bootstrapped().await;
        let client = patient_client(&cluster).await;
        let leader = cluster.region_of(&client, b"k").await.leader.unwrap();
        let lossy_id = leader.store_id % 3 + 1;
        let (value, mut ticks) = (random_bytes(1, 50_000), interval(WRITE_INTERVAL));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut write_for = async |time| {
            let end = Instant::now() + time;
            while Instant::now() < end && !was_blamed(&cluster, lossy_id) {
                for _ in 0..20 {
                    ticks.tick().await;
                    client.put(b"k", value.clone()).await.unwrap();
                }
            }
        };
        write_for(USUAL_TIME).await;
        assert!(!was_blamed(&cluster, lossy_id));
        let carried = router.carried_bytes(leader.store_id, lossy_id);
        assert!(carried > USUAL_TIME.as_secs() * 700_000, "{carried}");
        let lossy = Shape {
            loss: 0.08,
            ..Shape::default()
        };
        for other in (1..=3).filter(|id| *id != lossy_id) {
            router.shape(lossy_id, other, lossy);
        }
        write_for(2 * EXPORT_TIME).await;
        assert!(was_blamed(&cluster, lossy_id));
    });
}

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
        for id in 1..=3 {
            assert!(!was_blamed(&cluster, id), "{}", cluster.output(id));
        }
    });
}
