//! Starts clusters and injects faults for the transaction tests of the official clients.
//!
//! Each client has a test program that writes the keys `key-0000` to `key-3999`. The program also
//! has a bank workload on the keys `account-00` to `account-39`, in which several tellers transfer
//! money and an auditor checks the total. The program reports when every teller and the auditor
//! have made progress.

use crate::{Cluster, ClusterOptions, eventually, is_soak};
use strata_keys::memcomparable;

/// The two prefixes of transactional keys: none for API v1, and the default keyspace for API v2.
const PREFIXES: [&[u8]; 2] = [b"", b"x\0\0\0"];

/// Starts a cluster with stable leaders and one region per thousand keys, in both API versions.
pub async fn for_calls() -> Cluster {
    // Let requests wait longer for a leader. Otherwise the Rust client would use up its retries
    // while a new region elects one.
    let options = ClusterOptions::default().with("STRATA_SERVER_PARK_TIME", "10s");
    // This GC life time is longer than any test transaction, but short enough for GC to react to a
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
    // Make elections take longer than the time for which a region lookup waits for a leader.
    // Clients then encounter regions without a leader.
    let options = ClusterOptions::default().with("STRATA_RAFT_ELECTION_TICKS", 15);
    let cluster = Cluster::start_with(options).await;
    split(&cluster, "account-20").await;
    cluster
}

/// Splits and merges the regions that hold the accounts. Also kills and restarts the node that
/// leads the first account's region. After each step, calls `progress`, which must wait until the
/// bank has made progress.
pub async fn disturb(cluster: &mut Cluster, mut progress: impl AsyncFnMut()) {
    let rounds = if is_soak() { 9 } else { 1 };
    for round in 1..=rounds {
        for account in [10 + round, 30 + round] {
            split(cluster, &format!("account-{account}")).await;
            progress().await;
        }
        merge(cluster, &format!("account-{}", 10 + round)).await;
        progress().await;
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

/// Splits regions at `key` in both API versions. The split key is memcomparable-encoded, because an
/// unencoded region boundary would rule out API v1 transactions.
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

/// Removes the boundaries that [`split`] has created at `key`.
pub async fn merge(cluster: &Cluster, key: &str) {
    let client = cluster.client().await;
    for prefix in PREFIXES {
        let boundary = memcomparable::encode(&[prefix, key.as_bytes()].concat());
        eventually("a merge", || async {
            let regions = client.scheduler().all_regions().await?;
            if let Some(left) = regions.iter().find(|info| info.region.end_key == boundary) {
                client.admin().merge_region(left.region.id, |_| {}).await?;
            }
            anyhow::Ok(())
        })
        .await;
    }
}
