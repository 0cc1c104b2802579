//! Tests of `Connection` against an HTTP/2 server whose behaviour each test controls.

use std::pin::pin;

use bytes::BytesMut;
use futures::future::join_all;
use h2::RecvStream;
use h2::server::SendResponse;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::progress::LARGE_BYTES;
use super::*;

const TIMEOUT: Duration = Duration::from_secs(60);

async fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

fn request(body: Body) -> Request<Body> {
    Request::builder()
        .method("POST")
        .uri("/service/Call")
        .body(body)
        .unwrap()
}

fn body(bytes: impl Into<Bytes>) -> Body {
    Body::new(http_body_util::Full::new(bytes.into()))
}

/// Returns a sender, and a body that streams the chunks sent through it.
fn chunks() -> (mpsc::UnboundedSender<Bytes>, Body) {
    let (chunks, stream) = mpsc::unbounded_channel();
    let frames = UnboundedReceiverStream::new(stream)
        .map(|chunk| Ok::<_, tonic::Status>(Frame::data(chunk)));
    (chunks, Body::new(StreamBody::new(frames)))
}

async fn read_body(mut stream: RecvStream) -> Bytes {
    let mut all = BytesMut::new();
    while let Some(chunk) = stream.data().await {
        let chunk = chunk.unwrap();
        stream.flow_control().release_capacity(chunk.len()).unwrap();
        all.extend_from_slice(&chunk);
    }
    all.freeze()
}

/// Responds with the request body, followed by a trailer.
async fn echo(asked: Request<RecvStream>, mut response: SendResponse<Bytes>) {
    let bytes = read_body(asked.into_body()).await;
    let mut stream = response.send_response(Response::new(()), false).unwrap();
    stream.send_data(bytes, false).unwrap();
    let mut trailers = tonic::codegen::http::HeaderMap::new();
    trailers.insert("grpc-status", "0".parse().unwrap());
    stream.send_trailers(trailers).unwrap();
}

/// Accepts one connection, handles `calls` calls with [`echo`], and then closes it.
async fn serve(listener: &TcpListener, calls: usize) -> Vec<Request<()>> {
    let (socket, _) = listener.accept().await.unwrap();
    let mut server = h2::server::handshake(socket).await.unwrap();
    let mut heads = Vec::new();
    let mut responding = tokio::task::JoinSet::new();
    loop {
        tokio::select! {
            accepted = server.accept() => {
                let Some(Ok((asked, response))) = accepted else { break };
                let (head, stream) = asked.into_parts();
                heads.push(Request::from_parts(head, ()));
                responding.spawn(echo(Request::new(stream), response));
            }
            Some(_) = responding.join_next() => {
                if heads.len() == calls && responding.is_empty() {
                    server.graceful_shutdown();
                }
            }
        }
    }
    heads
}

async fn round_trip(connection: &Connection, body: Body) -> Result<(Bytes, usize), StdError> {
    let response = connection.clone().call(request(body)).await?;
    let collected = response.into_body().collect().await?;
    let trailers = collected.trailers().map_or(0, |trailers| trailers.len());
    Ok((collected.to_bytes(), trailers))
}

fn is_never_sent(error: &StdError) -> bool {
    error.is::<ConnectError>()
}

#[tokio::test]
async fn users_share_a_connection_and_each_call_names_its_own() {
    let (listener, address) = listen().await;
    let options = crate::Options {
        connections_per_store: 1,
        connect_timeout: TIMEOUT,
        ..Default::default()
    };
    let node = crate::channels::Channels::new(&options, None);
    let [alice, nameless] = ["alice", ""].map(|user| node.acting_for(user).unwrap());
    assert!(node.acting_for("a\nb").is_err());
    let calls = async {
        for channels in [&alice, &nameless, &node] {
            let connection = channels.to(&address).unwrap();
            round_trip(&connection, body("call")).await.unwrap();
        }
    };
    let ((), heads) = tokio::join!(calls, serve(&listener, 3));
    assert_eq!(heads[0].headers()["strata-caller"], "alice");
    assert_eq!(heads[1].headers()["strata-caller"], "");
    assert!(!heads[2].headers().contains_key("strata-caller"));
}

#[tokio::test]
async fn concurrent_calls_share_one_connection() {
    let (listener, address) = listen().await;
    let connection = Connection::new(&address, TIMEOUT).unwrap();
    let calls = (0..50).map(|number| round_trip(&connection, body(format!("call {number}"))));
    // The server accepts only one connection, so all calls must share it.
    let (responses, heads) = tokio::join!(join_all(calls), serve(&listener, 50));
    for (number, response) in responses.into_iter().enumerate() {
        let (bytes, trailers) = response.unwrap();
        assert_eq!(
            (&bytes[..], trailers),
            (format!("call {number}").as_bytes(), 1)
        );
    }
    assert_eq!(heads.len(), 50);
    assert_eq!(
        heads[0].uri().to_string(),
        format!("http://{address}/service/Call")
    );
    assert!(
        heads[0].headers()[USER_AGENT]
            .to_str()
            .unwrap()
            .starts_with("strata-client/")
    );
}

#[tokio::test]
async fn closed_connection_is_reopened() {
    let (listener, address) = listen().await;
    let connection = Connection::new(&address, TIMEOUT).unwrap();
    for round in 0..3 {
        let (response, _) =
            tokio::join!(round_trip(&connection, body("again")), serve(&listener, 1));
        let (bytes, _) = response.unwrap_or_else(|error| panic!("round {round}: {error}"));
        assert_eq!(bytes, "again");
    }
}

#[tokio::test]
async fn call_in_flight_on_a_broken_connection_may_have_been_executed() {
    let (listener, address) = listen().await;
    let connection = Connection::new(&address, TIMEOUT).unwrap();
    let dies = async {
        let (socket, _) = listener.accept().await.unwrap();
        let mut server = h2::server::handshake(socket).await.unwrap();
        let accepted = server.accept().await.unwrap().unwrap();
        drop(server);
        drop(accepted);
    };
    let (lost, ()) = tokio::join!(round_trip(&connection, body("lost")), dies);
    let error = lost.unwrap_err();
    assert!(!is_never_sent(&error), "{error:?}");
    let (response, _) = tokio::join!(round_trip(&connection, body("next")), serve(&listener, 1));
    assert_eq!(response.unwrap().0, "next");
}

#[tokio::test]
async fn calls_to_an_unreachable_node_count_as_never_sent() {
    // A bound socket that does not listen refuses connections, and keeps the port reserved.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    let connection = Connection::new(&address, TIMEOUT).unwrap();
    let calls = (0..20).map(|_| round_trip(&connection, body("nobody")));
    for response in join_all(calls).await {
        let error = response.unwrap_err();
        assert!(is_never_sent(&error), "{error:?}");
    }
    // The client connects once the node starts listening.
    let listener = socket.listen(16).unwrap();
    let (response, _) = tokio::join!(round_trip(&connection, body("there")), serve(&listener, 1));
    assert_eq!(response.unwrap().0, "there");
}

#[tokio::test]
async fn slow_connection_attempt_times_out() {
    const SHORT: Duration = Duration::from_millis(50);
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let listener = socket.listen(0).unwrap();
    let address = listener.local_addr().unwrap();
    // The listener never accepts a connection. Once its backlog is full, further connection
    // attempts hang.
    let mut queued = Vec::new();
    while let Ok(socket) = tokio::time::timeout(SHORT, TcpStream::connect(address)).await {
        queued.push(socket.unwrap());
        assert!(queued.len() < 100, "the backlog never filled up");
    }
    let connection = Connection::new(&address.to_string(), SHORT).unwrap();
    let asked = tokio::time::timeout(TIMEOUT, round_trip(&connection, body("late"))).await;
    let error = asked.expect("the attempt should time out").unwrap_err();
    assert!(is_never_sent(&error), "{error:?}");
    assert!(
        error.to_string().contains("no connection within 50ms"),
        "{error}"
    );
}

#[tokio::test]
async fn unpolled_call_does_not_block_other_calls() {
    let (listener, address) = listen().await;
    let connection = Connection::new(&address, TIMEOUT).unwrap();
    // This call starts connecting, and is then never polled again.
    let mut idle = pin!(round_trip(&connection, body("idle")));
    assert!(futures::poll!(idle.as_mut()).is_pending());
    let (response, _) = tokio::join!(round_trip(&connection, body("other")), serve(&listener, 1));
    assert_eq!(response.unwrap().0, "other");
}

#[tokio::test]
async fn queued_call_does_not_block_a_call_that_finds_a_free_stream() {
    let (listener, address) = listen().await;
    let connection = Connection::new(&address, TIMEOUT).unwrap();
    let calls = async {
        round_trip(&connection, body("first")).await.unwrap();
        let open = connection.shared.open().await.unwrap();
        // Simulates a call that queued for a free stream and is no longer polled.
        let _turn = open.turn.lock().await;
        round_trip(&connection, body("second")).await
    };
    let (second, _) = tokio::join!(calls, serve(&listener, 2));
    assert_eq!(second.unwrap().0, "second");
}

#[test]
fn connection_attempt_is_retried_after_its_runtime_shuts_down() {
    let runtime = || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_all().build().unwrap()
    };
    let second = runtime();
    let (listener, address) = second.block_on(listen());
    let connection = Connection::new(&address, TIMEOUT).unwrap();
    let first = runtime();
    first.block_on(async {
        let mut asked = pin!(round_trip(&connection, body("cut off")));
        assert!(futures::poll!(asked.as_mut()).is_pending());
    });
    drop(first);
    second.block_on(async {
        let error = round_trip(&connection, body("too early"))
            .await
            .unwrap_err();
        assert!(is_never_sent(&error), "{error:?}");
        let (response, _) =
            tokio::join!(round_trip(&connection, body("anew")), serve(&listener, 1));
        assert_eq!(response.unwrap().0, "anew");
    });
}

#[tokio::test]
async fn calls_beyond_the_stream_limit_wait() {
    const LIMIT: u32 = 3;
    const CALLS: usize = 300;
    let (listener, address) = listen().await;
    let connection = Connection::new(&address, TIMEOUT).unwrap();
    let server = tokio::spawn(async move {
        let (socket, _) = listener.accept().await.unwrap();
        let mut builder = h2::server::Builder::new();
        builder.max_concurrent_streams(LIMIT);
        let mut server = builder.handshake::<_, Bytes>(socket).await.unwrap();
        while let Some(Ok((asked, response))) = server.accept().await {
            tokio::spawn(echo(asked, response));
        }
    });
    // Make one call first, so that the client has received the node's stream limit.
    round_trip(&connection, body("first")).await.unwrap();
    let calls = (0..CALLS).map(|number| round_trip(&connection, body(format!("call {number}"))));
    for (number, response) in join_all(calls).await.into_iter().enumerate() {
        assert_eq!(response.unwrap().0, format!("call {number}"));
    }
    server.abort();
}

#[tokio::test]
async fn refused_stream_counts_as_never_sent() {
    let (listener, address) = listen().await;
    let connection = Connection::new(&address, TIMEOUT).unwrap();
    let refuses = async {
        let (socket, _) = listener.accept().await.unwrap();
        let mut server = h2::server::handshake(socket).await.unwrap();
        let (_asked, mut response) = server.accept().await.unwrap().unwrap();
        response.send_reset(Reason::REFUSED_STREAM);
        server.accept().await.is_none()
    };
    let error = tokio::select! {
        error = round_trip(&connection, body("refused")) => error.unwrap_err(),
        _ = refuses => panic!("the connection ended"),
    };
    assert!(is_never_sent(&error), "{error:?}");
}

#[tokio::test]
async fn cancelled_call_resets_its_stream() {
    let (listener, address) = listen().await;
    let connection = Connection::new(&address, TIMEOUT).unwrap();
    // Test both a complete body and a body that never ends.
    let never = StreamBody::new(tokio_stream::pending::<Result<Frame<Bytes>, tonic::Status>>());
    for body in [body("whole"), Body::new(never)] {
        let calling = tokio::spawn({
            let connection = connection.clone();
            async move { round_trip(&connection, body).await }
        });
        let (socket, _) = listener.accept().await.unwrap();
        let mut server = h2::server::handshake::<_>(socket).await.unwrap();
        let (_asked, mut response) = server.accept().await.unwrap().unwrap();
        calling.abort();
        let reset = tokio::time::timeout(TIMEOUT, async {
            tokio::select! {
                reset = poll_fn(|context| response.poll_reset(context)) => reset.unwrap(),
                _ = server.accept() => panic!("the connection ended"),
            }
        });
        assert_eq!(reset.await.expect("no reset"), Reason::CANCEL);
        // Make the next call open a new connection.
        *connection.shared.state.lock() = State::Closed;
    }
}

#[tokio::test]
async fn streamed_body_larger_than_the_window_arrives_intact() {
    // Size of each chunk, which exceeds the server's default flow-control window of 64 KiB.
    const CHUNK: usize = 100_000;
    let (listener, address) = listen().await;
    let connection = Connection::new(&address, TIMEOUT).unwrap();
    let (chunks, streamed) = chunks();
    let calling = pin!(round_trip(&connection, streamed));
    let sending = async {
        for number in 0..10u8 {
            chunks.send(vec![number; CHUNK].into()).unwrap();
            tokio::task::yield_now().await;
        }
        drop(chunks);
    };
    let (response, (), _) = tokio::join!(calling, sending, serve(&listener, 1));
    let (bytes, _) = response.unwrap();
    assert_eq!(bytes.len(), 10 * CHUNK);
    assert!(
        bytes
            .chunks(CHUNK)
            .zip(0..)
            .all(|(chunk, number)| chunk.iter().all(|byte| *byte == number))
    );
}

#[tokio::test]
async fn response_can_start_before_the_request_ends() {
    let (listener, address) = listen().await;
    let connection = Connection::new(&address, TIMEOUT).unwrap();
    let (chunks, streamed) = chunks();
    let server = tokio::spawn(async move {
        let (socket, _) = listener.accept().await.unwrap();
        let mut server = h2::server::handshake(socket).await.unwrap();
        let (asked, mut response) = server.accept().await.unwrap().unwrap();
        tokio::spawn(async move { while server.accept().await.is_some() {} });
        let mut out = response.send_response(Response::new(()), false).unwrap();
        let mut asked = asked.into_body();
        while let Some(chunk) = asked.data().await {
            out.send_data(chunk.unwrap(), false).unwrap();
        }
        out.send_data(Bytes::new(), true).unwrap();
    });
    let asked = request(streamed);
    let response = connection.clone().call(asked).await.unwrap();
    let mut responses = response.into_body();
    for chunk in ["one", "two"] {
        chunks.send(Bytes::from(chunk)).unwrap();
        let frame = responses.frame().await.unwrap().unwrap();
        assert_eq!(frame.into_data().unwrap(), chunk);
    }
    drop(chunks);
    let rest = responses.collect().await.unwrap().to_bytes();
    assert!(rest.is_empty(), "{rest:?}");
    server.await.unwrap();
}

#[tokio::test]
async fn call_is_not_sent_if_its_body_fails() {
    let (listener, address) = listen().await;
    let connection = Connection::new(&address, TIMEOUT).unwrap();
    let fails = tokio_stream::once(Err::<Frame<Bytes>, _>(tonic::Status::internal("no body")));
    let error = round_trip(&connection, Body::new(StreamBody::new(fails)))
        .await
        .unwrap_err();
    assert!(error.to_string().contains("no body"), "{error}");
    let (response, heads) =
        tokio::join!(round_trip(&connection, body("whole")), serve(&listener, 1));
    assert_eq!(response.unwrap().0, "whole");
    assert_eq!(heads.len(), 1, "the failed call was sent");
}

/// If a node disappears silently, a call fails even though it has no timeout, and the next call
/// reconnects.
#[tokio::test]
async fn connection_to_an_unresponsive_node_is_closed() {
    let (listener, address) = listen().await;
    let mut connection = Connection::new(&address, TIMEOUT).unwrap();
    let waiting = tokio::spawn(connection.call(request(body("lost"))));
    let (socket, _) = listener.accept().await.unwrap();
    let mut server = h2::server::handshake(socket).await.unwrap();
    let asked = server.accept().await;
    assert!(asked.is_some_and(|asked| asked.is_ok()));
    // From here on, the server reads nothing from the connection.
    let lost = tokio::time::timeout(TIMEOUT, waiting).await;
    assert!(lost.expect("the call should not hang").unwrap().is_err());
    let (served, response) =
        tokio::join!(serve(&listener, 1), connection.call(request(body("again"))));
    assert_eq!(
        (served.len(), response.unwrap().status().as_u16()),
        (1, 200)
    );
    drop(server);
}

#[tokio::test(start_paused = true)]
async fn ping_times_out_only_after_progress_has_ended() {
    let (socket, _silent_node) = tokio::io::duplex(LARGE_BYTES);
    let (_streams, mut connection) = h2::client::handshake(socket).await.unwrap();
    let progress = Progress::default();
    let mut keepalive = pin!(keepalive_timeout(
        connection.ping_pong().unwrap(),
        &progress
    ));
    for _ in 0..10 {
        assert!(
            tokio::time::timeout(KEEPALIVE / 2, &mut keepalive)
                .await
                .is_err()
        );
        progress.record();
    }
    assert!(
        tokio::time::timeout(KEEPALIVE * 3 / 2, keepalive)
            .await
            .is_ok()
    );
}

/// The connection stays open, no matter how many responses to cancelled calls arrive.
#[tokio::test]
async fn late_responses_do_not_close_the_connection() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    const ROUNDS: usize = 14;
    const CALLS: usize = 150;
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const END_STREAM_AND_HEADERS: u8 = 5;
    /// Reads the next frame, and returns its type and stream ID (RFC 9113, section 4.1).
    async fn next(socket: &mut TcpStream) -> (u8, u32) {
        let mut head = [0; 9];
        socket.read_exact(&mut head).await.unwrap();
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        let mut payload = vec![0; length as usize];
        socket.read_exact(&mut payload).await.unwrap();
        let stream = u32::from_be_bytes([head[5], head[6], head[7], head[8]]);
        (head[3], stream)
    }
    async fn of_kind(socket: &mut TcpStream, kind: u8) -> u32 {
        loop {
            let (found, stream) = next(socket).await;
            assert_ne!(found, 7, "the client sent GOAWAY");
            if found == kind {
                return stream;
            }
        }
    }
    /// Sends a HEADERS frame with status 200 that also ends the stream.
    async fn response(socket: &mut TcpStream, stream: u32) {
        let mut frame = vec![0, 0, 1, HEADERS, END_STREAM_AND_HEADERS];
        frame.extend(stream.to_be_bytes());
        frame.push(0x88);
        socket.write_all(&frame).await.unwrap();
    }

    let (listener, address) = listen().await;
    let connection = Connection::new(&address, TIMEOUT).unwrap();
    let call = |connection: &Connection| {
        let mut connection = connection.clone();
        tokio::spawn(async move { connection.call(request(Body::empty())).await.is_ok() })
    };
    let first = call(&connection);
    let (mut socket, _) = listener.accept().await.unwrap();
    let mut preface = [0; 24];
    socket.read_exact(&mut preface).await.unwrap();
    // Send the server's SETTINGS frame, and acknowledge the client's.
    socket
        .write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0])
        .await
        .unwrap();
    socket
        .write_all(&[0, 0, 0, 4, 1, 0, 0, 0, 0])
        .await
        .unwrap();
    let stream = of_kind(&mut socket, HEADERS).await;
    response(&mut socket, stream).await;
    assert!(first.await.unwrap());
    for _ in 0..ROUNDS {
        let calls: Vec<_> = (0..CALLS).map(|_| call(&connection)).collect();
        let mut streams = Vec::new();
        for _ in 0..CALLS {
            streams.push(of_kind(&mut socket, HEADERS).await);
        }
        calls.iter().for_each(tokio::task::JoinHandle::abort);
        for _ in 0..CALLS {
            of_kind(&mut socket, RST_STREAM).await;
        }
        for stream in streams {
            response(&mut socket, stream).await;
        }
    }
    let last = call(&connection);
    let stream = of_kind(&mut socket, HEADERS).await;
    response(&mut socket, stream).await;
    assert!(last.await.unwrap());
}
