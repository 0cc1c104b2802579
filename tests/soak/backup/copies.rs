//! Copies of data directories, which run beside their original or replace it.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use nix::sys::signal::Signal;
use strata_tests::eventually_sync;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn copied_cluster_advertises_only_its_own_addresses() {
    let mut original = Cluster::start().await;
    let client = original.client().await;
    // Write with a bulk load, which succeeds only once the cluster level (like etcd's cluster
    // version) has reached its maximum. By then, all stores have persisted their addresses, so the
    // copied directories will contain the original cluster's addresses.
    load(&client, RawSpace::RawV1, b"key", "original", 0).await;
    let mut copy = Cluster::prepare(ClusterOptions::default());
    for id in original.ids() {
        original.stop(id, Signal::SIGTERM).await;
        let directory = &original.spec(id).dir;
        assert_eq!(
            directory.metadata().unwrap().permissions().mode() & 0o777,
            0o700
        );
        copy_directory(directory, &copy.spec(id).dir);
    }
    original.start_all();
    original.wait_ready().await;
    copy.start_node(1);
    copy.start_node(2);

    let stores = eventually("the stores", async || {
        let page = copy.page(1, "/pd/api/v1/stores")?;
        anyhow::ensure!(page.status == 200, "{page:?}");
        Ok(page.body)
    });
    let stores = stores.await;
    for id in copy.ids() {
        let names = |cluster: &Cluster| stores.contains(&format!("\"{}\"", cluster.address(id)));
        assert!(names(&copy) && !names(&original), "store {id} in {stores}");
    }
    copy.wait_ready().await;
    let of_copy = copy.client().await;
    eventually("a put", || of_copy.put(b"key", "copy")).await;
    assert_eq!(
        eventually("a get", || client.get(b"key")).await.unwrap(),
        "original"
    );
}

fn copy_of(cluster: &Cluster, id: u64) -> PathBuf {
    cluster.spec(id).dir.with_extension("copy")
}

/// Writes for a few seconds, so that the nodes witness each other's progress.
pub(super) async fn work(cluster: &Cluster, value: &str) {
    for id in cluster.running() {
        cluster.wait_for_pulses(id).await;
    }
    for _ in 0..4 {
        let client = cluster.client().await;
        load(&client, RawSpace::RawV1, b"key", value.to_owned(), 0).await;
        tokio::time::sleep(Duration::from_millis(600)).await;
    }
}

pub(super) async fn take_cold_copy(cluster: &mut Cluster) {
    let ids = cluster.running();
    cluster.kill_all();
    for id in ids {
        let _ = std::fs::remove_dir_all(copy_of(cluster, id));
        copy_directory(&cluster.spec(id).dir, &copy_of(cluster, id));
        cluster.start_node(id);
    }
    cluster.wait_ready().await;
}

/// Stops all nodes, and starts some of them on their copies.
pub(super) async fn put_back(cluster: &mut Cluster, ids: &[u64]) {
    cluster.kill_all();
    for &id in ids {
        std::fs::remove_dir_all(&cluster.spec(id).dir).unwrap();
        std::fs::rename(copy_of(cluster, id), &cluster.spec(id).dir).unwrap();
        cluster.start_node(id);
    }
    cluster.wait_ready().await;
}

async fn copied_cluster() -> Cluster {
    let mut cluster = Cluster::start().await;
    work(&cluster, "copied").await;
    take_cold_copy(&mut cluster).await;
    work(&cluster, "original").await;
    cluster
}

/// Prepares a cluster at other addresses, on the copies of `original`.
pub(super) fn drill_on(original: &Cluster) -> Cluster {
    let mut drill = Cluster::prepare(ClusterOptions::default());
    drill.share_certificates(original);
    for id in drill.ids() {
        copy_directory(&copy_of(original, id), &drill.spec(id).dir);
    }
    drill
}

pub(super) async fn wait_printed(cluster: &Cluster, command: &str, text: &str) {
    eventually_sync(text, || {
        let done = attempt(cluster, command);
        done.stdout
            .contains(text)
            .then_some(())
            .ok_or(done)
            .inspect_err(|_| std::thread::sleep(POLL_PAUSE))
    })
    .await;
}

fn debug(cluster: &Cluster, id: u64, command: &str) -> Finished {
    attempt(
        cluster,
        &format!("debug {command} --data-dir {}", text(&cluster.spec(id).dir)),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn drill_that_changes_its_members_leaves_the_original_healthy() {
    let mut original = copied_cluster().await;
    let mut drill = drill_on(&original);
    drill.start_node(1);
    drill.start_node(2);
    drill.wait_ready().await;
    drill.join().await;
    let stranger = format!("no member confirms store 4 at {}", drill.address(4));
    wait_printed(&original, "why", &stranger).await;
    ok(&drill, "store drain 3; kv put key drill");
    drill.kill(1);
    drill.kill(2);
    original.kill_all();
    original.start_all();
    wait_printed(&original, "status", ": healthy").await;
    assert_eq!(ok(&original, "kv get key"), "original");
    assert!(json(&original, &["status"], b"")["stores"][3].is_null());
}

#[tokio::test(flavor = "multi_thread")]
async fn forgotten_node_neither_stops_a_restored_cluster_nor_is_salvaged_with_it() {
    let mut cluster = copied_cluster().await;
    cluster.join().await;
    work(&cluster, "undone").await;
    put_back(&mut cluster, &[1, 2, 3]).await;
    work(&cluster, "restored").await;
    cluster.start_node(4);
    for id in 1..=3 {
        eventually_sync("a refusal", || {
            cluster
                .output(id)
                .find("no member confirms store 4")
                .ok_or(id)
        })
        .await;
    }
    cluster.kill(4);
    wait_printed(&cluster, "status", ": healthy").await;
    assert_eq!(ok(&cluster, "kv get key"), "restored");
    cluster.kill_all();
    let dir = |id| text(&cluster.spec(id).dir);
    let restored = [1, 2, 3].map(dir).join(" ");
    let salvage = format!("backup salvage {}.strata --data-dir {restored}", dir(1));
    assert_fails(
        attempt(&cluster, &format!("{salvage} {}", dir(4))),
        &format!("either {restored}, or {}", dir(4)),
    );
    ok(&cluster, &salvage);
}

#[tokio::test(flavor = "multi_thread")]
async fn reverted_majority_stops_for_a_witness_until_it_is_cleared() {
    let mut cluster = copied_cluster().await;
    put_back(&mut cluster, &[1, 2]).await;
    // The second round shows that cleared nodes are judged again.
    for _ in 0..2 {
        let marks = |cluster: &Cluster, id| cluster.output(id).matches("no longer votes").count();
        let before = [1, 2].map(|id| (id, marks(&cluster, id)));
        cluster.start_all();
        for (id, count) in before {
            eventually_sync("the mark", || {
                (marks(&cluster, id) > count).then_some(()).ok_or(id)
            })
            .await;
        }
        debug(&cluster, 1, "clear-reverted --yes").expect(3);
        cluster.kill_all();
        for id in [1, 2] {
            for (flag, code) in [("", 2), ("--yes", 0), ("--yes", 1)] {
                debug(&cluster, id, &format!("clear-reverted {flag}")).expect(code);
            }
        }
    }
    cluster.start_node(1);
    cluster.start_node(2);
    cluster.wait_ready().await;
    assert_eq!(ok(&cluster, "kv get key"), "copied");
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_that_cannot_be_opened_does_not_replace_its_stopped_original() {
    let mut original = copied_cluster().await;
    let mut drill = drill_on(&original);
    original.kill(3);
    std::fs::write(drill.spec(3).dir.join("kv/CURRENT"), "damaged").unwrap();
    for (args, reason) in [
        (
            vec!["--join".into(), drill.address(3)],
            "lists no other nodes",
        ),
        (original.spec(3).args.clone(), "may be a copy"),
    ] {
        drill.spec_mut(3).args = args;
        drill.start_node(3);
        assert!(!drill.ended(3).await.success() && drill.output(3).contains(reason));
    }
    original.start_node(3);
    original.wait_caught_up(3).await;
}

/// Follows "Practise on copies" in `docs/backup.md`.
#[tokio::test(flavor = "multi_thread")]
async fn copy_with_a_new_identity_is_another_cluster() {
    let original = copied_cluster().await;
    let (mut drill, dir) = (drill_on(&original), tempfile::tempdir().unwrap());
    for id in drill.ids() {
        for (flag, code) in [("", 2), ("--yes", 0), ("--yes", 1)] {
            debug(
                &drill,
                id,
                &format!("new-identity --cluster-token drill {flag}"),
            )
            .expect(code);
        }
    }
    let joined = drill.prepare_join();
    for id in drill.ids() {
        drill.spec_mut(id).args.push("--cluster-token=drill".into());
    }
    drill.start_all();
    drill.wait_caught_up(joined).await;
    let id_at = async |address| {
        let endpoints = [address];
        eventually("a client", || {
            RawClient::connect(&endpoints, Default::default())
        })
        .await
        .scheduler()
        .cluster_id()
    };
    assert_eq!(
        id_at(drill.address(1)).await,
        id_at(drill.address(joined)).await
    );
    assert_eq!(ok(&drill, "kv get key"), "copied");
    let once = format!("backup follow {} --once", text(dir.path()));
    ok(&original, &once);
    assert_fails(attempt(&drill, &once), "belongs to cluster");
    assert_eq!(ok(&original, "kv get key"), "original");
}
