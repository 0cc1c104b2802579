//! A seeded drill of features together. Two applications share a cluster with a continuous backup.
//! After every step, both must equal a model, and the cluster must become healthy.
//!
//! `DRILL_SEED` selects the order of the steps and their arguments. `make soak` draws a new seed.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::seq::{IndexedRandom, SliceRandom};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use strata_tests::eventually_sync;

use super::copies::{drill_on, put_back, take_cold_copy, wait_printed, work};
use super::follow::{backed_up, follow};
use super::undo::{attempt, ok, words};
use super::*;

/// The flags of each application's commands. All keys start with `k/`.
const APPS: [&str; 2] = ["", "--keyspace shop"];
/// The size of a large value, which goes to a blob file.
const LARGE_BYTES: usize = 20_000;

#[derive(Clone, Copy, Debug)]
enum Step {
    Undo,
    Restore,
    Erase,
    ExceedQuota,
    Revert,
    JoinAndDrain,
    Unmount,
    Kill,
}

type Keys = BTreeMap<String, String>;

/// A backed-up time, and an application's keys at that time.
#[derive(Clone)]
struct Moment {
    time: String,
    keys: Keys,
}

#[derive(Clone, Default)]
struct App {
    keys: Keys,
    /// The moments that the cluster can still read.
    undoable: Vec<Moment>,
}

struct Drill {
    cluster: Cluster,
    client: TxnClient,
    repo: String,
    follower: Option<Running>,
    random: ChaCha8Rng,
    apps: [App; 2],
    /// All moments, including those that the cluster has lost.
    restorable: Vec<(usize, Moment)>,
}

fn scope(app: usize) -> String {
    format!("--prefix k/ {}", APPS[app])
}

impl Drill {
    /// Repeats a command until it succeeds, because a node may have just restarted.
    async fn succeed(&self, line: &str) -> String {
        eventually_sync(line, || match attempt(&self.cluster, line) {
            done if done.code == 0 => Ok(done.stdout),
            done => Err(done),
        })
        .await
    }

    async fn put(&mut self, app: usize, key: String, bytes: usize) {
        let value = String::from_iter((0..bytes).map(|_| self.random.random_range('a'..='z')));
        self.succeed(&format!("txn put {key} {value} {}", APPS[app]))
            .await;
        self.apps[app].keys.insert(key, value);
    }

    /// Changes both applications, checks them and their watches, and records the moment.
    async fn write_and_check(&mut self) {
        for (app, flags) in APPS.into_iter().enumerate() {
            let [small, large, gone] =
                [(); 3].map(|()| format!("k/{}", self.random.random_range(0..8)));
            self.put(app, small, 4).await;
            self.put(app, large, LARGE_BYTES).await;
            self.succeed(&format!("txn del {gone} {flags}")).await;
            self.apps[app].keys.remove(&gone);
        }
        let time = backed_up(&self.client, &self.repo).await;
        for app in 0..APPS.len() {
            self.check_keys(app).await;
            self.check_watch(app, &time).await;
            let moment = Moment {
                time: time.clone(),
                keys: self.apps[app].keys.clone(),
            };
            self.apps[app].undoable.push(moment.clone());
            self.restorable.push((app, moment));
        }
        wait_printed(&self.cluster, "status", ": healthy").await;
    }

    async fn check_keys(&self, app: usize) {
        let found = self.succeed(&format!("txn scan {}", scope(app))).await;
        let expected = self.apps[app]
            .keys
            .iter()
            .flat_map(|(key, value)| [key, value]);
        assert!(
            found.split_whitespace().eq(expected),
            "application {app} differs from the model"
        );
    }

    async fn check_watch(&self, app: usize, until: &str) {
        let Some(Moment { time, mut keys }) = self.apps[app].undoable.last().cloned() else {
            return;
        };
        let lines = self
            .succeed(&format!(
                "txn watch --since {time} --until {until} {}",
                scope(app)
            ))
            .await;
        for event in lines.lines().map(|line| line.parse::<Value>().unwrap()) {
            match (event["key"].as_str(), event["value"].as_str()) {
                (Some(key), Some(value)) => drop(keys.insert(key.into(), value.into())),
                (Some(key), None) => drop(keys.remove(key)),
                _ => assert_eq!(event["type"], "resolved"),
            }
        }
        assert!(
            keys == self.apps[app].keys,
            "the watch of application {app} differs from the model"
        );
    }

    /// Kills a command at a random point, and repeats it. The other application's backups must work meanwhile.
    async fn return_to(&mut self, command: &str, app: usize, moment: Moment) {
        let line = format!("{command} {} {}", moment.time, scope(app));
        let first = start(&self.cluster, &words(&line));
        tokio::time::sleep(Duration::from_millis(self.random.random_range(0..400))).await;
        first.kill();
        ok(
            &self.cluster,
            &format!("backup create /dev/null {}; {line}", scope(1 - app)),
        );
        self.apps[app].keys = moment.keys;
        self.check_keys(app).await;
    }

    async fn restore(&mut self, (app, moment): (usize, Moment)) {
        let command = format!("backup restore {} --overwrite --at", self.repo);
        self.return_to(&command, app, moment).await;
    }

    async fn exceed_quota(&mut self, app: usize, good: Moment) {
        for number in 0..8 {
            self.put(app, format!("k/{number}"), 4 * LARGE_BYTES).await;
        }
        self.succeed(&format!("quota set 200KB {}", scope(app)))
            .await;
        wait_printed(&self.cluster, "quota list", "(exceeded)").await;
        self.put(1 - app, "k/0".into(), 4).await;
        self.restore((app, good)).await;
        self.succeed(&format!("quota set 1GB {}", scope(app))).await;
    }

    /// Takes a cold copy, which first runs beside the cluster, and then replaces it.
    async fn revert(&mut self) {
        take_cold_copy(&mut self.cluster).await;
        let copied = self.apps.clone();
        work(&self.cluster, "original").await;
        let mut beside = drill_on(&self.cluster);
        beside.start_node(1);
        beside.start_node(2);
        beside.wait_ready().await;
        beside.join().await;
        ok(&beside, "txn put k/copy 1");
        beside.kill(1);
        beside.kill(2);
        self.write_and_check().await;
        drop(beside);
        put_back(&mut self.cluster, &[1, 2, 3]).await;
        self.apps = copied;
    }

    async fn take(&mut self, step: Step) {
        let app = self.random.random_range(0..APPS.len());
        let earlier = self.apps[app]
            .undoable
            .choose(&mut self.random)
            .unwrap()
            .clone();
        println!("{step:?}, with application {app}");
        match step {
            Step::Undo => self.return_to("undo --yes --to", app, earlier).await,
            Step::Restore => {
                let any = self.restorable.choose(&mut self.random).unwrap().clone();
                self.restore(any).await;
            }
            Step::Erase => {
                // The deletion of a range without versions erases no history.
                self.put(app, "k/7".into(), 4).await;
                self.succeed(&format!("txn delete-range k/4 k0 {}", APPS[app]))
                    .await;
                assert_fails(
                    attempt(
                        &self.cluster,
                        &format!("undo --yes --to {} {}", earlier.time, scope(app)),
                    ),
                    "--allow-erased",
                );
                let mut rest = earlier;
                rest.keys.retain(|key, _| key.as_str() < "k/4");
                self.return_to("undo --yes --allow-erased --to", app, rest)
                    .await;
                self.apps[app].undoable.clear();
            }
            Step::ExceedQuota => self.exceed_quota(app, earlier).await,
            Step::Revert => self.revert().await,
            Step::JoinAndDrain => {
                let id = self.cluster.join().await;
                self.write_and_check().await;
                self.succeed(&format!("store drain {id}")).await;
                self.cluster.kill(id);
            }
            Step::Unmount => {
                let away = format!("{}.away", self.repo);
                std::fs::rename(&self.repo, &away).unwrap();
                work(&self.cluster, "unmounted").await;
                std::fs::rename(away, &self.repo).expect("the repository was not recreated");
            }
            Step::Kill => {
                let id = self.random.random_range(1..=3);
                self.cluster.kill(id);
                self.follower.take().unwrap().kill();
                self.put(app, "k/0".into(), 4).await;
                self.cluster.start_node(id);
                self.follower = Some(follow(&self.cluster, &self.repo));
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn features_together_keep_both_applications_equal_to_the_model() {
    use Step::*;
    let seed = std::env::var("DRILL_SEED").map_or(0, |seed| seed.parse().expect("a number"));
    println!("DRILL_SEED={seed}");
    let (cluster, dir) = (Cluster::start().await, tempfile::tempdir().unwrap());
    let repo = format!("{}/repository", text(dir.path()));
    work(&cluster, "first").await;
    ok(&cluster, "keyspace create shop");
    let mut drill = Drill {
        client: transactions(&cluster.client().await, ApiVersion::V1),
        follower: Some(follow(&cluster, &repo)),
        cluster,
        repo,
        random: ChaCha8Rng::seed_from_u64(seed),
        apps: Default::default(),
        restorable: Vec::new(),
    };
    let mut steps = [
        Undo,
        Undo,
        Restore,
        Erase,
        ExceedQuota,
        Revert,
        JoinAndDrain,
        Unmount,
        Kill,
    ];
    steps.shuffle(&mut drill.random);
    drill.write_and_check().await;
    for step in steps {
        drill.take(step).await;
        drill.write_and_check().await;
    }
    ok(&drill.cluster, &format!("backup verify {}", drill.repo));
    while let Some(moment) = drill.restorable.pop() {
        drill.restore(moment).await;
    }
}
