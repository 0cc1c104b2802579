//! A kernel that refuses the system calls with which a network thread reads from the page cache.

use nix::sys::signal::Signal;
use strata_tests::steps::snapshot::{patient_client, random_bytes};
use strata_tests::{Cluster, ClusterOptions, ReadShim};

/// Each value is a blob, so no two gets share a block of the cache.
const VALUES: u64 = 50;
const VALUE_BYTES: usize = 4096;

#[tokio::test(flavor = "multi_thread")]
async fn reader_threads_serve_gets_if_the_kernel_refuses_nonblocking_reads() {
    let mut cluster = Cluster::start_with(ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default().stable()
    })
    .await;
    let client = patient_client(&cluster).await;
    for n in 0..VALUES {
        let value = random_bytes(n, VALUE_BYTES);
        client.put(&n.to_be_bytes(), value).await.unwrap();
    }
    let (shim, plain) = (ReadShim::build(), cluster.spec_mut(1).environment.clone());
    for call in ["cachestat", "preadv2"] {
        // After a restart, the values are only in their file.
        cluster.stop(1, Signal::SIGTERM).await;
        cluster.spec_mut(1).environment = [&plain[..], &shim.refusing_environment(call)].concat();
        cluster.start_node(1);
        cluster.wait_ready().await;
        let client = patient_client(&cluster).await;
        for n in 0..VALUES {
            let found = client.get(&n.to_be_bytes()).await.unwrap();
            assert_eq!(found.unwrap(), random_bytes(n, VALUE_BYTES), "{call}");
            // The gets must outlast the pause after the file is opened.
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
        let misses = cluster.metric(1, "strata_store_reads_cache_miss_total");
        assert!(misses >= (VALUES - 5) as f64, "{call}: {misses}");
        assert!(!cluster.spec(1).dir.join("kv/DAMAGED").exists(), "{call}");
    }
}
