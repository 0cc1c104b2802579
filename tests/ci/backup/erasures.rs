//! Range deletions during a backup, and the temporary files of interrupted attempts.

use std::path::PathBuf;

use nix::sys::signal::Signal;
use strata_tests::eventually_sync;

use super::*;

/// A key that a backup reads after the bulk data.
const LATE_KEY: &[u8] = b"late";

fn erase_late_key(cluster: &Cluster, api: &str) {
    run(
        cluster,
        &["txn", "--api", api, "delete-range", "l", "m"],
        b"",
    )
    .expect(0);
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).unwrap();
    entries.map(|entry| entry.unwrap().path()).collect()
}

/// Waits until a file other than the `known` ones has data, and returns its path.
async fn next_file(directory: &Path, known: &[&PathBuf]) -> PathBuf {
    let is_new = |path: &PathBuf| {
        !known.contains(&path) && path.metadata().is_ok_and(|found| found.len() > 0)
    };
    eventually_sync("a temporary file", || {
        files(directory).into_iter().find(is_new).ok_or(())
    })
    .await
}

/// Starts a node with a value that [`slow_backup`] takes two seconds to pass.
async fn node_with_a_large_value() -> (Cluster, TxnClient) {
    let cluster = one_node().await;
    let raw = cluster.client().await;
    commit(
        &transactions(&raw, ApiVersion::V1),
        b"large",
        vec![0_u8; 2 * MIB],
    )
    .await;
    (cluster, transactions(&raw, ApiVersion::V2))
}

fn slow_backup(cluster: &Cluster, file: &Path) -> Running {
    start(
        cluster,
        &["backup", "create", text(file), "--rate-limit", "1MiB"],
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn range_deletion_fails_a_streamed_backup_only_if_it_overlaps() {
    let cluster = Cluster::start_with(ClusterOptions::default().stable()).await;
    let raw = cluster.client().await;
    commit_bulk(&transactions(&raw, ApiVersion::V1)).await;
    for (api, name, prefix) in [
        (ApiVersion::V1, "v1", ""),
        (ApiVersion::V2, "v2", ""),
        (ApiVersion::V1, "v1", "0"),
    ] {
        commit(&transactions(&raw, api), LATE_KEY, "v").await;
        let mut backup = start(&cluster, &["backup", "create", "-", "--prefix", prefix]);
        let (mut output, mut archive) = (backup.take_stdout(), vec![0]);
        output.read_exact(&mut archive).unwrap();
        erase_late_key(&cluster, name);
        output.read_to_end(&mut archive).unwrap();
        let verified = run(&cluster, &["backup", "verify", "-"], &archive);
        if prefix.is_empty() {
            assert_fails(backup.wait(), "deleted during the backup");
            verified.expect(3);
        } else {
            backup.wait().expect(0);
            verified.expect(0);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_to_a_file_starts_again_once_after_a_range_deletion() {
    let (cluster, client) = node_with_a_large_value().await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("nightly.strata");
    for (deletions, code) in [(1, 0), (2, 3)] {
        commit(&client, LATE_KEY, "v").await;
        let (backup, mut attempt) = (slow_backup(&cluster, &file), PathBuf::new());
        for _ in 0..deletions {
            attempt = next_file(directory.path(), &[&file, &attempt]).await;
            backup.signal(Signal::SIGSTOP);
            erase_late_key(&cluster, "v2");
            commit(&client, LATE_KEY, "after the deletion").await;
            backup.signal(Signal::SIGCONT);
        }
        let done = backup.wait();
        assert_eq!(done.code, code, "{done:?}");
        assert_eq!(done.stderr.matches("starting again").count(), 1, "{done:?}");
        // A failed backup keeps the earlier archive.
        let verified = json(&cluster, &["backup", "verify", text(&file)], b"");
        assert_eq!(verified["spaces"]["txn_v2"]["keys"], 1);
        assert_eq!(files(directory.path()).len(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn next_backup_removes_the_temporary_file_of_a_killed_one() {
    let (cluster, _) = node_with_a_large_value().await;
    let directory = tempfile::tempdir().unwrap();
    let [monday, tuesday, foreign] =
        ["monday", "tuesday", "tuesday.backup.part"].map(|name| directory.path().join(name));
    std::fs::write(&foreign, "another program's file").unwrap();
    let killed = start(
        &cluster,
        &["backup", "create", text(&monday), "--rate-limit", "1KiB"],
    );
    let temporary = next_file(directory.path(), &[&foreign]).await;
    let back_up = || run(&cluster, &["backup", "create", text(&tuesday)], b"").expect(0);
    back_up();
    assert!(temporary.exists(), "its backup still runs");
    killed.kill();
    back_up();
    assert!(!temporary.exists() && foreign.exists());
}
