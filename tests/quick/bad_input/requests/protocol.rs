//! A web page can make a browser send HTTP requests to the paths of gRPC methods. The node must
//! reject such requests.

use std::future::poll_fn;

use strata_tests::{Cluster, ClusterOptions};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::transport::Channel;
use tonic_prost::prost::Message;

use super::KEY;
use strata_tests::steps::direct::{place, put};

const PUT: &str = "/tikvpb.Tikv/RawPut";

/// Sends one gRPC-framed message in an HTTP/1.1 POST, and returns the status code.
async fn post(address: &str, path: &str, headers: &str, message: &[u8]) -> String {
    let head = format!(
        "POST {path} HTTP/1.1\r\nHost: example.com\r\n{headers}\r\nContent-Length: {}\r\n\r\n\0",
        5 + message.len()
    );
    let length = (message.len() as u32).to_be_bytes();
    let mut socket = TcpStream::connect(address).await.unwrap();
    let request = [head.as_bytes(), &length, message].concat();
    socket.write_all(&request).await.unwrap();
    let mut lines = BufReader::new(socket).lines();
    let line = lines.next_line().await.unwrap().unwrap();
    line.split(' ').nth(1).unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_web_page_cannot_make_grpc_calls() {
    let options = ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    };
    let cluster = Cluster::start_with(options.stable()).await;
    let (client, address) = (cluster.client().await, cluster.address(1));
    client.put(KEY, "old").await.unwrap();
    let context = place(&cluster, &client, KEY).await.context;
    let message = put(&context, KEY, b"new").encode_to_vec();
    let forwarded = format!("Content-Type: text/plain\r\ntikv-forwarded-host: {address}");
    for (headers, status) in [
        ("Content-Type: text/plain", "415"),
        ("Origin: http://example.com", "415"),
        (&forwarded, "415"),
        ("Content-Type: application/grpc", "505"),
    ] {
        let found = post(&address, PUT, headers, &message).await;
        assert_eq!(found, status, "{headers}");
    }
    assert_eq!(client.get(KEY).await.unwrap().unwrap(), "old");

    let endpoint = Channel::from_shared(format!("http://{address}")).unwrap();
    let mut channel = endpoint.connect().await.unwrap();
    for path in [
        PUT,
        "/tikvpb.Tikv/BatchCommands",
        "/pdpb.PD/GetMembers",
        "/keyspacepb.Keyspace/LoadKeyspace",
        "/etcdserverpb.KV/Range",
        "/etcdserverpb.Cluster/MemberList",
        "/grpc.health.v1.Health/Check",
        "/stratapb.StoreTransport/Join",
        "/stratapb.Strata/ChangeCluster",
        "/stratapb.Clerk/Execute",
        "/stratapb.Bulk/Load",
    ] {
        for (kind, status) in [
            ("text/plain", 415),
            ("application/grpc", 200),
            ("application/grpc+proto; charset=utf-8", 200),
        ] {
            let request = http::Request::post(path).header("content-type", kind);
            poll_fn(|context| channel.poll_ready(context))
                .await
                .unwrap();
            let response = channel.call(request.body(Body::empty()).unwrap()).await;
            assert_eq!(response.unwrap().status(), status, "{path} {kind}");
        }
    }
}
