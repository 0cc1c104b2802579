//! The change feed. `strata-dev sim --feed` runs more seeds.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt;
use strata_client::internal::backend::{Backend, Position, Request};
use strata_client::internal::feed::{FeedRange, FeedSpace};
use strata_client::txn::{PastRead, Time, TxnResult, WatchEvent, WatchOptions};
use strata_client::{Route, Scan};
use strata_keys::memcomparable;
use strata_mutator::by_tier;
use strata_proto::kvrpcpb::{ApiVersion, Context, Mutation, PrewriteRequest};
use strata_proto::stratapb::{self, ChangesRequest, ChangesResponse, ChangesResume};
use strata_proto::stratapb::{DataCommand, DeleteRangeCommand, data_command::Body};
use strata_raftstore::RequestBody;
use strata_sim::swarm::Plan;
use strata_sim::{AttemptResult, CallOptions, Cluster, Crash, FilterAction};

use crate::common::SECOND;
use crate::common::feed::{OWN, calm, commit, verdict};
use crate::common::merge_steps::split_request;
use crate::common::sleep::{awake, falls_asleep};

#[test]
fn feed_publishes_every_change_under_all_faults() {
    let mut reached = BTreeMap::<_, u64>::new();
    for seed in (0..by_tier(10, 40)).chain(40..46) {
        let mut plan = Plan::draw_feed(seed);
        if seed >= 40 {
            // With the drawn life times, few outages outlast garbage collection.
            let txn = plan.txn.as_mut().unwrap();
            txn.life_time_ms = 500;
            let feed = txn.feed.as_mut().unwrap();
            feed.interval_ms = 100;
            feed.has_undo = false;
        }
        let mut cluster = plan.run_unchecked();
        let report = cluster
            .finish()
            .unwrap_or_else(|found| panic!("seed {seed}: {found:?}"));
        let record = cluster.feed_record();
        let mut count = |name, times| *reached.entry(name).or_default() += times;
        count("splits", report.counters.splits);
        count("merges", report.counters.merges);
        count("lapses", record.lapses);
        count("resumed undos", record.resumed_undos);
        count("watched", record.watched);
        count("resumptions", record.resumptions);
        count("wake-ups", record.wake_ups);
        for (round, pages) in &record.rounds {
            count("incomplete", u64::from(!round.is_complete));
            count(
                "held back",
                u64::from(round.is_complete && round.blocker.is_some()),
            );
            count("quiet", round.quiet_regions);
            count("journal", round.journal_regions);
            count("scanned", round.scanned_regions);
            count("erasures", round.erasures.len() as u64);
            for change in pages.iter().flat_map(|page| &page.changes) {
                count(change.space().as_str_name(), 1);
                count("expiring", u64::from(change.expires_at_ms > 0));
            }
        }
    }
    println!("{reached:?}");
    assert!(
        reached.len() == 18 && reached.values().all(|times| *times >= by_tier(1, 3)),
        "{reached:?}"
    );
}

#[test]
fn feed_lets_quiet_regions_sleep() {
    // With seed 1, a sweep would wake all leaders every three seconds.
    let mut cluster = calm(2, 0, |txn, feed| {
        // Each round of garbage collection wakes all regions.
        txn.life_time_ms = 3 * 3_600_000;
        (feed.page_records, feed.interval_ms) = (2, 100);
    });
    assert!(falls_asleep(&mut cluster));
    let before = cluster.feed_record().rounds.len();
    assert!(!cluster.run_until(3 * SECOND, |cluster| awake(cluster) > 0));
    let rounds = cluster.feed_record().rounds.split_off(before);
    assert!(rounds.len() > 10);
    for (round, _) in rounds {
        assert_eq!(
            (round.quiet_regions, round.resolved_ts),
            (6, round.began_ts)
        );
    }
}

#[test]
fn feed_reads_as_many_records_as_have_changed_even_after_a_leader_change() {
    let mut cluster = calm(1, 0, |_, _| ());
    commit(&mut cluster, 0..500);
    cluster.run_for(SECOND);
    for store in 1..=3 {
        let before = cluster.feed_records_read();
        crate::common::move_leader(&mut cluster, OWN, store);
        commit(&mut cluster, 0..10);
        cluster.run_for(SECOND);
        assert_eq!(cluster.feed_records_read() - before, 10);
    }
    assert_eq!(verdict(&cluster), Ok(()));
}

#[test]
fn feed_copies_unchanged_raw_keys_after_splits_only_without_a_journal() {
    let with_journal = calm(1, 0, |_, feed| {
        (feed.interval_ms, feed.page_records) = (3000, 1)
    });
    let without = calm(1, 0, |_, feed| {
        (feed.interval_ms, feed.journal_ms) = (3000, 0)
    });
    let copied = [with_journal, without].map(|mut cluster| {
        let cluster = &mut cluster;
        next_round(cluster);
        put_raw(cluster, "abcdefghi");
        next_round(cluster);
        // Keys change before, between and after the splits.
        for (keys, boundary) in [("ag", b"g"), ("dh", b"d")] {
            put_raw(cluster, keys);
            let region_id = cluster.region_of(b"a").id;
            let split = split_request(cluster, region_id, &memcomparable::encode(boundary));
            execute(cluster, b"a", split);
        }
        put_raw(cluster, "b");
        let keys = next_round(cluster);
        assert_eq!(verdict(cluster), Ok(()));
        keys
    });
    assert_eq!(copied, ["abdgh", "abcdefghi"]);
}

fn execute(cluster: &mut Cluster, key: &[u8], body: RequestBody) {
    let region_id = cluster.region_of(key).id;
    assert!(cluster.run_until(SECOND, |cluster| cluster.leader_of(region_id).is_some()));
    let leader = cluster.leader_of(region_id).unwrap();
    let call = cluster.call(leader, region_id, body, &CallOptions::default());
    let result = cluster.wait_for(call);
    assert!(matches!(result, AttemptResult::Responded(_)), "{result:?}");
    cluster.run_for(SECOND / 20);
}

/// Writes one raw key for each letter.
fn put_raw(cluster: &mut Cluster, letters: &str) {
    for key in letters.bytes().map(|letter| [letter, b'!']) {
        let body = Some(Body::Write(stratapb::WriteCommand {
            space: stratapb::RawSpace::RawV1.into(),
            mutations: vec![stratapb::Mutation {
                key: key.to_vec().into(),
                value: Some("v".into()),
                ttl_seconds: 0,
            }],
        }));
        execute(
            cluster,
            &key,
            RequestBody::Write(vec![DataCommand {
                session: None,
                body,
            }]),
        );
    }
}

/// Waits for a round, and returns the first letters of its keys in sorted order.
fn next_round(cluster: &mut Cluster) -> String {
    let before = cluster.feed_record().rounds.len();
    assert!(
        cluster.run_until(20 * SECOND, |cluster| cluster.feed_record().rounds.len()
            > before)
    );
    let (_, pages) = cluster.feed_record().rounds.remove(before);
    let mut letters = Vec::from_iter(
        pages
            .iter()
            .flat_map(|page| &page.changes)
            .map(|change| change.key[0]),
    );
    letters.sort_unstable();
    String::from_utf8(letters).unwrap()
}

/// Direct calls to the region of the test's own keys.
struct Calls {
    backend: Arc<dyn Backend>,
    route: Arc<Route>,
    request: ChangesRequest,
}

impl Calls {
    fn new(cluster: &mut Cluster) -> Self {
        let (client, backend) = cluster.feed_client();
        cluster.run_client(async move {
            let route = backend
                .locate(Position::At(OWN.into()), SECOND)
                .await
                .unwrap();
            let now = client.timestamp().await.unwrap().version();
            let request = ChangesRequest {
                context: Some(Context {
                    region_id: route.region.id,
                    region_epoch: route.region.region_epoch,
                    api_version: ApiVersion::V2.into(),
                    ..Context::default()
                }),
                ranges: vec![FeedRange {
                    space: FeedSpace::TxnV2.into(),
                    start: format!("{OWN}00005").into(),
                    end: format!("{OWN}00025").into(),
                }],
                from_ts: now,
                to_ts: now,
                ..ChangesRequest::default()
            };
            Calls {
                backend,
                route,
                request,
            }
        })
    }

    fn page(&self, cluster: &mut Cluster) -> Option<ChangesResponse> {
        let (backend, route, request) = (
            self.backend.clone(),
            self.route.clone(),
            self.request.clone(),
        );
        cluster.run_client(async move { backend.changes(route, request, SECOND).await.ok() })
    }
}

#[test]
fn feed_pages_from_the_journal_equal_those_of_a_scan() {
    let mut cluster = calm(1, 0, |_, _| ());
    commit(&mut cluster, 0..30);
    let mut calls = Calls::new(&mut cluster);
    let index = calls.page(&mut cluster).unwrap().cursor.unwrap().index;
    commit(&mut cluster, 0..20);
    commit(&mut cluster, 10..30);
    let all = [(0, 0), (0, 1), (index, 0), (index, 1), (index, 7)].map(|form| {
        (calls.request.after_index, calls.request.records_max) = form;
        let mut changes = Vec::new();
        loop {
            let response = calls.page(&mut cluster).unwrap();
            assert_eq!(response.is_scan, form.0 == 0);
            changes.extend(response.page.unwrap().changes);
            calls.request.resume = response.resume;
            if calls.request.resume.is_none() {
                changes.sort_by_key(|change| (change.key.clone(), change.commit_ts));
                return changes;
            }
        }
    });
    assert!(
        all.iter()
            .all(|changes| changes.len() == 30 && *changes == all[0])
    );
}

#[test]
fn fuzz_feed_request_returns_no_key_outside_its_range() {
    let mut served = 0;
    let mut cluster = calm(1, 0, |_, feed| feed.interval_ms = 500);
    let mut calls = Calls::new(&mut cluster);
    commit(&mut cluster, 0..30);
    let since = calls.request.from_ts;
    strata_mutator::run("changes", 1000, |mutator| {
        calls.request.from_ts = if mutator.number() % 2 == 0 {
            since
        } else {
            mutator.number()
        };
        let key = mutator.damaged_text(&format!("z{OWN}0000")).into();
        let mut number = || match mutator.number() {
            large if large % 3 == 0 => large,
            small => small % 11,
        };
        let request = &mut calls.request;
        request.resume = (number() < 8).then(|| ChangesResume {
            until_index: number(),
            after_index: number(),
            first_index: number(),
            last_index: number(),
            items: number(),
            space: number() as i32,
            key,
            ancestor_id: number().saturating_sub(7),
            ancestor_version: number(),
        });
        (request.after_index, request.to_ts, request.journal_ms) = (number(), number(), number());
        (request.is_recopy, request.all_versions) = (number() < 3, number() < 3);
        request.records_max = number() as u32;
        request.ranges[0].space = if number() < 9 { 1 } else { number() as i32 };
        let page = calls.page(&mut cluster).and_then(|response| response.page);
        for change in page.unwrap_or_default().changes {
            let range = &calls.request.ranges[0];
            assert!(
                change.space == range.space && (&range.start..&range.end).contains(&&change.key)
            );
            served += 1;
        }
    });
    assert_eq!(verdict(&cluster), Ok(()));
    assert!(served > 0);
}

#[test]
fn feed_passes_a_live_lock_only_if_it_can_be_pushed() {
    for is_pushable in [true, false] {
        let mut cluster = calm(1, 0, |_, _| ());
        let Calls {
            backend,
            route,
            request,
        } = Calls::new(&mut cluster);
        let keys = ["a", "b"].map(|last| Bytes::from(format!("{OWN}{last}")));
        let prewrite = Request::Prewrite(PrewriteRequest {
            context: request.context,
            primary_lock: keys[0].clone(),
            mutations: keys
                .map(|key| Mutation {
                    key,
                    value: "v".into(),
                    ..Mutation::default()
                })
                .into(),
            start_version: request.to_ts,
            min_commit_ts: if is_pushable { request.to_ts + 1 } else { 0 },
            lock_ttl: 4_000,
            ..PrewriteRequest::default()
        });
        cluster.run_client(async move { backend.send(route, prewrite, SECOND).await.unwrap() });
        // Before any push, before the lock expires, and afterwards.
        let passed = [SECOND / 2, 2 * SECOND, 2 * SECOND].map(|time| {
            cluster.run_for(time);
            let (round, _) = cluster.feed_record().rounds.pop().unwrap();
            round.resolved_ts > request.to_ts + (200 << 18)
        });
        assert_eq!(passed, [false, is_pushable, true]);
    }
}

#[test]
fn watch_reads_a_backlog_that_exceeds_its_buffer() {
    let mut cluster = calm(1, 0, |_, _| ());
    let since = strata_client::Timestamp::from_version(Calls::new(&mut cluster).request.to_ts);
    (0..10).for_each(|_| commit(&mut cluster, 0..10));
    let [whole, parts, refused] = [1 << 20, 4_000, 1_000].map(|bytes| -> TxnResult<_> {
        let (client, _) = cluster.feed_client();
        let mut events: Vec<_> = cluster.run_client(async move {
            let mut options = WatchOptions::default();
            (options.since, options.until) = (Some(since), Some(client.timestamp().await?));
            options.buffer_bytes = bytes;
            client.watch(b"", options).await?.try_collect().await
        })?;
        events.retain(|event| !matches!(event, WatchEvent::Resolved(_)));
        Ok(events)
    });
    assert_eq!(whole, parts);
    assert_eq!(whole.unwrap().len(), 100);
    assert!(
        refused
            .unwrap_err()
            .to_string()
            .contains("exceed the watch's buffer")
    );
}

#[test]
fn watch_resumes_with_a_larger_buffer_after_a_large_commit() {
    let mut cluster = calm(1, 0, |_, feed| feed.has_watches = true);
    assert_eq!(cluster.feed_record().watched, 0);
    // These keys count as 17,000 bytes, which exceeds the initial buffer.
    commit(&mut cluster, 0..100);
    cluster.run_for(3 * SECOND);
    assert_eq!(verdict(&cluster), Ok(()));
    assert!(cluster.feed_record().watched >= 100);
}

#[test]
fn feed_scans_instead_of_repeating_a_range_deletion_from_before_its_cursor() {
    let mut cluster = calm(1, 0, |_, _| ());
    let calls = Calls::new(&mut cluster);
    let (region_id, leader) = (calls.route.region.id, calls.route.leader.store_id);
    // A follower that receives two entries together writes one record for both.
    let late = leader % 3 + 1;
    cluster.network.cut(leader, late);
    let body = Some(Body::DeleteRange(DeleteRangeCommand::default()));
    let deletion = RequestBody::Write(vec![DataCommand {
        session: None,
        body,
    }]);
    let call = cluster.call(leader, region_id, deletion, &CallOptions::default());
    cluster.wait_for(call);
    let index = cluster.last_index(leader, region_id);
    commit(&mut cluster, 0..1);
    cluster.network.heal();
    cluster.run_for(SECOND);
    crate::common::move_leader(&mut cluster, OWN, late);
    cluster.run_for(SECOND);
    let mut calls = Calls::new(&mut cluster);
    let scans = [index - 1, index].map(|after_index| {
        calls.request.after_index = after_index;
        calls.page(&mut cluster).unwrap().is_scan
    });
    assert_eq!(scans, [false, true]);
}

#[test]
fn feed_reads_later_regions_while_one_is_unavailable() {
    let mut cluster = calm(1, 0, |_, _| ());
    let region_id = cluster.region_of(b"a").id;
    cluster.network.add_filter(move |sent| {
        if sent.message.region_id == region_id {
            FilterAction::Drop
        } else {
            FilterAction::Pass
        }
    });
    let body = Some(Body::DeleteRange(DeleteRangeCommand::default()));
    let write = RequestBody::Write(vec![DataCommand {
        session: None,
        body,
    }]);
    cluster.call(
        cluster.leader_of(region_id).unwrap(),
        region_id,
        write,
        &CallOptions::default(),
    );
    cluster.run_for(3 * SECOND);
    commit(&mut cluster, 0..1);
    cluster.run_for(6 * SECOND);
    let rounds = cluster.feed_record().rounds;
    assert!(
        rounds
            .iter()
            .any(|(round, pages)| !round.is_complete && !pages.is_empty())
    );
}

#[test]
fn client_leaves_a_leader_that_has_returned_without_its_data() {
    let mut cluster = calm(1, 0, |_, _| ());
    crate::common::move_leader(&mut cluster, OWN, 3);
    let (client, _) = cluster.feed_client();
    let read = || {
        let client = client.clone();
        async move { client.begin().await?.get(OWN.as_bytes()).await }
    };
    assert_eq!(cluster.run_client(read()), Ok(None));
    cluster.crash_store(3, Crash::Power);
    cluster.wipe_store(3);
    cluster.start_store(3);
    cluster.run_for(5 * SECOND);
    assert_eq!(cluster.run_client(read()), Ok(None));
}

/// Creates a cluster without clients or faults. No store
/// synchronizes with region 1 for the first 30 s.
fn unused_cluster(seed: u64) -> Cluster {
    let mut plan = Plan::draw_feed(0);
    (plan.initial_level, plan.length_ms, plan.strikes) = (None, 0, Vec::new());
    (plan.seed, plan.stores, plan.replicas, plan.clients.plain) = (seed, 3, 3, 0);
    let txn = plan.txn.as_mut().unwrap();
    (txn.feed, txn.life_time_ms, txn.has_services) = (None, 3 * 3_600_000, false);
    (txn.has_neighbor, txn.has_aborts, txn.has_conditions) = (false, false, false);
    plan.run_unchecked()
}

fn read_at(cluster: &mut Cluster, time: Time) -> TxnResult<()> {
    let (client, _) = cluster.feed_client();
    cluster.run_client(async move {
        let past = PastRead::begin(&client, &Scan::prefix(OWN), time).await?;
        past.confirm().await
    })
}

#[test]
fn history_of_a_new_cluster_precedes_its_first_call() {
    let mut cluster = unused_cluster(0);
    cluster.run_for(3 * SECOND);
    read_at(&mut cluster, Time::Ago(2 * SECOND)).unwrap();
}
