//! Tests of messages whose transfer takes longer than the attempt timeout.

use super::{Fault, Scripted};
use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use http_body_util::{BodyExt, Full};
use std::time::Duration;
use strata_client::{RawClient, Scan};
use strata_proto::pdpb::pd_server::PdServer;
use strata_proto::tikvpb::tikv_server::TikvServer;
use tokio::time::{Instant, sleep};
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};

const BYTE_TIME: Duration = Duration::from_micros(3);
const FRAME_BYTES: usize = 16 << 10;
/// Takes four attempt timeouts to transfer, or a quarter of the operation timeout.
const VALUE_BYTES: usize = 256 << 10;

fn value() -> Bytes {
    vec![7; VALUE_BYTES].into()
}

/// Starts a slow server. Unlike a node, tonic's server would count an upload towards `grpc-timeout`.
async fn start() -> (Scripted, RawClient) {
    crate::clock::drive();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let server = Scripted {
        address: listener.local_addr().unwrap().to_string().into(),
        state: Default::default(),
    };
    server.state.lock().unwrap().version = 1;
    let served = server.clone();
    tokio::spawn(async move {
        let (socket, _) = listener.accept().await.unwrap();
        socket.set_nodelay(true).unwrap();
        // With these windows, an upload causes no window updates, so the client depends on pings.
        let window = 16 * VALUE_BYTES as u32;
        let mut builder = h2::server::Builder::new();
        builder
            .initial_window_size(window)
            .initial_connection_window_size(window);
        let mut connection = builder.handshake::<_, Bytes>(socket).await.unwrap();
        while let Some(Ok((request, respond))) = connection.accept().await {
            tokio::spawn(serve(served.clone(), request, respond));
        }
    });
    let client = server.client(|_| {}).await;
    (server, client)
}

async fn serve(
    server: Scripted,
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
) -> Result<(), h2::Error> {
    let (head, mut incoming) = request.into_parts();
    let mut message = Vec::new();
    while let Some(chunk) = incoming.data().await {
        message.extend_from_slice(&chunk?);
    }
    sleep(BYTE_TIME * message.len() as u32).await;
    let is_for_scheduler = head.uri.path().starts_with("/pdpb.");
    let request = Request::from_parts(head, Body::new(Full::new(Bytes::from(message))));
    let response = match is_for_scheduler {
        true => PdServer::new(server).call(request).await.unwrap(),
        false => TikvServer::new(server).call(request).await.unwrap(),
    };
    let (head, body) = response.into_parts();
    let body = body.collect().await.unwrap();
    let trailers = body.trailers().cloned().unwrap_or_default();
    let mut outgoing = respond.send_response(Response::from_parts(head, ()), false)?;
    for frame in body.to_bytes().chunks(FRAME_BYTES) {
        sleep(BYTE_TIME * frame.len() as u32).await;
        outgoing.send_data(Bytes::copy_from_slice(frame), false)?;
    }
    outgoing.send_trailers(trailers)
}

#[tokio::test(start_paused = true)]
async fn attempt_continues_only_while_a_large_message_makes_progress() {
    let (server, client) = start().await;
    client.put(b"a", value()).await.unwrap();
    assert_eq!(client.get(b"a").await.unwrap(), Some(value()));
    assert_eq!(server.requests(), 2, "nothing is sent twice");

    server.plant([Fault::Hang]);
    let started = Instant::now();
    assert_eq!(client.get(b"b").await.unwrap(), None);
    // The attempt timeout and its grace period add up to 450 ms of simulated time.
    assert!(started.elapsed() < Duration::from_millis(800));
}

#[tokio::test(start_paused = true)]
async fn scan_shrinks_a_page_that_outlasts_the_operation_timeout() {
    let (server, client) = start().await;
    let pairs = ["a", "b", "c", "d", "e"].map(|key| (Bytes::from(key), value()));
    server.state.lock().unwrap().pairs.extend(pairs.clone());
    assert_eq!(client.scan(Scan::default()).await.unwrap(), pairs);
}
