//! Expensive requests must not run on the network threads, which also run Raft. The tests read the
//! kernel's per-thread statistics to find out which threads did the work. This method does not
//! depend on the machine's speed.

use std::fs;

use bytes::Bytes;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use strata_proto::kvrpcpb::{Context, RawGetRequest};
use strata_proto::pdpb::pd_client::PdClient;
use strata_proto::pdpb::{GetRegionRequest, ScanRegionsRequest, TsoRequest};
use strata_proto::tikvpb::batch_commands_request::{Request, request::Cmd};
use strata_proto::tikvpb::tikv_client::TikvClient;
use strata_proto::tikvpb::{BatchCommandsRequest, batch_commands_response::response};
use strata_tests::{Cluster, ClusterOptions, eventually_sync};
use tonic::codec::CompressionEncoding::Gzip;
use tonic::codegen::tokio_stream;
use tonic::transport::Channel;

use strata_tests::steps::direct::{get, place, store};

const VALUE_BYTES: usize = 3 << 20;
const CALLS: &str = "offload-calls";

/// The threads of a node.
struct Threads(u32);

impl Threads {
    /// Sums a value over all threads whose names begin with `prefix`. For each thread, `parse`
    /// extracts the value from `file` in the thread's `/proc` directory.
    fn sum(&self, prefix: &str, file: &str, parse: impl Fn(&str) -> u64) -> u64 {
        let tasks = fs::read_dir(format!("/proc/{}/task", self.0)).unwrap();
        let value = |task: std::io::Result<fs::DirEntry>| {
            let path = task.ok()?.path();
            let name = fs::read_to_string(path.join("comm")).ok()?;
            let text = fs::read_to_string(path.join(file)).ok()?;
            name.starts_with(prefix).then(|| parse(&text))
        };
        tasks.filter_map(value).sum()
    }

    /// Returns the CPU time of the threads with this name prefix, in clock ticks.
    fn ticks(&self, prefix: &str) -> u64 {
        self.sum(prefix, "stat", |stat| {
            let fields = stat.rsplit_once(") ").unwrap().1.split(' ');
            let times = fields.skip(11).take(2);
            times.map(|time| time.parse::<u64>().unwrap()).sum()
        })
    }

    /// Asserts that `work` uses the thread pool `pool`, by counting the context switches of the
    /// pool's threads. An idle pool has no timers, so only new work wakes its threads.
    async fn assert_used(&self, pool: &str, what: &str, work: impl Future<Output = ()>) {
        let sleeps = || {
            self.sum(pool, "status", |status| {
                let count = |line: &str| {
                    let count = line.strip_prefix("voluntary_ctxt_switches:")?;
                    count.trim().parse::<u64>().ok()
                };
                status.lines().find_map(count).unwrap()
            })
        };
        // Wait until the threads have gone back to sleep after any earlier work.
        let is_awake = |stat: &str| u64::from(!stat.rsplit_once(") ").unwrap().1.starts_with('S'));
        eventually_sync(&format!("{pool} to be idle"), || {
            let awake = self.sum(pool, "stat", is_awake);
            (awake == 0).then_some(()).ok_or(awake)
        })
        .await;
        let before = sleeps();
        work.await;
        eventually_sync(&format!("{pool} to work on {what}"), || {
            (sleeps() > before).then_some(()).ok_or(before)
        })
        .await;
    }
}

async fn start(tls: bool) -> (Cluster, Threads) {
    let options = ClusterOptions {
        nodes: 1,
        tls,
        ..ClusterOptions::default()
    };
    let mut cluster = Cluster::start_with(options.stable()).await;
    let threads = Threads(cluster.node(1).pid());
    (cluster, threads)
}

/// Writes a large value that is hard to compress to the key `large`.
async fn write_value(cluster: &Cluster) -> (Context, Bytes) {
    let mut random = ChaCha8Rng::seed_from_u64(1);
    let value: Bytes = (0..VALUE_BYTES)
        .map(|_| (random.next_u32() % 16) as u8)
        .collect();
    let client = cluster.client().await;
    client.put(b"large", value.clone()).await.unwrap();
    (place(cluster, &client, b"large").await.context, value)
}

/// Reads a value with a unary call, or on a `BatchCommands` stream if `batch` is true.
async fn read(mut client: TikvClient<Channel>, batch: bool, request: RawGetRequest) -> Bytes {
    if !batch {
        return client.raw_get(request).await.unwrap().into_inner().value;
    }
    let message = BatchCommandsRequest {
        requests: vec![Request {
            cmd: Some(Cmd::RawGet(request)),
        }],
        request_ids: vec![1],
    };
    let stream = client.batch_commands(tokio_stream::iter([message])).await;
    let message = stream.unwrap().into_inner().message().await.unwrap();
    match message.unwrap().responses.remove(0).cmd {
        Some(response::Cmd::RawGet(response)) => response.value,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_large_gzip_responses_do_not_occupy_the_network_threads() {
    /// The total CPU time, in clock ticks, that the threads must use before the test compares their
    /// shares. It is large enough to make per-thread rounding errors negligible.
    const TICKS: u64 = 60;
    let (cluster, threads) = start(false).await;
    let (context, value) = write_value(&cluster).await;
    let client = store(&cluster, 1).await;
    let client = client.send_compressed(Gzip).accept_compressed(Gzip);
    for batch in [false, true] {
        let ticks = || (threads.ticks("tokio"), threads.ticks(CALLS));
        let before = ticks();
        let (mut network, mut pool) = (0, 0);
        while network + pool < TICKS {
            assert!(read(client.clone(), batch, get(&context, b"large")).await == value);
            let now = ticks();
            // Use a saturating subtraction, because the total CPU time of the network threads can
            // decrease. The total includes Tokio's blocking threads, because they have the same
            // name as the network threads. When an idle blocking thread exits, its time drops out
            // of the total.
            (network, pool) = (now.0.saturating_sub(before.0), now.1 - before.1);
        }
        assert!(network < pool, "batch {batch}: {network} and {pool} ticks");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_large_or_compressed_calls_run_off_the_network_threads() {
    let (cluster, threads) = start(false).await;
    let (context, value) = write_value(&cluster).await;
    let plain = store(&cluster, 1).await;
    let gzip = plain.clone().send_compressed(Gzip);
    for batch in [false, true] {
        for (what, client, key, bytes) in [
            ("a compressed request", &gzip, &b"absent"[..], 0),
            ("a large request", &plain, &value[..], 0),
            ("a large response", &plain, &b"large"[..], VALUE_BYTES),
        ] {
            let call = read(client.clone(), batch, get(&context, key));
            let work = async { assert_eq!(call.await.len(), bytes) };
            threads.assert_used(CALLS, what, work).await;
        }
    }
    let address = format!("http://{}", cluster.address(1));
    let mut pd = PdClient::connect(address).await.unwrap();
    let scan = async {
        let found = pd.scan_regions(ScanRegionsRequest::default()).await;
        assert!(!found.unwrap().into_inner().regions.is_empty());
    };
    threads.assert_used(CALLS, "all regions", scan).await;
    let request = GetRegionRequest {
        region_key: value.clone(),
        ..GetRegionRequest::default()
    };
    let lookup = async {
        assert!(
            pd.get_region(request)
                .await
                .unwrap()
                .into_inner()
                .region
                .is_some()
        )
    };
    threads.assert_used(CALLS, "a large lookup", lookup).await;
    // This message is small enough to be decoded on a network thread, but the command in it is
    // large enough to run in the pool.
    let call = read(plain, true, get(&context, &value[..100_000]));
    let work = async { assert!(call.await.is_empty()) };
    threads.assert_used(CALLS, "a large command", work).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_large_timestamp_request_is_refused_before_it_is_decoded() {
    let (cluster, _) = start(false).await;
    let address = format!("http://{}", cluster.address(1));
    let plain = PdClient::connect(address).await.unwrap();
    let request = TsoRequest {
        count: 1,
        dc_location: "x".repeat(1 << 20),
        ..TsoRequest::default()
    };
    for mut pd in [plain.clone().send_compressed(Gzip), plain] {
        let stream = pd.tso(tokio_stream::iter([request.clone()])).await;
        let status = stream.unwrap().into_inner().message().await.unwrap_err();
        assert!(status.message().contains("4096 bytes"), "{status:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_tls_handshakes_and_pages_run_off_the_network_threads() {
    let (cluster, threads) = start(true).await;
    for pool in ["offload-tls", "offload-pages"] {
        let work = async { assert_eq!(cluster.page(1, "/metrics").unwrap().status, 200) };
        threads.assert_used(pool, "a page", work).await;
    }
}
