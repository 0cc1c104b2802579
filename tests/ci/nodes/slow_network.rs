//! Clusters on slow and distant links.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use serde_json::Value;
use strata_client::Options;
use strata_tests::network::{Router, Shape};
use strata_tests::{Cluster, DEADLINE, Finished, eventually_sync, strata};

const LINKS: [(u64, u64); 3] = [(1, 2), (1, 3), (2, 3)];

fn run(cluster: &Cluster, command: &str) -> Finished {
    let endpoints = cluster.endpoints_flag();
    let mut args = vec!["--endpoints", endpoints.as_str()];
    args.extend(command.split(' '));
    strata(&args, b"")
}

fn bytes_between_nodes(router: &mut Router) -> u64 {
    LINKS.iter().map(|&(a, b)| router.carried_bytes(a, b)).sum()
}

/// Waits until `nodes` lead all regions and the scheduler. Returns the scheduler's leader.
async fn wait_for_leaders_on(cluster: &Cluster, nodes: &[u64]) -> u64 {
    eventually_sync(&format!("all leaders to be on {nodes:?}"), || {
        let status: Value = serde_json::from_str(&run(cluster, "status --format json").stdout)?;
        let scheduler = status["scheduler_store_id"]
            .as_u64()
            .context("no scheduler")?;
        let regions = &status["regions"];
        let leaders = |id: &u64| regions["leaders_by_store"][id.to_string()].as_u64();
        let led: u64 = nodes.iter().filter_map(leaders).sum();
        ensure!(
            regions["count"] == led && nodes.contains(&scheduler),
            "{status}"
        );
        Ok(scheduler)
    })
    .await
}

#[test]
fn large_values_cross_a_slow_link_once_per_follower() {
    const VALUE_BYTES: usize = 3 << 20;
    Router::run(3, async |router: &mut Router| {
        // An election or a client's retry on a stalled machine would rightly send a value again.
        let cluster = Cluster::start_with(router.cluster_options().stable()).await;
        cluster.wait_bootstrapped().await;
        let options = Options {
            operation_timeout: DEADLINE,
            attempt_timeout: DEADLINE,
            ..Options::default()
        };
        let client = cluster.client_with(options).await;
        // Each value occupies a link for several heartbeat intervals.
        let slow = Shape {
            delay: Duration::from_millis(5),
            bits_per_second: 40_000_000,
            buffer_bytes: 500_000,
            ..Shape::default()
        };
        for (a, b) in LINKS {
            router.shape(a, b, slow);
        }
        let mut random = ChaCha8Rng::seed_from_u64(1);
        let pairs = [b"a1", b"a2", b"a3", b"\xf01"].map(|key| {
            let mut value = vec![0; VALUE_BYTES];
            random.fill_bytes(&mut value);
            (key.as_slice(), Bytes::from(value))
        });

        let before = bytes_between_nodes(router);
        let puts = pairs
            .iter()
            .map(|(key, value)| client.put(key, value.clone()));
        futures::future::try_join_all(puts).await.unwrap();
        // This also waits for the follower that the commits did not need.
        cluster.assert_replicas_equal().await;
        let carried = bytes_between_nodes(router) - before;
        let copies = carried as f64 / (2 * pairs.len() * VALUE_BYTES) as f64;
        assert!((1.0..1.3).contains(&copies), "{copies} copies per follower");
        for (key, value) in pairs {
            assert!(client.get(key).await.unwrap() == Some(value), "{key:?}");
        }
    });
}

#[test]
fn leaders_leave_a_distant_zone_and_move_to_the_leader_zone() {
    Router::run(3, async |router: &mut Router| {
        let mut cluster = Cluster::prepare(router.cluster_options());
        for id in cluster.ids() {
            let flag = ["--labels".to_owned(), format!("zone=z{id}")];
            cluster.spec_mut(id).args.extend(flag);
        }
        cluster.start_all();
        cluster.wait_ready().await;
        cluster.wait_bootstrapped().await;

        // Both steps choose their zone so that the scheduler's leader has to move too.
        let far = wait_for_leaders_on(&cluster, &cluster.ids()).await;
        let near = Vec::from_iter(cluster.ids().into_iter().filter(|id| *id != far));
        let distant = Shape {
            delay: Duration::from_millis(30),
            ..Shape::default()
        };
        for id in &near {
            router.shape(far, *id, distant);
        }
        let scheduler = wait_for_leaders_on(&cluster, &near).await;

        let preferred = near.into_iter().find(|id| *id != scheduler).unwrap();
        eventually_sync("the zone to be accepted", || {
            let set = run(&cluster, &format!("cluster set leader-zone z{preferred}"));
            ensure!(set.code == 0, "{set:?}");
            Ok(())
        })
        .await;
        wait_for_leaders_on(&cluster, &[preferred]).await;

        eventually_sync("an unknown zone to be refused", || {
            let set = run(&cluster, "cluster set leader-zone nowhere");
            assert_ne!(set.code, 0, "{set:?}");
            ensure!(set.stderr.contains("nowhere"), "{set:?}");
            Ok(())
        })
        .await;
        eventually_sync("the status to say what the cluster survives", || {
            let status = run(&cluster, "status").stdout;
            ensure!(status.contains("\nsurvives: any 1 node"), "{status}");
            Ok(())
        })
        .await;
        eventually_sync("the scheduler's node to export the round trips", || {
            let page = cluster.page(preferred, "/metrics")?.body;
            let pairs = page.matches("\nstrata_zone_round_trip_seconds{").count();
            ensure!(pairs == LINKS.len(), "{pairs} pairs of zones");
            Ok(())
        })
        .await;
    });
}
