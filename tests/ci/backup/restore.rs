//! Tests which data a restore recovers, and how it resumes.

use std::io::Write;

use strata_client::clerk::Clerk;
use strata_tests::eventually_sync;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn restore_reproduces_every_key_space_from_full_and_prefix_backups() {
    let source = one_node().await;
    let raw = source.client().await;
    let (v1, v2) = (
        transactions(&raw, ApiVersion::V1),
        transactions(&raw, ApiVersion::V2AllKeyspaces),
    );
    for (client, key) in [
        (&v1, &b"user/1"[..]),
        (&v1, b"zone"),
        (&v2, b"x\0\0\0user/1"),
        (&v2, b"x\0\0\x07user/1"),
    ] {
        commit(client, key, key.repeat(60)).await;
    }
    commit(&v1, b"deleted", "value").await;
    eventually("a deletion", || {
        v1.run(async |txn| txn.delete(b"deleted").await)
    })
    .await;
    for (key, ttl) in [
        (&b""[..], 0),
        (b"user/1", 0),
        (b"user/2", 86_400),
        (b"\xff\xff", 0),
    ] {
        eventually("a put", || raw.put_with_ttl(key, key.to_vec(), ttl)).await;
    }
    for key in [&b"r\0\0\0user/1"[..], b"r\0\0\0zone", b"r\xff\0\0user/1"] {
        load(&raw, RawSpace::RawV2, key, "v2", u64::MAX / 2).await;
    }
    let stored = [
        dump(&raw, RawSpace::RawV1).await,
        dump(&raw, RawSpace::RawV2).await,
    ];
    assert_eq!([stored[0].len(), stored[1].len()], [4, 3]);

    let exported = run(&source, &["kv", "export"], b"").expect(0);
    let omitted =
        "omits the cluster's API v1 transactional and API v2 transactional and API v2 raw data";
    assert!(exported.stderr.contains(omitted), "{exported:?}");

    let target = Cluster::start_stable().await;
    let restored = json(
        &target,
        &["backup", "restore", "-"],
        &archive_of(&source, &[]),
    );
    assert_eq!(
        (&restored["keys"], &restored["resumed"]),
        (&11.into(), &false.into())
    );
    let copy = target.client().await;
    assert_eq!(
        [
            dump(&copy, RawSpace::RawV1).await,
            dump(&copy, RawSpace::RawV2).await
        ],
        stored
    );
    assert!((80_000..=86_400).contains(&copy.ttl(b"user/2").await.unwrap().unwrap()));
    for (api, original) in [(ApiVersion::V1, &v1), (ApiVersion::V2AllKeyspaces, &v2)] {
        assert_eq!(
            snapshot(&transactions(&copy, api)).await,
            snapshot(original).await
        );
    }
    target.assert_replicas_equal().await;

    let partial = one_node().await;
    let copy = partial.client().await;
    eventually("a put", || copy.put(b"user0", "outside the prefix")).await;
    let restored = json(
        &partial,
        &["backup", "restore", "-"],
        &archive_of(&source, &["--prefix", "user/"]),
    );
    let keys = ["txn_v1", "txn_v2", "raw_v1", "raw_v2"]
        .map(|space| restored["spaces"][space]["keys"].clone());
    assert_eq!(keys, [1, 1, 2, 1]);
    assert_eq!(dump(&copy, RawSpace::RawV1).await.len(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_has_expired_since_the_backup_stays_expired() {
    let cluster = one_node().await;
    let client = cluster.client().await;
    eventually("a put", || client.put(b"kept", "value")).await;
    // The key must not expire before the backup reads it, so a slow machine needs a longer TTL.
    // Double the TTL and retry until the archive contains the key.
    let mut ttl = 1;
    let archive = loop {
        eventually("a put", || client.put_with_ttl(b"session", "value", ttl)).await;
        let archive = archive_of(&cluster, &[]);
        if json(&cluster, &["backup", "verify", "-"], &archive)["keys"] == 2 {
            break archive;
        }
        ttl *= 2;
    };
    eventually("the expiry", async || {
        client
            .get(b"session")
            .await
            .ok()
            .filter(Option::is_none)
            .ok_or(())
    })
    .await;
    eventually("a deletion", || client.delete(b"kept")).await;
    assert_eq!(
        json(&cluster, &["backup", "restore", "-"], &archive)["expired_keys"],
        1
    );
    assert_eq!(
        client.scan(Scan::default()).await.unwrap(),
        [("kept".into(), "value".into())]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_handles_maximum_size_values_and_splits_regions() {
    let source = one_node().await;
    run(&source, &["cluster", "set", "api-v1", "raw"], b"").expect(0);
    let raw = source.client().await;
    let v2 = transactions(&raw, ApiVersion::V2);
    let small = Vec::from_iter(
        (0..9000).map(|n| (Bytes::from(format!("one/prefix/{n:04}")), Bytes::from("v"))),
    );
    eventually("puts", || raw.batch_put(small.clone(), 0)).await;
    eventually("commits", || v2.load(small.clone())).await;
    for number in 1..=6 {
        let key = format!("one/prefix/{number}000");
        eventually("a put", || {
            raw.put(key.as_bytes(), vec![number; 8 * MIB - 200])
        })
        .await;
        if number <= 2 {
            commit(&v2, key.as_bytes(), vec![number; 8 * MIB - 400]).await;
        }
    }
    // Grow one value to exactly the size limit. Use an append, because a put cannot write a value
    // that large.
    Clerk::new(raw.clone())
        .append(b"one/prefix/3000", vec![3; 200])
        .await
        .unwrap();

    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("large.strata");
    run(&source, &["backup", "create", text(&file)], b"").expect(0);
    let target = one_node().await;
    let restored = run(&target, &["backup", "restore", text(&file)], b"").expect(0);
    assert!(restored.stderr.contains("set http-api on"), "{restored:?}");
    let copy = target.client().await;
    assert_eq!(
        copy.get(b"one/prefix/3000").await.unwrap().unwrap().len(),
        8 * MIB
    );
    assert_eq!(
        copy.checksum(b"", b"").await.unwrap(),
        raw.checksum(b"", b"").await.unwrap()
    );
    assert!(snapshot(&transactions(&copy, ApiVersion::V2)).await == snapshot(&v2).await);
    assert_eq!(json(&target, &["status"], b"")["api_v1"], "raw");
    let (first, last) = (
        target.region_of(&copy, &small[0].0).await,
        target.region_of(&copy, &small[8999].0).await,
    );
    assert_ne!(first.region.id, last.region.id);
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_interrupted_restore_resumes_only_with_the_same_archive() {
    let source = one_node().await;
    let original = transactions(&source.client().await, ApiVersion::V1);
    commit_bulk(&original).await;
    let (archive, other) = (archive_of(&source, &[]), archive_of(&source, &[]));
    let id = json(&source, &["backup", "verify", "-"], &archive)["archive_id"].clone();
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("bulk.strata");
    let (half, restore) = (&archive[..archive.len() / 2], ["backup", "restore", "-"]);

    let mut target = one_node().await;
    std::fs::write(&file, half).unwrap();
    assert_fails(
        run(&target, &["backup", "restore", text(&file)], b""),
        "truncated",
    );
    let status = json(&target, &["status"], b"");
    assert!(
        status["incomplete_restore"].is_null() && status["api_v1"] == "undecided",
        "{status}"
    );

    assert_fails(run(&target, &restore, half), "truncated");
    target.kill(1);
    target.start_node(1);
    target.wait_ready().await;
    let status = json(&target, &["status"], b"");
    assert_eq!(
        (&status["incomplete_restore"], &status["healthy"]),
        (&id, &false.into())
    );
    assert!(
        run(&target, &["status"], b"")
            .stdout
            .contains("keep clients away")
    );
    target.wait_finding(1, "restore-incomplete").await;
    assert_eq!(json(&target, &["why"], b"")["healthy"], false);
    assert_fails(run(&target, &restore, &other), id.as_str().unwrap());
    assert_fails(
        run(&target, &["backup", "create", text(&file)], b""),
        "is incomplete",
    );
    let repository = file.with_file_name("repository");
    let followed = run(
        &target,
        &["backup", "follow", "--once", text(&repository)],
        b"",
    )
    .expect(0);
    assert!(
        followed.stderr.contains("a restore is incomplete"),
        "{followed:?}"
    );

    // Start a restore and let it stall. It reads the archive's header, marks the cluster as being
    // restored, and then blocks on its input. The next restore must take over from the stalled one.
    let mut stalled = start(&target, &restore);
    let mut input = stalled.take_stdin();
    input.write_all(half).unwrap();
    std::fs::write(&file, &archive).unwrap();
    let resumed = json(&target, &["backup", "restore", text(&file)], b"");
    assert!(
        resumed["skipped_blocks"].as_u64() >= Some(BULK_MIB / 2),
        "{resumed}"
    );
    assert_fails(stalled.wait(), "taken over");
    assert!(
        snapshot(&transactions(&target.client().await, ApiVersion::V1)).await
            == snapshot(&original).await
    );
    assert!(json(&target, &["status"], b"")["incomplete_restore"].is_null());
    target.wait_no_finding(1, "restore-incomplete").await;
    assert_fails(
        run(&target, &restore, &archive),
        "already has API v1 transactional data",
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_restore_fails_if_a_client_overwrites_a_restored_key() {
    let cluster = one_node().await;
    let client = cluster.client().await;
    eventually("a put", || client.put(b"key", "original")).await;
    let archive = archive_of(&cluster, &[]);
    eventually("a deletion", || client.delete(b"key")).await;
    let mut restore = start(&cluster, &["backup", "restore", "-"]);
    let mut input = restore.take_stdin();
    input.write_all(&archive).unwrap();
    // Wait until the restore has written the key. The restore then keeps running until the test
    // closes its input.
    eventually("the key", async || {
        client.get(b"key").await.ok().flatten().ok_or(())
    })
    .await;
    eventually("a put", || client.put(b"key", "modified")).await;
    drop(input);
    assert_fails(restore.wait(), "API v1 raw data differs");
    run(&cluster, &["backup", "abandon"], b"").expect(0);
    run(&cluster, &["backup", "abandon"], b"").expect(1);
    eventually_sync("health", || {
        (json(&cluster, &["status"], b"")["healthy"] == true)
            .then_some(())
            .ok_or(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_succeeds_when_blocks_exceed_the_max_entry_size() {
    let source = one_node().await;
    let raw = source.client().await;
    let pairs =
        Vec::from_iter((0..500).map(|n| (Bytes::from(format!("{n:03}")), random_bytes(n, 1024))));
    eventually("puts", || raw.batch_put(pairs.clone(), 0)).await;
    let v2 = transactions(&raw, ApiVersion::V2);
    eventually("commits", || v2.load(pairs.clone())).await;
    let options = ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    };
    let target =
        Cluster::start_with(options.stable().with("STRATA_RAFT_MAX_ENTRY_SIZE", "64KiB")).await;
    run(
        &target,
        &["backup", "restore", "-"],
        &archive_of(&source, &[]),
    )
    .expect(0);
    let copy = target.client().await;
    assert!(copy.scan(Scan::default()).await.unwrap() == pairs);
    assert!(snapshot(&transactions(&copy, ApiVersion::V2)).await == pairs);
}
