//! Reverting a commit while the application keeps writing.

use std::time::Duration;

use bytes::Bytes;
use futures::future::{join, join_all};
use strata_client::internal::revert::{Revert, bring_back, changed_keys, revert};
use strata_client::txn::{Conditional, Write};
use strata_client::{Scan, Timestamp, TxnClient, TxnError};
use strata_sim::Cluster;

use crate::common::SECOND;
use crate::common::feed::{OWN, calm};

fn start(seed: u64) -> Cluster {
    calm(seed, 0, |txn, feed| {
        (txn.life_time_ms, feed.interval_ms) = (3_600_000, 1_000)
    })
}

async fn write(client: &TxnClient, names: &str, value: Option<&'static str>) -> Timestamp {
    let writes = names
        .chars()
        .map(|name| (format!("{OWN}{name}").into(), value.map(Into::into)));
    match client.write_if(&[], &Vec::from_iter(writes)).await.unwrap() {
        Conditional::Committed(ts) => ts,
        failed => panic!("{failed:?}"),
    }
}

async fn values(client: &TxnClient) -> String {
    let snapshot = client.snapshot(client.timestamp().await.unwrap());
    let pairs = snapshot.scan(Scan::prefix(OWN)).await.unwrap();
    pairs
        .iter()
        .map(|(_, value)| char::from(value[0]))
        .collect()
}

fn alone(commit: Timestamp, transaction: Option<u64>) -> Revert {
    Revert {
        commit,
        transaction,
        overwrites_until: commit,
        is_dry_run: false,
    }
}

/// The application's write begins at each moment of the repair in turn.
#[test]
fn concurrent_write_survives_a_revert_and_a_recovery() {
    let mut cluster = start(0);
    for step in 0..60 {
        let (client, backend) = cluster.feed_client();
        let found = cluster.run_client(async move {
            let good = write(&client, "ab", Some("1")).await;
            let (mistake, range) = (write(&client, "ab", None).await, Scan::prefix(OWN));
            let repair = async {
                match step % 2 {
                    0 => revert(&client, &range, alone(mistake, None))
                        .await
                        .map(drop),
                    _ => bring_back(&client, &range, (good, mistake), false, drop).await,
                }
            };
            let application = async {
                backend.sleep(Duration::from_millis(step * 2)).await;
                write(&client, "b", Some("2")).await
            };
            join(repair, application).await.0.unwrap();
            values(&client).await
        });
        assert_eq!(found, "12", "at step {step}");
    }
}

#[test]
fn recovery_spares_expired_keys_and_unseen_deletions() {
    let mut cluster = start(2);
    let (client, backend) = cluster.feed_client();
    let found = cluster.run_client(async move {
        let key = |name| Bytes::from(format!("{OWN}{name}"));
        let put = |name: &'static str, seconds| {
            Write::Put(key(name), name.into(), Some(SECOND * seconds))
        };
        client
            .write(&[], &[put("a", 900), put("b", 2), put("c", 900)])
            .await
            .unwrap();
        let time = client.timestamp().await.unwrap();
        let renewals = [
            Write::Touch(key("a"), SECOND),
            Write::Touch(key("b"), SECOND * 900),
        ];
        client.write(&[], &renewals).await.unwrap();
        backend.sleep(SECOND * 3).await;
        let seen = write(&client, "b", None).await;
        write(&client, "c", None).await;
        bring_back(&client, &Scan::prefix(OWN), (time, seen), false, drop)
            .await
            .unwrap();
        values(&client).await
    });
    assert_eq!(found, "b");
}

#[test]
fn transaction_that_shares_the_commit_timestamp_stays() {
    let mut cluster = start(1);
    let (client, _) = cluster.feed_client();
    let (refusal, found) = cluster.run_client(async move {
        let range = Scan::prefix(OWN);
        let commit = loop {
            write(&client, "ab", Some("1")).await;
            let both = join_all(["a", "b"].map(|name| write(&client, name, Some("2")))).await;
            if both[0] == both[1] {
                break both[0];
            }
        };
        let refusal = revert(&client, &range, alone(commit, None)).await.map(drop);
        let now = client.timestamp().await.unwrap();
        let changed = changed_keys(&client, &range, commit, now).await.unwrap();
        let first = Some(changed[0].transaction);
        revert(&client, &range, alone(commit, first)).await.unwrap();
        (refusal, values(&client).await)
    });
    assert!(
        matches!(refusal, Err(TxnError::InvalidArgument(_))),
        "{refusal:?}"
    );
    assert_eq!(found, "12");
}
