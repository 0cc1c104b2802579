//! Tests of a node's Raft message streams, in which the test acts as the other store.

use prost::Message as _;
use strata_mutator::Mutator;
use strata_proto::metapb::Peer;
use strata_proto::raft_serverpb::RaftMessage;
use strata_proto::stratapb::{StoreHello, StoreReply};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::time::timeout;

use super::*;
use strata_server::internal::{
    EMPTY_FRAME, FrameError, FrameReader, PREFACE, Ping, put_frame, put_messages,
};
use strata_server::wall_clock_ms;

const TIMEOUT: Duration = Duration::from_secs(60);
const FRAME_BYTES_MAX: usize = 1 << 20;

/// One end of a stream.
struct End {
    frames: FrameReader<OwnedReadHalf>,
    socket: OwnedWriteHalf,
}

impl End {
    fn new(stream: TcpStream) -> End {
        let (from, socket) = stream.into_split();
        let frames = FrameReader::new(from);
        End { frames, socket }
    }

    async fn next(&mut self) -> Result<Bytes, FrameError> {
        let next = self.frames.next(FRAME_BYTES_MAX);
        timeout(TIMEOUT, next).await.expect("a frame or an end")
    }

    async fn send(&mut self, bytes: &[u8]) {
        self.socket.write_all(bytes).await.unwrap();
    }

    /// Reads frames until a ping arrives.
    async fn ping(&mut self) {
        while !self
            .next()
            .await
            .expect("the node keeps running")
            .is_empty()
        {}
    }
}

/// Starts store 1 of a two-store cluster. Returns the node, and a listener at store 2's address.
async fn with_other_store() -> (TestNode, TcpListener) {
    let (listener, address) = port().await;
    let (other, other_address) = port().await;
    let addresses = BTreeMap::from([(1, address), (2, other_address)]);
    let dir = new_dir(&[1, 2], 1, 7);
    let mut config = stable_connections();
    // The ping interval must be short, because tests wait for a ping. But it must leave enough time
    // for a test on a stalled machine to send its pong.
    config.transport.keepalive = Duration::from_secs(3);
    (
        TestNode::start_configured(1, listener, addresses, dir, config).await,
        other,
    )
}

/// Accepts the node's next stream and responds to its handshake. The response omits the wall clock,
/// as version 0.1.0 does.
async fn accept(listener: &TcpListener, refusal: &str) -> End {
    accept_with_clock(listener, refusal, 0).await
}

/// Like `accept`, but the response carries the wall clock `wall_ms`.
async fn accept_with_clock(listener: &TcpListener, refusal: &str, wall_ms: u64) -> End {
    let mut end = loop {
        let accepted = timeout(TIMEOUT, listener.accept()).await;
        let (stream, _) = accepted.expect("the node connects").unwrap();
        let mut end = End::new(stream);
        // Skip the node's gRPC calls, which use their own HTTP/2 connections.
        if timeout(TIMEOUT, end.frames.preface())
            .await
            .unwrap()
            .is_ok()
        {
            break end;
        }
    };
    let hello = StoreHello::decode(end.next().await.unwrap()).unwrap();
    assert_eq!((hello.store_id, hello.to_store_id), (1, 2));
    let mut reply = Vec::new();
    put_frame(
        &mut reply,
        &StoreReply {
            store_id: 2,
            incarnation: 8,
            refusal: refusal.to_owned(),
            wall_ms,
            level: KNOWN_LEVEL,
            ..StoreReply::default()
        },
    );
    end.send(&reply).await;
    end
}

/// Opens a stream to the node as store 2.
async fn connect(served: &TestNode, keepalive_ms: u64) -> End {
    connect_with_clock(served, keepalive_ms, 0).await
}

/// Like `connect`, but the handshake carries the wall clock `wall_ms`.
async fn connect_with_clock(served: &TestNode, keepalive_ms: u64, wall_ms: u64) -> End {
    let hello = StoreHello {
        cluster_id: served.cluster_id,
        store_id: 2,
        incarnation: 8,
        to_store_id: 1,
        address: "127.0.0.1:1".to_owned(),
        keepalive_ms,
        election_timeout_us: 400_000,
        wall_ms,
        level: KNOWN_LEVEL,
        ..StoreHello::default()
    };
    let mut end = End::new(TcpStream::connect(&served.address).await.unwrap());
    let mut handshake = PREFACE.to_vec();
    put_frame(&mut handshake, &hello);
    end.send(&handshake).await;
    let reply = StoreReply::decode(end.next().await.unwrap()).unwrap();
    assert_eq!((reply.store_id, reply.incarnation), (1, 7));
    assert_eq!(reply.refusal, "");
    end
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_is_reopened_if_pings_get_no_response() {
    let (served, listener) = with_other_store().await;
    let mut end = accept(&listener, "").await;
    for _ in 0..2 {
        end.ping().await;
        end.send(&EMPTY_FRAME).await;
    }
    end.ping().await;
    // Without a pong, the node closes the stream and reconnects.
    while end.next().await.is_ok() {}
    let mut end = accept(&listener, "").await;
    end.ping().await;
    drop(end);
    accept(&listener, "").await;
    served.stop().await;
}

/// Pings carry the sender's wall clock time only if the receiving store supports such pings.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stores_exchange_their_wall_clocks() {
    const HOUR_MS: u64 = 3_600_000;
    let (served, listener) = with_other_store().await;
    let ahead_ms = |page: String| {
        let (_, body) = page.split_once("\r\n\r\n").unwrap();
        let page: serde_json::Value = serde_json::from_str(body).unwrap();
        page["wall_clock"]["ahead_ms"].as_i64()
    };
    assert_eq!(ahead_ms(served.get_page("/status").await), None);
    let began_ms = wall_clock_ms();
    let mut end = connect_with_clock(&served, 60_000, began_ms - HOUR_MS).await;
    let ahead = ahead_ms(served.get_page("/status").await).unwrap();
    let hour = HOUR_MS as i64;
    assert!((hour - 1_000..2 * hour).contains(&ahead), "{ahead}");
    let mut ping = Vec::new();
    let wall_ms = Some(began_ms + 2 * HOUR_MS);
    Ping { wall_ms }.put(&mut ping);
    end.send(&ping).await;
    assert!(end.next().await.unwrap().is_empty(), "expected a pong");
    let ahead = ahead_ms(served.get_page("/status").await).unwrap();
    assert!((-2 * hour - 1_000..-hour).contains(&ahead), "{ahead}");

    let mut end = accept_with_clock(&listener, "", 1).await;
    let ping = loop {
        let frame = end.next().await.unwrap();
        if let Some(ping) = Ping::of_frame(&frame) {
            break ping;
        }
    };
    let wall_ms = ping.wall_ms.expect("a ping with a wall clock");
    assert!((began_ms..=wall_clock_ms()).contains(&wall_ms), "{wall_ms}");
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_retries_a_refused_handshake() {
    let (served, listener) = with_other_store().await;
    for _ in 0..3 {
        let mut end = accept(&listener, "not this one").await;
        assert!(matches!(end.next().await, Err(FrameError::Closed)));
    }
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_input_stray_messages_and_corrupt_frames_from_a_store() {
    let (served, _listener) = with_other_store().await;
    let mut end = connect(&served, 60_000).await;
    // A message that is not for this store is dropped, but the stream stays open.
    let stray = RaftMessage::default();
    let bytes = stray.encoded_len();
    let mut frames = Vec::new();
    put_messages(&mut frames, &[(stray, bytes)]);
    frames.extend_from_slice(&EMPTY_FRAME);
    end.send(&frames).await;
    assert!(end.next().await.unwrap().is_empty(), "expected a pong");
    wait_for_page(&served, "/metrics", "strata_transport_refused_total 1").await;
    for damaged in [
        &b"\x03\0\0\0\x05ab"[..],
        b"\xff\xff\xff\xff",
        b"\x01\0\0\0\xff",
    ] {
        let mut end = connect(&served, 60_000).await;
        end.send(damaged).await;
        let ended = end.next().await;
        assert!(
            matches!(ended, Err(FrameError::Closed | FrameError::Failed(_))),
            "{damaged:?}: {ended:?}"
        );
    }
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_with_an_incomplete_frame_stays_open_only_while_bytes_arrive() {
    let (served, _listener) = with_other_store().await;
    let mut end = connect(&served, 1_000).await;
    end.send(&1_000_000_u32.to_le_bytes()).await;
    for _ in 0..3 {
        // The node sends a pong even though only a small part of the frame has arrived.
        end.send(&[0; 100]).await;
        assert!(end.next().await.unwrap().is_empty());
    }
    let mut ended = end.next().await;
    // If the test was stalled, the node may have sent two extra pongs: one for the handshake, and
    // one for the frame's length prefix.
    let extra_pongs = if is_soak() { 0 } else { 2 };
    for _ in 0..extra_pongs {
        if ended.as_ref().is_ok_and(Bytes::is_empty) {
            ended = end.next().await;
        }
    }
    assert!(
        ended.is_err(),
        "five silent keepalive intervals close the stream: {ended:?}"
    );
    served.stop().await;
}

/// Corrupted frames from an accepted store may close its stream, but the node keeps serving.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fuzz_streams_from_an_accepted_store() {
    let before = panics();
    let (served, _listener) = with_other_store().await;
    let peer = |store_id| Peer {
        id: 900 + store_id,
        store_id,
        ..Peer::default()
    };
    let message = RaftMessage {
        // This region does not exist.
        region_id: 4711,
        from_peer: Some(peer(2)),
        to_peer: Some(peer(1)),
        ..RaftMessage::default()
    };
    let bytes = message.encoded_len();
    let mut good = Vec::new();
    put_messages(&mut good, &[(message.clone(), bytes), (message, bytes)]);
    good.extend_from_slice(&EMPTY_FRAME);
    for seed in strata_mutator::seeds("streams of an accepted store", 200) {
        let mutator = &mut Mutator::new(seed);
        let mut end = connect(&served, 60_000).await;
        // The node may close the stream before all bytes are written.
        let _ = end.socket.write_all(&good).await;
        let _ = end.socket.write_all(&mutator.bytes(&good)).await;
        let _ = end.socket.shutdown().await;
        while end.next().await.is_ok() {}
        assert_eq!(panics(), before, "seed {seed}");
    }
    let mut end = connect(&served, 60_000).await;
    end.send(&good).await;
    assert!(end.next().await.unwrap().is_empty(), "expected a pong");
    served.stop().await;
}
