//! `strata txn history`, and the undo commands that it prints.

use super::*;

/// Runs the command in the `index`th line from the end of a history, as a shell without the test's flags would.
async fn paste(history: &str, index: usize) {
    let line = history.lines().nth_back(index).unwrap();
    let log = tempfile::NamedTempFile::new().unwrap();
    let mut undo = Running::shell(&format!("{line} --yes --timeout 2m"), &[], log.path());
    let code = strata_tests::eventually_sync(line, || undo.exit_code().ok_or(())).await;
    let printed = std::fs::read_to_string(log.path()).unwrap();
    assert_eq!(code, 0, "{printed}");
}

fn history(cluster: &Cluster, flags: &str) -> String {
    let printed = attempt(cluster, &format!("txn history {flags}"))
        .expect(0)
        .stdout;
    // Otherwise, pasting its command would use the default address.
    assert!(!printed.contains("strata undo") || printed.contains(" --endpoints="));
    printed
}

#[tokio::test(flavor = "multi_thread")]
async fn printed_commands_undo_the_largest_deletion_and_a_chosen_version() {
    let (cluster, _) = &node().await;
    ok(cluster, "keyspace create shop");
    for space in ["", "--api v2", "--keyspace shop"] {
        let txn = |lines: &[&str]| {
            let lines = Vec::from_iter(lines.iter().map(|line| format!("txn {space} {line}")));
            ok(cluster, &lines.join(";"))
        };
        txn(&["put $'/a 1", "put $'/a 2", "put $'/b 1"]);
        let deleted = attempt(cluster, &format!("txn {space} del --prefix $'/")).expect(0);
        assert_eq!(deleted.stdout, "ok\n");
        assert_eq!(deleted.stderr.lines().next(), Some("2 keys deleted"));
        txn(&["put $'/c 1", "put other 1"]);

        let printed = history(cluster, &format!("{space} --prefix $'/ --limit 1"));
        assert!(
            printed.contains("the largest deletion, of 2 keys"),
            "{printed}"
        );
        paste(&printed, 4).await;
        assert_eq!(txn(&["scan $ p"]), "$'/a 2 $'/b 1 $'/c 1 other 1");

        let page = json(cluster, &words(&format!("txn history {space} $'/a")), b"");
        let items = page["items"].as_array().unwrap();
        let values = Vec::from_iter(items.iter().map(|item| item["value"].as_str()));
        assert_eq!(values, [Some("2"), None, Some("2"), Some("1")]);
        paste(
            &history(cluster, &format!("{space} $'/a --at {}", items[2]["ts"])),
            0,
        )
        .await;
        assert_eq!(txn(&["scan $ p"]), "$'/a 1 $'/b 1 $'/c 1 other 1");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn printed_commands_change_only_the_listed_keys_of_this_cluster() {
    let ((cluster, _), (other, _)) = &tokio::join!(node(), node());
    ok(cluster, "keyspace create shop");
    let put_all = |value: u32| {
        for space in ["", "--api v2", "--keyspace shop"] {
            ok(
                cluster,
                &format!("txn {space} put limit {value}; txn {space} put limit2 {value}"),
            );
        }
    };
    let values = || {
        let scans = "txn scan l m; txn --api v2 scan l m; txn --keyspace shop scan l m";
        ok(cluster, scans)
            .replace("limit2 ", "")
            .replace("limit ", "")
    };
    put_all(1);
    put_all(2);
    ok(other, "txn put limit newer");

    // Where the address leads to another cluster, the version protects it.
    let printed = history(cluster, "limit");
    let command = printed.rsplit_once("strata ").unwrap().1.trim_end();
    let misled = command.replace(
        &format!("--endpoints={}", cluster.endpoints_flag()),
        "--yes",
    );
    assert_fails(attempt(other, &misled), "another cluster");
    assert_eq!(ok(other, "txn get limit"), "newer");

    let done = ok(cluster, &format!("{command} --yes"));
    assert_eq!(values(), "1 2 2 2 2 2");
    put_all(3);
    paste(done.split('`').nth(1).unwrap(), 0).await;
    assert_eq!(values(), "2 3 3 3 3 3");

    put_all(4);
    paste(&history(cluster, "--api v2 limit"), 0).await;
    assert_eq!(values(), "4 4 3 4 4 4");
    put_all(5);
    paste(&history(cluster, ""), 0).await;
    assert_eq!(values(), "5 4 5 5 5 5");

    // Without `--api`, a prefix also covers the keyspace DEFAULT.
    let page = json(cluster, &words("txn history limit"), b"");
    let before = page["items"][0]["before"].as_str().unwrap();
    ok(cluster, &format!("undo --prefix limit --to {before} --yes"));
    assert_eq!(values(), "4 4 3 4 5 5");
    for flags in ["--key=", "--key a --prefix a", "--api v1 --keyspace shop"] {
        attempt(cluster, &format!("undo --to {before} --yes {flags}")).expect(2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn history_begins_after_an_erasure_only_for_the_erased_keys() {
    let (cluster, _) = &node().await;
    ok(
        cluster,
        "txn put a/1 1; txn put b/1 1; txn delete-range --prefix a/; txn put a/2 1",
    );
    for (prefix, cause, key) in [("a/", "erased", "a/2"), ("b/", "created", "b/1")] {
        let page = json(cluster, &["txn", "history", "--prefix", prefix], b"");
        assert_eq!(page["begins"]["cause"], cause);
        let items = page["items"].as_array().unwrap();
        assert_eq!(Vec::from_iter(items.iter().map(|item| &item["key"])), [key]);
    }
    let printed = history(cluster, "a/1");
    assert!(
        printed.starts_with("no changes") && printed.contains("range deletion"),
        "{printed}"
    );
    for command in ["history", "watch --until -0s --snapshot"] {
        for (keys, has_hint) in [("b/", true), ("b/1", false), ("--prefix b/", false)] {
            let done = attempt(cluster, &format!("txn {command} {keys}")).expect(0);
            assert_eq!(done.stderr.contains("add --prefix"), has_hint, "{done:?}");
        }
    }
}
