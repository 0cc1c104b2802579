//! Runs clerks (clients with exactly-once sessions) against real processes. Each write must take
//! effect exactly once, whichever nodes are killed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use strata_client::clerk::Clerk;
use strata_client::{Error, Options};
use strata_tests::{Cluster, eventually, eventually_sync, strata};
use tokio::sync::watch;

use strata_tests::steps::snapshot::{leader_of, leave_behind, patient_client, reached, short_logs};

const CLERKS: u64 = 4;
const WORDS: u64 = 2_500;
/// Number of times that a leader is killed.
const ROUNDS: u64 = 6;
/// Number of words that each clerk may append in half a round. The leader is killed between the two
/// halves. This limit stops the clerks from running ahead of the test, however slow the machine is.
/// As a result, writes are in flight when the leader is killed, and more writes follow.
const PART: u64 = WORDS / (2 * ROUNDS + 2);

fn patient() -> Options {
    Options {
        // A restart of the whole cluster takes a while on a busy machine.
        operation_timeout: Duration::from_secs(60),
        ..Options::default()
    }
}

/// Four clerks append 10,000 numbered words. Meanwhile, leaders are killed, all nodes restart, and
/// replicas catch up through snapshots. Each word must appear exactly once and in order, which
/// requires that the snapshots include the clerks' sessions.
#[tokio::test(flavor = "multi_thread")]
async fn clerk_appends_exactly_once_across_kills_restarts_and_snapshots() {
    let mut cluster = Cluster::start_with(short_logs(&[])).await;
    let done = Arc::new(AtomicU64::new(0));
    let (allow, allowed) = watch::channel(2 * PART);
    let mut clerks = Vec::new();
    for number in 0..CLERKS {
        let client = cluster.client_with(patient()).await;
        let (done, mut allowed) = (done.clone(), allowed.clone());
        clerks.push(tokio::spawn(async move {
            let mut clerk = Clerk::new(client);
            let key = format!("a-clerk-{number}");
            for word in 0..WORDS {
                let may = allowed.wait_for(|allowed| word < *allowed).await;
                may.expect("the test is still running");
                clerk.append(key.as_bytes(), format!("{word} ")).await?;
                done.fetch_add(1, Ordering::Relaxed);
            }
            Ok::<(), Error>(())
        }));
    }
    let written = |count: u64| {
        let done = done.clone();
        move || match done.load(Ordering::Relaxed) {
            reached if reached >= count => Ok(()),
            reached => Err(format!("{reached} of {count} words")),
        }
    };
    for round in 1..=ROUNDS {
        eventually_sync(
            "the clerks to make progress",
            written(round * CLERKS * 2 * PART),
        )
        .await;
        let client = cluster.client().await;
        let (victim, region) = leader_of(&cluster, &client, b"a-clerk-0").await;
        allow.send_replace((2 * round + 1) * PART);
        let begun = round * CLERKS * 2 * PART + 1;
        eventually_sync("the clerks to write", written(begun)).await;
        cluster.kill(victim);
        allow.send_replace((2 * round + 2) * PART);
        match round {
            // All nodes restart, so that only the state on disk is left.
            3 => {
                cluster.kill_all();
                cluster.start_all();
            }
            // Keep the killed node down until it needs a snapshot.
            2 | 4 | 5 => {
                leave_behind(&cluster, &client, victim, b"a-clerk-0").await;
                cluster.start_node(victim);
                reached(&cluster, victim, region, "snapshots_received", 1).await;
            }
            _ => cluster.start_node(victim),
        }
        cluster.wait_ready().await;
    }
    allow.send_replace(WORDS);
    for clerk in clerks {
        clerk.await.unwrap().expect("every word is acknowledged");
    }
    let client = cluster.client().await;
    let expected: String = (0..WORDS).map(|word| format!("{word} ")).collect();
    for number in 0..CLERKS {
        let key = format!("a-clerk-{number}");
        let value = client.get(key.as_bytes()).await.unwrap().unwrap();
        assert!(value == expected.as_bytes(), "{key} differs from its words");
    }
    cluster.assert_replicas_equal().await;
}

/// Runs every clerk operation in every region.
#[tokio::test(flavor = "multi_thread")]
async fn clerk_operations_work_in_every_region() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    let mut clerk = Clerk::new(client.clone());
    for info in client.scheduler().all_regions().await.unwrap() {
        let key = [&info.region.start_key[..], b"clerk"].concat();
        clerk.put(&key, "one").await.unwrap();
        clerk.append(&key, " two").await.unwrap();
        assert_eq!(clerk.get(&key).await.unwrap().unwrap(), "one two");
        let swapped = clerk
            .compare_and_swap(&key, Some("other".into()), "three")
            .await
            .unwrap();
        assert_eq!(swapped.previous.as_deref(), Some(&b"one two"[..]));
        assert!(!swapped.succeeded);
        let swapped = clerk
            .compare_and_swap(&key, swapped.previous, "three")
            .await
            .unwrap();
        assert!(swapped.succeeded);
        clerk.delete(&key).await.unwrap();
        assert_eq!(clerk.get(&key).await.unwrap(), None);
        clerk.append(&key, "four").await.unwrap();
        assert_eq!(clerk.get(&key).await.unwrap().unwrap(), "four");
        clerk.put_with_ttl(&key, "five", 600).await.unwrap();
        clerk.append(&key, "!").await.unwrap();
        let ttl = client.ttl(&key).await.unwrap();
        assert!(ttl.is_some_and(|ttl| ttl > 0 && ttl <= 600), "{ttl:?}");
    }
    // The empty key works like any other key once all nodes support it.
    eventually("the empty key to be written", || client.put(b"", "x")).await;
    clerk.append(b"", "y").await.unwrap();
    assert_eq!(clerk.get(b"").await.unwrap().unwrap(), "xy");
    cluster.assert_replicas_equal().await;
}

/// An append that would grow the value beyond the maximum size of a Raft entry is refused and
/// changes nothing.
#[tokio::test(flavor = "multi_thread")]
async fn bad_input_append_beyond_the_entry_limit_is_refused() {
    let cluster = Cluster::start_stable().await;
    let client = patient_client(&cluster).await;
    let mut clerk = Clerk::new(client.clone());
    let part = vec![b'x'; 3 << 20];
    clerk.put(b"a-large", part.clone()).await.unwrap();
    clerk.append(b"a-large", part.clone()).await.unwrap();
    let refused = clerk.append(b"a-large", part.clone()).await.unwrap_err();
    assert!(matches!(refused, Error::Refused { .. }), "{refused}");
    assert_eq!(
        client.get(b"a-large").await.unwrap().unwrap().len(),
        6 << 20
    );
    let flag = cluster.endpoints_flag();
    let args = ["--endpoints", &flag, "kv", "append", "a-large", "-"];
    let ended = strata(&args, &part).expect(3);
    assert!(ended.stderr.contains("limit"), "{ended:?}");
    // The clerk's next operation succeeds.
    clerk.append(b"a-large", "y").await.unwrap();
    assert_eq!(
        client.get(b"a-large").await.unwrap().unwrap().len(),
        (6 << 20) + 1
    );
}
