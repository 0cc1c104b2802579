//! Tests of named keyspaces: the choice of IDs, deletion, and PD's HTTP API.

use serde_json::{Value, json};
use strata_control::RegionLeaders;
use strata_keys::memcomparable;
use strata_proto::keyspacepb::keyspace_client::KeyspaceClient;
use strata_proto::keyspacepb::{KeyspaceMeta, KeyspaceState, LoadKeyspaceRequest};
use strata_proto::stratapb::ChangeKeyspaceRequest;
use strata_proto::stratapb::change_keyspace_request::Action;
use strata_txn::ClusterView as _;
use tonic::Code;

use super::*;

const KEYSPACES: &str = "/pd/api/v2/keyspaces";
const JSON: &str = "Content-Type: application/json\r\n";

/// Retries a keyspace change until it completes. If the change is refused, returns the reason.
async fn change(
    served: &TestNode,
    action: Action,
    name: &str,
    id: Option<u32>,
) -> Result<KeyspaceMeta, String> {
    let mut tools = StrataClient::new(served.channel().await);
    let mut request = ChangeKeyspaceRequest {
        action: action.into(),
        name: name.to_owned(),
        id,
    };
    until(
        async || match tools.change_keyspace(request.clone()).await {
            Ok(response) => {
                let response = response.into_inner();
                if response.waits_for.is_empty() {
                    return Ok(Ok(response.keyspace.unwrap()));
                }
                request.id = response.keyspace.map(|known| known.id).or(request.id);
                Err(response.waits_for)
            }
            Err(status) if [Code::InvalidArgument, Code::NotFound].contains(&status.code()) => {
                Ok(Err(status.message().to_owned()))
            }
            Err(status) => Err(status.to_string()),
        },
    )
    .await
}

async fn create(served: &TestNode, name: &str) -> u32 {
    change(served, Action::Create, name, None).await.unwrap().id
}

async fn load(served: &TestNode, name: &str) -> Option<KeyspaceMeta> {
    let mut keyspaces = KeyspaceClient::new(served.channel().await);
    let request = LoadKeyspaceRequest {
        header: None,
        name: name.to_owned(),
    };
    let loaded = until(async || keyspaces.load_keyspace(request.clone()).await).await;
    loaded.into_inner().keyspace
}

fn key(mode: u8, id: u8, rest: &[u8]) -> Bytes {
    [&[mode, 0, 0, id][..], rest].concat().into()
}

fn boundary(key: &[u8]) -> Bytes {
    memcomparable::encode(key).into()
}

/// Returns a client of the store that leads a key's region, and the context for API v2.
async fn leader(nodes: &[TestNode], key: &[u8]) -> (TikvClient<Channel>, Option<Context>) {
    let found = until(async || {
        let deadline = nodes[0].store.now() + Duration::from_secs(10);
        let found = nodes[0].control.locate(boundary(key), deadline).await;
        let found = found.filter(|(_, peer)| peer.store_id <= nodes.len() as u64);
        found.ok_or("the region has no leader among these nodes")
    });
    let (region, peer) = found.await;
    let context = Context {
        region_id: region.id,
        region_epoch: region.region_epoch,
        peer: Some(peer),
        api_version: ApiVersion::V2.into(),
        ..Default::default()
    };
    let channel = nodes[peer.store_id as usize - 1].channel().await;
    (TikvClient::new(channel), Some(context))
}

/// Puts a raw key, or locks a transactional one.
async fn write(nodes: &[TestNode], key: Bytes) {
    let start_version = timestamp(&nodes[0]).await;
    until(async || {
        let (mut tikv, context) = leader(nodes, &key).await;
        let region_error = if key[0] == b'r' {
            let put = RawPutRequest {
                context,
                key: key.clone(),
                value: "v".into(),
                ..Default::default()
            };
            tikv.raw_put(put).await.unwrap().into_inner().region_error
        } else {
            let mut prewrite = transactions::prewrite(&context.unwrap(), start_version);
            (prewrite.mutations[0].key, prewrite.primary_lock) = (key.clone(), key.clone());
            let response = tikv.kv_prewrite(prewrite).await.unwrap();
            response.into_inner().region_error
        };
        region_error.map_or(Ok(()), |error| Err(error.message))
    })
    .await;
    assert!(exists(nodes, key).await);
}

/// Commits a put or a deletion of a transactional key.
async fn commit(nodes: &[TestNode], key: &Bytes, op: Op) {
    let start_version = timestamp(&nodes[0]).await;
    let errors = until(async || {
        let (mut tikv, context) = leader(nodes, key).await;
        let mut prewrite = transactions::prewrite(&context.unwrap(), start_version);
        (prewrite.mutations[0].key, prewrite.primary_lock) = (key.clone(), key.clone());
        prewrite.mutations[0].op = op.into();
        let response = tikv.kv_prewrite(prewrite).await.unwrap().into_inner();
        (response.region_error).map_or(Ok(response.errors), |error| Err(error.message))
    });
    assert!(errors.await.is_empty());
    let commit_version = timestamp(&nodes[0]).await;
    let error = until(async || {
        let (mut tikv, context) = leader(nodes, key).await;
        let request = CommitRequest {
            context,
            keys: vec![key.clone()],
            start_version,
            commit_version,
        };
        let response = tikv.kv_commit(request).await;
        let response = response.map_err(|status| status.to_string())?.into_inner();
        (response.region_error).map_or(Ok(response.error), |error| Err(error.message))
    });
    assert_eq!(error.await, None);
}

/// Writes a rollback record for a transactional key.
async fn roll_back(nodes: &[TestNode], key: &Bytes) {
    let start_version = timestamp(&nodes[0]).await;
    let error = until(async || {
        let (mut tikv, context) = leader(nodes, key).await;
        let request = BatchRollbackRequest {
            context,
            start_version,
            keys: vec![key.clone()],
        };
        let response = tikv.kv_batch_rollback(request).await;
        let response = response.map_err(|status| status.to_string())?.into_inner();
        (response.region_error).map_or(Ok(response.error), |error| Err(error.message))
    });
    assert_eq!(error.await, None);
}

/// Returns whether a raw key has a value, or a transactional key has a lock.
async fn exists(nodes: &[TestNode], key: Bytes) -> bool {
    until(async || {
        let (mut tikv, context) = leader(nodes, &key).await;
        let (region_error, exists) = if key[0] == b'r' {
            let get = RawGetRequest {
                context,
                key: key.clone(),
                ..Default::default()
            };
            let found = tikv.raw_get(get).await.unwrap().into_inner();
            (found.region_error, !found.value.is_empty())
        } else {
            let get = MvccGetByKeyRequest {
                context,
                key: key.clone(),
            };
            let found = tikv.mvcc_get_by_key(get).await.unwrap().into_inner();
            let lock = found.info.unwrap_or_default().lock;
            (found.region_error, lock.is_some())
        };
        region_error.map_or(Ok(exists), |error| Err(error.message))
    })
    .await
}

/// Sends an HTTP request, and returns the status and the body. Repeats it while the status is 503.
async fn http(served: &TestNode, line: &str, headers: &str, body: &str) -> (u16, Value) {
    let request = format!(
        "{line} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n{headers}Content-Length: {}\r\n\r\n{body}",
        body.len()
    );
    until(async || {
        let mut stream = TcpStream::connect(&served.address).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        // The node may reset the connection after a refusal, because it has not read the body.
        let mut response = Vec::new();
        let _ = stream.read_to_end(&mut response).await;
        let response = String::from_utf8(response).unwrap();
        match response.split_once("\r\n\r\n") {
            Some((head, body)) if &head[9..12] != "503" => {
                let status: u16 = head[9..12].parse().unwrap();
                Ok((status, serde_json::from_str::<Value>(body).unwrap()))
            }
            _ => Err(response.clone()),
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_keyspaces_get_distinct_ids_and_skip_ids_that_hold_data() {
    let nodes = [TestNode::start().await];
    let served = &nodes[0];
    write(&nodes, key(b'r', 1, b"value")).await;
    write(&nodes, key(b'x', 2, b"lock")).await;
    let (one, other) = tokio::join!(create(served, "one"), create(served, "other"));
    assert_eq!((one.min(other), one.max(other)), (3, 4));
    assert_eq!(create(served, "one").await, one);
    assert_eq!(load(served, "other").await.unwrap().id, other);
    for id in [3, 4, 5] {
        for bound in [key(b'r', id, b""), key(b'x', id, b"")] {
            let located = until(async || {
                let deadline = served.store.now() + Duration::from_secs(10);
                let found = served.control.locate(boundary(&bound), deadline).await;
                found.ok_or("the region has no leader")
            });
            assert_eq!(located.await.0.start_key, boundary(&bound));
        }
    }
    for (action, name, id, reason) in [
        (Action::Create, "", None, "name must have"),
        (Action::Create, "a/b", None, "name must have"),
        (Action::Create, "new", Some(1), "holds data"),
        (Action::Create, "new", Some(2), "holds data"),
        (Action::Create, "new", Some(3), "never reused"),
        (Action::Create, "new", Some(u32::MAX), "ID must be"),
        (Action::Create, "one", Some(9), "already exists"),
        (Action::Delete, "one", None, "must be disabled"),
        (Action::Disable, "new", None, "does not exist"),
        (Action::Disable, "DEFAULT", None, "cannot be changed"),
        (Action::Delete, "DEFAULT", None, "cannot be changed"),
    ] {
        let refusal = change(served, action, name, id).await.unwrap_err();
        assert!(refusal.contains(reason), "{action:?} {name}: {refusal}");
    }
    assert_eq!(load(served, "new").await, None);
    let [served] = nodes;
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_keyspace_skips_an_id_that_still_has_versions_of_deleted_keys() {
    let nodes = TestNode::start_three().await;
    let deleted = key(b'x', 1, b"deleted");
    commit(&nodes, &deleted, Op::Put).await;
    commit(&nodes, &deleted, Op::Del).await;
    // Only one node leads the key's region, so at least two nodes must ask a remote leader whether
    // the keyspace holds data.
    for node in &nodes {
        let refusal = change(node, Action::Create, "new", Some(1)).await;
        assert!(refusal.unwrap_err().contains("holds data"));
    }
    assert_eq!(create(&nodes[0], "new").await, 2);

    // Deleting a keyspace also removes the old versions of keys that were deleted earlier. A
    // restore can therefore reuse the keyspace's ID.
    let deleted = key(b'x', 2, b"deleted");
    commit(&nodes, &deleted, Op::Put).await;
    commit(&nodes, &deleted, Op::Del).await;
    for action in [Action::Disable, Action::Delete] {
        change(&nodes[1], action, "new", Some(2)).await.unwrap();
    }
    // Simulate an application that is still running and rolls back its refused prewrites. Keyspace
    // 2 then holds only a rollback record, so its ID must still be reusable. Keyspace 1 also holds
    // versions of a later key. The check for existing data must skip the rollback record and find
    // those versions.
    for id in [1, 2] {
        roll_back(&nodes, &key(b'x', id, b"a")).await;
    }
    let refusal = change(&nodes[1], Action::Create, "other", Some(1)).await;
    assert!(refusal.unwrap_err().contains("holds data"));
    let restored = change(&nodes[1], Action::Create, "new", Some(2)).await;
    assert_eq!(restored.unwrap().state(), KeyspaceState::Enabled);
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletion_empties_all_regions_of_a_keyspace_and_leaves_other_keyspaces_intact() {
    let nodes = TestNode::start_three().await;
    assert_eq!(create(&nodes[0], "old").await, 1);
    assert_eq!(create(&nodes[1], "kept").await, 2);
    let mut pd = PdClient::new(nodes[0].channel().await);
    until(async || {
        let request = SplitRegionsRequest {
            split_keys: vec![boundary(&key(b'r', 1, b"m")), boundary(&key(b'x', 1, b"m"))],
            ..Default::default()
        };
        match pd.split_regions(request).await {
            Ok(split) if split.get_ref().finished_percentage == 100 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    let keys = b"rx".map(|mode| {
        [(0, b"z"), (1, b"a"), (1, b"z"), (2, b"a")].map(|(id, rest)| key(mode, id, rest))
    });
    for key in keys.as_flattened() {
        write(&nodes, key.clone()).await;
    }
    let disabled = change(&nodes[1], Action::Disable, "old", None).await;
    assert_eq!(disabled.unwrap().state(), KeyspaceState::Disabled);
    // The second call repeats a deletion that has already completed, and must succeed too.
    for node in &nodes[1..] {
        let deleted = change(node, Action::Delete, "old", Some(1)).await;
        assert_eq!(deleted.unwrap().state(), KeyspaceState::Tombstone);
    }
    for key in keys.as_flattened() {
        assert_eq!(exists(&nodes, key.clone()).await, key[3] != 1, "{key:?}");
    }
    assert_eq!(create(&nodes[2], "new").await, 3);
    let restored = change(&nodes[0], Action::Create, "old", Some(1)).await;
    assert_eq!(restored.unwrap().state(), KeyspaceState::Enabled);
    for node in nodes {
        node.stop().await;
    }
}

/// A `RegionLeaders` stub for which every command fails, as if the leader were unreachable.
struct Unreachable;

impl RegionLeaders for Unreachable {
    fn send(
        &self,
        _: u64,
        _: strata_txn::Request,
        _: Duration,
    ) -> BoxFuture<'_, Result<strata_txn::Response, String>> {
        Box::pin(async { Err("the leader is cut off".to_owned()) })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_node_completes_an_interrupted_deletion_while_a_store_is_down() {
    let mut nodes = TestNode::start_three().await;
    assert_eq!(create(&nodes[0], "old").await, 1);
    let keys = [key(b'r', 1, b"a"), key(b'x', 1, b"a")];
    for key in &keys {
        write(&nodes, key.clone()).await;
    }
    change(&nodes[0], Action::Disable, "old", None)
        .await
        .unwrap();
    let request = ChangeKeyspaceRequest {
        action: Action::Delete.into(),
        name: "old".to_owned(),
        id: Some(1),
    };
    let (control, mut time) = (nodes[2].control.clone(), Duration::ZERO);
    // The call keeps retrying until it times out. To keep the test fast, start with a short
    // timeout, and increase it only if necessary.
    until(async || {
        time += Duration::from_millis(500);
        let begun = control.change_keyspace(&Unreachable, "", request.clone(), time);
        match begun.await {
            Ok(response) if response.waits_for.contains("the leader is cut off") => Ok(()),
            other => Err(other),
        }
    })
    .await;
    drop(control);
    nodes.pop().unwrap().stop().await;
    for key in &keys {
        assert!(exists(&nodes, key.clone()).await);
    }
    for action in [Action::Enable, Action::Create] {
        let refusal = change(&nodes[0], action, "old", None).await.unwrap_err();
        assert!(refusal.contains("is being deleted"), "{refusal}");
    }
    let deleted = change(&nodes[1], Action::Delete, "old", Some(1)).await;
    assert_eq!(deleted.unwrap().state(), KeyspaceState::Tombstone);
    for key in keys {
        assert!(!exists(&nodes, key).await);
    }
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http_api_changes_keyspaces_and_refuses_bad_input() {
    let served = TestNode::start().await;
    let (post, named) = (format!("POST {KEYSPACES}"), r#"{"name":"app"}"#);
    let get = async |rest: &str| http(&served, &format!("GET {KEYSPACES}{rest}"), "", "").await;
    let from_page = format!("{JSON}Origin: null\r\n");
    let long = format!("{named}{}", " ".repeat(5000));
    for (headers, body, status) in [
        (from_page.as_str(), named, 403),
        ("Content-Type: text/plain\r\n", named, 415),
        (JSON, long.as_str(), 400),
        (JSON, "{", 400),
        (JSON, r#"{"name":"a b"}"#, 400),
        (JSON, r#"{"name":"app","config":{"a":"b"}}"#, 400),
    ] {
        let (found, reason) = http(&served, &post, headers, body).await;
        assert_eq!(found, status, "{reason}");
    }
    for (rest, status) in [
        ("/app", 404),
        ("/id/1", 404),
        ("/id/x", 400),
        ("?limit=-1", 400),
    ] {
        assert_eq!(get(rest).await.0, status, "{rest}");
    }
    let (status, created) = http(&served, &post, JSON, named).await;
    assert_eq!((status, &created["id"]), (200, &json!(1)), "{created}");
    assert_eq!(get("/app").await.1, created);
    assert_eq!(get("/id/1").await.1, created);
    let first = get("?limit=1").await.1;
    assert_eq!(first["keyspaces"][0]["name"], "DEFAULT");
    assert_eq!(first["next_page_token"], "1");
    let last = json!({ "keyspaces": [created], "next_page_token": "" });
    assert_eq!(get("?limit=1&page_token=1").await.1, last);
    let put = format!("PUT {KEYSPACES}/app/state");
    for (wanted, reached) in [
        ("disabled", "DISABLED"),
        ("archived", "TOMBSTONE"),
        ("tombstone", "TOMBSTONE"),
    ] {
        let body = json!({ "state": wanted }).to_string();
        let (_, changed) = http(&served, &put, JSON, &body).await;
        assert_eq!(changed["state"], reached, "{changed}");
    }
    assert_eq!(get("/app").await.0, 404);
    served.stop().await;
}

/// Like `pd-ctl`, these requests have no content type.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http_api_refuses_a_taken_name_and_a_tombstone_that_is_not_archived() {
    let served = TestNode::start().await;
    create(&served, "first").await;
    let (post, put) = (
        format!("POST {KEYSPACES}"),
        format!("PUT {KEYSPACES}/app/state"),
    );
    let create = || http(&served, &post, "", r#"{"name":"app"}"#);
    let (one, other) = tokio::join!(create(), create());
    assert_eq!((one.0.min(other.0), one.0.max(other.0)), (200, 500));
    assert_eq!(create().await, (500, json!("keyspace already exists")));
    for (wanted, status) in [("tombstone", 400), ("disabled", 200), ("tombstone", 500)] {
        let body = json!({ "state": wanted }).to_string();
        assert_eq!(http(&served, &put, "", &body).await.0, status, "{wanted}");
    }
    assert_eq!(
        load(&served, "app").await.unwrap().state(),
        KeyspaceState::Disabled
    );
    served.stop().await;
}
