//! Tests that an interrupted `strata undo` can be completed by repeating it, and can itself be
//! undone.

use std::sync::Arc;
use std::time::Duration;

use strata_backup::{Selection, Time, UndoOptions};
use strata_client::internal::moment::Moment;
use strata_proto::pdpb::pd_client::PdClient;
use strata_proto::pdpb::{GetGcStateRequest, RequestHeader};

use super::*;

const REPEAT: &str = "undo --yes --to -0s";
const GOOD: &str = "changed 0 deleted 0 z 0 last 0";
const MISTAKEN: &str = "added 1 changed 1 z 0 last 1";

fn keys(cluster: &Cluster) -> String {
    ok(cluster, "txn scan; txn scan --keyspace DEFAULT")
}

/// Starts the undo [`REPEAT`], which returns the keys from [`MISTAKEN`] to [`GOOD`], and interrupts
/// it when only the key `last` remains.
async fn half_undone() -> (Cluster, TxnClient) {
    let (cluster, client) = node().await;
    ok(
        &cluster,
        "txn put changed 0; txn put deleted 0; txn put last 0 --keyspace DEFAULT",
    );
    let options = UndoOptions {
        run_id: 1,
        selection: Selection::default(),
        to: Moment::Time(Time::Ago(Duration::ZERO)),
        allow_erased: false,
        progress: Arc::new(()),
    };
    let (raw, mut holder) = (cluster.client().await, String::new());
    let undo = strata_backup::undo(&raw, options, async |_| {
        ok(
            &cluster,
            "txn put added 1; txn put changed 1; txn del deleted; txn put last 1 --keyspace DEFAULT",
        );
        // Make the undo stop halfway. It handles the keys of API v2 last, and this abandoned lock
        // blocks it there.
        holder = abandon(&cluster, "x\0\0\0lock", 1, Reached::Prewrite).await;
        true
    });
    let is_half_done = eventually("the first keys to be undone", async || {
        // The key `deleted` also exists before the mistake is made. Wait for the undo's marker
        // first, so that the key's presence shows that it was restored.
        anyhow::ensure!(!markers(&raw).await.is_empty());
        let now = client.snapshot(client.timestamp().await?);
        anyhow::ensure!(now.get(b"deleted").await?.is_some());
        Ok(())
    });
    tokio::select! {
        result = undo => panic!("{result:?}"),
        () = is_half_done => {}
    }
    ok(&cluster, &format!("txn abort {holder}"));
    assert_eq!(keys(&cluster), "changed 0 deleted 0 z 0 last 1");
    (cluster, client)
}

fn take_back(cluster: &Cluster, printed: &str) {
    let advice = printed.split('`').nth(1).unwrap();
    ok(
        cluster,
        &format!("{} --yes", advice.trim_start_matches("strata")),
    );
}

/// Returns the timestamps that garbage collection must spare for more than ten minutes.
async fn long_holds(cluster: &Cluster) -> Vec<u64> {
    let address = format!("http://{}", cluster.address(1));
    let request = GetGcStateRequest {
        header: Some(RequestHeader {
            cluster_id: cluster.client().await.scheduler().cluster_id(),
            ..Default::default()
        }),
        ..Default::default()
    };
    let response = PdClient::connect(address)
        .await
        .unwrap()
        .get_gc_state(request)
        .await;
    let holds = response.unwrap().into_inner().gc_state.unwrap().gc_barriers;
    let long = holds.iter().filter(|hold| hold.ttl_seconds > 600);
    long.map(|hold| hold.barrier_ts).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn same_age_resumes_an_undo_and_its_advice_takes_back_both_runs() {
    let (cluster, client) = &half_undone().await;
    // An undo leaves a keyspace alone only if that was created in a later second than the undo's
    // target time. Wait for that second before creating one.
    let time = markers(&cluster.client().await).await[0].timestamp;
    let second = strata_client::Timestamp::from_version(time).physical as u64 / 1000;
    strata_tests::eventually_sync("the next second", || {
        let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
        (now > second).then_some(()).ok_or(now)
    })
    .await;
    // An undo refuses to resume if it would discard writes that were made since its interruption.
    // The following writes must not make it refuse, because it discards none of them. It leaves
    // locks, raw keys and newer keyspaces alone, and `z` gets the value that it had at the target
    // time.
    let token = client.acquire_lock(b"job", "a", HOUR).await.unwrap();
    ok(
        cluster,
        "kv put r 1; txn put z 0; keyspace create new; txn put k 1 --keyspace new",
    );
    let printed = ok(cluster, REPEAT);
    assert!(passes(client, b"job", token).await);
    client.release_lock(b"job", token).await.unwrap();
    assert_eq!(keys(cluster), GOOD);
    let holds = long_holds(cluster).await;
    assert!(
        holds.len() == 1
            && printed.contains(&format!("{} --to {}-", cluster.endpoints_flag(), holds[0])),
        "{holds:?} {printed}"
    );

    take_back(cluster, &printed);
    assert_eq!(keys(cluster), MISTAKEN);
    // No undo is incomplete any more. The same command therefore starts a new one, whose age counts
    // from now, and it must not hold back garbage collection afterwards.
    assert_eq!(json(cluster, &words(REPEAT), b"")["resumed"], false);
    assert_eq!(
        (keys(cluster).as_str(), long_holds(cluster).await),
        (MISTAKEN, holds)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn same_age_resumes_an_undo_of_version_0_6_0() {
    let (cluster, _) = &half_undone().await;
    let raw = cluster.client().await;
    let mut marker = markers(&raw).await.remove(0);
    update_marker(&raw, Action::End, &marker).await;
    marker.command_hash ^= u64::MAX << 32;
    update_marker(&raw, Action::Begin, &marker).await;
    let done = json(cluster, &words(REPEAT), b"");
    assert_eq!(keys(cluster), GOOD);
    ok(
        cluster,
        &format!("undo --yes --to {}", done["undo_timestamp"]),
    );
    assert_eq!(keys(cluster), MISTAKEN);
}

#[tokio::test(flavor = "multi_thread")]
async fn later_write_stops_an_age_and_both_earlier_states_stay_reachable() {
    let (cluster, _) = &half_undone().await;
    // A client deletes a key that the interrupted undo has restored. The key is then as it was
    // before that undo, so only its history shows the write.
    ok(cluster, "txn del deleted");
    let refused = attempt(cluster, REPEAT).expect(3).stderr;
    let between = keys(cluster);
    assert_eq!(between, "changed 0 z 0 last 1");
    let time_after = |text: &str, words: &str| {
        let rest = text.split_once(words).unwrap_or_else(|| panic!("{text}")).1;
        String::from_iter(rest.chars().take_while(char::is_ascii_digit))
    };
    let printed = ok(
        cluster,
        &format!("undo --yes --to {}", time_after(&refused, "--to ")),
    );
    assert_eq!(keys(cluster), GOOD);
    take_back(cluster, &printed);
    assert_eq!(keys(cluster), between);
    ok(
        cluster,
        &format!(
            "undo --yes --to {}",
            time_after(&printed, "half undone; --to ")
        ),
    );
    assert_eq!(keys(cluster), MISTAKEN);
}

#[tokio::test(flavor = "multi_thread")]
async fn abandoned_undo_can_be_taken_back() {
    let (cluster, _) = &half_undone().await;
    let done = json(cluster, &words("backup abandon"), b"");
    ok(
        cluster,
        &format!("undo --yes --to {}", done["first_run_timestamp"]),
    );
    assert_eq!(keys(cluster), MISTAKEN);
}
