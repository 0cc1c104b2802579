//! Faults in a cluster's environment: loss of quorum, malformed messages, foreign clients, wrong
//! settings, and a wiped store.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;
use strata_client::{Error, Options, RawClient};
use strata_proto::{kvrpcpb, pdpb, stratapb};
use strata_tests::steps::direct::{place, put, store};
use strata_tests::{Acknowledged, Cluster, ClusterOptions, eventually, eventually_sync, http_get};
use tonic_prost::prost::Message;

async fn assert_serves(cluster: &Cluster) {
    let client = cluster.client().await;
    client
        .put(b"a-probe", "1")
        .await
        .expect("the cluster writes");
    let value = client.get(b"a-probe").await.expect("the cluster reads");
    assert_eq!(value.as_deref(), Some(&b"1"[..]));
    if cluster.running().len() > 1 {
        cluster.assert_replicas_equal().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_writes_fail_with_retryable_errors_if_there_is_no_quorum() {
    let mut cluster = Cluster::start().await;
    let client = cluster.client().await;
    client.put(b"a-key", "before").await.unwrap();
    let place = place(&cluster, &client, b"a-key").await;
    let survivor = place.store_id;
    for id in cluster.ids() {
        if id != survivor {
            cluster.kill(id);
        }
    }
    // If an election happened just before the kills, the surviving node may be a follower instead
    // of the leader. Its `NotLeader` error may then still name the killed leader.
    let state = cluster
        .region_state(survivor, place.info.region.id)
        .unwrap();
    let follows = state["leader"]["store_id"]
        .as_u64()
        .is_some_and(|id| id != survivor);
    // Send a put directly to the store. The call must return by its deadline, even though there is
    // no quorum.
    let mut direct = store(&cluster, survivor).await;
    let mut request = tonic::Request::new(put(&place.context, b"a-key", b"lost"));
    request.set_timeout(Duration::from_secs(2));
    match direct.raw_put(request).await {
        Ok(response) => {
            let error = response
                .into_inner()
                .region_error
                .expect("it is not acknowledged");
            assert!(
                error.undetermined_result.is_some()
                    || error.server_is_busy.is_some()
                    || error
                        .not_leader
                        .as_ref()
                        .is_some_and(|error| follows || error.leader.is_none()),
                "only errors that may be retried are right: {error:?}"
            );
        }
        Err(status) => assert!(
            matches!(
                status.code(),
                tonic::Code::DeadlineExceeded | tonic::Code::Cancelled | tonic::Code::Unavailable
            ),
            "{status:?}"
        ),
    }
    // Once the survivor has stepped down, it refuses requests immediately and names no leader.
    eventually("the survivor to step down", || async {
        let mut direct = store(&cluster, survivor).await;
        let response = direct.raw_put(put(&place.context, b"a-key", b"lost")).await;
        let response = response.map_err(|status| status.to_string())?.into_inner();
        let error = response.region_error.ok_or("it was acknowledged")?;
        match error.not_leader {
            Some(not_leader) if not_leader.leader.is_none() => Ok(()),
            _ => Err(format!("{error:?}")),
        }
    })
    .await;
    let options = Options {
        operation_timeout: Duration::from_secs(3),
        ..Options::default()
    };
    let impatient = cluster.client_with(options).await;
    let error = impatient.put(b"a-key", "lost").await.unwrap_err();
    assert!(
        error.is_retryable() || matches!(error, Error::Unknown { .. }),
        "{error:?}"
    );
    cluster.start_all();
    cluster.wait_ready().await;
    let held = client.get(b"a-key").await.unwrap();
    assert!(
        held.as_deref() == Some(b"before") || held.as_deref() == Some(b"lost"),
        "{held:?} was never written"
    );
    assert_serves(&cluster).await;
}

/// A message that fails to decode as any raw request, because its second field has the wrong type.
#[derive(Clone, Copy)]
struct Malformed;

impl Malformed {
    fn request() -> pdpb::TsoResponse {
        // `TsoResponse` has a number in field 2, whereas every raw request has a byte string in
        // that field.
        pdpb::TsoResponse {
            header: None,
            count: 300,
            timestamp: None,
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_malformed_protobuf_is_rejected() {
    let cluster = Cluster::start().await;
    for id in cluster.ids() {
        let channel =
            tonic::transport::Endpoint::from_shared(format!("http://{}", cluster.address(id)))
                .unwrap()
                .connect()
                .await
                .unwrap();
        for path in [
            "/tikvpb.Tikv/RawPut",
            "/tikvpb.Tikv/RawGet",
            "/tikvpb.Tikv/RawBatchPut",
            "/pdpb.PD/GetRegion",
        ] {
            let mut grpc = tonic::client::Grpc::new(channel.clone());
            grpc.ready().await.unwrap();
            let codec =
                tonic_prost::ProstCodec::<pdpb::TsoResponse, kvrpcpb::RawPutResponse>::default();
            let path = http::uri::PathAndQuery::from_static(path);
            let request = tonic::Request::new(Malformed::request());
            let response = grpc.unary(request, path.clone(), codec).await;
            let status = response.expect_err("a malformed message is refused");
            assert!(
                matches!(
                    status.code(),
                    tonic::Code::Internal | tonic::Code::InvalidArgument
                ),
                "{path}: {status:?}"
            );
        }
    }
    assert_serves(&cluster).await;
}

/// Opens a Raft message stream, sends one frame, and returns everything that the node sends until
/// it closes the connection.
fn send_frame(address: &str, frame: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(address).unwrap();
    stream
        .set_read_timeout(Some(Duration::from_secs(60)))
        .unwrap();
    let length = u32::try_from(frame.len()).unwrap().to_le_bytes();
    let said = [&b"\xd7strata\x01"[..], &length, frame].concat();
    stream.write_all(&said).unwrap();
    let mut response = Vec::new();
    match stream.read_to_end(&mut response) {
        // Accept a connection reset, which occurs if the node closes its socket with data still
        // unread.
        Err(error) if error.kind() != std::io::ErrorKind::ConnectionReset => panic!("{error}"),
        _ => response,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_stranger_on_the_port_is_rejected() {
    let mut cluster = Cluster::start().await;
    for id in cluster.ids() {
        let address = cluster.address(id);
        for garbage in [
            &b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03 a TLS hello"[..],
            b"SSH-2.0-OpenSSH_9.0\r\n",
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\xff\xff\xff\xff\xff\xff\xff\xff\xff",
            b"*1\r\n$4\r\nPING\r\n",
            &[0; 4096],
            b"\xd7strata\x02 of a later version",
            b"\xd7tls",
        ] {
            let mut stream = TcpStream::connect(&address).unwrap();
            stream
                .set_read_timeout(Some(Duration::from_secs(1)))
                .unwrap();
            // Ignore errors, because the node may close the connection during the write.
            let _ = stream.write_all(garbage);
            let _ = stream.read(&mut [0; 64]);
        }
        assert_eq!(http_get(&address, "/no/such/page").unwrap().status, 404);
        // A handshake from a store of another cluster is refused.
        let hello = stratapb::StoreHello {
            cluster_id: 4711,
            store_id: 2,
            incarnation: 1,
            to_store_id: id,
            address: "127.0.0.1:1".into(),
            keepalive_ms: 0,
            election_timeout_us: 400_000,
            ..stratapb::StoreHello::default()
        };
        let response = send_frame(&address, &hello.encode_to_vec());
        let reply = stratapb::StoreReply::decode(&response[4..]).unwrap();
        assert!(reply.refusal.contains("--cluster-token"), "{reply:?}");
        // A handshake that cannot be decoded gets no response.
        assert_eq!(send_frame(&address, &[0; 5000]), [0; 0]);
        assert!(cluster.node(id).ended().is_none(), "node {id} ended");
    }
    assert_serves(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_unknown_configuration_key_is_reported() {
    let mut cluster = Cluster::prepare(ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    });
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("strata.toml");
    std::fs::write(
        &path,
        "[raft]\nelection-ticks = 8\ntick-intervall = \"50ms\"\n",
    )
    .unwrap();
    let args = cluster.spec(1).args.clone();
    cluster
        .spec_mut(1)
        .args
        .extend(["--config".into(), path.display().to_string()]);
    cluster.start_node(1);
    let status = eventually_sync("the node to end", || cluster.node(1).ended().ok_or("runs")).await;
    assert_eq!(status.code(), Some(3), "{}", cluster.output(1));
    let output = cluster.output(1);
    let line = output.trim_end();
    assert_eq!(line.lines().count(), 1, "{output}");
    for part in ["line 3", "tick-intervall", "raft.tick-interval"] {
        assert!(line.contains(part), "{part} is missing in: {line}");
    }
    assert!(!cluster.spec(1).dir.exists(), "the directory was created");
    // An unknown environment variable may belong to another application, so it only causes a
    // warning.
    cluster.kill(1);
    cluster.spec_mut(1).args = args;
    cluster.spec_mut(1).environment = vec![("STRATA_RAFT_TICK_INTERVALL".into(), "50ms".into())];
    cluster.start_node(1);
    cluster.wait_ready().await;
    assert!(
        cluster.output(1).contains("STRATA_RAFT_TICK_INTERVALL"),
        "{}",
        cluster.output(1)
    );
    assert_serves(&cluster).await;
}

/// Puts `count` keys, all of which must be acknowledged, and returns them.
async fn write(client: &RawClient, name: &str, count: usize) -> Acknowledged {
    let mut acknowledged = Acknowledged::default();
    for number in 0..count {
        let key = bytes::Bytes::from(format!("{name}-{number}"));
        client
            .put(&key, key.clone())
            .await
            .expect("a put is acknowledged");
        acknowledged.note(key.clone(), key);
    }
    acknowledged
}

/// A node with a shorter election timeout must be refused, because its replicas could elect a new
/// leader while the old leader still serves reads under its lease.
#[tokio::test(flavor = "multi_thread")]
async fn bad_input_node_with_a_different_election_timeout_is_refused() {
    let mut cluster = Cluster::start().await;
    let client = cluster.client().await;
    let mut acknowledged = write(&client, "before", 20).await;
    cluster.kill(3);
    cluster.spec_mut(3).environment = vec![("STRATA_RAFT_ELECTION_TICKS".into(), "6".into())];
    cluster.start_node(3);
    eventually_sync("a refusal on either side", || {
        let said = |id| {
            cluster
                .output(id)
                .contains("raft.election-ticks is the same")
        };
        if (said(1) || said(2)) && said(3) {
            Ok(())
        } else {
            Err("no line yet")
        }
    })
    .await;
    acknowledged.extend(write(&client, "beside", 20).await);
    // The node rejoins once it has the same election timeout as the other nodes.
    cluster.kill(3);
    cluster.spec_mut(3).environment.clear();
    cluster.start_node(3);
    cluster.wait_ready().await;
    acknowledged.assert_present(&client).await;
    cluster.assert_replicas_equal().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_wiped_store_is_refused() {
    let mut cluster = Cluster::start().await;
    let client = cluster.client().await;
    let mut acknowledged = write(&client, "before", 50).await;
    // Wait until store 3 has replicated the writes before wiping it. The acknowledgements do not
    // prove this, because the other two stores form a majority.
    cluster.assert_replicas_equal().await;
    cluster.kill(3);
    std::fs::remove_dir_all(&cluster.spec(3).dir).unwrap();
    cluster.start_node(3);
    // The other nodes refuse store 3 and log the reason: its incarnation, which identifies the data
    // directory, has changed.
    eventually_sync("a refusal of store 3", || {
        let said = |id| {
            let output = cluster.output(id);
            output
                .lines()
                .any(|line| line.contains("incarnation") && line.contains('3'))
        };
        if said(1) || said(2) {
            Ok(())
        } else {
            Err("no line yet")
        }
    })
    .await;
    acknowledged.extend(write(&client, "beside", 50).await);
    acknowledged.assert_present(&client).await;
    let health = http_get(&cluster.address(3), "/healthz").map_or(0, |response| response.status);
    assert_ne!(health, 200, "the wiped store says that it serves");
    // The wiped store must not vote or acknowledge, so writes fail while another node is down.
    cluster.kill(2);
    let options = Options {
        operation_timeout: Duration::from_secs(4),
        ..Options::default()
    };
    let impatient = cluster.client_with(options).await;
    let error = impatient.put(b"alone", "1").await.unwrap_err();
    assert!(
        error.is_retryable() || matches!(error, Error::Unknown { .. }),
        "{error:?}"
    );
    cluster.start_node(2);
    eventually("the two to serve again", || client.get(b"before-0")).await;
    acknowledged.extend(write(&client, "after", 20).await);
    acknowledged.assert_present(&client).await;
    assert!(cluster.node(1).ended().is_none(), "a healthy node ended");
    cluster.assert_replicas_equal_on(&[1, 2]).await;
}
