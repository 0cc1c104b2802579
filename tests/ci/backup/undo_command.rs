//! `strata undo`, and how it and overwrites meet quotas, erasures, interruptions and other applications.

use std::sync::Arc;
use std::time::Duration;

use strata_backup::{Selection, Time, UndoOptions};
use strata_client::internal::moment::Moment;
use strata_proto::pdpb::pd_client::PdClient;
use strata_proto::pdpb::{GetGcStateRequest, RequestHeader};
use strata_tests::eventually_sync;

use super::*;
use crate::cli::first_use::{on_terminal, shown_on_terminal};

pub(super) async fn wait_for_marker(cluster: &Cluster) {
    eventually_sync("the marker", || {
        json(cluster, &["status"], b"")["incomplete_restore"]
            .as_str()
            .map(drop)
            .ok_or(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn version_from_a_watch_is_a_time_only_in_its_own_history() {
    let ((cluster, _), (other, _)) = &tokio::join!(node(), node());
    ok(cluster, "txn put k 1");
    let lines = ok(cluster, "txn watch k --snapshot --until -0s");
    let put: serde_json::Value = lines.split(' ').next().unwrap().parse().unwrap();
    let version = put["version"].as_str().unwrap();
    ok(cluster, "txn put k 2");
    ok(other, "txn put k 2");
    for command in ["txn get k --at", "backup create - --at", "undo --yes --to"] {
        assert_fails(
            attempt(other, &format!("{command} {version}")),
            "another cluster",
        );
    }
    assert_eq!(ok(cluster, &format!("txn get k --at {version}")), "1");
    ok(cluster, &format!("undo --yes --to {version}"));
    assert_eq!([cluster, other].map(|one| ok(one, "txn get k")), ["1", "2"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn undo_lists_its_keys_spares_all_others_and_can_be_taken_back() {
    let (cluster, client) = &node().await;
    ok(
        cluster,
        "txn put s/a 0; txn put s/b 0; txn put s/tmp/x 0; txn put z 0; kv put s/r 0",
    );
    let undo = format!("undo --to {}", now(client).await);
    ok(
        cluster,
        "txn put s/a 1; txn del s/b; txn put s/c 1; txn put z 1; kv put s/r 1; check --txn --seconds 1",
    );
    attempt(cluster, &undo).expect(2);
    let printed = ok(cluster, &format!("{undo} --dry-run"));
    assert!(
        printed.starts_with(r#"delete "s/c" change "s/a" add "s/b" change "z" dry run: 4 keys"#)
            && printed.contains("1 deletion, 2 changes, 1 addition"),
        "{printed}"
    );
    ok(
        cluster,
        "txn delete-range --prefix s/tmp/; txn put s/tmp/y 1",
    );
    assert_fails(
        attempt(cluster, &format!("{undo} --prefix s/ --yes")),
        "--allow-erased",
    );
    let printed = ok(cluster, &format!("{undo} --prefix s/ --yes --allow-erased"));
    assert!(
        printed.contains("erased ranges are unchanged raw keys have no history"),
        "{printed}"
    );
    assert_eq!(
        ok(cluster, "txn scan; kv scan"),
        "s/a 0 s/b 0 s/tmp/y 1 z 1 s/r 1"
    );
    let advice = printed
        .split('`')
        .nth(1)
        .unwrap()
        .trim_start_matches("strata");
    ok(cluster, &format!("{advice} --yes"));
    assert_eq!(ok(cluster, "txn scan"), "s/a 1 s/c 1 s/tmp/y 1 z 1");

    for (typed, code, value) in [("no", 1, "1"), ("yes", 0, "0")] {
        let command = format!("{undo} --prefix z");
        assert_eq!(on_terminal(cluster, &command, typed), Some(code));
        assert_eq!(ok(cluster, "txn get z"), value);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn command_that_takes_an_undo_back_reaches_the_same_cluster() {
    let (cluster, client) = &node().await;
    ok(cluster, "txn put k 1");
    let time = now(client).await;
    ok(cluster, "txn put k 2");
    let undo = format!("undo --yes --to {time}");
    let advice = |printed: &str| printed.split('`').nth(1).unwrap().to_owned();

    // A person pastes the command as it is.
    let (code, screen) = shown_on_terminal(cluster, &undo, "");
    assert_eq!((code, &*ok(cluster, "txn get k")), (Some(0), "1"));
    let pasted = advice(&screen);
    assert!(pasted.contains(&cluster.endpoints_flag()), "{pasted}");
    strata(&words(&format!("{pasted} --yes --timeout 2m"))[1..], b"").expect(0);
    assert_eq!(ok(cluster, "txn get k"), "2");

    // A script gets the same flags, and may add its own.
    let scripted = advice(&ok(cluster, &undo));
    assert!(scripted.contains(&cluster.endpoints_flag()), "{scripted}");
    ok(
        cluster,
        &format!("{} --yes", scripted.trim_start_matches("strata")),
    );
    assert_eq!(ok(cluster, "txn get k"), "2");
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_overwrite_keeps_its_relative_time_and_blocks_only_its_keys() {
    let ((cluster, client), dir) = (&node().await, tempfile::tempdir().unwrap());
    let repo = text(dir.path());
    ok(cluster, "txn put s/a 0; txn put other 0");
    let _follower = follow(cluster, repo);
    let good = backed_up(client, repo).await;
    let restore = format!("backup restore {repo} --prefix s/ --overwrite --at -5s");
    tokio::time::sleep(Duration::from_secs(5)).await;
    backed_up(client, repo).await;
    // The rate limit stops the command after its first page.
    commit(client, b"s/big", random_bytes(1, MIB)).await;
    let slow = start(cluster, &words(&format!("{restore} --rate-limit 1B")));
    wait_for_marker(cluster).await;
    slow.kill();
    ok(cluster, "txn put s/a 1; txn put other 1");
    assert_fails(
        attempt(cluster, "backup create /dev/null --prefix s/a"),
        "repeat its command unchanged",
    );
    ok(
        cluster,
        &format!("backup create /dev/null --prefix other; undo --to {good} --prefix other --yes"),
    );
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(ok(cluster, &restore).contains("the data matches the archive"));
    assert_eq!(ok(cluster, "txn get s/a; txn get other"), "0 0");
}

#[tokio::test(flavor = "multi_thread")]
async fn undo_passes_an_exceeded_quota_only_if_the_restored_data_fits() {
    let ((cluster, client), target) = &tokio::join!(node(), one_node());
    ok(cluster, "txn put s/a 0");
    let small = now(client).await;
    commit(client, b"s/junk", random_bytes(1, MIB)).await;
    let large = now(client).await;
    ok(cluster, "txn put s/a 1; quota set --prefix s/ 500KB");
    eventually_sync("the quota", || {
        attempt(cluster, "txn put s/b 1")
            .stderr
            .find("gc.life-time")
            .ok_or(())
    })
    .await;
    for flag in ["--dry-run", "--yes"] {
        assert_ends_with_error(
            &attempt(cluster, &format!("undo --to {large} {flag}")),
            "nothing was changed",
        );
    }
    assert_eq!(ok(cluster, "txn get s/a"), "1");
    ok(cluster, &format!("undo --to {small} --yes"));
    assert_eq!(ok(cluster, "txn scan"), "s/a 0 z 0");
    let restored = json(
        target,
        &words("backup restore - --users"),
        &archive_of(cluster, &[]),
    );
    assert_eq!(restored["added_quotas"], 1);
    assert_eq!(
        json(target, &["quota", "list"], b"")["scopes"][0]["quota_bytes"],
        500_000
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_undo_holds_its_time_and_no_age_resumes_it_after_a_write() {
    let (cluster, client) = &node().await;
    ok(cluster, "txn put s/a 0");
    let options = UndoOptions {
        run_id: 1,
        selection: Selection::default(),
        to: Moment::Time(Time::Ago(Duration::ZERO)),
        allow_erased: false,
        progress: Arc::new(()),
    };
    // A lock that appears after the checks stops the undo halfway.
    let (raw, mut holder) = (cluster.client().await, String::new());
    let undo = strata_backup::undo(&raw, options, async |_| {
        commit(client, b"s/a", "1").await;
        holder = abandon(cluster, "s/lock", 1, Reached::Prewrite).await;
        true
    });
    let error = undo.await.unwrap_err().to_string();
    assert!(error.contains("repeat the command"), "{error}");
    let holds = async || {
        let mut pd = PdClient::connect(format!("http://{}", cluster.address(1)))
            .await
            .unwrap();
        let header = Some(RequestHeader {
            cluster_id: raw.scheduler().cluster_id(),
            ..Default::default()
        });
        let state = pd
            .get_gc_state(GetGcStateRequest {
                header,
                ..Default::default()
            })
            .await
            .unwrap()
            .into_inner()
            .gc_state
            .unwrap();
        state
            .gc_barriers
            .iter()
            .filter(|hold| hold.ttl_seconds > 3600)
            .count()
    };
    assert_eq!(holds().await, 1);
    ok(cluster, &format!("txn abort {holder}"));
    ok(cluster, "txn put later 1");
    assert_ends_with_error(&attempt(cluster, "undo --to -1ms --yes"), "is incomplete");
    let refused = attempt(cluster, "undo --to -0s --yes").expect(3).stderr;
    let time = refused
        .split_once("--to ")
        .unwrap()
        .1
        .split(',')
        .next()
        .unwrap();
    let done = json(cluster, &["undo", "--yes", "--to", time], b"");
    assert_eq!(
        (ok(cluster, "txn scan").as_str(), holds().await),
        ("s/a 0 z 0", 0)
    );
    ok(
        cluster,
        &format!("undo --yes --to {}", done["undo_timestamp"]),
    );
    assert_eq!(ok(cluster, "txn get later"), "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn undo_lists_a_deletion_behind_many_additions_and_becomes_an_event() {
    let (cluster, client) = &node().await;
    ok(cluster, "keyspace create shop");
    let rows = String::from_iter((0..1100).map(|number| format!("a{number}\t1\n")));
    run(
        cluster,
        &words("txn import - --rows tsv --keyspace shop"),
        rows.as_bytes(),
    )
    .expect(0);
    let undo = format!("undo --yes --keyspace shop --to {}", now(client).await);
    ok(
        cluster,
        "txn del --prefix a --keyspace shop; txn put new 1 --keyspace shop",
    );
    let printed = ok(cluster, &undo);
    assert!(
        printed.starts_with(r#"delete "new""#)
            && printed.contains("1 deletion, 0 changes, 1100 additions"),
        "{printed}"
    );
    eventually_sync("the event", || {
        let page = cluster.page(1, "/")?.body;
        anyhow::ensure!(
            page.contains("a client at 127.0.0.1 began an undo of keyspace &quot;shop&quot;"),
            "{page}"
        );
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn undo_finds_single_and_dense_changes_in_each_region() {
    let (cluster, client) = &node().await;
    let key = |number: u32| Bytes::from(format!("k{number:05}"));
    // A store examines 16,384 versions for one page of changes.
    let rows = (0..20_000).map(|number| (key(number), Bytes::from("0")));
    client.load(rows).await.unwrap();
    let raw = cluster.client().await;
    for number in [1000, 1020] {
        split_at(
            &raw,
            &strata_keys::memcomparable::encode(&key(number)).into(),
        )
        .await;
    }
    let (good, time) = (snapshot(client).await, now(client).await);
    // The first and last keys are alone, and the others cross both boundaries and the end of a page.
    let numbers = [0].into_iter().chain(990..1100).chain(17_200..17_400);
    let mut changes =
        Vec::from_iter(numbers.map(|number| (key(number), (number % 2 == 0).then(|| "1".into()))));
    changes.push((key(20_000), Some("1".into())));
    client.load_changes(changes).await.unwrap();
    // This key has changed, but is as it was.
    ok(cluster, "txn put k05000 1; txn put k05000 0");
    let done = json(cluster, &["undo", "--yes", "--to", &time], b"");
    let counts = ["added_keys", "changed_keys", "deleted_keys"].map(|name| done[name].clone());
    assert_eq!(counts, [155, 156, 1], "{done}");
    assert!(snapshot(client).await == good);
}

#[tokio::test(flavor = "multi_thread")]
async fn range_deletion_during_an_undo_stops_it_before_it_deletes_a_key() {
    let (cluster, client) = &node().await;
    ok(cluster, "txn put a 0; txn put tmp/a 0");
    let time = now(client).await;
    ok(cluster, "txn put a 1");
    let options = UndoOptions {
        run_id: 1,
        selection: Selection::default(),
        to: Moment::Time(Time::At(time.parse().unwrap())),
        allow_erased: false,
        progress: Arc::new(()),
    };
    let raw = cluster.client().await;
    let undo = strata_backup::undo(&raw, options, async |_| {
        // Without its history, this key seems not to have existed at that time.
        ok(cluster, "txn delete-range --prefix tmp/; txn put tmp/a 1");
        true
    });
    let error = undo.await.unwrap_err().to_string();
    assert!(error.contains("--allow-erased"), "{error}");
    assert_eq!(ok(cluster, "txn scan"), "a 1 tmp/a 1 z 0");
    ok(cluster, &format!("undo --yes --to {time} --allow-erased"));
    assert_eq!(ok(cluster, "txn scan"), "a 0 tmp/a 1 z 0");
}

#[tokio::test(flavor = "multi_thread")]
async fn date_keeps_earlier_writes_after_a_clock_jump() {
    let ((cluster, mut clocks), other) = tokio::join!(node_with_clock(0), one_node());
    let (cluster, dir) = (&cluster, tempfile::tempdir().unwrap());
    let (client, repo) = (
        transactions(&cluster.client().await, ApiVersion::V1),
        text(dir.path()),
    );
    commit(&client, b"k", "first").await;
    let _follower = follow(cluster, repo);
    backed_up(&client, repo).await;
    let [before, during, after] =
        [(0, "before"), (900, "during"), (0, "after")].map(|(offset, value)| {
            clocks.set_wall_offset(offset);
            ok(cluster, &format!("txn put k {value}"));
            note_date()
        });
    ok(cluster, "txn put k mistake");
    assert_eq!(
        ok(
            cluster,
            &format!("txn get k --at {before}; txn get k --at {after}")
        ),
        "before after"
    );
    assert_fails(
        attempt(cluster, &format!("undo --yes --to {during}")),
        "use the timestamp",
    );
    assert_eq!(ok(cluster, "txn get k"), "mistake");
    backed_up(&client, repo).await;
    ok(cluster, &format!("undo --yes --to {after}"));
    ok(&other, &format!("backup restore {repo} --at {after}"));
    assert_eq!(
        [cluster, &other].map(|one| ok(one, "txn get k")),
        ["after"; 2]
    );
}
