//! Rolling upgrade from release 0.1.0 to this version, while clients write.

use nix::sys::signal::Signal;
use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use strata_client::Error;
use strata_tests::steps::upgrade::{released, wait_for_highest_level};
use strata_tests::{
    Cluster, ClusterOptions, Load, LoadOptions, RAFT_ENGINE, eventually, eventually_sync,
};

const COMMIT: &str = "3ee33d5";

#[tokio::test(flavor = "multi_thread")]
async fn rolling_upgrade_from_the_first_release_works_under_load() {
    let mut cluster = Cluster::prepare(ClusterOptions {
        // The first release supports only this Raft engine.
        environment: vec![(RAFT_ENGINE.to_owned(), "rocksdb".to_owned())],
        ..ClusterOptions::default()
    });
    for id in cluster.ids() {
        cluster.spec_mut(id).binary = Some(released(COMMIT));
    }
    cluster.start_all();
    cluster.wait_ready().await;
    let load = Load::start(&cluster.endpoints(), LoadOptions::default()).await;
    load.wait_for(200).await;
    let client = cluster.client().await;
    // Write enough data to make a region due for a split, while some nodes still do not support
    // splits.
    let mut random = ChaCha8Rng::seed_from_u64(1);
    for n in 0..64 {
        let mut value = vec![0; 32 << 10];
        random.fill_bytes(&mut value);
        let key = format!("large/{n:03}");
        eventually("a large put", || client.put(key.as_bytes(), value.clone())).await;
    }
    let regions = async || {
        let found = eventually("regions", || client.scheduler().all_regions()).await;
        found.len()
    };
    let before = regions().await;
    for id in cluster.ids() {
        assert_eq!(regions().await, before);
        // The empty key must be refused while any old store remains. An old store would reject the
        // entry when applying it, but upgraded stores would not, so the replicas would diverge.
        let refusal = eventually("the empty key to be refused", || async {
            match client.put(b"", "early").await.unwrap_err() {
                error @ (Error::Exhausted { .. } | Error::Unknown { .. }) => Err(error),
                refusal => Ok(refusal),
            }
        })
        .await;
        assert!(refusal.to_string().contains("empty"), "{refusal}");
        cluster.stop(id, Signal::SIGTERM).await;
        let spec = cluster.spec_mut(id);
        spec.binary = None;
        let size = "STRATA_STORE_REGION_SPLIT_SIZE".to_owned();
        spec.environment.push((size, "512KiB".to_owned()));
        cluster.start_node(id);
        cluster.wait_ready().await;
        load.wait_for(200).await;
    }
    wait_for_highest_level(&cluster).await;
    eventually("the empty key to be written", || client.put(b"", "value")).await;
    assert_eq!(
        eventually("the empty key to be read", || client.get(b""))
            .await
            .as_deref(),
        Some(&b"value"[..])
    );
    eventually("the region to be split", async || {
        let found = regions().await;
        if found > before { Ok(()) } else { Err(found) }
    })
    .await;

    // A node that is downgraded at this point must refuse to start. After a crash, it would have to
    // replay entries that the newer version wrote, and the old binary cannot apply them.
    cluster.kill(3);
    cluster.spec_mut(3).binary = Some(released(COMMIT));
    cluster.start_node(3);
    eventually_sync("the old binary to refuse the data", || {
        let output = cluster.output(3);
        let is_refused = output.contains("data format 10 is newer");
        is_refused.then_some(()).ok_or(output)
    })
    .await;
    cluster.kill(3);
    load.wait_for(200).await;
    cluster.spec_mut(3).binary = None;
    cluster.start_node(3);
    cluster.wait_ready().await;
    // Nothing is lost, and the replicas have equal checksums.
    load.stop().await.assert_all(&cluster).await;
}
