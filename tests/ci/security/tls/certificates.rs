//! The messages that operators see with valid, unusable and expiring OpenSSL certificates.

use std::time::UNIX_EPOCH;

use strata_client::Security;
use strata_tests::tls_flags;
use strata_tests::{Cluster, Running, eventually_sync, strata};

use super::recipe::{Edits, Recipe};

const WRONG_HOST: Edits = &[(",IP:127.0.0.1", "")];

async fn wait_for_text(parts: &[&str], read: impl Fn() -> String) {
    eventually_sync(&format!("{parts:?}"), || {
        let text = read();
        parts
            .iter()
            .all(|part| text.contains(part))
            .then_some(())
            .ok_or(text)
    })
    .await;
}

/// Returns the output of `strata why` for node 1.
fn why(recipe: &Recipe, cluster: &Cluster) -> String {
    let (flags, address) = (tls_flags(&recipe.files("admin")), cluster.address(1));
    let mut args = vec!["why", "--endpoints", &address];
    args.extend(flags.iter().map(String::as_str));
    let finished = strata(&args, b"");
    finished.stdout + &finished.stderr
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_forms_once_a_missing_key_usage_is_added() {
    if !strata_tests::has_tools("TLS", &["openssl"]) {
        return;
    }
    let recipe = Recipe::new(&[]);
    recipe.issue(&[("serverAuth,clientAuth", "serverAuth")]);
    let mut cluster = recipe.start(3);
    wait_for_text(
        &["node1.pem", "add clientAuth", "TLS handshake failed"],
        || cluster.output(1),
    )
    .await;
    let advice = [
        "node1.pem",
        "add clientAuth",
        "fix the certificate of node 1",
    ];
    wait_for_text(&advice, || why(&recipe, &cluster)).await;

    recipe.issue(&[]);
    cluster.wait_ready().await;
    cluster.wait_no_finding(1, "certificate-unusable").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_joins_once_its_bad_certificate_is_replaced() {
    if !strata_tests::has_tools("TLS", &["openssl"]) {
        return;
    }
    let recipe = Recipe::new(&[]);
    recipe.issue(&[]);
    let mut cluster = recipe.start_open(1);
    cluster.wait_ready().await;
    recipe.issue(&[
        ("serverAuth,clientAuth", "serverAuth"),
        ("node1 node2 node3", "node2"),
    ]);
    let id = cluster.prepare_join();
    let flags = tls_flags(&recipe.files("node2"));
    cluster.spec_mut(id).args.extend(flags);
    cluster.start_node(id);
    wait_for_text(&["node2.pem", "add clientAuth"], || cluster.output(id)).await;
    recipe.issue(&[("node1 node2 node3", "node2")]);
    cluster.wait_caught_up(id).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_for_the_wrong_host_is_reported_at_startup_and_renewal() {
    if !strata_tests::has_tools("TLS", &["openssl"]) {
        return;
    }
    const CAUSE: &str = "not valid for name 127.0.0.1";
    let recipe = Recipe::new(&[]);
    recipe.issue(WRONG_HOST);
    let mut cluster = recipe.start(1);
    wait_for_text(&["node1.pem", CAUSE], || cluster.output(1)).await;
    wait_for_text(&[CAUSE, "check the certificates"], || {
        why(&recipe, &cluster)
    })
    .await;
    recipe.issue(&[]);
    cluster.wait_ready().await;

    recipe.issue(WRONG_HOST);
    let finding = ["keeps its previous certificate", "node1.pem", CAUSE];
    wait_for_text(&finding, || why(&recipe, &cluster)).await;
    wait_for_text(&["keeping the previous TLS certificates"], || {
        cluster.output(1)
    })
    .await;
    cluster.wait_ready().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_show_certificate_expiry_to_unauthenticated_clients() {
    if !strata_tests::has_tools("TLS", &["openssl", "curl"]) {
        return;
    }
    let recipe = Recipe::new(&[]);
    recipe.issue(&[]);
    let mut cluster = recipe.start(1);
    cluster.wait_ready().await;
    let address = cluster.address(1);
    let get = |path: &str| {
        recipe.shell(&format!(
            "curl -sS -m 60 -w 'status %{{http_code}}' --cacert ca.pem https://{address}{path}"
        ))
    };
    for path in ["/healthz", "/readyz", "/metrics"] {
        wait_for_text(&["status 200"], || get(path)).await;
    }
    assert!(get("/why").ends_with("status 403"));
    let expiry =
        recipe.shell("date +%s -d \"$(openssl x509 -in node1.pem -noout -enddate | cut -d= -f2)\"");
    let gauge = format!("strata_certificate_expiry_timestamp_seconds {expiry}");
    let finding = |value: u8| format!("strata_finding{{kind=\"certificate-expiring\"}} {value}");
    wait_for_text(&[&gauge, &finding(0)], || get("/metrics")).await;

    // Replace the CA certificate with one that expires immediately, so that its renewal is due.
    // From here on, fetch the metrics with the harness, because curl rejects an expired CA.
    recipe.shell("openssl x509 -in ca.pem -signkey ca.key -days 0 -out new.pem; mv new.pem ca.pem");
    let metrics = || {
        cluster
            .page(1, "/metrics")
            .map(|page| page.body)
            .unwrap_or_default()
    };
    wait_for_text(&[&finding(1)], metrics).await;
    wait_for_text(&["ca.pem expire", "renew"], || why(&recipe, &cluster)).await;
    wait_for_text(&["due for renewal"], || cluster.output(1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_command_reports_an_unsupported_certificate_hash() {
    if !strata_tests::has_tools("TLS", &["openssl"]) {
        return;
    }
    let recipe = Recipe::new(&[]);
    recipe.issue(&[]);
    let mut cluster = recipe.start(1);
    cluster.wait_ready().await;
    recipe.issue(&[
        ("-sha256", "-sha1"),
        ("node1 node2 node3", "node3"),
        ("admin shop billing", "rejected"),
    ]);
    let (flags, address) = (tls_flags(&recipe.files("rejected")), cluster.address(1));
    let archive = recipe.files("archive").key.display().to_string();
    let commands: [&[&str]; 10] = [
        &["kv", "get", "k"],
        &["txn", "get", "k"],
        &["status"],
        &["why"],
        &["region", "show", "2"],
        &["store", "list"],
        &["operator", "pause"],
        &["backup", "create", &archive],
        &["bench", "put"],
        &["check"],
    ];
    let running = commands.map(|command| {
        let mut args = vec!["--endpoints", &address, "--timeout", "1"];
        args.extend(flags.iter().map(String::as_str));
        args.extend(command);
        (command, Running::start(&args))
    });
    for (command, process) in running {
        let error = process.wait().expect(3).stderr;
        let cause = "rejected.pem cannot be used: it is signed using ECDSA with SHA-1";
        assert!(error.contains(cause), "{command:?}: {error}");
    }
}

/// Returns the problem that a node would report for the certificate files of `name`, or an empty
/// string if there is none.
fn problem(recipe: &Recipe, name: &str) -> String {
    match Security::read(recipe.files(name)) {
        Ok(security) => {
            let node = security.credentials.serving_at("127.0.0.1:2379");
            node.check(UNIX_EPOCH.elapsed().unwrap())
                .defect
                .unwrap_or_default()
        }
        Err(error) => error.to_string(),
    }
}

#[test]
fn common_openssl_mistakes_are_explained() {
    if !strata_tests::has_tools("TLS", &["openssl"]) {
        return;
    }
    const SECP256K1: Edits = &[("P-256", "secp256k1")];
    let cases: [(Edits, Edits, &str, &str); 4] = [
        (&[], SECP256K1, "node1", "node1.key cannot be used: the key"),
        (SECP256K1, &[], "node1", "P-256 or P-384 CA key"),
        (
            &[],
            &[("-sha256", "-sha1")],
            "node1",
            "ECDSA with SHA-1, which is not supported (sign it with SHA-256",
        ),
        (&[], &[], "ca", "it is a CA certificate"),
    ];
    for (ca, leaf, name, expected) in cases {
        let recipe = Recipe::new(ca);
        recipe.issue(leaf);
        let problem = problem(&recipe, name);
        assert!(problem.contains(expected), "{expected}: {problem}");
    }
}

#[test]
fn x509_version_1_certificate_gets_a_clear_error() {
    if !strata_tests::has_tools("TLS", &["openssl"]) {
        return;
    }
    let recipe = Recipe::new(&[]);
    recipe.issue(&[]);
    // Use a checked-in version 1 certificate, because not every OpenSSL release creates one.
    std::fs::write(
        recipe.files("node1").certificate,
        include_str!("version_1.pem"),
    )
    .unwrap();
    let problem = problem(&recipe, "node1");
    assert!(
        problem.contains("node1.pem cannot be used: it is not X.509 version 3"),
        "{problem}"
    );
}

#[test]
fn documented_key_types_are_accepted() {
    if !strata_tests::has_tools("TLS", &["openssl"]) {
        return;
    }
    const DEFAULT: &str = "ec -pkeyopt ec_paramgen_curve:P-256";
    for edit in [
        ("P-256", "P-384"),
        ("P-256", "P-521"),
        ("-sha256", "-sha512"),
        (DEFAULT, "rsa:2048"),
        (DEFAULT, "ed25519"),
    ] {
        let recipe = Recipe::new(&[]);
        recipe.issue(&[edit, ("node1 node2 node3", "node1")]);
        assert_eq!(problem(&recipe, "node1"), "");
    }
}
