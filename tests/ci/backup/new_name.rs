//! `strata backup restore --as`.

use super::*;

fn keys(cluster: &Cluster, name: &str) -> String {
    ok(
        cluster,
        &format!("txn scan --keyspace {name}; kv scan --keyspace {name}"),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn keyspace_is_restored_beside_its_original() {
    let ((cluster, client), dir) = (&node().await, tempfile::tempdir().unwrap());
    let repo = text(dir.path());
    ok(
        cluster,
        "keyspace create shop; keyspace create other; txn put o 0 --keyspace other",
    );
    ok(
        cluster,
        "txn put a 0 --keyspace shop; txn put b 0 --keyspace shop; kv put r 0 --keyspace shop",
    );
    let _follower = follow(cluster, repo);
    let (time, archive) = (backed_up(client, repo).await, archive_of(cluster, &[]));
    ok(
        cluster,
        "txn del a --keyspace shop; txn put b 1 --keyspace shop",
    );
    let restore = |flags: &str| {
        run(
            cluster,
            &words(&format!("backup restore - {flags}")),
            &archive,
        )
    };
    assert_fails(restore("--as old"), "--keyspace");
    assert_fails(restore("--keyspace shop --as other"), "has data");
    restore("--keyspace shop --as old --overwrite").expect(2);

    // A truncated pipe leaves the restore incomplete. Only the same source and target resume it.
    let line = words("backup restore - --keyspace shop --as old");
    assert_fails(
        run(cluster, &line, &archive[..archive.len() - 1]),
        "incomplete",
    );
    assert_fails(restore("--keyspace other --as old"), "incomplete");
    restore("--keyspace shop --prefix b --as DEFAULT").expect(0);
    assert_eq!(json(cluster, &line, &archive)["resumed"], true);
    ok(
        cluster,
        &format!("backup restore {repo} --at {time} --keyspace shop --as older"),
    );
    assert_eq!(
        ["old", "older", "DEFAULT", "shop", "other"].map(|name| keys(cluster, name)),
        ["a 0 b 0 r 0", "a 0 b 0 r 0", "b 0", "b 1 r 0", "o 0"]
    );

    // The rest of the manual's recipe.
    let rows = attempt(cluster, "txn export --keyspace old --prefix a")
        .expect(0)
        .stdout;
    run(
        cluster,
        &words("txn import - --keyspace shop"),
        rows.as_bytes(),
    )
    .expect(0);
    ok(cluster, "keyspace disable old; keyspace delete old");
    assert_eq!(keys(cluster, "shop"), "a 0 b 1 r 0");
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_copy_does_not_choose_the_time_of_a_later_overwrite() {
    let ((cluster, client), dir) = (&node().await, tempfile::tempdir().unwrap());
    let repo = text(dir.path());
    ok(
        cluster,
        &format!(
            "keyspace create shop; txn put a {} --keyspace shop",
            "0".repeat(1000)
        ),
    );
    let _follower = follow(cluster, repo);
    backed_up(client, repo).await;
    let restore = format!("backup restore {repo} --keyspace shop");
    let slow = start(
        cluster,
        &words(&format!("{restore} --as old --rate-limit 1B")),
    );
    undo_command::wait_for_marker(cluster).await;
    slow.kill();
    ok(cluster, "txn put a 1 --keyspace shop");
    backed_up(client, repo).await;
    ok(cluster, &format!("{restore} --overwrite"));
    assert_eq!(keys(cluster, "shop"), "a 1");
}

/// Leaves a restore incomplete, with its keyspace `name` created.
async fn interrupt(cluster: &Cluster, restore: &str, name: &str) {
    let slow = start(cluster, &words(&format!("{restore} --rate-limit 1B")));
    strata_tests::eventually_sync("the keyspace", || {
        let list = ok(cluster, "keyspace list");
        words(&list).contains(&name).then_some(()).ok_or(list)
    })
    .await;
    slow.kill();
    assert!(json(cluster, &["status"], b"")["incomplete_restore"].is_string());
}

/// Starts a node and its continuous backup, with a keyspace `shop` that is slow to restore.
async fn followed_shop(repo: &str) -> (Cluster, TxnClient, Running) {
    let (cluster, client) = node().await;
    let value = "0".repeat(1000);
    ok(
        &cluster,
        &format!("keyspace create shop; txn put a {value} --keyspace shop"),
    );
    let follower = follow(&cluster, repo);
    backed_up(&client, repo).await;
    (cluster, client, follower)
}

#[tokio::test(flavor = "multi_thread")]
async fn abandoned_copy_stops_no_backup_and_ends_with_its_keyspace() {
    let [dir, second] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let repo = text(dir.path());
    let (cluster, client, _follower) = &followed_shop(repo).await;
    let restore = format!("backup restore {repo} --keyspace shop --as old");
    interrupt(cluster, &restore, "old").await;
    let follow_once = format!("backup follow --once {}", text(second.path()));
    for backup in ["backup create /dev/null", &follow_once] {
        let done = attempt(cluster, backup).expect(0);
        assert!(done.stderr.contains("is incomplete"), "{done:?}");
    }
    assert_fails(
        attempt(cluster, "backup create /dev/null --keyspace old"),
        "is incomplete",
    );

    // Deleting an unrelated keyspace, or only disabling this one, must not end the incomplete
    // restore.
    ok(
        cluster,
        "keyspace create other; keyspace disable other; keyspace delete other; keyspace disable old",
    );
    ok(cluster, "backup create /dev/null");
    assert!(json(cluster, &["status"], b"")["incomplete_restore"].is_string());
    ok(cluster, "keyspace delete old; txn put a 1 --keyspace shop");
    backed_up(client, repo).await;
    ok(cluster, &restore);
    assert_eq!(keys(cluster, "old"), "a 1");
    assert!(json(cluster, &["status"], b"")["incomplete_restore"].is_null());
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_can_be_abandoned_after_its_keyspace_is_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let repo = text(dir.path());
    let (cluster, _, _follower) = &followed_shop(repo).await;
    let restore = format!("backup restore {repo} --keyspace shop --as old");
    interrupt(cluster, &restore, "old").await;
    ok(
        cluster,
        "keyspace disable old; keyspace delete old; backup abandon",
    );
    assert!(json(cluster, &["status"], b"")["incomplete_restore"].is_null());
}

#[tokio::test(flavor = "multi_thread")]
async fn marker_that_version_0_7_0_has_left_lends_its_time_only_to_its_own_keyspace() {
    let dir = tempfile::tempdir().unwrap();
    let repo = text(dir.path());
    let (cluster, client, _follower) = &followed_shop(repo).await;
    let restore = format!("backup restore {repo} --keyspace shop --as old");
    interrupt(cluster, &restore, "old").await;
    let raw = cluster.client().await;
    let mut left = markers(&raw).await.remove(0);
    left.marker.as_mut().unwrap().owner = 1;
    update_marker(&raw, Action::Begin, &left).await;
    ok(cluster, "txn put a 1 --keyspace shop");
    backed_up(client, repo).await;
    let resumed = attempt(cluster, &restore).expect(0);
    assert_eq!(keys(cluster, "old").len(), 1002);

    // The marker of a restore whose keyspace was deleted must block no command. But it looks like
    // the marker of a restore that is about to create its keyspace, so only a command that writes
    // the same keys may remove it.
    for command in [&*restore, "backup create /dev/null", "undo --yes --to -0s"] {
        ok(cluster, "keyspace disable old; keyspace delete old");
        update_marker(&raw, Action::Begin, &left).await;
        let done = attempt(cluster, command).expect(0);
        assert!(!done.stderr.contains("incomplete"), "{done:?}");
        if command == restore {
            assert_eq!(keys(cluster, "old"), "a 1");
        } else {
            ok(cluster, "keyspace create old");
        }
        let count = markers(&raw).await.len();
        assert_eq!(
            count,
            usize::from(!command.starts_with("undo")),
            "{command}"
        );
    }
    assert!(
        resumed
            .stderr
            .contains("resuming the incomplete restore of"),
        "{resumed:?}"
    );

    // A restore can be interrupted after it has recorded its marker, but before it has created its
    // keyspace. Another keyspace may then take the ID that the marker names.
    let id = json(cluster, &words("keyspace create taken"), b"")["id"]
        .as_u64()
        .unwrap();
    for range in &mut left.ranges {
        let key = |mode, id: u64| Bytes::from(vec![mode, 0, 0, id as u8]);
        (range.start, range.end) = (key(range.start[0], id), key(range.start[0], id + 1));
    }
    update_marker(&raw, Action::Begin, &left).await;
    ok(cluster, &restore);
    assert_eq!(keys(cluster, "old"), "a 1");
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_of_a_deleted_keyspace_under_its_own_name_resumes_and_still_stops_backups() {
    let (cluster, _) = &node().await;
    ok(cluster, "keyspace create shop; txn put a 0 --keyspace shop");
    let archive = archive_of(cluster, &["--keyspace", "shop"]);
    ok(cluster, "keyspace disable shop; keyspace delete shop");
    let line = words("backup restore -");
    assert_fails(
        run(cluster, &line, &archive[..archive.len() - 1]),
        "incomplete",
    );
    assert_fails(attempt(cluster, "backup create /dev/null"), "is incomplete");
    assert_eq!(json(cluster, &line, &archive)["resumed"], true);
    assert_eq!(keys(cluster, "shop"), "a 0");
}
