//! Runs the commands in `docs/security.md`, and checks what the two applications in that guide are
//! then allowed to do.

use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use strata_tests::tls_flags;
use strata_tests::{eventually_sync, strata};

use super::Load;
use super::recipe::Recipe;

#[tokio::test(flavor = "multi_thread")]
async fn following_the_security_guide_isolates_two_applications_without_downtime() {
    let recipe = Recipe::from_guide();
    let mut cluster = recipe.start_open(3);
    cluster.wait_ready().await;
    cluster.wait_bootstrapped().await;
    let endpoints = cluster.endpoints_flag();
    let run = |user: &str, command: &str| {
        let flags = tls_flags(&recipe.files(user));
        let mut args = vec!["--endpoints", &endpoints, "--timeout", "60"];
        args.extend(flags.iter().map(String::as_str));
        args.extend(command.split(' '));
        strata(&args, b"")
    };
    let allowed = |user: &str, command: &str| run(user, command).expect(0).stdout;

    let load = Load::begin(cluster.client().await, "load");
    load.wait_for_progress().await;
    allowed("shop", "kv put shop/before cart");
    recipe.follow(&cluster, "Add users");
    allowed("billing", "txn put before invoice --keyspace billing");
    // Access control is not enabled yet, so a user can still read the other user's keys.
    assert_eq!(allowed("billing", "kv get shop/before"), "cart\n");

    recipe.follow(&cluster, "Enable access control");
    recipe.follow(&cluster, "Tokens");
    recipe.follow(&cluster, "Open the status page");
    recipe.follow(&cluster, "Renew certificates");
    for id in cluster.ids() {
        eventually_sync("a reload", || {
            let log = cluster.output(id);
            log.contains("reloaded the TLS certificates")
                .then_some(())
                .ok_or(log)
        })
        .await;
    }
    load.wait_for_progress().await;
    load.end().await;
    allowed("shop", "kv put shop/after cart");
    allowed("billing", "txn put after invoice --keyspace billing");

    for (user, command) in [
        ("billing", "kv get shop/before"),
        ("billing", "kv put shop/before changed"),
        ("shop", "txn get before --keyspace billing"),
        ("shop", "txn put before changed --keyspace billing"),
        ("shop", "auth disable"),
    ] {
        let error = run(user, command).expect(3).stderr;
        assert!(error.contains("permission denied"), "{command}: {error}");
    }
    assert_eq!(allowed("shop", "kv get shop/before"), "cart\n");
    let invoice = allowed("billing", "txn get before --keyspace billing");
    assert_eq!(invoice, "invoice\n");

    allowed("admin", "kv put other secret");
    let keys = allowed("shop", "kv scan");
    let has_own = keys.contains("shop/before") && keys.contains("shop/after");
    assert!(has_own && !keys.contains("other"), "{keys}");

    for (message, user) in [
        ("enable access control", "admin"),
        ("refused a call", "billing"),
    ] {
        eventually_sync("a log line that names the user", || {
            let logs = [1, 2, 3].map(|id| cluster.output(id)).join("\n");
            let mut lines = logs.lines();
            let is_logged = lines.any(|line| line.contains(message) && line.contains(user));
            is_logged.then_some(()).ok_or(message)
        })
        .await;
    }

    recipe.follow(&cluster, "Limit space");
    let (file, mut value) = (
        tempfile::NamedTempFile::new().unwrap(),
        vec![0u8; 1_080_000],
    );
    ChaCha8Rng::seed_from_u64(0).fill_bytes(&mut value);
    std::fs::write(&file, value).unwrap();
    for number in 0..10 {
        allowed(
            "shop",
            &format!("kv put shop/photo{number} --file {}", file.path().display()),
        );
    }
    let exits_with = async |code, user, command, text| {
        eventually_sync(command, || {
            let done = run(user, command);
            let output = done.stdout + &done.stderr;
            (done.code == code && output.contains(text))
                .then_some(())
                .ok_or(output)
        })
        .await;
    };
    let refusal = r#"quota exceeded: prefix "shop/""#;
    exits_with(3, "shop", "kv put shop/after cart", refusal).await;
    exits_with(3, "shop", "txn put shop/order new", refusal).await;
    let client = cluster.client().await;
    let error = client.put(b"shop/by-admin", "v").await.unwrap_err();
    assert!(error.to_string().contains(refusal), "{error}");
    exits_with(0, "admin", "why", r#"prefix "shop/" holds 10 MiB"#).await;
    exits_with(
        0,
        "admin",
        "usage --prefix shop/photo --format json",
        r#""keys":10,"#,
    )
    .await;
    exits_with(0, "shop", "usage", "10.0 MiB (exceeded)").await;
    exits_with(3, "shop", "usage --keyspace billing", "permission denied").await;
    exits_with(
        3,
        "shop",
        "quota remove --prefix shop/",
        "permission denied",
    )
    .await;
    allowed("billing", "txn put third invoice --keyspace billing");
    // This key shares a region with those of `shop`.
    allowed("admin", "kv put shop0 neighbour");
    assert_eq!(allowed("shop", "kv get shop/before"), "cart\n");
    allowed("shop", "txn delete shop/order");
    // A restart flushes the values to files, where a deletion frees no space.
    for id in cluster.ids() {
        cluster.stop(id, nix::sys::signal::SIGTERM).await;
        cluster.start_node(id);
    }
    exits_with(3, "shop", "txn put shop/order new", refusal).await;
    allowed("shop", "kv delete shop/photo0");
    exits_with(0, "shop", "txn put shop/order new", "").await;

    cluster.kill(3);
    let warning = run("admin", "user add late").expect(0).stderr;
    assert!(warning.contains("store 3 has not confirmed"), "{warning}");
}
