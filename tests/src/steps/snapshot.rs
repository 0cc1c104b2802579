//! Helpers for snapshot tests. They compact Raft logs early, write bulk data to one region, and
//! read a region's counters.

use crate::{Cluster, ClusterOptions, SyncShim, eventually, eventually_sync, strata};
use bytes::Bytes;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::Value;
use std::collections::BTreeSet;
use std::sync::LazyLock;
use strata_client::RawClient;

/// A key in the region that holds the bulk data.
pub const KEY: &[u8] = b"bulk";
pub const MIB: u64 = 1 << 20;
/// Size of one value in bytes.
const VALUE: usize = 256 << 10;
/// Number of values in one write. Together they are 2 MiB.
const BATCH: u64 = 8;
/// Number of concurrent writers.
const WRITERS: u64 = 4;
/// The default of `raft.max-inflight-messages`.
const INFLIGHT_APPENDS: u64 = 256;

/// Returns options for three nodes whose logs are compacted early, with additional settings.
pub fn short_logs(settings: &[(&str, &str)]) -> ClusterOptions {
    let early = [
        ("STRATA_RAFT_LOG_GC_TICK_INTERVAL", "200ms"),
        ("STRATA_RAFT_LOG_GC_COUNT_LIMIT", "100"),
        ("STRATA_RAFT_LOG_GC_SIZE_LIMIT", "8MiB"),
        ("STRATA_RAFT_LOG_GC_THRESHOLD", "10"),
        ("STRATA_STORAGE_LOG_FILE_SIZE", "8MiB"),
        ("STRATA_SNAPSHOT_GC_INTERVAL", "3s"),
    ];
    let all = early.iter().chain(settings);
    ClusterOptions {
        environment: all
            .map(|(key, value)| (key.to_string(), value.to_string()))
            .collect(),
        ..ClusterOptions::default()
    }
}

/// Returns a client whose timeouts are long enough to outlast an election on a busy machine.
pub async fn patient_client(cluster: &Cluster) -> RawClient {
    let options = strata_client::Options {
        operation_timeout: crate::DEADLINE,
        // Use a long timeout per attempt, because retrying a request that is merely slow only adds
        // to the backlog.
        attempt_timeout: crate::DEADLINE / 4,
        ..strata_client::Options::default()
    };
    cluster.client_with(options).await
}

/// Returns up to 1 MiB of incompressible bytes, which differ for each `number`.
pub fn random_bytes(number: u64, length: usize) -> Bytes {
    // Slice all values from one pool, because generating each value would take most of a test's
    // time in an unoptimized build.
    static POOL: LazyLock<Bytes> = LazyLock::new(|| {
        let mut bytes = vec![0; 2 * MIB as usize];
        ChaCha8Rng::seed_from_u64(0).fill_bytes(&mut bytes);
        bytes.into()
    });
    let start = (number * 300_007 % MIB) as usize;
    POOL.slice(start..start + length)
}

fn value(number: u64) -> Bytes {
    random_bytes(number, VALUE)
}

fn key(number: u64) -> Bytes {
    [KEY, format!("-{number:06}").as_bytes()].concat().into()
}

/// Writes `mib` MiB to the region of [`KEY`], and waits until all writes are acknowledged.
pub async fn write_mib(client: &RawClient, mib: u64) {
    let batches = mib * MIB / (BATCH * VALUE as u64);
    let writers = (0..WRITERS).map(|writer| {
        let client = client.clone();
        tokio::spawn(async move {
            for batch in (writer..batches).step_by(WRITERS as usize) {
                let numbers = batch * BATCH..(batch + 1) * BATCH;
                let pairs = numbers.map(|number| (key(number), value(number)));
                client.batch_put(pairs.collect(), 0).await?;
            }
            Ok::<(), strata_client::Error>(())
        })
    });
    for writer in writers.collect::<Vec<_>>() {
        writer.await.unwrap().expect("all is acknowledged");
    }
}

/// Asserts that the values from [`write_mib`] can be read back.
pub async fn assert_written(client: &RawClient, mib: u64) {
    for number in 0..mib * MIB / VALUE as u64 {
        let key = key(number);
        let held = eventually("a value", || client.get(&key)).await;
        assert!(
            held == Some(value(number)),
            "value {number} is not as written"
        );
    }
}

/// Returns a numeric field of `GET /debug/regions/ID`, or 0 if the node or the region is
/// unavailable.
pub fn number(cluster: &Cluster, id: u64, region: u64, name: &str) -> u64 {
    let state = cluster.region_state(id, region).unwrap_or_default();
    state[name].as_u64().unwrap_or_default()
}

/// Reads the region's last log index from the disk of a killed node. Asking the node before the
/// kill would be unreliable, because the node may append more entries after it responds.
pub fn last_index_on_disk(cluster: &Cluster, id: u64, region: u64) -> u64 {
    assert!(!cluster.running().contains(&id), "node {id} runs");
    let dir = cluster.spec(id).dir.display().to_string();
    let region = region.to_string();
    let args = ["debug", "raft-state", "--region", &region];
    let with = ["--format", "json", "--data-dir", &dir];
    let printed = strata(&[&args[..], &with].concat(), b"").expect(0).stdout;
    let state: Value = serde_json::from_str(&printed).expect("one region, one line");
    state["last_index"].as_u64().expect("a last index")
}

/// Waits until a numeric field of a region's state on a node reaches at least `goal`.
pub async fn reached(cluster: &Cluster, id: u64, region: u64, name: &str, goal: u64) {
    let what = format!("{name} of region {region} on node {id}");
    eventually_sync(&what, || match number(cluster, id, region, name) {
        found if found >= goal => Ok(()),
        found => Err(format!("{found} of {goal}")),
    })
    .await;
}

/// Returns the store that leads the region of [`KEY`], and the region's id.
pub async fn leader(cluster: &Cluster, client: &RawClient) -> (u64, u64) {
    leader_of(cluster, client, KEY).await
}

/// Returns the store that leads the region of `key`, and the region's id.
pub async fn leader_of(cluster: &Cluster, client: &RawClient, key: &[u8]) -> (u64, u64) {
    let info = cluster.region_of(client, key).await;
    let leader = info.leader.expect("region_of waits for a leader");
    (leader.store_id, info.region.id)
}

/// Ensures that the stopped node `id` can catch up in the region of `key` only through a snapshot.
///
/// It is not enough to compact the log past the node's last index. Appends for the node may still
/// wait in a transport queue, and extend its log as soon as it restarts. A second compaction
/// therefore removes every entry that those appends can contain.
pub async fn leave_behind(cluster: &Cluster, client: &RawClient, id: u64, key: &[u8]) {
    let (_, region) = leader_of(cluster, client, key).await;
    let on_disk = last_index_on_disk(cluster, id, region);
    let queued = compact_past(cluster, client, key, region, on_disk).await;
    compact_past(cluster, client, key, region, queued).await;
}

/// Adds entries that change no data, until every running node has compacted the region's log past
/// `index`. Returns the highest last index of those nodes.
///
/// The number of entries exceeds the count limit set by [`short_logs`]. This forces a compaction
/// regardless of how many bytes the leader would retain for an absent follower. The entries also
/// fill that follower's window of in-flight appends, so the leader has stopped sending it entries
/// when this function returns.
async fn compact_past(
    cluster: &Cluster,
    client: &RawClient,
    key: &[u8],
    region: u64,
    index: u64,
) -> u64 {
    let absent = [key, b"-absent"].concat();
    eventually("the log to be compacted", || async {
        for _ in 0..INFLIGHT_APPENDS {
            client.delete(&absent).await?;
        }
        let mut last = 0;
        for id in cluster.running() {
            let state = cluster.region_state(id, region)?;
            let field = |name: &str| state[name].as_u64().expect("an index");
            let truncated = field("truncated_index");
            anyhow::ensure!(truncated > index, "node {id}: {truncated} of {index}");
            last = last.max(field("last_index"));
        }
        Ok(last)
    })
    .await
}

/// Starts a node, and makes any snapshot transfer to it stall after at most 32 MiB. The transfer
/// continues when the returned file is dropped.
pub fn start_stalled(cluster: &mut Cluster, id: u64) -> tempfile::NamedTempFile {
    let stall = tempfile::NamedTempFile::new().unwrap();
    let shim = SyncShim::build().with("STRATA_SYNC_SNAPSHOT_STALL", stall.path().display());
    cluster.spec_mut(id).environment.extend(shim);
    cluster.start_node(id);
    stall
}

/// Returns the received bytes and the total bytes of the snapshot that a node is receiving.
pub fn incoming_snapshot(cluster: &Cluster, id: u64, region: u64) -> Option<(u64, u64)> {
    let state = cluster.region_state(id, region).ok()?;
    let all = state["snapshots_under_way"].as_array()?;
    let transfer = all
        .iter()
        .find(|transfer| transfer["direction"] == "from")?;
    let bytes = |name: &str| transfer.get(name).and_then(Value::as_u64);
    Some((bytes("held_bytes")?, bytes("total_bytes")?))
}

/// Waits until a node has received at least `mib` MiB of an in-flight snapshot. Returns the
/// received bytes and the total bytes.
pub async fn held(cluster: &Cluster, id: u64, region: u64, mib: u64) -> (u64, u64) {
    eventually_sync("a snapshot to be in flight", || {
        match incoming_snapshot(cluster, id, region) {
            Some((held, total)) if held >= mib * MIB => Ok((held, total)),
            other => Err(other),
        }
    })
    .await
}

/// Returns the file name prefix of each snapshot of the region that a node has received.
pub fn received_names(cluster: &Cluster, id: u64, region: u64) -> BTreeSet<String> {
    let dir = cluster.spec(id).dir.join("snapshots");
    let names = dir.read_dir().into_iter().flatten().flatten();
    let prefix = format!("rev_{region}_");
    names
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|name| name.starts_with(&prefix))
        .map(|name| {
            let stem = name.split('.').next().unwrap_or_default();
            // Keep the first five parts of the file name, which identify the snapshot: `rev`,
            // region, term, index and id.
            stem.split('_').take(5).collect::<Vec<_>>().join("_")
        })
        .collect()
}
