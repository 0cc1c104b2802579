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
