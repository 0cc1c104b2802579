//! Tests a client whose node advertises an address at which something else responds.

use super::*;
use strata_proto::stratapb::change_access_request::Change;

const CLUSTER_INFO: &str = "/pdpb.PD/GetClusterInfo";

type Calls = Arc<Mutex<Vec<String>>>;

/// Starts a fake node that responds to `GetClusterInfo` with `identity`. Like an old release, the
/// node executes any call that is not for the scheduler, whichever cluster it is meant for. Returns
/// the node, and the list in which it records the gRPC paths of those calls.
async fn stranger(identity: fn() -> Reply) -> (Liar, Calls) {
    let executed = Calls::default();
    let calls = executed.clone();
    let node = server(move |path, _| match path {
        CLUSTER_INFO => Some(identity()),
        _ if path.starts_with("/pdpb.PD/") => Some(Reply::Refuse(Status::failed_precondition(
            "mismatch cluster id, need 8 but got 9",
        ))),
        _ => {
            calls.lock().push(path.to_owned());
            None
        }
    });
    (node.await, executed)
}

fn other_cluster() -> Reply {
    let response = pdpb::GetClusterInfoResponse {
        header: Some(pdpb::ResponseHeader {
            cluster_id: 8,
            error: None,
        }),
        ..Default::default()
    };
    Reply::Respond(response.encode_to_vec())
}

/// Starts a node that advertises the address of `other`, except where `lie` overrides the response.
async fn forwarded(
    other: &Liar,
    lie: impl Fn(&str) -> Option<Reply> + Send + Sync + 'static,
) -> Liar {
    let advertised = other.address.clone();
    server(move |path, request| {
        lie(path).or_else(|| Some(Reply::Respond(honest::response(&advertised, path, request))))
    })
    .await
}

#[tokio::test(start_paused = true)]
async fn node_that_does_not_prove_its_cluster_gets_no_call() {
    crate::clock::drive();
    let identities: [fn() -> Reply; 6] = [
        other_cluster,
        || {
            Reply::Refuse(Status::unavailable(
                "waiting for the new cluster to choose its ID",
            ))
        },
        || Reply::Refuse(Status::permission_denied("permission denied: unknown user")),
        || Reply::Refuse(Status::unimplemented("this is etcd")),
        || Reply::Respond(Vec::new()),
        || Reply::Hang,
    ];
    for identity in identities {
        let (other, executed) = stranger(identity).await;
        let own = forwarded(&other, |_| None).await;
        let client = client(&own).await;
        client.admin().status().await.unwrap();
        client.admin().forget_store(1).await.unwrap();
        client.put(b"a", "v").await.unwrap_err();
        client.scan(everything()).await.unwrap_err();
        Clerk::new(client.clone()).put(b"a", "v").await.unwrap_err();
        assert!(other.requests() > 0);
        assert_eq!(*executed.lock(), [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn call_that_needs_the_address_fails_at_once_with_the_cause() {
    crate::clock::drive();
    let (other, _) = stranger(other_cluster).await;
    let own = forwarded(&other, |_| None).await;
    let client = client(&own).await;
    for error in [
        client.get(b"a").await.unwrap_err(),
        client.compare_and_swap(b"a", None, "v").await.unwrap_err(),
        Timestamps::new(client.scheduler())
            .take(1)
            .await
            .unwrap_err(),
    ] {
        let cause = format!("{}: another cluster is at this address", other.address);
        let is_clear = matches!(&error, Error::Refused { message } if message.contains(&cause));
        assert!(is_clear, "{error:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn lookup_returns_to_the_endpoint_after_a_failure() {
    crate::clock::drive();
    let (other, _) = stranger(other_cluster).await;
    let failures = Mutex::new(0..2);
    let own = forwarded(&other, move |path| {
        let fails = path == GET_REGION && failures.lock().next().is_some();
        fails.then(|| Reply::Refuse(Status::unavailable("not leader")))
    })
    .await;
    client(&own).await.scheduler().region(b"a").await.unwrap();
    assert_eq!(other.requests(), 2);
}

#[tokio::test(start_paused = true)]
async fn attempt_that_was_not_sent_leaves_no_doubt_about_the_outcome() {
    crate::clock::drive();
    let (other, _) = stranger(other_cluster).await;
    let own = forwarded(&other, |path| {
        let is_change = path.ends_with("/ChangeAccess");
        is_change.then(|| Reply::Refuse(Status::not_found("user \"a\"")))
    })
    .await;
    let admin = client(&own).await.admin();
    let removed = admin.change_access(Change::RemoveUser("a".into())).await;
    assert!(matches!(removed, Err(Error::NotFound(_))), "{removed:?}");
}

#[tokio::test(start_paused = true)]
async fn connection_is_checked_only_once() {
    crate::clock::drive();
    let checks = Arc::new(Mutex::new(0));
    let count = checks.clone();
    let node = server(move |path, _| {
        *count.lock() += usize::from(path == CLUSTER_INFO);
        None
    })
    .await;
    let client = client(&node).await;
    client.scheduler().region(b"a").await.unwrap();
    assert_eq!(*checks.lock(), 0);
    for key in [b"a", b"i", b"q"] {
        client.get(key).await.unwrap();
        client.admin().status().await.unwrap();
    }
    assert_eq!(*checks.lock(), 1);
}
