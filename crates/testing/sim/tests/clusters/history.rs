//! The history of a key or a prefix.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use strata_client::internal::backend::{Position, Request};
use strata_client::txn::{Commits, HistoryLimit, Time, TxnResult};
use strata_client::{Timestamp, TxnError};
use strata_keys::memcomparable;
use strata_proto::kvrpcpb::{ApiVersion, CommitRequest, Context, Mutation, PrewriteRequest};
use strata_sim::{AttemptResult, CallOptions, Cluster};

use crate::common::SECOND;
use crate::common::feed::{OWN, calm, commit};
use crate::common::merge_steps::split_request;

const NOW: Time = Time::Ago(Duration::ZERO);

/// Starts a cluster that keeps old versions for an hour. Its background change feed runs only once
/// a minute, so that it rarely adds to the reads that a test counts.
fn start() -> Cluster {
    calm(1, 0, |txn, feed| {
        (txn.life_time_ms, feed.interval_ms) = (3_600_000, 60_000);
    })
}

fn key(number: u32) -> Bytes {
    format!("{OWN}{number:05}").into()
}

/// Gives each of the keys a value in one transaction, or deletes them.
fn write(cluster: &mut Cluster, numbers: Range<u32>, value: Option<Bytes>) {
    let (client, _) = cluster.feed_client();
    cluster.run_client(async move {
        let mut txn = client.begin().await.unwrap();
        for key in numbers.map(key) {
            match value.clone() {
                Some(value) => txn.put(&key, value).await.unwrap(),
                None => txn.delete(&key).await.unwrap(),
            }
        }
        txn.commit().await.unwrap();
    });
}

fn versions(cluster: &mut Cluster, at: Time, limit: usize) -> Commits {
    let (client, _) = cluster.feed_client();
    let page = cluster.run_client(async move { client.versions(&key(0), at, limit).await });
    page.unwrap()
}

fn commits(cluster: &mut Cluster, at: Time, limit: usize) -> TxnResult<Commits> {
    let (client, _) = cluster.feed_client();
    cluster.run_client(async move { client.commits(OWN.as_bytes(), at, limit).await })
}

fn at(timestamp: Timestamp) -> Time {
    Time::At(timestamp.version())
}

fn counts(page: &Commits) -> Vec<(u64, u64)> {
    Vec::from_iter(page.items.iter().map(|item| (item.puts, item.deletions)))
}

#[test]
fn each_page_of_a_key_reads_only_its_own_versions() {
    let mut cluster = start();
    let value = |number: u32| (number % 7 != 3).then(|| Bytes::from(number.to_string()));
    (0..60).for_each(|number| write(&mut cluster, 0..2, value(number)));
    let (mut listed, mut time) = (Vec::new(), Some(NOW));
    while let Some(from) = time {
        let before = cluster.feed_records_read();
        let page = versions(&mut cluster, from, 5);
        // A page of five versions may make the stores read two more records: one for the request
        // that checks for locks, and one that shows whether a next page exists.
        assert!(cluster.feed_records_read() - before <= 7);
        assert_eq!(page.items.len(), 5);
        time = page.next.map(at);
        listed.extend(page.items.into_iter().map(|item| item.value));
    }
    assert_eq!(listed, Vec::from_iter((0..60).rev().map(value)));
}

#[test]
fn page_of_large_versions_ends_at_its_size() {
    let mut cluster = start();
    (0..14).for_each(|_| write(&mut cluster, 0..1, Some(vec![0; 100_000].into())));
    let first = versions(&mut cluster, NOW, usize::MAX);
    let second = versions(&mut cluster, at(first.next.unwrap()), usize::MAX);
    assert_eq!((first.items.len(), second.items.len()), (11, 3));
    assert_eq!(second.next, None);
}

#[test]
fn commits_are_counted_once_although_their_region_splits_during_the_scan() {
    let mut cluster = start();
    commit(&mut cluster, 0..300);
    write(&mut cluster, 100..300, None);
    // Two small commits follow. The history scans in key order, so it finds them after the large
    // commits above, and finds the newer one first. It must still list all of them by time.
    write(&mut cluster, 301..302, None);
    commit(&mut cluster, 300..301);
    // Split the region while a history is being listed. This client caches its routes, so each
    // split makes it meet an outdated route, either before its scan's first page or between two
    // pages.
    let (client, _) = cluster.feed_client();
    for boundary in [250, 150, 50] {
        let region_id = cluster.region_of(&memcomparable::encode(&key(0))).id;
        let leader = cluster.leader_of(region_id).unwrap();
        let split = split_request(
            &mut cluster,
            region_id,
            &memcomparable::encode(&key(boundary)),
        );
        let call = cluster.call(leader, region_id, split, &CallOptions::default());
        let client = client.clone();
        let all = cluster.run_client(async move { client.commits(OWN.as_bytes(), NOW, 10).await });
        assert_eq!(counts(&all.unwrap()), [(1, 0), (0, 1), (0, 200), (300, 0)]);
        assert!(matches!(
            cluster.wait_for(call),
            AttemptResult::Responded(_)
        ));
        cluster.run_for(SECOND);
    }

    let first = commits(&mut cluster, NOW, 2).unwrap();
    let second = commits(&mut cluster, at(first.next.unwrap()), 2).unwrap();
    assert_eq!(counts(&first), [(1, 0), (0, 1)]);
    assert_eq!(counts(&second), [(0, 200), (300, 0)]);
    assert_eq!(first.most_deletions, Some((second.items[0].ts, 200)));
    assert_eq!((&second.items[0].key, second.next), (&key(100), None));
    let oldest = commits(&mut cluster, at(second.items[1].ts), 2).unwrap();
    assert_eq!(
        (counts(&oldest), oldest.most_deletions),
        (vec![(300, 0)], None)
    );
}

/// Locks three keys for an hour, and perhaps commits only the primary one.
fn abandon(cluster: &mut Cluster, is_committed: bool) {
    let (client, backend) = cluster.feed_client();
    cluster.run_client(async move {
        let position = Position::At(OWN.into());
        let route = backend.locate(position, SECOND).await.unwrap();
        let context = Some(Context {
            region_id: route.region.id,
            region_epoch: route.region.region_epoch,
            api_version: ApiVersion::V2.into(),
            ..Context::default()
        });
        let start_version = client.timestamp().await.unwrap().version();
        let mutations = (0..3).map(|number| Mutation {
            key: key(number),
            value: "v".into(),
            ..Mutation::default()
        });
        let prewrite = Request::Prewrite(PrewriteRequest {
            context: context.clone(),
            primary_lock: key(0),
            mutations: mutations.collect(),
            start_version,
            lock_ttl: 3_600_000,
            ..PrewriteRequest::default()
        });
        backend.send(route.clone(), prewrite, SECOND).await.unwrap();
        if is_committed {
            let commit = Request::Commit(CommitRequest {
                context,
                keys: vec![key(0)],
                start_version,
                commit_version: client.timestamp().await.unwrap().version(),
            });
            backend.send(route, commit, SECOND).await.unwrap();
        }
    });
}

#[test]
fn keys_that_a_commit_has_left_locked_are_counted() {
    let mut cluster = start();
    abandon(&mut cluster, true);
    assert_eq!(counts(&commits(&mut cluster, NOW, 5).unwrap()), [(3, 0)]);
}

#[test]
fn live_lock_blocks_only_the_times_at_which_it_may_commit() {
    let mut cluster = start();
    commit(&mut cluster, 0..1);
    let earlier = commits(&mut cluster, NOW, 5).unwrap();
    abandon(&mut cluster, false);
    let (client, _) = cluster.feed_client();
    let client = client.with_lock_timeout(2 * SECOND);
    let now = cluster.run_client(async move { client.commits(OWN.as_bytes(), NOW, 5).await });
    assert!(matches!(now, Err(TxnError::Locked { .. })), "{now:?}");
    assert_eq!(
        commits(&mut cluster, at(earlier.items[0].ts), 5),
        Ok(earlier)
    );
}

#[test]
fn history_begins_at_the_safe_point_with_the_value_at_that_time() {
    let mut cluster = calm(1, 0, |_, _| ());
    for value in ["collected", "old"] {
        write(&mut cluster, 0..1, Some(value.into()));
    }
    cluster.run_for(30 * SECOND);
    write(&mut cluster, 0..1, Some("new".into()));
    let page = versions(&mut cluster, NOW, 5);
    let listed = page.items.iter();
    let listed = listed.map(|item| (item.value.clone().unwrap(), page.before(item.ts).is_some()));
    assert_eq!(
        Vec::from_iter(listed),
        [("new".into(), true), ("old".into(), false)]
    );
    assert_eq!((page.cause, page.next), (HistoryLimit::Collected, None));
    assert_eq!(counts(&commits(&mut cluster, NOW, 5).unwrap()), [(1, 0)]);
}
