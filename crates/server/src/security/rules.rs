//! Defines who may call each RPC and read each page. While access control is enabled, any path that
//! is not listed here is treated as nonexistent.

use strata_proto::stratapb::Role;

/// The lowest role that may use a path, or `None` if anyone may.
pub(crate) type Need = Option<Role>;

const ANYONE: Need = None;
const CLIENT: Need = Some(Role::Client);
const ADMIN: Need = Some(Role::Admin);
const NODE: Need = Some(Role::Node);

const TIKV: &str = "/tikvpb.Tikv/";
/// The TiKV calls that are checked by their handlers (`strata_access`). Before doing anything else,
/// the handler checks the caller's role and the command's keys. This applies to both unary and
/// batched commands. The handler of `SplitRegion` refuses everyone but administrators.
#[rustfmt::skip]
const KEY_CALLS: &[&str] = &[
    "RawGet", "RawPut", "RawBatchGet", "RawGetKeyTTL", "RawBatchPut", "RawDelete",
    "RawBatchDelete", "RawDeleteRange", "RawScan", "RawBatchScan", "RawCompareAndSwap",
    "RawChecksum", "KvGet", "KvScan", "KvBatchGet", "KvPrewrite", "KvCommit", "KvCleanup",
    "KvBatchRollback", "KvPessimisticLock", "KVPessimisticRollback", "KvTxnHeartBeat",
    "KvCheckTxnStatus", "KvCheckSecondaryLocks", "KvScanLock", "KvResolveLock",
    "KvDeleteRange", "UnsafeDestroyRange", "BatchCommands", "SplitRegion",
];

/// The rules of the RPCs, by service.
#[rustfmt::skip]
const CALLS: &[(&str, Need, &[&str])] = &[
    (TIKV, CLIENT, KEY_CALLS),
    (TIKV, CLIENT, &["KvGC", "GetStoreSafeTS"]),
    // These handlers also check the keys of each command.
    ("/stratapb.Clerk/", CLIENT, &["OpenSession", "Execute"]),
    ("/stratapb.Feed/", CLIENT, &["Changes", "Survey"]),
    (TIKV, ADMIN, &["MvccGetByKey", "MvccGetByStartTs", "GetLockWaitInfo"]),
    ("/pdpb.PD/", CLIENT, &[
        "GetMembers", "Tso", "GetStore", "GetAllStores", "GetRegion", "GetPrevRegion",
        "GetRegionByID", "QueryRegion", "ScanRegions", "BatchScanRegions", "GetClusterInfo",
        "GetGCSafePoint", "GetGCState",
        // A caller with the client role gets a successful response to these calls, but the safe
        // points do not move.
        "UpdateGCSafePoint", "AdvanceTxnSafePoint", "AdvanceGCSafePoint",
    ]),
    ("/pdpb.PD/", ADMIN, &[
        "AllocID", "SplitRegions", "ScatterRegion", "SplitAndScatterRegions", "GetOperator",
        "UpdateServiceGCSafePoint",
    ]),
    ("/keyspacepb.Keyspace/", CLIENT, &["LoadKeyspace"]),
    ("/etcdserverpb.KV/", CLIENT, &["Range"]),
    ("/etcdserverpb.Cluster/", CLIENT, &["MemberList"]),
    ("/grpc.health.v1.Health/", ANYONE, &["Check", "Watch"]),
    ("/stratapb.Bulk/", ADMIN, &["Dump", "Load"]),
    // The handler clips the response to the caller's grants.
    ("/stratapb.Strata/", CLIENT, &["Erasures"]),
    ("/stratapb.Strata/", ADMIN, &[
        "WatchRegions", "TransferLeader", "SplitRegion", "MergeRegion", "Status", "ForgetStore",
        "ChangeCluster", "Scheduling", "MovePeer", "SetApiV1", "Restore", "VerifyStore",
        "ChangeAccess", "GetAccess", "ChangeKeyspace", "VerifyRegion", "ReportBackup", "Usage",
    ]),
    ("/stratapb.StoreTransport/", NODE, &[
        "SendSnapshot", "ReportRegions", "Share", "Join", "Coordinate", "ReplaceStore",
        "SyncAccess", "ChecksumReplica", "MeasureUsage",
    ]),
];

/// The streaming calls that need only the client role, and have no access check for each message.
const CLIENT_STREAMS: [&str; 2] = ["/pdpb.PD/Tso", "/pdpb.PD/QueryRegion"];

/// The calls that a client can do without, so they do not show that it needs their role. Two follow
/// the Go client's own split before a large commit, and one adds figures to `strata region list`.
pub(super) const OPTIONAL_CALLS: [&str; 3] = [
    "/pdpb.PD/ScatterRegion",
    "/pdpb.PD/GetOperator",
    "/stratapb.Strata/Usage",
];

/// The pages that need no certificate.
pub(super) const OPEN_PAGES: [&str; 3] = ["/healthz", "/readyz", "/metrics"];

/// The rules of the HTTP routes. A segment in braces matches any segment.
#[rustfmt::skip]
const PAGES: &[(Need, &[&str])] = &[
    (ANYONE, &OPEN_PAGES),
    (CLIENT, &["/pd/api/v1/members", "/pd/api/v1/version", "/pd/api/v1/health"]),
    (ADMIN, &[
        "/", "/nodes/{id}", "/regions/{id}", "/find", "/page.css", "/page.js", "/why", "/status",
        "/debug/regions", "/debug/regions/{id}", "/config", "/pd/api/v1/regions",
        "/pd/api/v1/stores", "/pd/api/v1/config", "/pd/api/v2/keyspaces",
        "/pd/api/v2/keyspaces/{name}", "/pd/api/v2/keyspaces/id/{id}",
        "/pd/api/v2/keyspaces/{name}/state", "/slow",
    ]),
];

/// Returns the rule of a path, or `None` if it has none.
pub(crate) fn need_of(path: &str) -> Option<Need> {
    let call = CALLS.iter().find_map(|(service, need, methods)| {
        methods
            .contains(&path.strip_prefix(service)?)
            .then_some(*need)
    });
    call.or_else(|| {
        let mut rules = PAGES.iter();
        let rule = rules.find(|(_, routes)| routes.iter().any(|route| matches(route, path)));
        rule.map(|(need, _)| *need)
    })
}

/// Returns whether a path is one of the [`KEY_CALLS`].
pub(super) fn is_key_call(path: &str) -> bool {
    (path.strip_prefix(TIKV)).is_some_and(|method| KEY_CALLS.contains(&method))
}

/// Returns whether a request must be ended if its caller loses `role`. Checking the role when the
/// headers arrive is not always enough: a caller could send the headers, lose the role, and only
/// then send the body.
pub(super) fn must_keep_role(path: &str, role: Role) -> bool {
    role > Role::Client || CLIENT_STREAMS.contains(&path)
}

fn matches(route: &str, path: &str) -> bool {
    let mut segments = path.split('/');
    let is_next = |wanted: &str| {
        (segments.next()).is_some_and(|segment| segment == wanted || wanted.starts_with('{'))
    };
    route.split('/').all(is_next) && segments.next().is_none()
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use super::*;

    /// Returns the contents of each file in `dir`, which is a path relative to this crate's root.
    fn sources(dir: &str) -> Vec<String> {
        let package = std::env::var_os("CARGO_MANIFEST_DIR").unwrap();
        let entries = std::fs::read_dir(Path::new(&package).join(dir)).unwrap();
        let read = |entry: std::io::Result<std::fs::DirEntry>| {
            std::fs::read_to_string(entry.unwrap().path()).ok()
        };
        entries.filter_map(read).collect()
    }

    /// Returns the path of each RPC in the protocol's files, and whether it involves a stream.
    pub(crate) fn declared_calls() -> Vec<(String, bool)> {
        let mut calls = Vec::new();
        for source in sources("../../proto/proto") {
            let (mut package, mut service) = ("", "");
            for line in source.lines() {
                let mut words = line.split([' ', ';', '(']).filter(|word| !word.is_empty());
                match (words.next(), words.next()) {
                    (Some("package"), Some(name)) => package = name,
                    (Some("service"), Some(name)) => service = name,
                    (Some("rpc"), Some(name)) => {
                        calls.push((
                            format!("/{package}.{service}/{name}"),
                            line.contains("(stream "),
                        ));
                    }
                    _ => {}
                }
            }
        }
        calls
    }

    /// Returns every route that is registered with the HTTP router.
    pub(crate) fn declared_routes() -> Vec<String> {
        let routes = |source: &String| {
            let calls = source.split(".route(").skip(1);
            Vec::from_iter(calls.map(|call| call.split('"').nth(1).unwrap().to_owned()))
        };
        sources("src/http").iter().flat_map(routes).collect()
    }

    #[test]
    fn every_rpc_has_exactly_one_rule() {
        let declared = declared_calls().into_iter().map(|(path, _)| path);
        let health = ["Check", "Watch"].map(|name| format!("/grpc.health.v1.Health/{name}"));
        let mut declared = Vec::from_iter(declared.chain(health));
        let mut listed = Vec::from_iter(CALLS.iter().flat_map(|(service, _, methods)| {
            methods
                .iter()
                .map(move |method| format!("{service}{method}"))
        }));
        declared.sort();
        listed.sort();
        assert_eq!(listed, declared);
    }

    #[test]
    fn every_route_has_exactly_one_rule() {
        let mut declared = declared_routes();
        let mut listed =
            Vec::from_iter(PAGES.iter().flat_map(|(_, routes)| routes.iter().copied()));
        declared.sort();
        listed.sort_unstable();
        assert_eq!(listed, declared);
    }

    /// `BatchCommands` is the one exception. It may stay open, because each of its commands is
    /// checked separately.
    #[test]
    fn every_stream_ends_when_its_caller_loses_the_role() {
        let streams = declared_calls()
            .into_iter()
            .filter(|(_, is_stream)| *is_stream);
        let unwatched = streams
            .map(|(path, _)| path)
            .filter(|path| !must_keep_role(path, need_of(path).flatten().unwrap()));
        assert_eq!(
            BTreeSet::from_iter(unwatched),
            ["/tikvpb.Tikv/BatchCommands".to_owned()].into()
        );
    }

    #[test]
    fn bad_input_path_that_only_resembles_a_known_path_has_no_rule() {
        assert_eq!(need_of("/nodes/7"), Some(ADMIN));
        for path in [
            "",
            "/healthz/",
            "//metrics",
            "/metrics/../why",
            "/nodes/7/8",
            "/pdpb.PD/",
            "/pdpb.PD/tso",
            "/pdpb.PD/Tso/",
            "//pdpb.PD/Tso",
        ] {
            assert_eq!(need_of(path), None, "{path}");
        }
    }
}
