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
        paste(&printed, 2).await;
        assert_eq!(txn(&["scan $ p"]), "$'/a 2 $'/b 1 other 1");

        let page = json(cluster, &words(&format!("txn history {space} $'/a")), b"");
        let items = page["items"].as_array().unwrap();
        let values = Vec::from_iter(items.iter().map(|item| item["value"].as_str()));
        assert_eq!(values, [Some("2"), None, Some("2"), Some("1")]);
        paste(
            &history(cluster, &format!("{space} $'/a --at {}", items[2]["ts"])),
            0,
        )
        .await;
        assert_eq!(txn(&["scan $ p"]), "$'/a 1 $'/b 1 other 1");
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
