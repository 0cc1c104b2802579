//! What undo and restores do with the locks of applications.

use std::time::Duration;

use strata_client::txn::LockOptions;

use super::*;

async fn acquire(client: &TxnClient, key: &[u8], owner: &str) -> u64 {
    let ttl = Duration::from_secs(3600);
    // Owner `b` stores a value in the lock, so that the tests cover lock records with and without
    // one.
    let options = LockOptions::default().with_value((owner == "b").then(|| "value".to_owned()));
    let acquired = client.acquire_lock_with(key, owner, ttl, &options);
    acquired.await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn undo_and_overwrite_revive_no_token_and_evict_no_holder() {
    let (cluster, client) = &node().await;
    let mut superseded = Vec::new();
    for key in [&b"passed"[..], b"released", b"replaced"] {
        superseded.push((key, acquire(client, key, "a").await));
    }
    let (time, archive) = (now(client).await, archive_of(cluster, &[]));
    for (key, token) in &superseded {
        client.release_lock(key, *token).await.unwrap();
    }
    let (passed, new) = (
        acquire(client, b"passed", "b").await,
        acquire(client, b"new", "b").await,
    );
    for (line, input) in [
        (&*format!("undo --yes --to {time}"), &[][..]),
        ("backup restore - --overwrite", &archive),
    ] {
        ok(cluster, "txn put z 1; txn put replaced data");
        let printed = run(cluster, &words(line), input).expect(0).stdout;
        for (key, token) in &superseded {
            assert!(!passes(client, key, *token).await, "{line}");
        }
        assert!(passes(client, b"passed", passed).await && passes(client, b"new", new).await);
        assert!(printed.contains("3 locks left unchanged"), "{printed}");
        assert_eq!(
            ok(cluster, "txn scan --keys-only; txn get z"),
            "new passed z 0"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_lock_is_free_and_its_tokens_rise_although_the_clock_is_behind() {
    let ((source, _), target) = &tokio::join!(node_with_clock(86_400), one_node());
    let client = transactions(&source.client().await, ApiVersion::V1);
    commit(&client, b"z", "0").await;
    let mut last = acquire(&client, b"job", "b").await;
    let done = json(target, &words("backup restore -"), &archive_of(source, &[]));
    let client = transactions(&target.client().await, ApiVersion::V1);
    for owner in ["b", "a"] {
        assert!(!passes(&client, b"job", last).await);
        let token = acquire(&client, b"job", owner).await;
        assert!(
            token > last && passes(&client, b"job", token).await,
            "{token} after {last}"
        );
        client.release_lock(b"job", token).await.unwrap();
        last = token;
    }
    assert_eq!(done["released_locks"], 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn data_with_the_fields_of_a_lock_is_restored_and_every_skipped_key_is_named() {
    let ((cluster, client), target) = &tokio::join!(node(), one_node());
    let token = acquire(client, b"job", "a").await;
    acquire(client, b"unchanged", "a").await;
    let lock = ok(cluster, "txn get job");
    // Its token is a timestamp of this cluster, but it expires a day later.
    let session = format!(
        r#"{{"owner":"alice","token":"{token}","expires_ms":{}}}"#,
        (token >> 18) + 86_400_000
    );
    ok(
        cluster,
        &format!(
            "txn put session {session}; txn put taken data; txn put copy {lock}; kv put raw {lock}"
        ),
    );
    let (time, archive) = (now(client).await, archive_of(cluster, &[]));
    client.release_lock(b"job", token).await.unwrap();
    ok(cluster, "txn del taken; txn del copy");
    acquire(client, b"taken", "a").await;
    let named = |done: &Finished| {
        let lines = done
            .stderr
            .lines()
            .filter(|line| line.contains("counts as a lock"));
        Vec::from_iter(lines.map(|line| words(line)[0])).join(" ")
    };
    for (line, input) in [
        (&*format!("undo --yes --to {time}"), &[][..]),
        ("backup restore - --overwrite", &archive),
    ] {
        ok(cluster, "txn del session");
        let done = run(cluster, &words(line), input).expect(0);
        assert_eq!(ok(cluster, "txn get session"), session);
        // The copy is just what a client of 0.8.0 writes as its lock.
        assert_eq!(named(&done), r#""copy" "taken""#);
        // The lock's key was deleted when it was released, and the restore must not bring it back.
        attempt(cluster, "txn get job").expect(1);
    }
    let done = run(target, &words("backup restore -"), &archive).expect(0);
    assert_eq!(
        ok(target, "txn scan --keys-only; txn get session; kv get raw"),
        format!("copy session taken z {session} {lock}")
    );
    assert!(done.stdout.contains("3 locks released"), "{done:?}");
    assert!(ok(target, "txn get copy").ends_with(r#""expires_ms":0}"#));
    assert_eq!(named(&done), r#""copy""#);
    assert!(!done.stderr.contains("check the clocks"), "{done:?}");
    let refused = client.acquire_lock(b"z", "a", HOUR).await;
    assert_eq!(refused, Err(strata_client::txn::LockError::NotALock));
}
