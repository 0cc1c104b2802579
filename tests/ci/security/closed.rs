//! New clusters, which are closed unless their operator asks for an open one.

use std::path::Path;
use std::process::Command;

use nix::sys::signal::Signal;
use strata_tests::network::Router;
use strata_tests::{
    Cluster, ClusterOptions, Finished, Running, eventually_sync, reserve_consecutive, strata,
    strata_binary,
};

/// Runs a script in `dir`, as the administrator of the cluster that `strata init` has prepared there.
fn shell(dir: &Path, script: &str) -> Finished {
    let prelude = r#"strata() { "$0" --timeout 10m "$@"; }; export STRATA_PROFILE=cluster/admin"#;
    let mut bash = Command::new("bash");
    bash.args(["-ec", &format!("{prelude}\n{script}")]);
    bash.arg(strata_binary().canonicalize().unwrap());
    bash.current_dir(dir).env_remove("STRATA_ENDPOINTS");
    bash.output().unwrap().into()
}

/// Waits until a script succeeds, and prints `expected` somewhere.
async fn prints(dir: &Path, script: &str, expected: &str) {
    eventually_sync(script, || match shell(dir, script) {
        done if done.code == 0 && done.stdout.contains(expected) => Ok(()),
        other => Err(other),
    })
    .await;
}

/// Returns the options with which `strata` or `curl` present the certificate of a user.
fn as_user(user: &str) -> [String; 2] {
    let (certificate, key) = (
        format!("cluster/ca/{user}.pem"),
        format!("cluster/ca/{user}.key"),
    );
    [
        format!("strata --cert-path {certificate} --key-path {key}"),
        format!("curl -sS --cacert cluster/ca/ca.pem --cert {certificate} --key {key}"),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_from_init_enforces_grants_from_its_first_request() {
    let (temporary, ports) = (
        tempfile::tempdir().unwrap(),
        reserve_consecutive(3).unwrap(),
    );
    let (dir, addresses) = (
        temporary.path(),
        Vec::from_iter(ports.iter().map(|it| it.address())),
    );
    let init = format!("strata init cluster --nodes {}", addresses.join(","));
    let printed = shell(dir, &init).expect(0).stdout;
    assert!(
        printed.contains("strata node --config node3/strata.toml"),
        "{printed}"
    );
    assert!(shell(dir, &init).expect(3).stderr.contains("not empty"));
    // The nodes' directories work anywhere, and the CA issues and renews certificates.
    let prepare = "mv cluster/node? .; strata cert renew node1 --dir cluster/ca
        for user in shop photos; do strata cert user $user --dir cluster/ca; done";
    shell(dir, prepare).expect(0);
    let start = |id: u64| {
        let settings = dir.join(format!("node{id}/strata.toml"));
        let line = format!("strata node --config {}", settings.display());
        let environment = [
            ("STRATA_SERVER_MEMORY_LIMIT", "1GiB".to_owned()),
            ("STRATA_RAFT_ELECTION_TICKS", "40".to_owned()),
            // A node must ignore the administrator's certificate.
            (
                "STRATA_PROFILE",
                dir.join("cluster/admin").display().to_string(),
            ),
        ];
        Running::shell(&line, &environment, &dir.join(format!("node{id}.log")))
    };
    let ([shop, shop_curl], url) = (as_user("shop"), format!("https://{}", addresses[0]));

    let mut nodes = vec![start(1)];
    let page = format!("{shop_curl} {url}/pd/api/v1/version");
    prints(dir, &page, r#"user "shop" does not exist"#).await;
    nodes.extend([start(2), start(3)]);
    prints(dir, "strata cluster get http-api", "on").await;
    for user in ["admin", "node1", "node2", "node3"] {
        prints(dir, "strata user list", user).await;
    }
    assert!(dir.join("node1/data/IDENT").exists());

    // The first change builds on the first policy, and so leaves access control on.
    for change in [
        "tenant add shop > shop.token",
        "user add photos",
        "user grant photos --prefix photos/",
        "keyspace create taken",
        "keyspace create old",
        "user add old",
        "user grant old --keyspace old",
        // An interrupted `tenant add` can have left this.
        "user add blog",
        "keyspace create blog",
        "tenant add blog",
    ] {
        prints(dir, &format!("strata {change}"), "").await;
    }
    for name in ["shop", "photos", "admin", "taken", "old", "DEFAULT"] {
        let refused = shell(dir, &format!("strata tenant add {name}")).expect(3);
        assert!(refused.stdout.is_empty() && refused.stderr.contains("exists: choose another"));
    }
    let bearer = r#"-H "Authorization: Bearer $(cat shop.token)""#;
    let put =
        format!("curl -f --cacert cluster/ca/ca.pem {bearer} -X PUT -d pears {url}/api/txn/list");
    prints(dir, &put, "").await;
    prints(dir, "strata txn get --keyspace shop list", "pears").await;
    let put = format!("{shop_curl} -f -X PUT -d apples {url}/api/txn/cart");
    prints(dir, &put, "").await;
    prints(dir, &format!("{shop_curl} -f {url}/api/browse"), "cart").await;
    prints(
        dir,
        &format!("STRATA_KEYSPACE=shop {shop} txn get cart"),
        "apples",
    )
    .await;
    shell(dir, "STRATA_KEYSPACE=shop strata txn get --api v1 cart").expect(1);
    shell(dir, &format!("{shop} txn get cart")).expect(3);

    let [photos, photos_curl] = as_user("photos");
    for space in ["kv", "txn"] {
        prints(dir, &format!("{photos} {space} put photos/a 1"), "").await;
        prints(dir, &format!("{photos} {space} scan"), "photos/a").await;
        prints(dir, &format!("{photos} {space} scan --prefix photos/b"), "").await;
        for command in ["scan", "scan --reverse", "export"] {
            let script = format!("! {photos} {space} {command} --prefix shop/ 2>&1");
            prints(dir, &script, "permission denied").await;
        }
        let scan = format!("{photos_curl} -w %{{http_code}} {url}/api/{space}?prefix=shop/");
        prints(dir, &scan, "403").await;
    }

    // A restarted node has stored the policy.
    nodes.drain(..).for_each(Running::kill);
    nodes.push(start(1));
    let page = format!("{shop_curl} {url}/pd/api/v2/keyspaces");
    prints(dir, &page, r#"user "shop" does not have the role"#).await;
}

#[test]
fn bad_input_to_init_writes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    for (nodes, code) in [
        ("a.example", 2),
        ("a.example:1,a.example:1", 2),
        ("0.0.0.0:1", 2),
        ("::1:1", 2),
        ("a.example:1,b\"c:1", 3),
    ] {
        let target = dir.path().join("cluster");
        strata(&["init", target.to_str().unwrap(), "--nodes", nodes], b"").expect(code);
        assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 0, "{nodes}");
    }
}

#[test]
fn only_the_creation_of_an_open_cluster_on_a_network_needs_a_flag() {
    Router::run(2, async |router: &mut Router| {
        let mut cluster = Cluster::prepare(router.cluster_options());
        let first = cluster.address(1);
        let alone = vec!["--initial-cluster".to_owned(), format!("1={first}")];
        for (id, args) in [(1, alone), (2, vec!["--join".to_owned(), first])] {
            let spec = cluster.spec_mut(id);
            spec.args = args;
            spec.environment
                .retain(|(name, _)| !name.ends_with("INSECURE"));
        }
        cluster.start_node(1);
        let ended =
            eventually_sync("the refusal", || cluster.node(1).ended().ok_or("it runs")).await;
        let log = std::fs::read_to_string(&cluster.spec(1).log).unwrap();
        assert_eq!(ended.code(), Some(2), "{log}");
        assert!(
            log.contains("strata init") && log.contains("--insecure"),
            "{log}"
        );
        assert!(!cluster.spec(1).dir.exists());
        cluster.kill(1);

        // An interrupted join leaves files behind, but no store.
        let join = vec!["--join".to_owned(), cluster.address(2)];
        let alone = std::mem::replace(&mut cluster.spec_mut(1).args, join);
        cluster.start_node(1);
        let engine = cluster.spec(1).dir.join("kv/CURRENT");
        eventually_sync("the engine", || std::fs::metadata(&engine)).await;
        cluster.kill(1);
        cluster.spec_mut(1).args = alone;
        cluster.start_node(1);
        let ended =
            eventually_sync("the refusal", || cluster.node(1).ended().ok_or("it runs")).await;
        assert_eq!(ended.code(), Some(2));
        cluster.kill(1);

        cluster.spec_mut(1).args.push("--insecure".to_owned());
        cluster.start_node(1);
        cluster.wait_caught_up(1).await;
        cluster.stop(1, Signal::SIGTERM).await;
        cluster.spec_mut(1).args.pop();
        for id in [1, 2] {
            cluster.start_node(id);
            cluster.wait_caught_up(id).await;
        }
        cluster.wait_finding(2, "cluster-open").await;
    });
}

#[tokio::test]
async fn plaintext_pages_refuse_a_browser_under_an_unknown_host_name() {
    let options = ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    };
    let cluster =
        Cluster::start_with(options.with("STRATA_SERVER_HTTP_HOSTS", "known.example")).await;
    let status = |host: &str, path: &str, more: &[&str]| {
        let mut curl = Command::new("curl");
        curl.args([
            "-so",
            "/dev/null",
            "-w",
            "%{http_code}",
            "-H",
            &format!("Host: {host}"),
        ]);
        let output = curl.args(more).arg(cluster.address(1) + path).output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    };
    let pages = [
        "/",
        "/slow",
        "/why",
        "/status",
        "/regions/2",
        "/debug/regions/2",
    ];
    for path in pages
        .into_iter()
        .chain(["/pd/api/v1/regions", "/pd/api/v2/keyspaces"])
    {
        assert_eq!(status("other.example", path, &[]), "403", "{path}");
        let without_agent = ["-H", "User-Agent:", "-H", "Accept-Encoding: gzip"];
        assert_eq!(
            status("other.example", path, &without_agent),
            "403",
            "{path}"
        );
        // The command line of every release sends only `Host` and `Connection`.
        let command_line = ["-H", "User-Agent:", "-H", "Accept:"];
        assert_ne!(
            status("other.example", path, &command_line),
            "403",
            "{path}"
        );
        for host in ["localhost:2379", "127.0.0.1", "known.example"] {
            assert_ne!(status(host, path, &[]), "403", "{host}{path}");
        }
    }
    for path in ["/healthz", "/readyz", "/metrics", "/pd/api/v1/health"] {
        assert_ne!(status("other.example", path, &[]), "403", "{path}");
    }
    cluster.wait_no_finding(1, "cluster-open").await;
}
