//! Waiting for an application's lock, and what lists and other reads show of locks. `conditions`
//! checks their safety under all faults.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use futures::TryStreamExt;
use futures::future::{join, join_all, select};
use parking_lot::Mutex;
use strata_client::internal::backend::Backend;
use strata_client::internal::{LockWaiter, list_locks, watch_lock};
use strata_client::txn::{LockError, LockOptions, Time, WatchEvent, WatchOptions};
use strata_client::{Scan, Timestamp, TxnClient};
use strata_mutator::by_tier;
use strata_sim::{Cluster, FaultKind, Faults};

use crate::common::feed::{OWN, calm};
use crate::common::{SECOND, seeds_or};

const MS: Duration = Duration::from_millis(1);
const HOUR: Duration = Duration::from_secs(3600);
const KEY: &[u8] = OWN.as_bytes();
const QUEUE: &str = "\0waiter/";
/// The longest time for which a released lock may stay free. A waiter that had missed the release
/// would sleep for up to five seconds, far beyond this.
const PROMPT: Duration = Duration::from_millis(300);

/// One period in which a client has held the lock.
#[derive(Debug)]
struct Hold {
    owner: usize,
    asked: Duration,
    acquired: Duration,
    released: Duration,
}

/// A test's clients. They share no state, as if they ran on different nodes.
struct Scene {
    clients: Vec<TxnClient>,
    clock: Arc<dyn Backend>,
    holds: Mutex<Vec<Hold>>,
    /// How often a waiter has read the queue.
    attempts: AtomicU32,
}

fn cluster(seed: u64) -> Cluster {
    calm(seed, 0, |txn, feed| {
        (txn.life_time_ms, feed.interval_ms) = (3_600_000, 1_000)
    })
}

/// Runs `script` with this many clients. Returns the periods in which they have held the lock,
/// earliest first.
fn run<F>(cluster: &mut Cluster, clients: usize, script: impl FnOnce(Arc<Scene>) -> F) -> Vec<Hold>
where
    F: Future<Output = ()> + Send + 'static,
{
    let scene = Arc::new(Scene {
        clients: (0..clients).map(|_| cluster.feed_client().0).collect(),
        clock: cluster.feed_client().1,
        holds: Mutex::default(),
        attempts: AtomicU32::new(0),
    });
    cluster.run_client(script(scene.clone()));
    let mut holds = std::mem::take(&mut *scene.holds.lock());
    holds.sort_by_key(|hold| hold.acquired);
    holds
}

impl Scene {
    async fn acquire(&self, owner: usize, wait: Duration) -> Result<u64, LockError> {
        let (name, options) = (owner.to_string(), LockOptions::waiting(wait));
        (self.clients[owner].acquire_lock_with(KEY, &name, HOUR, &options)).await
    }

    /// Like [`Self::hold`], but counts the attempts.
    async fn hold_counted(&self, owner: usize, delay: Duration, length: Duration) {
        self.clock.sleep(delay).await;
        let (client, name) = (&self.clients[owner], owner.to_string());
        let options = LockOptions::waiting(HOUR);
        let mut waiter = LockWaiter::new(client, KEY, &name, HOUR, &options).unwrap();
        let token = loop {
            self.attempts.fetch_add(1, Relaxed);
            match waiter.attempt().await {
                Ok(token) => break token,
                Err(_) => waiter.pause(|key, since| waiter.watch(key, since)).await,
            }
        };
        self.clock.sleep(length).await;
        client.release_lock(KEY, token).await.unwrap();
    }

    /// Makes the client `owner` request the lock after `delay`, wait for it, hold it for `length`,
    /// and release it.
    async fn hold(&self, owner: usize, delay: Duration, length: Duration) {
        self.clock.sleep(delay).await;
        let asked = self.clock.now();
        let token = loop {
            match self.acquire(owner, HOUR).await {
                Err(LockError::Txn(_)) => {}
                result => break result.unwrap(),
            }
        };
        let acquired = self.clock.now();
        self.clock.sleep(length).await;
        let released = self.clock.now();
        while let Err(LockError::Txn(_)) = self.clients[owner].release_lock(KEY, token).await {}
        self.holds.lock().push(Hold {
            owner,
            asked,
            acquired,
            released,
        });
    }

    /// Makes all clients request the lock, one every `gap`. Client 0 holds it for `first`, and each
    /// of the others for `length`.
    async fn queue_up(&self, gap: Duration, first: Duration, length: Duration) {
        let owners = 0..self.clients.len();
        let length = |owner| if owner == 0 { first } else { length };
        join_all(owners.map(|owner| self.hold(owner, gap * owner as u32, length(owner)))).await;
    }

    /// Counts the keys that a scan shows, and the places in the lock's queue.
    async fn keys(&self) -> usize {
        self.count("").await + self.count(QUEUE).await
    }

    async fn count(&self, suffix: &str) -> usize {
        let client = &self.clients[0];
        let snapshot = client.snapshot(client.timestamp().await.unwrap());
        let prefix = Scan::prefix(format!("{OWN}{suffix}"));
        snapshot.scan(prefix).await.unwrap().len()
    }
}

fn owners(holds: &[Hold]) -> Vec<usize> {
    holds.iter().map(|hold| hold.owner).collect()
}

/// Returns how long the lock was free between each holder and the next. Panics if two clients held
/// it at the same time.
fn gaps(holds: &[Hold]) -> Vec<Duration> {
    let gap = |pair: &[Hold]| pair[1].acquired.checked_sub(pair[0].released);
    let gaps = holds.windows(2).map(gap);
    gaps.map(|gap| gap.expect("one holder at a time")).collect()
}

#[test]
fn waiters_get_the_lock_promptly_and_in_order_and_leave_no_keys() {
    for seed in seeds_or(0..by_tier(3, 30)) {
        // Waiters poll a lock that is held briefly, and watch one that is held for long. These
        // lengths cover both.
        let length = [MS, 40 * MS, 700 * MS][seed as usize % 3];
        let holds = run(&mut cluster(seed), 9, |scene| async move {
            scene.queue_up(200 * MS, 3 * SECOND, length).await;
            assert_eq!(scene.keys().await, 0);
        });
        assert_eq!(owners(&holds), Vec::from_iter(0..9), "seed {seed}");
        let gaps = gaps(&holds);
        assert!(gaps.iter().all(|gap| *gap < PROMPT), "{seed}: {gaps:?}");
    }
}

#[test]
fn nine_contenders_wait_for_about_nine_holds() {
    for seed in seeds_or(0..by_tier(1, 10)) {
        let contend = |count| {
            run(&mut cluster(seed), count, |scene| async move {
                let scene = &scene;
                join_all((0..count).map(|owner| async move {
                    for _ in 0..20 {
                        scene.hold(owner, Duration::ZERO, 5 * MS).await;
                    }
                }))
                .await;
            })
        };
        let cycle = |holds: &[Hold]| {
            (holds[holds.len() - 1].acquired - holds[0].acquired) / (holds.len() as u32 - 1)
        };
        let (alone, holds) = (cycle(&contend(1)), contend(9));
        // A slow sync can lengthen any hold, so a limit in milliseconds would be unreliable. A wait
        // is therefore measured by how many other clients got the lock during it.
        let turns = |hold: &Hold| {
            let wait = hold.asked..hold.acquired;
            holds
                .iter()
                .filter(|it| wait.contains(&it.acquired))
                .count()
        };
        let (longest, cycle) = (holds.iter().map(turns).max().unwrap(), cycle(&holds));
        println!(
            "seed {seed}: a turn takes {cycle:?}, and {alone:?} alone; waited {longest} turns"
        );
        assert!(longest <= 11 && cycle < alone * 3 / 2);
        assert_eq!(gaps(&holds).len(), 9 * 20 - 1);
    }
}

#[test]
fn waiters_exclude_each_other_and_keep_their_rough_order_under_faults() {
    let kinds = [FaultKind::Kill, FaultKind::Pause, FaultKind::Partition];
    for seed in seeds_or(0..by_tier(3, 60)) {
        let mut cluster = cluster(seed);
        cluster.start_faults(Faults::new(&kinds, (2 * SECOND, 4 * SECOND)));
        let holds = run(&mut cluster, 6, |scene| async move {
            scene.queue_up(SECOND, 8 * SECOND, SECOND).await;
        });
        // A fault can delay a waiter's arrival, or make it miss its turn, so only most of the
        // waiters must get the lock in order.
        let in_order = owners(&holds).windows(2).filter(|it| it[0] < it[1]).count();
        println!("seed {seed}: {:?} after {:?}", owners(&holds), gaps(&holds));
        assert!(in_order >= 3, "seed {seed}: {holds:?}");
    }
}

#[test]
fn waiter_wakes_when_the_lock_expires_but_not_while_it_is_renewed() {
    run(&mut cluster(0), 2, |scene| async move {
        let (client, ttl) = (&scene.clients[0], 4 * SECOND);
        let token = client.acquire_lock(KEY, "dying", ttl).await.unwrap();
        let renew = async {
            for _ in 0..4 {
                scene.clock.sleep(2 * SECOND).await;
                client.renew_lock(KEY, token, ttl).await.unwrap();
            }
            scene.clock.now()
        };
        let (renewed, later) = join(renew, scene.acquire(1, HOUR)).await;
        assert!(later.unwrap() > token);
        let waited = scene.clock.now() - renewed;
        // The leader looks for expired keys five times a second.
        assert!(
            waited.abs_diff(ttl + 2 * SECOND + 100 * MS) < PROMPT,
            "{waited:?}"
        );
    });
}

#[test]
fn waiter_that_is_cancelled_or_out_of_time_delays_nobody() {
    let holds = run(&mut cluster(0), 4, |scene| async move {
        let quit = async {
            scene.clock.sleep(100 * MS).await;
            let cancelled = select(Box::pin(scene.acquire(1, HOUR)), scene.clock.sleep(SECOND));
            let began = scene.clock.now();
            let (refused, ()) =
                join(scene.acquire(2, SECOND), async { drop(cancelled.await) }).await;
            assert_eq!(refused, Err(LockError::Held { owner: "0".into() }));
            assert!((scene.clock.now() - began).abs_diff(SECOND) < PROMPT);
        };
        let holds = join(
            scene.hold(0, Duration::ZERO, 2 * SECOND),
            scene.hold(3, 500 * MS, MS),
        );
        join(holds, quit).await;
        assert_eq!(scene.keys().await, 0);
    });
    assert!(gaps(&holds)[0] < PROMPT, "{holds:?}");
}

/// Client 0 takes the lock, and the others die while they wait. Returns the token.
async fn leave_dead_waiters(scene: &Scene, dead: &[usize]) -> u64 {
    let token = scene.acquire(0, HOUR).await.unwrap();
    for &owner in dead {
        let waiter = Box::pin(scene.acquire(owner, HOUR));
        std::mem::forget(select(waiter, scene.clock.sleep(PROMPT)).await);
    }
    assert_eq!(scene.keys().await, 1 + dead.len());
    token
}

#[test]
fn dead_waiters_cost_one_second_together_and_only_those_who_wait() {
    let holds = run(&mut cluster(0), 6, |scene| async move {
        let token = leave_dead_waiters(&scene, &[1, 2, 3]).await;
        scene.clients[0].release_lock(KEY, token).await.unwrap();
        let token = scene.acquire(0, Duration::ZERO).await.unwrap();
        scene.clients[0].release_lock(KEY, token).await.unwrap();
        join(scene.hold(4, MS, MS), scene.hold(5, 200 * MS, MS)).await;
        assert_eq!(scene.keys().await, 0);
    });
    assert_eq!(owners(&holds), [4, 5]);
    let waited = holds[0].acquired - holds[0].asked;
    assert!(waited > SECOND && waited < SECOND + PROMPT, "{waited:?}");
    assert!(gaps(&holds)[0] < PROMPT, "{holds:?}");
}

#[test]
fn long_queue_costs_each_waiter_no_more_than_a_short_one() {
    let attempts_each = |count: usize| {
        let attempts = Arc::new(AtomicU32::new(0));
        let total = attempts.clone();
        run(&mut cluster(0), count, |scene| async move {
            let length = |owner| if owner == 0 { 4 * SECOND } else { 100 * MS };
            let hold = |owner| scene.hold_counted(owner, 35 * MS * owner as u32, length(owner));
            join_all((0..count).map(hold)).await;
            total.store(scene.attempts.load(Relaxed), Relaxed);
        });
        attempts.load(Relaxed) / count as u32
    };
    let (short, long) = (attempts_each(25), attempts_each(100));
    println!("attempts of each waiter: {short} among 25, and {long} among 100");
    assert!(long < short * 3 / 2, "{short}, {long}");
}

#[test]
fn long_queue_passes_the_lock_on_in_order_and_without_a_pause() {
    for length in [MS, 100 * MS] {
        let holds = run(&mut cluster(1), 40, |scene| async move {
            scene.queue_up(100 * MS, 5 * SECOND, length).await;
        });
        assert_eq!(owners(&holds), Vec::from_iter(0..40));
        let gaps = gaps(&holds);
        println!("on average: {:?}", gaps.iter().sum::<Duration>() / 39);
        assert!(gaps.iter().all(|gap| *gap < PROMPT), "{gaps:?}");
    }
}

#[test]
fn many_dead_waiters_cost_little_more_than_one() {
    // With 100, the live waiter has no place, and notices a later release only by polling.
    for (dead, held, polled) in [(30, PROMPT, 0), (100, Duration::ZERO, 0), (100, PROMPT, 5)] {
        let delay_max = SECOND * polled + SECOND * 5 / 4;
        run(&mut cluster(0), dead + 2, |scene| async move {
            let token = leave_dead_waiters(&scene, &Vec::from_iter(1..=dead)).await;
            let release = async {
                scene.clock.sleep(held).await;
                scene.clients[0].release_lock(KEY, token).await.unwrap();
                scene.clock.now()
            };
            let acquire = async {
                scene.clock.sleep(PROMPT / 2).await;
                scene.acquire(dead + 1, HOUR).await
            };
            let (released, acquired) = join(release, acquire).await;
            let waited = scene.clock.now() - released;
            assert!(
                acquired.is_ok() && waited < delay_max + PROMPT,
                "{waited:?}"
            );
            assert_eq!(scene.keys().await, 1);
        });
    }
}

#[test]
fn holder_doubts_its_lock_after_any_change_but_a_renewal() {
    for (delay, value) in [(MS, None), (9 * SECOND, None), (9 * SECOND, Some("data"))] {
        run(&mut cluster(0), 2, |scene| async move {
            let (holder, doubts) = (&scene.clients[0], AtomicU32::new(0));
            let token = scene.acquire(0, Duration::ZERO).await.unwrap();
            let watch = watch_lock(holder, KEY, token, || {
                doubts.fetch_add(1, Relaxed);
            });
            let meddle = async {
                holder.renew_lock(KEY, token, HOUR).await.unwrap();
                scene.clock.sleep(delay).await;
                assert_eq!(doubts.load(Relaxed), 0);
                let mut txn = scene.clients[1].begin().await.unwrap();
                match value {
                    Some(value) => txn.put(KEY, value).await.unwrap(),
                    None => txn.delete(KEY).await.unwrap(),
                }
                txn.commit().await.unwrap();
                scene.clock.sleep(2 * PROMPT).await;
                assert_eq!(doubts.load(Relaxed), 1);
            };
            select(Box::pin(watch), Box::pin(meddle)).await;
        });
    }
}

#[test]
fn short_wait_gets_a_free_lock_despite_a_dead_waiter() {
    run(&mut cluster(0), 3, |scene| async move {
        let token = leave_dead_waiters(&scene, &[1]).await;
        scene.clients[0].release_lock(KEY, token).await.unwrap();
        scene.acquire(2, SECOND / 2).await.unwrap();
    });
}

#[test]
fn owner_that_asks_again_keeps_its_place() {
    let holds = run(&mut cluster(0), 3, |scene| async move {
        let token = leave_dead_waiters(&scene, &[1]).await;
        let release = async {
            scene.clock.sleep(SECOND).await;
            scene.clients[0].release_lock(KEY, token).await.unwrap();
        };
        let holds = join(scene.hold(2, MS, MS), scene.hold(1, 500 * MS, MS));
        join(holds, release).await;
    });
    assert_eq!(owners(&holds), [1, 2]);
}

#[test]
fn more_waiters_than_places_all_get_the_lock() {
    let holds = run(&mut cluster(0), 110, |scene| async move {
        let count = async {
            scene.clock.sleep(5800 * MS).await;
            assert_eq!(scene.keys().await, 101);
        };
        join(scene.queue_up(50 * MS, 6 * SECOND, MS), count).await;
        assert_eq!(scene.keys().await, 0);
    });
    assert_eq!(owners(&holds)[..50], Vec::from_iter(0..50));
    assert_eq!(gaps(&holds).len(), 109);
}

#[test]
fn dead_holders_keys_are_deleted_but_not_their_copies() {
    run(&mut cluster(0), 1, |scene| async move {
        let client = &scene.clients[0];
        let key = |name: &str| format!("{OWN}{name}").into_bytes();
        let list = async || {
            let snapshot = client.snapshot(client.timestamp().await.unwrap());
            list_locks(&snapshot, KEY).await.unwrap()
        };
        let (ttl, valued) = (
            3 * SECOND,
            LockOptions::default().with_value("v".to_owned()),
        );
        let (dead, live) = (key("dead"), key("live"));
        let token = client.acquire_lock_with(&dead, "a", ttl, &valued).await;
        client.acquire_lock(&live, "b", HOUR).await.unwrap();
        client.acquire_lock(&key("plain"), "c", ttl).await.unwrap();
        let early = list().await;
        assert_eq!(early.holders[0].1.value.as_deref(), Some("v"));
        assert_eq!((early.holders.len(), early.expires_in), (3, None));
        let mut txn = client.begin().await.unwrap();
        for name in ["dead", "plain"] {
            let record = txn.get(&key(name)).await.unwrap().unwrap();
            txn.put(&key(&format!("log/{name}")), record).await.unwrap();
        }
        txn.put(&key("other"), "data").await.unwrap();
        txn.commit().await.unwrap();

        scene.clock.sleep(6 * SECOND).await;
        let late = list().await;
        assert_eq!(Vec::from_iter(late.holders.iter().map(|it| &it.0)), [&live]);
        assert_eq!(scene.keys().await, 4);
        assert!(client.acquire_lock(&dead, "d", ttl).await.unwrap() > token.unwrap());
    });
}

#[test]
fn waiters_and_renewals_stay_out_of_sight() {
    let mut cluster = cluster(0);
    run(&mut cluster, 3, |scene| async move {
        let client = &scene.clients[0];
        let token = leave_dead_waiters(&scene, &[1]).await;
        assert!(scene.acquire(2, SECOND).await.is_err());
        assert_eq!((scene.count("").await, scene.count(QUEUE).await), (1, 1));
        let snapshot = client.snapshot(client.timestamp().await.unwrap());
        let places = snapshot.scan(Scan::prefix(format!("{OWN}{QUEUE}"))).await;
        assert_eq!(client.lock_holder(&places.unwrap()[0].0).await, Ok(None));
        let touched = client.begin().await.unwrap().touch(KEY, HOUR).await;
        assert!(touched.unwrap_err().to_string().contains("is a lock"));
        for value in [None, Some("new"), Some("new"), None] {
            client
                .renew_lock_with(KEY, token, HOUR, value)
                .await
                .unwrap();
        }
    });
    cluster.run_for(61 * SECOND);
    run(&mut cluster, 1, |scene| async move {
        assert_eq!(scene.keys().await, 1);
        let (client, mut options) = (&scene.clients[0], WatchOptions::default());
        let token = client.lock_holder(KEY).await.unwrap().unwrap().token;
        options.since = Some(Timestamp::from_version(token));
        client.release_lock(KEY, token).await.unwrap();

        let history = client.commits(KEY, Time::Ago(Duration::ZERO), 100).await;
        let commits = history.unwrap().items.into_iter();
        let changes = Vec::from_iter(commits.map(|commit| (commit.puts, commit.deletions)));
        assert_eq!(changes, [(0, 1), (1, 0), (1, 0)]);
        let mut events = client.watch(KEY, options).await.unwrap();
        let mut puts = 0;
        loop {
            match events.try_next().await.unwrap().unwrap() {
                WatchEvent::Put { key, .. } if key == KEY => puts += 1,
                WatchEvent::Delete { key, .. } if key == KEY => break,
                event => assert!(matches!(event, WatchEvent::Resolved(_)), "{event:?}"),
            }
        }
        assert_eq!(puts, 5);
    });
}

#[test]
fn key_of_a_token_that_is_ahead_of_the_clock_outlasts_its_lock() {
    run(&mut cluster(0), 1, |scene| async move {
        let client = &scene.clients[0];
        let mut txn = client.begin().await.unwrap();
        let ahead = txn.start_timestamp().version() + (30_000 << 18);
        let record = format!(r#"{{"owner":"a","token":"{ahead}","expires_ms":0}}"#);
        txn.put(KEY, record).await.unwrap();
        txn.commit().await.unwrap();
        let acquire = |owner| client.acquire_lock(KEY, owner, 3 * SECOND);
        assert_eq!(acquire("b").await, Ok(ahead + 1));
        scene.clock.sleep(6 * SECOND).await;
        assert_eq!(acquire("c").await, Ok(ahead + 2));
        client.release_lock(KEY, ahead + 2).await.unwrap();
        assert_eq!(scene.keys().await, 1);
        scene.clock.sleep(25 * SECOND).await;
        assert_eq!(scene.keys().await, 0);
        assert!(acquire("d").await.unwrap() > ahead + 2);
    });
}
