//! Tests backups that cannot write their output. Also tests restores from an invalid archive, and
//! restores into an incompatible cluster. The `backup` crate's own tests cover every truncation and
//! bit flip of an archive.

use strata_tests::{SmallDisk, strata_binary};

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_backup_to_a_full_disk_or_closed_pipe_fails_cleanly() {
    if !SmallDisk::is_available() {
        return;
    }
    let cluster = one_node().await;
    let client = cluster.client().await;
    let directory = tempfile::tempdir().unwrap();
    let disk = SmallDisk::mount(directory.path(), MIB as u64);
    let file = directory.path().join("backup.strata");
    let create = || {
        let enter = disk.enter();
        let mut command = std::process::Command::new(&enter[0]);
        command.args(&enter[1..]).arg(strata_binary());
        command.args([
            "--endpoints",
            &cluster.endpoints_flag(),
            "--timeout",
            "20",
            "backup",
            "create",
            text(&file),
        ]);
        command.output().unwrap()
    };
    assert!(create().status.success());
    let earlier = std::fs::read(disk.path().join("backup.strata")).unwrap();
    eventually("a put", || client.put(b"large", random_bytes(0, MIB))).await;
    let failed = create();
    assert_eq!(failed.status.code(), Some(3));
    assert!(
        String::from_utf8_lossy(&failed.stderr).contains("No space left"),
        "{failed:?}"
    );
    assert_eq!(
        std::fs::read(disk.path().join("backup.strata")).unwrap(),
        earlier
    );
    assert_eq!(std::fs::read_dir(disk.path()).unwrap().count(), 1);

    let mut backup = start(&cluster, &["backup", "create", "-"]);
    drop(backup.take_stdout());
    assert_fails(backup.wait(), "Broken pipe");
    assert_fails(
        run(&cluster, &["backup", "create", text(directory.path())], b""),
        "cannot write",
    );
    run(
        &cluster,
        &["backup", "create", "-", "--rate-limit", "0B"],
        b"",
    )
    .expect(2);
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_restore_rejects_invalid_or_incompatible_archives() {
    let (raw, transactional) = (one_node().await, one_node().await);
    run(&raw, &["cluster", "set", "api-v1", "raw"], b"").expect(0);
    run(
        &transactional,
        &["cluster", "set", "api-v1", "transactional"],
        b"",
    )
    .expect(0);
    let mut flipped = archive_of(&raw, &[]);
    flipped[30] ^= 1;
    for command in ["verify", "restore"] {
        for (input, reason) in [
            (&b""[..], "empty"),
            (b"key\tvalue\n", "not a StrataKV archive"),
            (&flipped, "corrupt"),
        ] {
            assert_fails(run(&raw, &["backup", command, "-"], input), reason);
        }
        assert_fails(
            run(&raw, &["backup", command, "no such file"], b""),
            "cannot read",
        );
    }
    for (source, target) in [(&raw, &transactional), (&transactional, &raw)] {
        assert_fails(
            run(
                target,
                &["backup", "restore", "-"],
                &archive_of(source, &[]),
            ),
            "in the archive but",
        );
        assert!(json(target, &["status"], b"")["incomplete_restore"].is_null());
    }
}
