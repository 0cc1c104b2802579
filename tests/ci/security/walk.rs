//! Tries every route, RPC and command with every identity that must not see a planted key.
//!
//! The lists come from the definitions, so nothing new can be forgotten: the router's source, the OpenAPI
//! file, the table of RPCs, and the command line's help. No request names the key, so an error cannot
//! merely repeat it.

use std::path::Path;
use std::process::Stdio;

use bytes::Bytes;
use futures::{StreamExt, stream};
use prost::Message;
use serde_json::Value;
use strata_client::txn::TxnOptions;
use strata_client::{RawClient, TxnClient};
use strata_proto::kvrpcpb::{Context, RawScanRequest, ScanLockRequest, ScanRequest};
use strata_proto::pdpb::GetRegionRequest;
use strata_proto::rpc::{self, Rpc};
use strata_tests::{
    Cluster, ClusterOptions, DEADLINE, eventually, strata, strata_binary, tls_flags,
};
use tempfile::TempDir;

use super::visitor::{NODE_USER, Seen, Visitor, admin, try_admin};

/// Ends the planted key, and is the value of `private/known`. The encoding of keys interrupts them
/// after every eight bytes, which leaves this part whole.
const SECRET: &str = "HUSHHUSH";
/// Ends the key at which an administrator has split a region. Clients need it to route their calls.
const BOUND: &str = "WALLWALL";
/// The commands that need no cluster.
const LOCAL: &str = "up,node,init,cert,config,debug,completions,man,version,help,backup salvage,\
    backup verify,backup status";
/// What makes a command valid, and aims it at the keys of `victim`.
const ARGUMENTS: &[(&str, &str)] = &[
    ("auth common-name", "first"),
    ("backup create,kv export,txn export", "out.json"),
    ("backup follow,backup release", "repository"),
    ("backup restore", "whole.backup"),
    ("bench,check", "--seconds 1 --clients 1"),
    ("cluster set api-v1", "raw"),
    ("cluster set http-api,cluster set merge", "off"),
    (
        "cluster set leader-zone,keyspace create,tenant add,user add",
        "new",
    ),
    (
        "cluster set replicas,store drain,store forget,store show,store verify,txn abort",
        "1",
    ),
    (
        "keyspace delete,keyspace disable,keyspace enable,token create,user remove",
        "victim",
    ),
    ("kv add,kv append,kv put,txn add,txn put", "private/known 1"),
    ("kv cas", "private/known --absent --delete"),
    (
        "kv delete,kv get,kv ttl,txn delete,txn get,txn history,txn ttl,txn watch,region find",
        "private/known",
    ),
    ("kv delete-range,txn delete-range", "private/ private0"),
    ("kv import,txn import", "rows.tsv"),
    ("lock", "private/lock -- true"),
    ("quota remove", "--prefix private/"),
    ("quota set", "1MiB --prefix private/"),
    ("region add-peer,region transfer-leader", "2 --to 1"),
    ("region merge,region show,region verify", "2"),
    ("region move-peer", "2 --from 1 --to 2"),
    ("region remove-peer", "2 --from 1"),
    ("region split", "2 --key z"),
    ("token revoke", "0123456789abcdef"),
    ("txn show", "1"),
    ("txn touch", "private/known --ttl 1"),
    ("undo", "--to -1s --yes"),
    ("user grant,user revoke", "shop --prefix private/"),
];
/// The commands that may succeed with these arguments. The transfer finds nothing to do.
const VIEWER_COMMANDS: &str =
    "operator list,quota list,slow,status,store list,store show,usage,why";
const TENANT_COMMANDS: &str = "bench timestamp,kv export,kv list,kv scan,quota list,region find,\
    region list,region show,region transfer-leader,txn export,txn list,txn scan,usage";
const OPEN_ROUTES: [&str; 5] = ["/healthz", "/readyz", "/metrics", "/login", "/page.css"];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Rights {
    None,
    Viewer,
    Tenant,
}

/// Returns whether a text has a marker, plain or in hexadecimal.
fn shows(text: &str, marker: &str) -> bool {
    text.contains(marker) || text.to_lowercase().contains(&hex::encode(marker))
}

/// Waits until a response has a marker.
async fn shown(marker: &str, ask: impl AsyncFn() -> Seen) {
    eventually(marker, || async {
        let seen = ask().await;
        shows(&seen.body, marker).then_some(()).ok_or(seen)
    })
    .await;
}

/// The secrets of all tokens.
struct Tokens(Vec<String>);

impl Tokens {
    fn create(&mut self, cluster: &Cluster, arguments: &str) -> String {
        self.0
            .push(admin(cluster, &format!("token create {arguments}")));
        self.0.last().unwrap().clone()
    }

    #[track_caller]
    fn assert_absent(&self, what: &str, text: &str) {
        for token in &self.0 {
            assert!(!text.contains(&token["strata_".len()..]), "{what}: {text}");
        }
    }

    #[track_caller]
    fn assert_discreet(&self, rights: Rights, what: &str, text: &str) {
        self.assert_absent(what, text);
        assert!(!shows(text, SECRET), "{what}: {text}");
        assert!(
            rights == Rights::Tenant || !shows(text, BOUND),
            "{what}: {text}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_route_rpc_or_command_shows_or_changes_the_keys_of_another_user() {
    let options = ClusterOptions {
        nodes: 1,
        tls: true,
        ..ClusterOptions::default()
    };
    let cluster = Cluster::start_with(options.stable()).await;
    let (client, dir) = (cluster.client().await, TempDir::new().unwrap());
    let mut tokens = Tokens(Vec::new());
    plant(&cluster, &client).await;
    let [viewer, tenant, revoked, expired] = ["support", "shop", "victim", "victim --ttl 1"]
        .map(|arguments| tokens.create(&cluster, arguments));
    admin(&cluster, &format!("token revoke {revoked}"));
    let backup = dir.path().join("whole.backup");
    admin(&cluster, &format!("backup create {}", backup.display()));
    std::fs::write(dir.path().join("rows.tsv"), "private/known\t1\n").unwrap();

    let root = Visitor::connect(&cluster, 1, Some(NODE_USER)).await;
    let locking = tokio::spawn(contend(TxnClient::new(client.scheduler().clone())));
    root.wait_for("GET /", 200, "kv_pessimistic_lock").await;
    let nobody = Visitor::connect(&cluster, 1, None).await;
    (nobody
        .with_token(&expired)
        .wait_for("GET /", 401, "has expired"))
    .await;
    let state = || {
        let commands = [
            "user list",
            "token list",
            "keyspace list",
            "quota list",
            "cluster get",
        ];
        let scans = ["kv scan private/ private0", "txn scan private/ private0"];
        (
            commands.map(|command| admin(&cluster, command)),
            scans.map(|scan| admin(&cluster, scan)),
        )
    };
    let before = state();

    let region = cluster.region_of(&client, b"private/").await;
    let requests = requests(region.region.id);
    let context = Context {
        region_id: region.region.id,
        region_epoch: region.region.region_epoch,
        peer: region.leader,
        ..Context::default()
    };
    let now = TxnClient::new(client.scheduler().clone())
        .timestamp()
        .await
        .unwrap();
    let call = async |visitor: &Visitor, rpc: &Rpc| {
        let visitor = visitor.with("content-type", "application/grpc");
        let request = message(rpc, &context, now.version());
        let response = visitor.open(&format!("POST {}", rpc.path), request).await;
        Seen::read(response, |body| rpc.streams_responses && !body.is_empty()).await
    };

    // The search would prove nothing if these requests showed no key to anyone.
    for (line, marker) in [
        ("GET /", SECRET),
        ("GET /slow", SECRET),
        ("GET /api/txn?prefix=private/", SECRET),
        ("GET /api/browse?prefix=private/", SECRET),
        (&format!("GET /regions/{}", region.region.id), BOUND),
    ] {
        assert!(requests.iter().any(|(known, _)| known == line), "{line}");
        shown(marker, async || root.send(line, "").await).await;
    }
    for (method, marker) in [
        ("tikvpb.Tikv/RawScan", SECRET),
        ("tikvpb.Tikv/KvScan", SECRET),
        ("tikvpb.Tikv/KvScanLock", SECRET),
        ("pdpb.PD/GetRegion", BOUND),
    ] {
        let rpc = rpc::find(&format!("/{method}")).unwrap();
        shown(marker, async || call(&root, rpc).await).await;
    }

    let certified = async |user| Visitor::connect(&cluster, 1, Some(user)).await;
    for (name, rights, visitor) in [
        ("nobody", Rights::None, nobody.clone()),
        (
            "a wrong token",
            Rights::None,
            nobody.with_token(&format!("{tenant}0")),
        ),
        (
            "an expired token",
            Rights::None,
            nobody.with_token(&expired),
        ),
        ("a revoked token", Rights::None, nobody.with_token(&revoked)),
        (
            "an unknown certificate",
            Rights::None,
            certified("stranger").await,
        ),
        (
            "a viewer's token",
            Rights::Viewer,
            nobody.with_token(&viewer),
        ),
        (
            "a viewer's cookie",
            Rights::Viewer,
            nobody.logged_in(&viewer).await,
        ),
        (
            "a viewer's certificate",
            Rights::Viewer,
            certified("support").await,
        ),
        (
            "a tenant's token",
            Rights::Tenant,
            nobody.with_token(&tenant),
        ),
        (
            "a tenant's cookie",
            Rights::Tenant,
            nobody.logged_in(&tenant).await,
        ),
        (
            "a tenant's certificate",
            Rights::Tenant,
            certified("shop").await,
        ),
    ] {
        for (line, body) in &requests {
            let (what, seen) = (
                format!("{line} with {name}"),
                visitor.send(line, *body).await,
            );
            tokens.assert_discreet(rights, &what, &format!("{seen:?}"));
            let is_open = OPEN_ROUTES.contains(&line.split_once(' ').unwrap().1);
            let is_refused = [401, 403].contains(&seen.status);
            assert!(
                is_open || is_refused || rights != Rights::None,
                "{what}: {seen:?}"
            );
            assert!(
                is_open || seen.status >= 400 || line.starts_with("GET"),
                "{what}: {seen:?}"
            );
        }
        for rpc in rpc::ALL {
            let (what, seen) = (
                format!("{} with {name}", rpc.path),
                call(&visitor, rpc).await,
            );
            tokens.assert_discreet(rights, &what, &format!("{seen:?}"));
            let is_unauthenticated = seen.header("grpc-status") == "16";
            assert_eq!(is_unauthenticated, !name.ends_with("certificate"), "{what}");
        }
        if rights == Rights::Viewer {
            visitor.wait_for("GET /", 200, "kv_pessimistic_lock").await;
            visitor.wait_for("GET /why", 200, "findings").await;
            visitor
                .wait_for("GET /api/txn/shop/cart", 200, "full")
                .await;
            visitor.wait_for("PUT /api/txn/shop/cart", 403, "").await;
            visitor.wait_for("GET /find?word=private/", 403, "").await;
        }
    }

    let commands = commands("");
    assert!(commands.len() > 70, "{commands:?}");
    for (user, rights, allowed) in [
        (None, Rights::None, ""),
        (Some("support"), Rights::Viewer, VIEWER_COMMANDS),
        (Some("shop"), Rights::Tenant, TENANT_COMMANDS),
    ] {
        let runs = commands
            .iter()
            .map(|command| run(&cluster, user, command, dir.path()));
        let results: Vec<_> = stream::iter(runs).buffered(8).collect().await;
        for (command, (code, output)) in commands.iter().zip(results) {
            assert_ne!(code, 2, "add {command} to ARGUMENTS: {output}");
            tokens.assert_discreet(rights, &format!("{command} as {user:?}"), &output);
            let is_allowed = allowed.split(',').any(|name| name == command);
            assert!(code != 0 || is_allowed, "{command} as {user:?}: {output}");
        }
    }
    for command in VIEWER_COMMANDS.split(',') {
        eventually(command, || async {
            match run(&cluster, Some("support"), command, dir.path()).await {
                (0, _) => Ok(()),
                failed => Err(failed),
            }
        })
        .await;
    }

    locking.abort();
    assert_eq!(state(), before);
    let pasted = try_admin(
        &cluster,
        &format!("token revoke {}", &tenant["strata_".len()..]),
    );
    tokens.assert_absent("an error", &pasted.expect(3).stderr);
    tokens.assert_absent("the log", &cluster.output(1));
    tokens.assert_absent("the page", &root.send("GET /", "").await.body);
    let backup = String::from_utf8_lossy(&std::fs::read(backup).unwrap()).into_owned();
    tokens.assert_absent("the backup", &backup);
}

async fn plant(cluster: &Cluster, client: &RawClient) {
    let region_id = cluster.region_of(client, b"private/").await.region.id;
    for command in [
        &format!("user add {NODE_USER} --role node"),
        "user add support --role viewer",
        "user grant support --prefix shop/ --read-only",
        "user add shop",
        "user grant shop --prefix shop/",
        "user add victim",
        "user grant victim --prefix private/",
        "keyspace create victim",
        "auth enable",
        "cluster set http-api on",
        "txn put shop/cart full",
        &format!("txn put private/known {SECRET}"),
        &format!("txn put private/{SECRET} 1"),
        &format!("kv put private/known {SECRET}"),
        &format!("kv put private/{SECRET} 1"),
        &format!("quota set 1GiB --prefix private/{SECRET}"),
        &format!("region split {region_id} --key private/{BOUND}"),
    ] {
        admin(cluster, command);
    }
}

/// Keeps the planted key locked, and keeps waiting for that lock, which makes slow requests.
async fn contend(transactions: TxnClient) {
    let key = [format!("private/{SECRET}")];
    let lock = async || {
        let mut transaction = transactions.begin_with(TxnOptions::pessimistic()).await?;
        transaction.lock_keys(&key).await.map(|()| transaction)
    };
    let mut _holder = None;
    loop {
        if let Ok(transaction) = lock().await {
            _holder = Some(transaction);
        }
    }
}

/// Returns a request line and a body for each method of each route.
fn requests(region_id: u64) -> Vec<(String, &'static str)> {
    let crates = Path::new(&std::env::var_os("CARGO_MANIFEST_DIR").unwrap()).join("../crates");
    let mut requests = Vec::new();
    for file in std::fs::read_dir(crates.join("node/src/http")).unwrap() {
        let source = std::fs::read_to_string(file.unwrap().path()).unwrap_or_default();
        for call in source.split(".route(").skip(1) {
            let route = call.split('"').nth(1).unwrap().replace("{name}", "victim");
            let route = route.replace("regions/{id}", &format!("regions/{region_id}"));
            let route = route.replace("{id}", "1");
            requests.push((format!("GET {route}"), ""));
            requests.push((format!("POST {route}"), r#"{"name":"new"}"#));
            requests.push((format!("PUT {route}"), r#"{"state":"DISABLED"}"#));
        }
    }
    let api = std::fs::read_to_string(crates.join("gateway/src/openapi.json")).unwrap();
    let api: Value = serde_json::from_str(&api).unwrap();
    for (route, methods) in api["paths"].as_object().unwrap() {
        let targets = match route.split_once('{') {
            Some((start, _)) => vec![format!("{start}private/known")],
            None if route.ends_with('/') => vec![format!("{route}?key=private/known")],
            None if route == "/watch" => ["", "private/"]
                .map(|prefix| format!("{route}?snapshot=true&prefix={prefix}"))
                .into(),
            None => vec![route.clone(), format!("{route}?prefix=private/")],
        };
        for method in methods.as_object().unwrap().keys() {
            let body = match (method.as_str(), route.as_str()) {
                ("parameters", _) => continue,
                ("post", "/txn") => r#"{"check":[{"key":"private/known","value":"1"}]}"#,
                ("post", "/kv") => r#"{"key":"private/known","old":"1","new":"2"}"#,
                ("post", _) => r#"{"owner":"me","ttl":60}"#,
                _ => "",
            };
            let line = |target| (format!("{} /api{target}", method.to_uppercase()), body);
            requests.extend(targets.iter().map(line));
        }
    }
    for query in [
        "",
        "prefix=private/",
        "key=private/known",
        "prefix=private/&history=true",
    ] {
        requests.push((format!("GET /api/browse?{query}"), ""));
    }
    assert!(requests.len() > 100, "{requests:?}");
    requests
}

/// Returns a framed request. One that can list keys or regions asks for those around the planted key.
fn message(rpc: &Rpc, context: &Context, now: u64) -> Bytes {
    let (context, start_key) = (Some(context.clone()), Bytes::from("private/"));
    let limit = 100;
    let encoded = match rpc.path.rsplit_once('/').unwrap().1 {
        "RawScan" => RawScanRequest {
            context,
            start_key,
            limit,
            ..Default::default()
        }
        .encode_to_vec(),
        "KvScan" => ScanRequest {
            context,
            start_key,
            limit,
            version: now,
            ..Default::default()
        }
        .encode_to_vec(),
        "KvScanLock" => ScanLockRequest {
            context,
            start_key,
            limit,
            max_version: u64::MAX,
            ..Default::default()
        }
        .encode_to_vec(),
        "GetRegion" => GetRegionRequest {
            region_key: start_key,
            ..Default::default()
        }
        .encode_to_vec(),
        "BatchCommands" => Vec::new(),
        // Each of TiKV's requests begins with its context.
        _ if rpc.path.starts_with("/tikvpb.") => ScanRequest {
            context,
            ..Default::default()
        }
        .encode_to_vec(),
        _ => Vec::new(),
    };
    [&[0][..], &(encoded.len() as u32).to_be_bytes(), &encoded]
        .concat()
        .into()
}

/// Returns the commands under `parent` that use a cluster.
fn commands(parent: &str) -> Vec<String> {
    let help = Vec::from_iter(parent.split_whitespace().chain(["-h"]));
    let help = strata(&help, b"").expect(0).stdout;
    let Some((_, list)) = help.split_once("\nCommands:\n") else {
        return vec![parent.to_owned()];
    };
    let lines = list.lines().take_while(|line| !line.is_empty());
    let names = lines.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    let mut found = Vec::new();
    for name in names.filter(|name| !name.is_empty()) {
        let command = format!("{parent} {name}").trim().to_owned();
        if !LOCAL
            .split(',')
            .any(|local| local == command || local == name && name == "help")
        {
            found.extend(commands(&command));
        }
    }
    found
}

/// Runs a command with a user's certificate, or without TLS. Returns its exit code and all its output.
async fn run(cluster: &Cluster, user: Option<&str>, command: &str, dir: &Path) -> (i32, String) {
    let is_meant = |name: &str| command == name || command.starts_with(&format!("{name} "));
    let arguments = ARGUMENTS
        .iter()
        .find(|(names, _)| names.split(',').any(is_meant));
    let own = TempDir::new_in(dir).unwrap();
    for file in ["whole.backup", "rows.tsv"] {
        std::fs::hard_link(dir.join(file), own.path().join(file)).unwrap();
    }
    // Without TLS, a command may retry until its timeout.
    let timeout = if user.is_some() { "60" } else { "200ms" };
    let output = tokio::process::Command::new(strata_binary())
        .args([
            "--endpoints",
            &cluster.endpoints_flag(),
            "--timeout",
            timeout,
        ])
        .args(
            user.iter()
                .flat_map(|user| tls_flags(&cluster.certificates_of(user))),
        )
        .args(command.split(' '))
        .args(
            arguments
                .iter()
                .flat_map(|(_, arguments)| arguments.split(' ')),
        )
        .current_dir(&own)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();
    let output = tokio::time::timeout(DEADLINE, output)
        .await
        .expect(command)
        .unwrap();
    let exported = std::fs::read(own.path().join("out.json")).unwrap_or_default();
    let text = [output.stdout, output.stderr, exported].concat();
    (
        output.status.code().unwrap(),
        String::from_utf8_lossy(&text).into_owned(),
    )
}
