//! Tests every RPC and page with every role. Also tests the checks that precede a change of the
//! access policy.

use strata_net::http_get;
use strata_proto::stratapb::GetAccessRequest;

use super::*;
use strata_server::internal::PAGES;

const USERS: [(&str, Option<Role>); 5] = [
    ("stranger", None),
    ("app", Some(Role::Client)),
    ("viewer", Some(Role::Viewer)),
    ("admin", Some(Role::Admin)),
    ("node", Some(Role::Node)),
];

/// Returns the lowest role that may use a path. The result is based on what each path can do, and
/// is deliberately not derived from the server's rules.
fn lowest_role(path: &str) -> Option<Role> {
    let (service, method) = path.rsplit_once('/').unwrap();
    let administers = [
        "Split",
        "Scatter",
        "Operator",
        "AllocID",
        "Service",
        "Mvcc",
        "LockWaitInfo",
    ];
    match service {
        _ if ["/healthz", "/readyz", "/metrics", "/login", "/page.css"].contains(&path) => None,
        "/nodes" | "/regions" => Some(Role::Viewer),
        "" if method != "config" => Some(Role::Viewer),
        "/stratapb.Strata"
            if ["Status", "Scheduling", "GetTopology", "Backups"].contains(&method) =>
        {
            Some(Role::Viewer)
        }
        "/grpc.health.v1.Health" => None,
        "/stratapb.StoreTransport" => Some(Role::Node),
        "/stratapb.Strata" if ["Eras", "Erasures", "History", "Usage"].contains(&method) => {
            Some(Role::Client)
        }
        "/stratapb.Strata" | "/stratapb.Bulk" => Some(Role::Admin),
        "/pd/api/v1" if ["members", "version", "health"].contains(&method) => Some(Role::Client),
        _ if !service.contains('.') => Some(Role::Admin),
        _ if administers.iter().any(|word| method.contains(word)) => Some(Role::Admin),
        _ => Some(Role::Client),
    }
}

/// Returns whether a role is too low for a path, or is that of a viewer and the path is a client's
/// call that may change something or name a key.
fn lacks_role(role: Option<Role>, path: &str) -> bool {
    let (service, method) = path.rsplit_once('/').unwrap();
    let harmless = [
        "GetMembers",
        "GetClusterInfo",
        "GetStore",
        "GetAllStores",
        "Usage",
    ];
    match (role, lowest_role(path)) {
        (Some(Role::Viewer), Some(Role::Client)) => {
            service.contains('.') && !harmless.contains(&method)
        }
        (role, lowest) => role.map(Role::rank) < lowest.map(Role::rank),
    }
}

/// Returns whether a call reports a refusal in its response body instead of its gRPC status. The
/// tests in `keys` cover these calls.
fn names_keys(path: &str) -> bool {
    let kinds = [
        "Raw",
        "Kv",
        "KV",
        "UnsafeDestroyRange",
        "BatchCommands",
        "SplitRegion",
    ];
    path.strip_prefix("/tikvpb.Tikv/")
        .is_some_and(|method| method != "KvGC" && kinds.iter().any(|kind| method.starts_with(kind)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_call_and_page_requires_the_expected_role() {
    let cluster = Secured::start_enabled(1).await;
    cluster.change(add_user("viewer", Role::Viewer)).await;
    let (calls, address) = (strata_proto::rpc::ALL, &cluster.nodes[0].address);
    assert!(calls.len() > 80, "{} calls", calls.len());
    for (user, role) in USERS {
        let (channel, security) = (cluster.channel(user, 1).await, cluster.security(user));
        for path in calls.iter().map(|rpc| rpc.path) {
            // No handler can decode this message, so the call has no effect even if it passes the
            // access check.
            let opened = open_call(&channel, path, Request::new(vec![0xff])).await;
            let refusal = opened
                .err()
                .filter(|status| status.code() == Code::PermissionDenied);
            let is_refused = lacks_role(role, path) && (!names_keys(path) || user == "viewer");
            assert_eq!(refusal.is_some(), is_refused, "{user} {path}");
            assert!(refusal.is_none_or(|status| status.message().contains(user)));
        }
        for route in declared_routes() {
            let path = route.replace("{id}", "1").replace("{name}", "DEFAULT");
            let (status, page) = http_get(address, &path, TIMEOUT, Some(&security))
                .await
                .unwrap();
            assert_eq!(
                status == 403,
                lacks_role(role, &path) || (user, path.as_str()) == ("viewer", "/find"),
                "{user} {path}: {page}"
            );
        }
        let unknown = call(&channel, "/pdpb.PD/GetMinTS", Request::new(Vec::new())).await;
        assert_eq!(unknown.unwrap_err().code(), Code::Unimplemented);
        for header in ["strata-forwarded", "strata-caller"] {
            let mut request = Request::new(Vec::new());
            (request.metadata_mut()).insert(header, "admin".parse().unwrap());
            let forwarded = call(&channel, "/pdpb.PD/GetClusterInfo", request).await;
            assert_eq!(
                forwarded.is_ok(),
                role == Some(Role::Node),
                "{user} {header}"
            );
        }
    }
    // A caller without a valid name is refused before any handler runs. Here the name is invalid
    // because it is too long. The same rule applies to plaintext callers, which have no name.
    let nameless = cluster.channel(&"n".repeat(256), 1).await;
    let refusal = call(&nameless, "/tikvpb.Tikv/RawGet", Request::new(Vec::new())).await;
    assert_eq!(refusal.unwrap_err().code(), Code::PermissionDenied);
    let metrics = cluster.security("stranger");
    let (_, page) = http_get(address, "/metrics", TIMEOUT, Some(&metrics))
        .await
        .unwrap();
    assert!(page.contains("strata_access_changes_total 11\n"), "{page}");
    assert!(!page.contains("strata_access_refusals_total 0\n"), "{page}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_that_would_lock_someone_out_are_refused() {
    let cluster = Secured::start(1).await;
    let refusal = async |user, change| cluster.try_change(user, change).await.unwrap_err();
    let reason = refusal("admin", Change::Enable(true)).await;
    assert!(
        reason.contains(r#"store 1 (user "node" needs the role node)"#),
        "{reason}"
    );
    assert!(
        reason.contains(r#"you (user "admin" needs the role admin)"#),
        "{reason}"
    );
    cluster.add_users().await;
    let reason = refusal("app", Change::Enable(true)).await;
    assert!(reason.contains(r#"you (user "app""#), "{reason}");

    for user in ["reader", "idle", "stranger"] {
        let mut pd = PdClient::new(cluster.channel(user, 1).await);
        pd.get_members(GetMembersRequest::default()).await.unwrap();
    }
    let status = calls::GetAccess(GetAccessRequest { with_stores: true });
    let status = cluster.nodes[0]
        .control
        .call(status, Origin::Direct, TIMEOUT);
    let refused = status.await.unwrap().stores.remove(0).refused;
    let refused = Vec::from_iter(
        refused
            .iter()
            .map(|of| format!("{} {}", of.name, of.reason)),
    );
    let expected = [
        "app needs the role admin",
        "idle has no grant",
        "stranger is not a user, and needs the role client",
    ];
    assert_eq!(refused, expected);

    cluster
        .try_change("admin", Change::Enable(true))
        .await
        .unwrap();
    let version = cluster.nodes[0].cluster.access_version();
    let remove = |name: &str| Change::RemoveUser(name.to_owned());
    assert!(
        refusal("admin", remove("node"))
            .await
            .contains("lock out store 1")
    );
    assert!(
        refusal("node", remove("admin"))
            .await
            .contains("last administrator")
    );
    assert!(
        refusal("app", Change::Enable(false))
            .await
            .starts_with(PERMISSION_DENIED)
    );
    assert_eq!(cluster.nodes[0].cluster.access_version(), version);
    cluster.change(add_user("retired", Role::Node)).await;
    cluster.change(remove("retired")).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn access_control_cannot_be_enabled_without_tls() {
    let served = TestNode::start().await;
    timestamp(&served).await;
    let mut tools = StrataClient::new(served.channel().await);
    let request = ChangeAccessRequest {
        caller: "admin".to_owned(),
        caller_names: None,
        change: Some(Change::Enable(true)),
    };
    let refusal = tools.change_access(request).await.unwrap_err();
    assert!(refusal.message().contains("accepts plaintext"), "{refusal}");
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gc_calls_with_the_client_role_succeed_without_moving_a_safe_point() {
    let cluster = Secured::start_enabled(1).await;
    let target = cluster.timestamp().await;
    for (user, is_applied) in [("app", false), ("admin", true)] {
        let mut pd = PdClient::new(cluster.channel(user, 1).await);
        let update = UpdateGcSafePointRequest {
            safe_point: target,
            ..Default::default()
        };
        let updated = pd.update_gc_safe_point(update).await.unwrap().into_inner();
        assert_eq!(updated.header.unwrap().error, None);
        assert_eq!(updated.new_safe_point, target);
        let advance = AdvanceSafePointRequest {
            target,
            ..Default::default()
        };
        let advanced = pd.advance_txn_safe_point(advance.clone()).await.unwrap();
        assert_eq!(advanced.get_ref().new_safe_point == target, is_applied);
        pd.advance_gc_safe_point(advance).await.unwrap();
        let read = pd.get_gc_safe_point(GetGcSafePointRequest::default()).await;
        assert_eq!(read.unwrap().get_ref().safe_point == target, is_applied);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn split_by_a_client_is_refused_in_the_response_and_suggests_no_role() {
    let cluster = Secured::start_enabled(1).await;
    for user in ["app", "stranger", "admin"] {
        let request = strata_proto::kvrpcpb::SplitRegionRequest {
            context: Some(cluster.context(b"a/m", ApiVersion::V1).await),
            split_keys: vec!["a/m".into()],
            ..Default::default()
        };
        let mut tikv = TikvClient::new(cluster.channel(user, 1).await);
        let response = tikv.split_region(request).await.unwrap().into_inner();
        let is_denied = response.region_error.is_some_and(|error| {
            error.raft_entry_too_large.is_some() && error.message.starts_with(PERMISSION_DENIED)
        });
        assert_eq!(is_denied, user != "admin", "{user}");
    }
    let channel = cluster.channel("app", 1).await;
    for path in ["/pdpb.PD/ScatterRegion", "/pdpb.PD/GetOperator"] {
        call(&channel, path, Request::new(Vec::new()))
            .await
            .unwrap_err();
    }
    for (prefix, is_granted) in [("a/", true), ("", false)] {
        let scope = Some(strata_proto::stratapb::UsageScope {
            keyspace_id: None,
            prefix: prefix.into(),
        });
        let request = prost::Message::encode_to_vec(&strata_proto::stratapb::UsageRequest {
            scope,
            regions_max: 0,
        });
        let usage = call(&channel, "/stratapb.Strata/Usage", Request::new(request)).await;
        assert_eq!(
            usage.is_err_and(|status| status.message().starts_with(PERMISSION_DENIED)),
            !is_granted
        );
    }
    let refused = cluster.nodes[0].control.host().access_state().refused;
    assert_eq!(
        Vec::from_iter(refused.iter().map(|of| &of.name)),
        ["stranger"]
    );
    cluster.stop().await;
}

/// Returns every route that is registered with the HTTP router.
fn declared_routes() -> Vec<String> {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").unwrap();
    let files = std::fs::read_dir(PathBuf::from(package).join("src/http")).unwrap();
    let sources = files.filter_map(|file| std::fs::read_to_string(file.unwrap().path()).ok());
    let routes = |source: String| {
        let calls = source.split(".route(").skip(1);
        Vec::from_iter(calls.map(|call| call.split('"').nth(1).unwrap().to_owned()))
    };
    sources.flat_map(routes).collect()
}

#[test]
fn every_route_has_exactly_one_rule() {
    let mut declared = declared_routes();
    let mut listed = Vec::from_iter(PAGES.iter().flat_map(|(_, routes)| routes.iter().copied()));
    declared.sort();
    listed.sort_unstable();
    assert_eq!(listed, declared);
}
