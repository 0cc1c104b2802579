//! Salvages real data directories. The `backup` crate tests salvage on simulated clusters under
//! faults.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn salvage_recovers_all_data_from_one_surviving_node() {
    let mut source = Cluster::start_stable().await;
    let raw = source.client().await;
    let v1 = transactions(&raw, ApiVersion::V1);
    eventually("a put", || {
        raw.put_with_ttl(b"flushed", "in a table", 86_400)
    })
    .await;
    commit(&v1, b"flushed", vec![7; 1000]).await;
    // A graceful stop flushes these writes to tables. The kill below leaves the later writes only
    // in the logs.
    for id in source.ids() {
        source.stop(id, nix::sys::signal::Signal::SIGTERM).await;
    }
    source.start_all();
    source.wait_ready().await;
    split_at(&raw, &strata_keys::memcomparable::encode(b"k").into()).await;
    for key in ["child", "logged"] {
        eventually("a put", || raw.put(key.as_bytes(), "in the log")).await;
        commit(&v1, key.as_bytes(), "in the log").await;
    }
    let (pairs, committed) = (dump(&raw, RawSpace::RawV1).await, snapshot(&v1).await);
    source.assert_replicas_equal().await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("rescued.strata");
    assert_fails(salvage(&file, &[&source.spec(1).dir]), "in use");
    source.kill_all();

    // Salvage nodes 1 and 2 separately, because they use different Raft engines.
    for id in [1, 2] {
        let survivor = &source.spec(id).dir;
        let before = files(survivor);
        assert!(
            salvage(&file, &[survivor])
                .expect(0)
                .stdout
                .contains("SALVAGED")
        );
        assert!(files(survivor) == before, "the directory has changed");
        assert_eq!(std::fs::read_dir(&directory).unwrap().count(), 1);
        let target = one_node().await;
        assert_fails(
            run(&target, &["backup", "restore", text(&file)], b""),
            "--allow-salvaged",
        );
        run(
            &target,
            &["backup", "restore", text(&file), "--allow-salvaged"],
            b"",
        )
        .expect(0);
        let copy = target.client().await;
        assert_eq!(dump(&copy, RawSpace::RawV1).await, pairs);
        assert_eq!(
            snapshot(&transactions(&copy, ApiVersion::V1)).await,
            committed
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn salvage_without_blob_files_loses_only_the_keys_with_large_values() {
    let mut source = one_node().await;
    let raw = source.client().await;
    let (v1, mut small) = (transactions(&raw, ApiVersion::V1), Vec::new());
    for number in 0..40 {
        let key = Bytes::from(format!("key{number:02}"));
        // Values of the second size are too long for a write record, but too short for a blob.
        let value = random_bytes(number, [10, 1000, 8000][number as usize % 3]);
        commit(&v1, &key, value.clone()).await;
        eventually("a put", || raw.put(&key, value.clone())).await;
        small.extend((value.len() < 8000).then_some((key, value)));
    }
    source.stop(1, nix::sys::signal::Signal::SIGTERM).await;
    let mut blobs = Vec::from_iter(files(&source.spec(1).dir).into_keys());
    blobs.retain(|path| path.extension().is_some_and(|ending| ending == "blob"));
    assert!(!blobs.is_empty());
    for path in blobs {
        std::fs::remove_file(path).unwrap();
    }
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("rescued.strata");
    let salvaged = salvage(&file, &[&source.spec(1).dir]);
    let target = one_node().await;
    ok(
        &target,
        &format!("backup restore {} --allow-salvaged", text(&file)),
    );
    let copy = target.client().await;
    let committed = snapshot(&transactions(&copy, ApiVersion::V1)).await;
    assert_eq!(committed, small, "{salvaged:?}");
    assert_eq!(copy.scan(Scan::default()).await.unwrap(), small);
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_salvage_reports_mixed_clusters_and_missing_replicas() {
    // Both clusters are bootstrapped with the same flags, and so have the same cluster id.
    let options = ClusterOptions {
        replicas: Some(1),
        ..ClusterOptions::default()
    }
    .stable();
    let mut clusters = [
        Cluster::start_with(options.clone()).await,
        Cluster::start_with(options).await,
    ];
    clusters.iter_mut().for_each(Cluster::kill_all);
    let of = |cluster: usize, id| clusters[cluster].spec(id).dir.as_path();
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("rescued.strata");
    assert_fails(salvage(&file, &[of(0, 1), of(1, 2)]), "different clusters");
    assert_fails(salvage(&file, &[of(0, 1), of(0, 1)]), "the same store");
    salvage(&file, &[directory.path()]).expect(3);
    assert!(!file.exists());
    let partial = salvage(&file, &[of(0, 1), of(0, 2)]).expect(1);
    assert!(partial.stdout.contains("missing: from"), "{partial:?}");
    assert!(
        strata(&["backup", "verify", text(&file)], b"")
            .expect(0)
            .stdout
            .contains("missing: from")
    );
    salvage(&file, &[of(0, 1), of(0, 2), of(0, 3)]).expect(0);
}

#[test]
fn salvage_reads_data_directories_of_earlier_versions() {
    for (release, keys) in [
        ("3ee33d5", 61),
        ("a383571", 61),
        ("7b38889e", 69),
        ("9f56773b", 73),
        ("2438fc5b", 77),
        ("51f614c1", 79),
        ("a11eba61", 79),
        ("0c8ece24", 79),
    ] {
        let (data, output) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let mut tar = std::process::Command::new("tar");
        tar.args([
            "-xzf",
            &format!("fixtures/{release}.tar.gz"),
            "-C",
            text(data.path()),
        ]);
        assert!(tar.status().unwrap().success());
        let file = output.path().join("rescued.strata");
        salvage(&file, &[data.path()]).expect(0);
        let summary = strata(&["backup", "verify", text(&file), "--format", "json"], b"").expect(0);
        assert_eq!(
            serde_json::from_str::<Value>(&summary.stdout).unwrap()["keys"],
            keys,
            "{release}"
        );
    }
}
