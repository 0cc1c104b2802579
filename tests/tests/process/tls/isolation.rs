//! Runs the commands in `docs/security.md`, and checks what the two applications in that guide are
//! then allowed to do.

use strata_tests::{eventually_sync, strata};

use super::Load;
use super::recipe::Recipe;

#[tokio::test(flavor = "multi_thread")]
async fn following_the_security_guide_isolates_two_applications_without_downtime() {
    let recipe = Recipe::from_guide();
    let mut cluster = recipe.start(3);
    cluster.wait_ready().await;
    cluster.wait_bootstrapped().await;
    let endpoints = cluster.endpoints_flag();
    let run = |user: &str, command: &str| {
        let flags = super::flags(&recipe.files(user));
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
    cluster.kill(3);
    let warning = run("admin", "user add late").expect(0).stderr;
    assert!(warning.contains("store 3 has not confirmed"), "{warning}");
}
