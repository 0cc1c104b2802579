//! Tests how long a client with default options takes to fail over when one node has failed.

use super::*;
use std::sync::OnceLock;
use strata_client::{Scheduler, TxnClient};
use tokio::time::Instant;

/// The store of the failed node. It has a replica of every region.
const FAILED_STORE: u64 = 8;
const RAW_GET: &str = "/tikvpb.Tikv/RawGet";
/// The number of extra requests with which a client checks that a new connection leads to its
/// cluster.
const CLUSTER_CHECK: usize = 1;

/// Starts a node that is cut off from the others.
async fn isolated() -> Liar {
    server(|path, _| {
        let members = pdpb::GetMembersResponse {
            header: header(),
            ..Default::default()
        };
        Some(match path {
            GET_MEMBERS => Reply::Respond(members.encode_to_vec()),
            _ => Reply::Refuse(Status::unavailable("not leader")),
        })
    })
    .await
}

async fn frozen() -> Liar {
    server(|_, _| Some(Reply::Hang)).await
}

/// Starts a working node. Its responses to region lookups list the failed node's peer first in
/// every region. If `names_leader` is set, they also name that peer as the leader.
async fn beside(failed: &Liar, names_leader: bool) -> Liar {
    let address = failed.address.clone();
    server(move |path, request| match path {
        GET_REGION => {
            let honest = honest::response("", path, request);
            let mut found = pdpb::GetRegionResponse::decode(&honest[..]).unwrap();
            let peer = metapb::Peer {
                id: 99,
                store_id: FAILED_STORE,
                ..Default::default()
            };
            found.region.as_mut().unwrap().peers.insert(0, peer);
            found.leader = names_leader.then_some(peer);
            Some(Reply::Respond(found.encode_to_vec()))
        }
        "/pdpb.PD/GetStore" => {
            let id = pdpb::GetStoreRequest::decode(request).unwrap().store_id;
            let response = pdpb::GetStoreResponse {
                header: header(),
                store: Some(metapb::Store {
                    id,
                    address: address.clone(),
                    ..Default::default()
                }),
                ..Default::default()
            };
            (id == FAILED_STORE).then(|| Reply::Respond(response.encode_to_vec()))
        }
        _ => None,
    })
    .await
}

async fn connect(nodes: [&Liar; 2]) -> Scheduler {
    let endpoints = nodes.map(|node| &node.address);
    Scheduler::connect(&endpoints, Options::default())
        .await
        .unwrap()
}

#[tokio::test(start_paused = true)]
async fn client_tries_a_failed_first_endpoint_only_once_and_is_not_delayed() {
    crate::clock::drive();
    for failed in [isolated().await, frozen().await] {
        let (working, begun) = (server(|_, _| None).await, Instant::now());
        let scheduler = connect([&failed, &working]).await;
        let client = RawClient::new(scheduler.clone());
        TxnClient::new(scheduler).timestamp().await.unwrap();
        client.admin().status().await.unwrap();
        client.get(b"a").await.unwrap();
        assert!(begun.elapsed() < Duration::from_secs(1));
        assert_eq!(failed.requests(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn timestamps_resume_when_the_scheduler_leader_freezes() {
    crate::clock::drive();
    let freeze = Arc::new(OnceLock::new());
    let is_frozen = freeze.clone();
    let first = server(move |_, _| is_frozen.get().map(|()| Reply::Hang)).await;
    let second = server(|_, _| None).await;
    let mut timestamps = Timestamps::new(&connect([&first, &second]).await);
    timestamps.take(1).await.unwrap();
    assert_eq!(second.requests(), 0);
    freeze.set(()).unwrap();
    let begun = Instant::now();
    timestamps.take(2).await.unwrap();
    assert!(begun.elapsed() < Duration::from_secs(2));
}

#[tokio::test(start_paused = true)]
async fn other_replica_is_tried_if_the_scheduler_names_no_leader_or_a_wrong_one() {
    crate::clock::drive();
    let not_leader = kvrpcpb::RawGetResponse {
        region_error: Some(errorpb::Error {
            not_leader: Some(errorpb::NotLeader::default()),
            ..Default::default()
        }),
        ..Default::default()
    };
    for names_leader in [false, true] {
        let response = not_leader.encode_to_vec();
        let failed =
            server(move |path, _| (path == RAW_GET).then(|| Reply::Respond(response.clone())))
                .await;
        let working = beside(&failed, names_leader).await;
        let client = RawClient::new(connect([&working, &failed]).await);
        client.get(b"a").await.unwrap();
        assert_eq!(failed.requests(), CLUSTER_CHECK + 1);
    }
}

#[tokio::test(start_paused = true)]
async fn client_times_out_only_once_when_the_leader_of_several_regions_freezes() {
    crate::clock::drive();
    let freeze = Arc::new(OnceLock::new());
    let is_frozen = freeze.clone();
    let failed = server(move |_, _| is_frozen.get().map(|()| Reply::Hang)).await;
    let working = beside(&failed, true).await;
    let client = RawClient::new(connect([&working, &failed]).await);
    for key in [b"a", b"i", b"q"] {
        client.get(key).await.unwrap();
    }
    assert_eq!(failed.requests(), CLUSTER_CHECK + 3);
    freeze.set(()).unwrap();
    let begun = Instant::now();
    // The frozen node may still execute this write, so the client must not retry it on another
    // replica.
    let error = client.compare_and_swap(b"a", None, "v").await.unwrap_err();
    assert!(matches!(error, Error::Unknown { .. }), "{error:?}");
    for key in [b"a", b"i", b"q"] {
        client.get(key).await.unwrap();
    }
    assert_eq!(failed.requests(), CLUSTER_CHECK + 4);
    assert!(begun.elapsed() < Duration::from_secs(3));
}
