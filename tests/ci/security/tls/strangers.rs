//! Connections without a client certificate may occupy all of a node's connection slots. Other
//! nodes, health probes and clients must still be able to connect.

use std::io::{Read, Write};
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use nix::sys::signal::Signal;
use strata_tests::{Cluster, ClusterOptions, DEADLINE, eventually_sync};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const CLIENT_SLOTS: usize = 16;
/// Includes the slots that clients cannot take.
const SLOTS: usize = CLIENT_SLOTS + 24;
const WARNING: &str = "closing the oldest without a client certificate";
/// The preface of HTTP/2 and an empty SETTINGS frame.
const HTTP2: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Starts a cluster with few connection slots. The timeouts are so long that no idle connection is
/// closed during the test.
async fn start(nodes: u64) -> Cluster {
    let options = ClusterOptions {
        nodes,
        tls: true,
        ..ClusterOptions::default()
    };
    let options = options
        .with("STRATA_SERVER_MAX_CONNECTIONS", CLIENT_SLOTS)
        .with("STRATA_TRANSPORT_KEEPALIVE", "10m");
    Cluster::start_with(options).await
}

/// Waits until node 1 has run out of connection slots, and checks that it still serves `/metrics`
/// to a client without a certificate.
async fn assert_full_but_live(cluster: &Cluster) {
    eventually_sync("the warning", || {
        let output = cluster.output(1);
        output.contains(WARNING).then_some(()).ok_or(output)
    })
    .await;
    let probe = Command::new("curl")
        .args(["-fsS", "-m", "60", "--noproxy", "*", "--cacert"])
        .arg(cluster.certificates().ca)
        .arg(format!("https://{}/metrics", cluster.address(1)))
        .output()
        .unwrap();
    assert!(probe.status.success(), "{probe:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn node_at_its_connection_limit_evicts_connections_without_a_tls_handshake() {
    if !strata_tests::has_tools("TLS", &["curl"]) {
        return;
    }
    let mut cluster = start(3).await;
    let (address, started) = (cluster.address(1), Instant::now());
    let mut refused = TcpStream::connect(&address).await.unwrap();
    let request = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n";
    refused.write_all(request).await.unwrap();
    let mut response = String::new();
    let closed = tokio::time::timeout(DEADLINE, refused.read_to_string(&mut response));
    closed.await.unwrap().unwrap();
    assert!(response.contains("403") && response.contains("connection: close"));

    cluster.stop(2, Signal::SIGTERM).await;
    let mut strangers = Vec::new();
    for bytes in [HTTP2, b"", b"\x16"].repeat(SLOTS) {
        let mut socket = TcpStream::connect(&address).await.unwrap();
        socket.write_all(bytes).await.unwrap();
        strangers.push(socket);
    }
    assert_full_but_live(&cluster).await;
    // With node 3 down, nodes 1 and 2 must form the quorum. Node 2 therefore has to open a new
    // connection to node 1, although all of node 1's connection slots are taken.
    cluster.start_node(2);
    cluster.kill(3);
    cluster.wait_ready().await;
    cluster.client().await.put(b"k", "v").await.unwrap();

    let evicted = cluster.metric(1, "strata_connections_refused_total");
    assert!(evicted >= 2.0 * SLOTS as f64, "{evicted}");
    let warnings = cluster.output(1).matches(WARNING).count() as u64;
    assert!(warnings <= 1 + started.elapsed().as_secs() / 10);
}

/// An open TLS connection whose client has presented no certificate.
struct Stranger(Child);

impl Drop for Stranger {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn node_at_its_connection_limit_evicts_connections_without_a_client_certificate() {
    if !strata_tests::has_tools("TLS", &["openssl", "curl"]) {
        return;
    }
    let cluster = start(1).await;
    let connect = |_| {
        let openssl = Command::new("openssl")
            .args(["s_client", "-quiet", "-connect", &cluster.address(1)])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn();
        let mut stranger = Stranger(openssl.unwrap());
        stranger.0.stdin.as_mut().unwrap().write_all(HTTP2).unwrap();
        // Wait for the first byte of the node's SETTINGS frame. Its arrival shows that this
        // connection occupies one of the node's connection slots.
        let stdout = stranger.0.stdout.as_mut().unwrap();
        stdout.read_exact(&mut [0]).expect("a slot");
        stranger
    };
    let _strangers: Vec<Stranger> = (0..=SLOTS).map(connect).collect();
    assert_full_but_live(&cluster).await;
    cluster.client().await.put(b"k", "v").await.unwrap();
}
