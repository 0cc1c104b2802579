//! A seeded drill of features together. Two applications share a cluster with access control, quotas,
//! watches and a continuous backup. Any command may be killed, and is then repeated. The rules are:
//!
//! 1. A command that succeeds did what it says: after each step, all keys equal a model.
//! 2. Following the advice in a message resolves the problem.
//! 3. Nothing that is done to one application or copy harms another.
//! 4. Only a lock's last holder can write, and it keeps the lock for its TTL.
//!
//! `DRILL_SEED` selects the order of the steps and their arguments. `DRILL_STEP` selects one step.

mod locks;
mod steps;
mod watch;

use std::collections::BTreeMap;
use std::time::Duration;

use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use strata_tests::{NodeClocks, eventually_sync};

use super::copies::{wait_printed, work};
use super::*;
use locks::{JUMPING, LOCK};
use steps::Step;
use watch::Watch;

/// The user of each application, and the flags of its commands. All keys start with `k/`.
const USERS: [&str; 2] = ["alice", "bob"];
const FLAGS: [&str; 2] = ["", "--keyspace shop"];
/// The application that has a keyspace.
const SHOP: usize = 1;
/// The commands for the two kinds of keys.
const KINDS: [&str; 2] = ["txn", "kv"];
const TXN: usize = 0;
const RAW: usize = 1;
/// The size of a large value, which goes to a blob file.
const LARGE_BYTES: usize = 10_000;
/// Number of moments that are restored at the end.
const FINAL_RESTORES: usize = 6;

type Keys = BTreeMap<String, String>;

/// A backed-up time, and an application's keys at that time.
#[derive(Clone)]
struct Moment {
    app: usize,
    time: String,
    keys: [Keys; 2],
}

#[derive(Clone, Default)]
struct App {
    keys: [Keys; 2],
    /// The moments that the cluster can still read.
    undoable: Vec<Moment>,
    /// The tokens of its lock's holders, oldest first.
    tokens: Vec<u64>,
}

struct Drill {
    cluster: Cluster,
    client: TxnClient,
    clock: NodeClocks,
    repo: String,
    follower: Option<Running>,
    watches: [Option<Watch>; 2],
    random: ChaCha8Rng,
    apps: [App; 2],
    /// All moments of existing keyspaces, including those that the cluster has lost.
    restorable: Vec<Moment>,
}

fn scope(app: usize) -> String {
    format!("--prefix k/ {}", FLAGS[app])
}

fn attempt_as(cluster: &Cluster, user: &str, line: &str) -> Finished {
    as_user(cluster, user, &words(line), |args| strata(args, b""))
}

/// Repeats a command until it succeeds, because a node may have just restarted.
async fn succeed(cluster: &Cluster, user: &str, line: &str) -> String {
    eventually_sync(line, || match attempt_as(cluster, user, line) {
        done if done.code == 0 => Ok(done.stdout),
        done => {
            std::thread::sleep(POLL_PAUSE);
            Err(done)
        }
    })
    .await
}

async fn check_keys(cluster: &Cluster, app: usize, model: &[Keys; 2]) {
    for (kind, keys) in KINDS.iter().zip(model) {
        let found = succeed(cluster, USERS[app], &format!("{kind} scan {}", scope(app))).await;
        let expected = keys.iter().flat_map(|(key, value)| [key, value]);
        assert!(
            found
                .lines()
                .filter(|line| !line.starts_with(LOCK))
                .flat_map(str::split_whitespace)
                .eq(expected),
            "the {kind} keys of application {app} differ from the model"
        );
    }
}

impl Drill {
    async fn interrupt(&mut self, user: &str, line: &str, within_ms: u64) {
        let command = as_user(&self.cluster, user, &words(line), Running::start);
        tokio::time::sleep(Duration::from_millis(
            self.random.random_range(0..within_ms),
        ))
        .await;
        command.kill();
    }

    /// Runs a command, at times after killing a first attempt.
    async fn change(&mut self, user: &str, line: &str) {
        if self
            .random
            .random_ratio(1, if user == ADMIN { 2 } else { 6 })
        {
            self.interrupt(user, line, 100).await;
            // The first attempt may have finished.
            if line.starts_with("keyspace delete") && attempt(&self.cluster, line).code <= 1 {
                return;
            }
        }
        succeed(&self.cluster, user, line).await;
    }

    async fn put(&mut self, app: usize, kind: usize, number: u32, bytes: usize) {
        let value = String::from_iter((0..bytes).map(|_| self.random.random_range('a'..='z')));
        self.change(
            USERS[app],
            &format!("{} put k/{number} {value} {}", KINDS[kind], FLAGS[app]),
        )
        .await;
        self.apps[app].keys[kind].insert(format!("k/{number}"), value);
    }

    async fn delete(&mut self, app: usize, kind: usize, number: u32) {
        self.change(
            USERS[app],
            &format!("{} del k/{number} {}", KINDS[kind], FLAGS[app]),
        )
        .await;
        self.apps[app].keys[kind].remove(&format!("k/{number}"));
    }

    /// Changes both applications, checks them, and records the moment.
    async fn write_and_record(&mut self) {
        for app in 0..USERS.len() {
            for kind in [TXN, RAW] {
                let [written, gone] = [(); 2].map(|()| self.random.random_range(0..8));
                let bytes = if self.random.random() { LARGE_BYTES } else { 4 };
                self.delete(app, kind, gone).await;
                self.put(app, kind, written, bytes).await;
            }
        }
        self.pass_lock().await;
        let time = backed_up(&self.client, &self.repo).await;
        for (app, App { keys, undoable, .. }) in self.apps.iter_mut().enumerate() {
            check_keys(&self.cluster, app, keys).await;
            let moment = Moment {
                app,
                time: time.clone(),
                keys: keys.clone(),
            };
            undoable.push(moment.clone());
            self.restorable.push(moment);
        }
    }

    /// Also checks the watches and the cluster, and replaces the watches that a step has ended.
    async fn write_and_check(&mut self) {
        self.write_and_record().await;
        for (app, watch) in self.apps.iter().zip(&mut self.watches) {
            let moment = app.undoable.last().unwrap();
            watch
                .get_or_insert_with(|| Watch::start(&self.cluster, moment))
                .check(moment);
        }
        wait_printed(&self.cluster, "status", ": healthy").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn features_together_keep_both_applications_equal_to_the_model() {
    let seed = std::env::var("DRILL_SEED").map_or(0, |seed| seed.parse().expect("a number"));
    println!("DRILL_SEED={seed}");
    let options = ClusterOptions {
        tls: true,
        ..ClusterOptions::default()
    };
    let mut cluster = Cluster::prepare(options.with("STRATA_STORAGE_FLUSH_INTERVAL", "3s"));
    let dir = tempfile::tempdir().unwrap();
    let clock = NodeClocks::create(&dir.path().join("clock"));
    cluster
        .spec_mut(JUMPING)
        .environment
        .extend(clock.environment());
    cluster.start_all();
    cluster.wait_ready().await;
    let repo = format!("{}/repository", text(dir.path()));
    work(&cluster, "first").await;
    let mut drill = Drill {
        client: transactions(&cluster.client().await, ApiVersion::V1),
        follower: Some(follow(&cluster, &repo)),
        watches: Default::default(),
        cluster,
        clock,
        repo,
        random: ChaCha8Rng::seed_from_u64(seed),
        apps: Default::default(),
        restorable: Vec::new(),
    };
    for line in [
        "user add node --role node",
        "user add alice",
        "user add bob",
        "user grant alice --prefix k/",
        "keyspace create shop",
        "user grant bob --keyspace shop",
        "auth enable",
    ] {
        drill.change(ADMIN, line).await;
    }
    let mut steps = Step::ALL.to_vec();
    steps.shuffle(&mut drill.random);
    if let Ok(only) = std::env::var("DRILL_STEP") {
        steps.retain(|step| format!("{step:?}") == only);
        assert!(
            !steps.is_empty(),
            "DRILL_STEP must be one of {:?}",
            Step::ALL
        );
    }
    drill.write_and_check().await;
    for step in steps {
        drill.take(step).await;
        drill.write_and_check().await;
    }
    ok(&drill.cluster, &format!("backup verify {}", drill.repo));
    for _ in 0..FINAL_RESTORES {
        drill.take(Step::Restore).await;
    }
    for app in 0..USERS.len() {
        assert_fails(
            attempt_as(
                &drill.cluster,
                USERS[1 - app],
                &format!("txn put k/0 x {}", FLAGS[app]),
            ),
            "permission denied",
        );
    }
}
