//! Clusters and faults for the transaction tests of all official clients, each of which includes
//! this file.
//!
//! Every test program writes the keys `key-0000` to `key-3999`, and its bank workload uses
//! `account-00` to `account-39`. The bank runs an auditor and several tellers, and reports when all
//! have made progress.

use strata_storage::memcomparable;
use strata_tests::{Cluster, ClusterOptions, eventually, is_soak};

/// The prefix of a transactional key in API v1, and in the default keyspace of API v2.
const PREFIXES: [&[u8]; 2] = [b"", b"x\0\0\0"];

/// Starts a cluster with stable leaders and one region per thousand keys, in both API versions.
pub async fn for_calls() -> Cluster {
    // The Rust client would use up its retries while a new region elects its leader.
    let options = ClusterOptions::default().with("STRATA_SERVER_PARK_TIME", "10s");
    // This GC life time exceeds every test transaction, but is short enough for GC to react to a
    // client's request within seconds.
    let options = options.with("STRATA_GC_LIFE_TIME", "3m");
    let cluster = Cluster::start_with(options.stable()).await;
    for key in ["key-1000", "key-2000", "key-3000"] {
        split(&cluster, key).await;
    }
    cluster
}

/// Starts a cluster in which the accounts initially span two regions.
pub async fn for_bank() -> Cluster {
    // An election takes longer than a region lookup waits, so clients see the region without a
    // leader.
    let options = ClusterOptions::default().with("STRATA_RAFT_ELECTION_TICKS", 15);
    let cluster = Cluster::start_with(options).await;
    split(&cluster, "account-20").await;
    cluster
}

/// Splits the accounts' regions and kills their leader. `progress` waits until the bank has made
/// progress.
pub async fn disturb(cluster: &mut Cluster, mut progress: impl AsyncFnMut()) {
    let rounds = if is_soak() { 9 } else { 1 };
    for round in 1..=rounds {
        for account in [10 + round, 30 + round] {
            split(cluster, &format!("account-{account}")).await;
            progress().await;
        }
        let client = cluster.client().await;
        let first = memcomparable::encode(b"account-00");
        let region = cluster.region_of(&client, &first).await;
        let leader = region.leader.expect("the region has a leader").store_id;
        cluster.kill(leader);
        progress().await;
        cluster.start_node(leader);
        cluster.wait_ready().await;
        progress().await;
    }
}

/// Splits at the encoded key in both API versions. A plain key would reserve API v1 for raw data.
pub async fn split(cluster: &Cluster, key: &str) {
    let client = cluster.client().await;
    for prefix in PREFIXES {
        let boundary = memcomparable::encode(&[prefix, key.as_bytes()].concat());
        eventually("a split", || async {
            let region = client.scheduler().region(&boundary).await?.region;
            if region.start_key != boundary {
                let keys = [boundary.clone().into()];
                client.admin().split_region(region.id, &keys).await?;
            }
            anyhow::Ok(())
        })
        .await;
    }
}
