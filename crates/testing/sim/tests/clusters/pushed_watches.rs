//! Tests how soon an idle watch learns of a commit, and how many requests watches cost, in
//! simulated time.

use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use strata_client::internal::backend::Backend;
use strata_client::internal::{WatchLimits, watch_within};
use strata_client::txn::{TxnResult, WatchEvent, WatchOptions};
use strata_client::{Scan, TxnClient};
use strata_keys::memcomparable;
use strata_proto::stratapb::SurveyRequest;
use strata_sim::{CallOptions, Cluster, Crash};

use crate::common::feed::{OWN, calm_reading, verdict};
use crate::common::merge_steps::split_request;
use crate::common::sleep::{awake, falls_asleep};
use crate::common::{SECOND, move_leader, ms};

/// The longest delay of an event that a store has pushed. It allows for one round, whose simulated
/// messages take 0.5 ms each on average. Waiting for a poll would add 50 ms.
const LEASED_DELAY_MAX: Duration = Duration::from_millis(18);
/// The same without leases, where a majority confirms each of the round's reads.
const PUSHED_DELAY_MAX: Duration = Duration::from_millis(38);

#[derive(Default)]
struct Seen {
    /// The number of rounds and polls, after the first round of each watch.
    rounds: u64,
    /// The time at which a watch delivered each put.
    puts: Vec<Duration>,
    is_at_rest: bool,
}

/// Limits that let a watch idle for 30 s. An event that arrives sooner must therefore be due to a
/// store's report or to a poll.
struct Patient(Arc<Mutex<Seen>>);

impl WatchLimits for Patient {
    fn next_round(&mut self) -> BoxFuture<'_, ()> {
        self.0.lock().rounds += 1;
        Box::pin(async {})
    }

    fn idle_time(&mut self) -> Duration {
        30 * SECOND
    }

    fn set_at_rest(&mut self, is_at_rest: bool) {
        self.0.lock().is_at_rest = is_at_rest;
    }

    fn resize(&mut self, _: usize) -> TxnResult<()> {
        Ok(())
    }
}

struct Scene {
    cluster: Cluster,
    writer: TxnClient,
    backend: Arc<dyn Backend>,
    seen: Arc<Mutex<Seen>>,
}

fn key(number: u32) -> String {
    format!("{OWN}{number:03}")
}

impl Scene {
    /// Starts `watches` separate watches, one for each of the first numbered keys.
    fn new(watches: u32, prepare: impl FnOnce(&mut Cluster)) -> Self {
        Self::reading(false, watches, prepare)
    }

    fn reading(lease_reads: bool, watches: u32, prepare: impl FnOnce(&mut Cluster)) -> Self {
        let mut cluster = calm_reading(2, 0, lease_reads, |txn, feed| {
            // Postpone garbage collection and the backup follower. The first would change the
            // regions, and the second would add surveys to those that the tests count.
            (txn.life_time_ms, feed.interval_ms) = (3 * 3_600_000, u16::MAX);
        });
        prepare(&mut cluster);
        let ((client, backend), seen) = (cluster.feed_client(), Arc::<Mutex<Seen>>::default());
        for number in 0..watches {
            let (client, clock, seen) = (client.clone(), backend.clone(), seen.clone());
            backend.spawn(Box::pin(async move {
                let (range, limits) = (Scan::prefix(key(number)), Box::new(Patient(seen.clone())));
                let watch = watch_within(&client, range, WatchOptions::default(), Some(limits));
                let mut events = watch.await.unwrap();
                while let Some(event) = events.try_next().await.unwrap() {
                    if matches!(event, WatchEvent::Put { .. }) {
                        seen.lock().puts.push(clock.now());
                    }
                }
            }));
        }
        cluster.run_for(SECOND);
        let (writer, backend) = cluster.feed_client();
        Scene {
            cluster,
            writer,
            backend,
            seen,
        }
    }

    /// Commits a key `count` times in a row, and returns when the last commit was acknowledged.
    fn put(&mut self, number: u32, count: u32) -> Duration {
        let (client, backend) = (self.writer.clone(), self.backend.clone());
        self.cluster.run_client(async move {
            for _ in 0..count {
                let mut txn = client.begin().await.unwrap();
                txn.put(key(number).as_bytes(), "value").await.unwrap();
                txn.commit().await.unwrap();
            }
            backend.now()
        })
    }

    /// Returns the time from the acknowledgement of a put to its event.
    fn delay(&mut self) -> Duration {
        self.seen.lock().puts.clear();
        let (committed, seen) = (self.put(0, 1), self.seen.clone());
        let is_reported = move |_: &Cluster| !seen.lock().puts.is_empty();
        assert!(is_reported(&self.cluster) || self.cluster.run_until(20 * SECOND, is_reported));
        assert_eq!(verdict(&self.cluster), Ok(()));
        self.seen.lock().puts[0].saturating_sub(committed)
    }

    /// Returns the median time from a put to its event, where each put follows a pause of `quiet`.
    /// The median ignores the few tasks that the simulator polls up to 40 ms late.
    fn usual_delay(&mut self, quiet: Duration) -> Duration {
        let mut delays = [(); 11].map(|()| {
            self.cluster.run_for(quiet);
            self.delay()
        });
        delays.sort();
        assert!(delays[10] < ms(100), "{delays:?}");
        delays[5]
    }

    /// Runs `work`. Returns how many rounds the watches have run meanwhile, and how many change
    /// feed requests the stores have received.
    fn cost(&mut self, work: impl FnOnce(&mut Self)) -> (u64, u64) {
        let before = (self.seen.lock().rounds, self.cluster.feed_requests());
        work(self);
        let rounds = self.seen.lock().rounds - before.0;
        (rounds, self.cluster.feed_requests() - before.1)
    }
}

#[test]
fn put_reaches_its_watch_at_once_also_after_a_quiet_time() {
    for (lease_reads, delay_max) in [(true, LEASED_DELAY_MAX), (false, PUSHED_DELAY_MAX)] {
        let mut scene = Scene::reading(lease_reads, 3, |_| ());
        for quiet_ms in [0, 5, 130, 1_700, 7_000, 70_000] {
            let delay = scene.usual_delay(ms(quiet_ms));
            println!("after {quiet_ms} ms: {delay:?}");
            assert!(delay < delay_max, "{delay:?} after {quiet_ms} ms");
        }
    }
}

#[test]
fn idle_watches_send_nothing_and_let_their_region_sleep() {
    let mut scene = Scene::new(100, |_| ());
    // Regions wake for reasons of their own after 15 s and after 66 s, even without watches. The
    // periods in which they must sleep lie in between.
    scene.cluster.run_for(11 * SECOND);
    assert!(falls_asleep(&mut scene.cluster));
    let sleep = |scene: &mut Scene, time| {
        assert!(!scene.cluster.run_until(time, |cluster| awake(cluster) > 0));
    };
    assert_eq!(scene.cost(|scene| sleep(scene, 10 * SECOND)), (0, 0));
    // In these 20 s, each idle watch runs one round, which surveys the three stores.
    assert_eq!(scene.cost(|scene| sleep(scene, 20 * SECOND)), (100, 300));
    // In a minute, each idle watch runs two rounds, and renews its held survey at each of the three
    // stores.
    let (rounds, requests) = scene.cost(|scene| scene.cluster.run_for(60 * SECOND));
    println!("100 watches, one minute: {rounds} rounds, {requests} requests");
    assert!(rounds == 200 && requests <= 1000, "{rounds}, {requests}");
}

#[test]
fn commits_beside_a_range_do_not_wake_its_watch() {
    let mut scene = Scene::new(20, |_| ());
    assert_eq!(scene.cost(|scene| _ = scene.put(999, 200)), (0, 0));
    let (rounds, _) = scene.cost(|scene| {
        scene.delay();
        scene.put(999, 200);
    });
    assert_eq!(rounds, 1, "three replicas report one commit");
}

#[test]
fn rounds_batch_under_load_and_not_after_it() {
    let mut scene = Scene::new(1, |_| ());
    let began = scene.cluster.now();
    let (rounds, _) = scene.cost(|scene| {
        let client = scene.writer.clone();
        let writers = (0..16).map(move |writer| {
            let client = client.clone();
            async move {
                for _ in 0..200 {
                    let mut txn = client.begin().await.unwrap();
                    let key = format!("{}/{writer}", key(0));
                    txn.put(key.as_bytes(), "value").await.unwrap();
                    txn.commit().await.unwrap();
                }
            }
        });
        scene.cluster.run_client(futures::future::join_all(writers));
    });
    let intervals = (scene.cluster.now() - began).as_millis() as u64 / 100;
    println!("3200 commits in {intervals} intervals: {rounds} rounds");
    assert!(rounds <= intervals + 10, "{rounds} in {intervals}");
    scene.cluster.run_for(SECOND / 4);
    assert_eq!(scene.seen.lock().puts.len(), 3200);
    assert!(scene.usual_delay(ms(20)) < PUSHED_DELAY_MAX);
}

#[test]
fn watch_is_woken_after_transfers_splits_and_the_loss_of_a_store() {
    let mut scene = Scene::new(1, |_| ());
    let check = |scene: &mut Scene, step: &str| {
        let delay = scene.usual_delay(SECOND / 2);
        assert!(delay < PUSHED_DELAY_MAX, "{delay:?} after {step}");
    };
    for store in [1, 2, 3] {
        move_leader(&mut scene.cluster, OWN, store);
        // The first event after a transfer may be slower, because the watch must find the new
        // leader.
        assert!(scene.delay() < SECOND / 2);
        check(&mut scene, "a transfer");
    }
    let cluster = &mut scene.cluster;
    let region_id = cluster.region_of(OWN.as_bytes()).id;
    for boundary in [key(0), key(1)] {
        let boundary = memcomparable::encode(boundary.as_bytes());
        let region_id = cluster.region_of(&boundary).id;
        let split = split_request(cluster, region_id, &boundary);
        let leader = cluster.leader_of(region_id).unwrap();
        cluster.call(leader, region_id, split, &CallOptions::default());
        cluster.run_for(SECOND);
    }
    assert_ne!(cluster.region_of(OWN.as_bytes()).id, region_id);
    check(&mut scene, "splits");
    scene.cluster.crash_store(3, Crash::Kill);
    scene.cluster.run_for(5 * SECOND);
    assert!(scene.delay() < SECOND / 2);
    check(&mut scene, "a crash");
}

#[test]
fn other_replicas_wake_a_watch_while_its_leader_is_frozen() {
    let mut scene = Scene::new(1, |cluster| move_leader(cluster, OWN, 3));
    scene.cluster.pause_store(3, 40 * SECOND);
    scene.cluster.run_for(5 * SECOND);
    // The first event is slower, because its round waits for the frozen store to time out, as a
    // poll would.
    let delay = scene.delay();
    assert!(delay < 2 * SECOND, "{delay:?}");
    let delay = scene.usual_delay(ms(200));
    assert!(delay < PUSHED_DELAY_MAX, "{delay:?}");
}

#[test]
fn watches_poll_like_one_until_older_stores_are_upgraded() {
    let mut scene = Scene::new(20, |cluster| {
        (1..=3).for_each(|store| cluster.set_holds_surveys(store, false));
    });
    for upgraded in 1..=3 {
        // Within these ten seconds, each watch also asks the stores once more to hold its surveys,
        // which adds to the requests.
        let (polls, requests) = scene.cost(|scene| scene.cluster.run_for(10 * SECOND));
        println!("before upgrade {upgraded}: {polls} polls, {requests} requests");
        assert!(
            (50..=150).contains(&polls) && requests < 600,
            "{polls}, {requests}"
        );
        let delay = scene.delay();
        // Two polls, and one round whose reads a majority confirms.
        assert!(delay < ms(232) + PUSHED_DELAY_MAX, "{delay:?}");
        scene.cluster.set_holds_surveys(upgraded, true);
        scene.cluster.run_for(SECOND);
    }
    scene.cluster.run_for(10 * SECOND);
    assert!(scene.usual_delay(ms(20)) < PUSHED_DELAY_MAX);
    let (polls, _) = scene.cost(|scene| scene.cluster.run_for(5 * SECOND));
    assert!(polls <= 20, "{polls}");
}

/// The HTTP API tells a waiting request that nothing has changed only while its watch is at rest.
#[test]
fn watch_is_at_rest_only_while_some_store_reports_its_changes() {
    for refusing in 0..=3 {
        let mut scene = Scene::new(1, |cluster| {
            (1..=refusing).for_each(|store| cluster.set_holds_surveys(store, false));
        });
        let seen = scene.seen.clone();
        let rests = scene
            .cluster
            .run_until(3 * SECOND, |_| seen.lock().is_at_rest);
        assert_eq!(rests, refusing < 3, "{refusing} stores refuse");
    }
}

/// A watch polls only once its held surveys have failed. If the simulated network hid their loss for
/// longer than a keepalive does, the watch would seem to sleep through commits.
#[test]
fn lost_survey_fails_with_the_keepalive_instead_of_its_timeout() {
    let mut scene = Scene::new(0, |_| ());
    // The put gives the client the address of the leader's store.
    scene.put(0, 1);
    let cluster = &mut scene.cluster;
    let region_id = cluster
        .region_of(&memcomparable::encode(key(0).as_bytes()))
        .id;
    let store = cluster.leader_of(region_id).unwrap();
    cluster.options.client_loss = 1.0;
    let surveys = (0..50).map(|_| {
        let backend = scene.backend.clone();
        async move {
            let began = backend.now();
            let call = backend.survey(store, SurveyRequest::default(), 50 * SECOND);
            assert!(call.await.is_err());
            backend.now() - began
        }
    });
    let waits = cluster.run_client(join_all(surveys));
    assert_eq!(waits.iter().max().map(Duration::as_secs), Some(10));
}
