//! A node derives its cache and buffer sizes from `server.memory-limit`, and stays within it.

use strata_proto::kvrpcpb::RawGetRequest;
use strata_tests::steps::overload::{assert_memory, direct_puts};
use strata_tests::{Cluster, ClusterOptions, eventually_sync};
use strata_tests::{DEADLINE, eventually};

use strata_tests::Up;

/// Parses one value from the log line in which a node reports its memory sizes.
fn logged(log: &str, name: &str) -> Result<u64, String> {
    let value = log
        .split_once(&format!(" {name}: "))
        .and_then(|(_, rest)| rest.split(',').next());
    value
        .and_then(|value| value.parse().ok())
        .ok_or_else(|| log.to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn cache_sizes_follow_the_memory_limit_unless_set_explicitly() {
    let options = ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    }
    .with("STRATA_SERVER_MEMORY_LIMIT", "256MiB")
    .with("STRATA_STORAGE_WRITE_BUFFERS_SIZE_MAX", "128MiB");
    let cluster = Cluster::start_with(options).await;
    for (name, mib) in [
        ("block_cache_mib", 16),
        ("requests_mib", 16),
        ("raft_memtable_mib", 4),
        ("memtables_mib", 128),
    ] {
        let found = eventually_sync(name, || logged(&cluster.output(1), name)).await;
        assert_eq!(found, mib, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn strata_up_divides_the_memory_among_its_nodes() {
    let directory = tempfile::tempdir().unwrap();
    let up = Up::start_in(directory.path(), 6, &[]);
    let log = || std::fs::read_to_string(directory.path().join("node-1.log")).unwrap();
    let share = eventually_sync("the limit", || logged(&log(), "memory_limit_mib")).await;
    let whole = eventually_sync("the memory of the machine", || {
        let page = strata_tests::http_get(&up.endpoints[0], "/metrics")
            .map_err(|error| error.to_string())?;
        let line = page
            .body
            .lines()
            .find_map(|line| line.strip_prefix("strata_memory_limit_bytes "));
        let bytes = line.and_then(|bytes| bytes.parse::<u64>().ok());
        bytes.filter(|bytes| *bytes > 0).ok_or(page.body)
    })
    .await;
    assert_eq!(share, ((whole / 3) >> 20).max(256));
    up.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_gets_of_a_large_value_stay_within_the_memory_limit() {
    const BYTES: usize = 3 << 20;
    let options = ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    };
    let options = options
        .stable()
        .with("STRATA_SERVER_MEMORY_LIMIT", "256MiB");
    let mut cluster = Cluster::start_with(options).await;
    let client = cluster.client().await;
    eventually("a put", || client.put(b"large", vec![7; BYTES])).await;
    // Only a value that is in a file is read by many threads at once.
    cluster.stop(1, nix::sys::signal::Signal::SIGTERM).await;
    cluster.start_node(1);
    eventually("a leader", || client.get(b"larger")).await;
    let direct = direct_puts(&cluster, b"large", 1, DEADLINE).await;
    let get = async || {
        let request = RawGetRequest {
            context: Some(direct.context.clone()),
            key: direct.prefix.clone(),
            ..RawGetRequest::default()
        };
        let response = direct.connections[0]
            .clone()
            .raw_get(request)
            .await?
            .into_inner();
        anyhow::ensure!(response.value.len() == BYTES, "{:?}", response.region_error);
        Ok(())
    };
    futures::future::join_all((0..200).map(|_| eventually("a get", get))).await;
    println!("{} MiB", assert_memory(&mut cluster, 256 << 20));
}
