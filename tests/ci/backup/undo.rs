//! Reads and backups of an earlier time, and restores over existing data.

use strata_backup::Space;
use strata_backup::archive::Writer;
use strata_client::txn::TxnOptions;
use strata_keys::memcomparable;
use strata_proto::kvrpcpb::KeyRange;
use strata_proto::stratapb::change_access_request::Change;
use strata_proto::stratapb::change_grant::Keys;
use strata_proto::stratapb::{ArchiveHeader, ChangeGrant, Version1Use};

use super::*;

fn restore(cluster: &Cluster, flags: &str, archive: &[u8]) -> Finished {
    run(
        cluster,
        &words(&format!("backup restore - {flags}")),
        archive,
    )
}

/// Like `assert_fails`, which accepts only one line on stderr.
#[track_caller]
fn assert_warns_and_fails(done: Finished, reason: &str) {
    assert!(done.stderr.starts_with("warning: "), "{done:?}");
    assert!(done.code == 3 && done.stderr.contains(reason), "{done:?}");
}

/// Overwrites, and checks the numbers of added, changed and deleted keys.
#[track_caller]
fn overwrite(cluster: &Cluster, flags: &str, archive: &[u8], expected: [u64; 3]) -> Value {
    let line = format!("backup restore - --overwrite {flags}");
    let done = json(cluster, &words(&line), archive);
    let counts = ["added_keys", "changed_keys", "deleted_keys"].map(|name| done[name].clone());
    assert_eq!(counts, expected, "{done}");
    done
}

#[tokio::test(flavor = "multi_thread")]
async fn undo_changes_only_its_scope_and_can_be_undone() {
    let (cluster, client) = node().await;
    let cluster = &cluster;
    ok(
        cluster,
        "keyspace create shop; txn put --keyspace shop a1 0",
    );
    ok(cluster, "txn put a1 0; txn put a2 0; txn put a4 0");
    let good = now(&client).await;
    ok(
        cluster,
        "txn del a1; txn put a2 1; txn put a3 1; txn put z 1",
    );
    ok(cluster, "txn put --keyspace shop a1 1; kv put a1 raw");
    let state = || ok(cluster, "txn scan; txn scan --keyspace shop; kv scan");
    let bad = state();
    assert_eq!(ok(cluster, &format!("txn get a1 --at {good}")), "0");
    assert_eq!(
        ok(cluster, &format!("txn scan a b --at {good}")),
        "a1 0 a2 0 a4 0"
    );
    assert_eq!(ok(cluster, "txn ls a --at -0s"), "a2 1 a3 1 a4 0");

    let archive = archive_of(cluster, &["--at", &good]);
    ok(cluster, "keyspace disable shop");
    assert_warns_and_fails(restore(cluster, "--overwrite", &archive), "it is disabled");
    ok(cluster, "keyspace enable shop");
    ok(cluster, "keyspace create late; txn put --keyspace late k 1");
    assert_eq!(
        overwrite(cluster, "--dry-run", &archive, [1, 3, 1])["format"],
        3
    );
    let truncated = &archive[..archive.len() - 1];
    assert_fails(restore(cluster, "--overwrite", truncated), "truncated");
    assert_fails(
        restore(cluster, "--overwrite --keyspace late", &archive),
        "does not cover",
    );
    restore(cluster, "--overwrite --prefix=", &archive).expect(2);
    attempt(cluster, "backup create - --prefix= --at -0s").expect(2);
    archive_of(cluster, &["--prefix="]);
    assert_eq!(state(), bad);

    let first = overwrite(cluster, "--prefix a", &archive, [1, 1, 1]);
    assert_eq!(state(), "a1 0 a2 0 a4 0 z 1 a1 1 a1 raw");
    assert_eq!(first["prefix"], "a");
    assert_eq!(
        overwrite(cluster, "--keyspace shop", &archive, [0, 1, 0])["keyspace"],
        "shop"
    );
    for flags in ["--prefix=a", "--hex --prefix=20ff"] {
        let flags = format!("--keyspace=shop {flags}");
        let done = restore(cluster, &format!("--overwrite {flags}"), &archive).expect(0);
        assert!(done.stdout.contains("only keyspace shop"), "{done:?}");
        assert!(
            done.stdout.contains(&format!("FILE {flags} --at")),
            "{done:?}"
        );
    }
    overwrite(cluster, "", &archive, [0, 1, 0]);
    assert_eq!(state(), "a1 0 a2 0 a4 0 z 0 a1 0 a1 raw");
    assert_eq!(ok(cluster, "txn get --keyspace late k"), "1");

    let redo = archive_of(cluster, &["--at", &first["undo_timestamp"].to_string()]);
    overwrite(cluster, "", &redo, [1, 3, 1]);
    assert_eq!(state(), bad);
}

#[tokio::test(flavor = "multi_thread")]
async fn overwrite_restores_raw_keys_and_spares_what_the_archive_does_not_cover() {
    let (cluster, _) = node().await;
    let (cluster, raw) = (&cluster, cluster.client().await);
    ok(cluster, "kv put a 0 --ttl 1h; kv put m 0");
    let format_1 = archive_of(cluster, &[]);
    ok(cluster, "keyspace create shop; kv put --keyspace shop a 0");
    let format_2 = archive_of(cluster, &[]);
    let original = dump(&raw, RawSpace::RawV1).await;
    ok(
        cluster,
        "kv put a 0; kv del m; kv put n 1; kv put --keyspace shop b 1",
    );
    let outside_keyspaces = StoredPair {
        key: Bytes::from_static(b"r\xff\xff\xffk"),
        ..StoredPair::default()
    };
    eventually("a load", || {
        raw.load(RawSpace::RawV2, vec![outside_keyspaces.clone()])
    })
    .await;
    assert_eq!(overwrite(cluster, "", &format_1, [1, 1, 2])["format"], 1);
    assert_eq!(dump(&raw, RawSpace::RawV1).await, original);
    assert_eq!(overwrite(cluster, "", &format_2, [0, 0, 1])["format"], 2);

    let delete = "keyspace disable shop; keyspace delete shop";
    ok(cluster, delete);
    let without_shop = archive_of(cluster, &[]);
    let restored = restore(cluster, "--keyspace shop", &format_2).expect(0);
    assert!(restored.stdout.contains("1 key restored"), "{restored:?}");
    overwrite(cluster, "", &without_shop, [0, 0, 0]);
    ok(cluster, delete);
    overwrite(cluster, "", &format_2, [1, 0, 0]);
    let narrow = archive_of(cluster, &["--prefix", "ab"]);
    assert_fails(
        restore(cluster, "--overwrite --prefix a", &narrow),
        "does not cover",
    );

    ok(cluster, "txn put l 1; txn put n 1");
    let [start_key, end_key] = [b"l", b"n"].map(|key| memcomparable::encode(key).into());
    let header = ArchiveHeader {
        salvaged: true,
        api_v1: Version1Use::Transactional.into(),
        missing: vec![KeyRange { start_key, end_key }],
        ..ArchiveHeader::default()
    };
    let mut salvaged = Vec::new();
    let mut writer = Writer::new(&mut salvaged, header).unwrap();
    for (key, expires_at_ms) in [("expired", 1), ("m", 0)] {
        let pair = StoredPair {
            key: key.into(),
            value: "stale".into(),
            expires_at_ms,
        };
        writer.push(Space::RawV1, &pair).unwrap();
    }
    writer.finish().unwrap();
    assert_fails(
        restore(cluster, "--overwrite", &salvaged),
        "--allow-salvaged",
    );
    let flags = "--overwrite --allow-salvaged";
    assert_fails(restore(cluster, flags, &salvaged), "--allow-other-cluster");
    let counted = overwrite(cluster, "--allow-salvaged --dry-run", &salvaged, [0, 0, 3]);
    assert_eq!(counted["skipped_keys"], 2);
    let done = restore(
        cluster,
        &format!("{flags} --allow-other-cluster"),
        &salvaged,
    )
    .expect(0);
    assert!(
        done.stdout
            .contains("3 keys overwritten\n2 differing keys skipped"),
        "{done:?}"
    );
    assert_eq!(
        ok(cluster, "txn scan; kv scan; kv scan --keyspace shop"),
        "l 1 m 0 a 0"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_overwrite_resumes_and_keeps_its_undo_timestamp() {
    let (cluster, client) = node().await;
    let (cluster, directory) = (&cluster, tempfile::tempdir().unwrap());
    // This value fills the first batch, after which the rate limit blocks the command.
    commit(&client, b"a", vec![0; MIB]).await;
    let (archive, file) = (archive_of(cluster, &[]), directory.path().join("good"));
    std::fs::write(&file, &archive).unwrap();
    ok(cluster, "txn del a; txn put z 1");
    let slow = start(
        cluster,
        &[
            "backup",
            "restore",
            text(&file),
            "--overwrite",
            "--rate-limit=1B",
        ],
    );
    eventually("the first batch", async || {
        (snapshot(&client).await.len() == 2).then_some(()).ok_or(())
    })
    .await;
    slow.kill();
    for other in ["", "--overwrite --prefix z"] {
        assert_fails(restore(cluster, other, &archive), "is incomplete");
    }
    let done = overwrite(cluster, "", &archive, [0, 1, 0]);
    assert_eq!(done["resumed"], true);
    assert_eq!(
        ok(
            cluster,
            &format!("txn scan --at {}", done["undo_timestamp"])
        ),
        "z 1"
    );
    assert!(json(cluster, &["status"], b"")["incomplete_restore"].is_null());
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_unreadable_time_is_refused_with_the_times_that_work() {
    let (cluster, client) = node().await;
    let cluster = &cluster;
    commit_bulk(&client).await;
    commit(&client, b"0a", vec![b'a'; MIB]).await;
    let before = now(&client).await;
    let blocked = ["backup create -", "txn scan --limit 1"].map(|line| {
        let mut running = start(cluster, &words(&format!("{line} --at {before}")));
        let mut output = running.take_stdout();
        output.read_exact(&mut [0]).unwrap();
        (running, output)
    });
    ok(cluster, "txn delete-range --prefix z");
    for (running, mut output) in blocked {
        output.read_to_end(&mut Vec::new()).unwrap();
        assert_fails(running.wait(), "erased history");
    }
    ok(
        cluster,
        &format!("txn scan a z --at {before}; txn scan --api v2 --at {before}"),
    );
    for (prefix, time, reason) in [
        ("z", &before[..], "erased history"),
        ("a", "-1h", "too old"),
        ("a", "4000-01-01T00:00:00+02:00", "in the future"),
    ] {
        let flags = format!("--prefix {prefix} --at");
        assert_fails(
            attempt(cluster, &format!("backup create - {flags} {time}")),
            reason,
        );
        let refused = attempt(cluster, &format!("txn scan {flags} {time}"));
        for label in ["a time from ", "(timestamps "] {
            let first = words(refused.stderr.split_once(label).unwrap().1)[0];
            ok(cluster, &format!("txn scan {flags} {first}"));
        }
        assert_fails(refused, reason);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn read_that_garbage_collection_overtakes_fails() {
    let options = ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    };
    let cluster = Cluster::start_with(options.stable().with("STRATA_GC_LIFE_TIME", "1s")).await;
    let raw = cluster.client().await;
    let client = transactions(&raw, ApiVersion::V1);
    commit(&client, b"k", vec![b'a'; MIB]).await;
    let hold = |timestamp, seconds| {
        raw.scheduler()
            .hold_timestamp("test", timestamp, std::time::Duration::from_secs(seconds))
    };
    let held = eventually("a hold", async || {
        let timestamp = client.timestamp().await?;
        anyhow::ensure!(hold(timestamp, 600).await?);
        Ok(timestamp)
    })
    .await;
    let time = held.version().to_string();
    let mut scan = start(&cluster, &["txn", "scan", "--at", &time]);
    let mut output = scan.take_stdout();
    output.read_exact(&mut [0]).unwrap();
    eventually("GC to pass the time", async || {
        anyhow::ensure!(!hold(held, 0).await?);
        Ok(())
    })
    .await;
    output.read_to_end(&mut Vec::new()).unwrap();
    for refused in [
        scan.wait(),
        attempt(&cluster, &format!("backup create - --at {time}")),
    ] {
        assert_fails(refused, "gc.life-time): choose a time from");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn read_only_user_reads_the_past_and_sees_only_erasures_of_its_keys() {
    let cluster = Cluster::start_shared().await;
    let grant = ChangeGrant {
        user: "alice".into(),
        keys: Some(Keys::Prefix("alice/".into())),
        read_only: true,
    };
    cluster.change_access(Change::Grant(grant)).await;
    let client = transactions(&cluster.client().await, ApiVersion::V1);
    let files = cluster.certificates_of("alice");
    let tls = [
        "--ca-path",
        text(&files.ca),
        "--cert-path",
        text(&files.certificate),
        "--key-path",
        text(&files.key),
    ];
    let scan = |time: &str| {
        run(
            &cluster,
            &[&tls[..], &["txn", "scan", "--at", time]].concat(),
            b"",
        )
    };
    commit(&client, b"alice/k", "v").await;
    commit(&client, b"bob/k", "v").await;
    let before = now(&client).await;
    eventually("an erasure", || client.destroy_range(b"b", b"c")).await;
    assert_eq!(scan(&before).expect(0).stdout, "alice/k\tv\n");
    eventually("an erasure", || client.destroy_range(b"a", b"c")).await;
    assert_fails(scan(&before), "erased history");
    assert_eq!(scan("-0s").expect(0).stdout, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn keyspace_has_no_history_before_its_creation() {
    let (cluster, client) = node().await;
    let cluster = &cluster;
    let assert_refused = |time: &str| {
        for command in ["txn scan", "backup create -"] {
            let line = format!("{command} --keyspace shop --at {time}");
            assert_fails(attempt(cluster, &line), "precedes the creation");
        }
    };
    let early = eventually("a timestamp", || client.timestamp()).await;
    eventually("the next second", async || {
        anyhow::ensure!(std::time::UNIX_EPOCH.elapsed()?.as_secs() > early.physical as u64 / 1000);
        Ok(())
    })
    .await;
    let early = early.version().to_string();
    let create = "keyspace create shop; txn put --keyspace shop k 1";
    ok(cluster, create);
    assert_refused(&early);
    overwrite(
        cluster,
        "",
        &archive_of(cluster, &["--at", &early]),
        [0, 0, 0],
    );

    let before = now(&client).await;
    ok(cluster, "keyspace disable shop; keyspace delete shop");
    ok(cluster, create);
    assert_refused(&before);
    assert_eq!(ok(cluster, "txn scan --keyspace shop --at -0s"), "k 1");
}

#[tokio::test(flavor = "multi_thread")]
async fn disturbed_overwrite_fails_and_its_repetition_warns_of_what_is_lost() {
    let (cluster, client) = node().await;
    let (cluster, directory) = (&cluster, tempfile::tempdir().unwrap());
    ok(cluster, "keyspace create shop; keyspace disable shop");
    let (archive, file) = (archive_of(cluster, &[]), directory.path().join("good"));
    std::fs::write(&file, &archive).unwrap();
    ok(
        cluster,
        "keyspace enable shop; txn del z; txn put --api v2 k 1",
    );
    // This lock blocks the overwrite once it has written the keys of API v1.
    let v2 = client.clone().with_api_version(ApiVersion::V2);
    let mut blocker = v2.begin_with(TxnOptions::pessimistic()).await.unwrap();
    blocker.put(b"k", "2").await.unwrap();
    let running = start(cluster, &["backup", "restore", text(&file), "--overwrite"]);
    eventually("the first batch", async || {
        (snapshot(&client).await.len() == 1).then_some(()).ok_or(())
    })
    .await;
    commit(&client, b"z", "2").await;
    blocker.rollback().await;
    assert_warns_and_fails(running.wait(), "a client has changed 1 of the keys");

    ok(cluster, "txn delete-range --prefix z");
    let done = restore(cluster, "--overwrite", &archive).expect(0);
    for warning in ["but stays enabled", "only an earlier backup can undo"] {
        assert!(done.stderr.contains(warning), "{done:?}");
    }
    assert!(
        done.stdout.ends_with("the data matches the archive\n"),
        "{done:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn full_record_of_erasures_spares_untouched_keys() {
    let (cluster, client) = node().await;
    commit(&client, b"m/k", "v").await;
    let before = now(&client).await;
    for number in 0..140 {
        let key = format!("{}/{number:0250}", ["a", "z"][number % 2]);
        let end = format!("{key}!");
        commit(&client, key.as_bytes(), "v").await;
        eventually("an erasure", || {
            client.destroy_range(key.as_bytes(), end.as_bytes())
        })
        .await;
    }
    let list = cluster.client().await.admin().erasures(0).await.unwrap();
    assert!(list.erasures.len() < 140);
    assert_eq!(ok(&cluster, &format!("txn get m/k --at {before}")), "v");
}
