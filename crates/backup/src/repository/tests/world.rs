//! A faulty object store in memory, and the checks of its content against the model.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use rand::RngExt;
use strata_mutator::Mutator;
use strata_proto::stratapb::{ArchiveHeader, BackupReport, StoredPair};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::model::{Client, Model, all_keys, bytes_of, change, is_raw, state_at, users_at};
use super::seconds;
use crate::archive::Reader;
use crate::repository::format::Object;
use crate::repository::replay::pair_of;
use crate::repository::store::{Listing, Store};
use crate::repository::{
    ExtractOptions, FollowOptions, Name, Repository, Status, Uncertain, between, follow,
};
use crate::space::SpaceExt;
use crate::{Error, Progress, Result, Selection, Space, Stage, ranges};

type Extracted = (
    ArchiveHeader,
    BTreeMap<(Space, Bytes), StoredPair>,
    Vec<Uncertain>,
);

#[derive(Clone, Copy, Default)]
pub(super) struct Faults {
    /// Requests and responses are lost, to the store and to the cluster.
    pub is_flaky: bool,
    /// The point at which the follower is killed. There is one before and one after each operation.
    pub crash_at: Option<u64>,
}

/// The notes and warnings that followers have printed.
#[derive(Default)]
pub(super) struct Notes(pub Mutex<Vec<String>>);

impl Progress for Notes {
    fn begin(&self, _: Stage, _: Option<u64>) {}
    fn advance(&self, _: u64) {}
    fn warn(&self, line: &str) {
        self.note(line);
    }
    fn note(&self, line: &str) {
        self.0.lock().unwrap().push(line.into());
    }
}

pub(super) struct World {
    random: RefCell<Mutator>,
    began: Instant,
    last_ts: Cell<u64>,
    /// How far the cluster's clock has jumped ahead.
    pub skipped: Cell<Duration>,
    pub model: RefCell<Model>,
    pub report: RefCell<BackupReport>,
    pub objects: RefCell<BTreeMap<Name, Bytes>>,
    pub is_full: Cell<bool>,
    pub is_denied: Cell<bool>,
    pub is_unreachable: Cell<bool>,
    pub notes: Arc<Notes>,
    pub reads: Cell<u64>,
    pub has_crashed: Cell<bool>,
    crash: Notify,
    /// The highest resolved timestamp, and the ends of all rounds, that have extended the log.
    pub published_ts: Cell<u64>,
    round_ends: RefCell<BTreeSet<u64>>,
}

/// Runs a scenario while clients write to the model.
pub(super) fn simulate<T>(seed: u64, scenario: impl AsyncFnOnce(&Rc<World>) -> T) -> T {
    println!("seed {seed}");
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build();
    runtime.unwrap().block_on(async {
        let world = Rc::new(World {
            random: Mutator::new(seed).into(),
            began: Instant::now(),
            last_ts: Cell::default(),
            skipped: Cell::default(),
            model: RefCell::default(),
            report: RefCell::default(),
            objects: RefCell::default(),
            is_full: Cell::default(),
            is_denied: Cell::default(),
            is_unreachable: Cell::default(),
            notes: Arc::default(),
            reads: Cell::default(),
            has_crashed: Cell::default(),
            crash: Notify::new(),
            published_ts: Cell::default(),
            round_ends: RefCell::default(),
        });
        let write = async {
            while world.began.elapsed() < seconds(3600) {
                sleep(Duration::from_millis(world.draw(400))).await;
                world.model.borrow_mut().step(&world);
            }
        };
        let scenario = Box::pin(async {
            sleep(seconds(20)).await;
            scenario(&world).await
        });
        tokio::select! {
            biased;
            () = write => panic!("the scenario is stuck"),
            result = scenario => result,
        }
    })
}

/// One process's access to the objects. Without `faults`, it also takes no time.
struct Connection {
    world: Rc<World>,
    faults: Option<Faults>,
    points: Cell<u64>,
}

impl Connection {
    async fn pass_point(&self) -> Result<()> {
        if self.world.is_unreachable.get() {
            return Err(Error::Repository("unreachable".into()));
        }
        let Some(faults) = self.faults else {
            return Ok(());
        };
        self.world.delay().await;
        let point = self.points.replace(self.points.get() + 1);
        if faults.crash_at.is_some_and(|crash| point >= crash) {
            self.world.crash.notify_waiters();
            std::future::pending::<()>().await;
        }
        if faults.is_flaky && self.world.draw(25) == 0 {
            return Err(Error::Repository("timeout".into()));
        }
        Ok(())
    }

    fn call<'a, T>(
        &'a self,
        operation: impl FnOnce(&mut BTreeMap<Name, Bytes>) -> Result<T> + 'a,
    ) -> LocalBoxFuture<'a, Result<T>> {
        Box::pin(async {
            self.pass_point().await?;
            let result = operation(&mut self.world.objects.borrow_mut());
            self.pass_point().await?;
            result
        })
    }
}

impl Store for Connection {
    fn get(&self, name: Name) -> LocalBoxFuture<'_, Result<Option<Bytes>>> {
        self.world.reads.set(self.world.reads.get() + 1);
        self.call(move |objects| Ok(objects.get(&name).cloned()))
    }

    fn put(&self, name: Name, bytes: Bytes) -> LocalBoxFuture<'_, Result<bool>> {
        let world = &self.world;
        self.call(move |objects| {
            if world.is_full.get() {
                return Err(Error::Repository("full".into()));
            }
            if name != Name::Cursors && objects.contains_key(&name) {
                return Ok(false);
            }
            if matches!(name, Name::Entry(_)) {
                let manifest = Object::open(name, 0, bytes.clone())?.0.manifest;
                world
                    .published_ts
                    .set(world.published_ts.get().max(manifest.position.resolved_ts));
                if objects.range(name..Name::Part(0, 0)).next().is_none() {
                    world
                        .round_ends
                        .borrow_mut()
                        .extend(manifest.round.map(|round| round.ended_ts));
                }
            }
            objects.insert(name, bytes);
            Ok(true)
        })
    }

    fn list(&self) -> LocalBoxFuture<'_, Result<Listing>> {
        self.call(|objects| {
            Ok(objects
                .iter()
                .map(|(name, bytes)| (*name, bytes.len() as u64))
                .collect())
        })
    }

    fn delete(&self, names: Vec<Name>) -> LocalBoxFuture<'_, Result<()>> {
        Box::pin(async move {
            for name in names {
                self.call(move |objects| Ok(objects.remove(&name))).await?;
            }
            Ok(())
        })
    }
}

impl World {
    pub(super) fn draw(&self, limit: u64) -> u64 {
        self.random.borrow_mut().rng().random_range(0..limit)
    }

    pub(super) async fn delay(&self) {
        sleep(Duration::from_millis(self.draw(30))).await;
    }

    pub(super) fn now(&self) -> u64 {
        let physical = 1_000_000 + (self.began.elapsed() + self.skipped.get()).as_millis() as u64;
        self.last_ts
            .set((self.last_ts.get() + 1).max(physical << 18));
        self.last_ts.get()
    }

    pub(super) fn has_printed(&self, text: &str) -> bool {
        self.notes
            .0
            .lock()
            .unwrap()
            .iter()
            .any(|line| line.contains(text))
    }

    pub(super) fn names(&self) -> Vec<Name> {
        self.objects.borrow().keys().copied().collect()
    }

    fn connect(self: &Rc<Self>, faults: Option<Faults>) -> Repository {
        Repository {
            store: Box::new(Connection {
                world: self.clone(),
                faults,
                points: Cell::default(),
            }),
            location: "memory".into(),
        }
    }

    pub(super) fn repository(self: &Rc<Self>) -> Repository {
        self.connect(None)
    }

    /// Runs a follower until it fails or crashes, or stops it after `time` seconds.
    pub(super) async fn follow(
        self: &Rc<Self>,
        faults: Faults,
        time: u64,
        adjust: fn(&mut FollowOptions),
    ) -> Result<()> {
        let mut options = FollowOptions {
            run_id: self.draw(u64::MAX),
            interval: seconds(2),
            retain: Some(seconds(3600)),
            hold: Some(seconds(3600)),
            max_lag: None,
            once: false,
            patience: seconds(60),
            rate_limit: None,
            progress: self.notes.clone(),
        };
        adjust(&mut options);
        let identity = ArchiveHeader {
            id: options.run_id,
            ..ArchiveHeader::default()
        };
        let client = Client {
            world: self,
            is_flaky: faults.is_flaky,
            began_ts: Cell::default(),
        };
        let repository = self.connect(Some(faults));
        tokio::select! {
            biased;
            () = self.crash.notified() => self.has_crashed.set(true),
            result = Box::pin(follow::run(&client, &repository, &identity, &options, sleep(seconds(time)))) => result?,
        }
        Ok(())
    }

    pub(super) async fn follow_once(self: &Rc<Self>) {
        let began = self.now();
        self.follow(Faults::default(), 3600, |options| options.once = true)
            .await
            .unwrap();
        assert!(*self.status().await.intervals.last().unwrap().end() > began);
    }

    pub(super) async fn status(self: &Rc<Self>) -> Status {
        self.repository().status().await.unwrap()
    }

    pub(super) async fn verify(self: &Rc<Self>) -> (Status, u64) {
        self.repository()
            .verify(&std::env::temp_dir(), &())
            .await
            .unwrap()
    }

    pub(super) async fn assert_intact(self: &Rc<Self>) -> u64 {
        let (status, compared) = self.verify().await;
        assert_eq!(status.damaged, BTreeMap::new());
        compared
    }

    pub(super) async fn extract(
        self: &Rc<Self>,
        at: Option<u64>,
        marker_id: Option<u64>,
        allow_erased: bool,
    ) -> Result<Extracted> {
        let options = ExtractOptions {
            new_name: None,
            selection: &Selection::default(),
            allow_erased,
            overwrites: true,
            scratch: &std::env::temp_dir(),
            progress: &(),
        };
        let repository = self.repository();
        let crate::repository::Extracted {
            file, uncertain, ..
        } = repository
            .extract_from(repository.view().await?, (at, None), marker_id, &options)
            .await?;
        let mut reader = Reader::new(file)?;
        let mut pairs = BTreeMap::new();
        while let Some(block) = reader.next_block()? {
            pairs.extend(
                block
                    .pairs
                    .into_iter()
                    .map(|pair| ((block.space, pair.key.clone()), pair)),
            );
        }
        Ok((reader.header().clone(), pairs, uncertain))
    }

    /// Checks the latest time, and the ends and `count` random times of each interval. Returns how
    /// many of those in the intervals were exact.
    pub(super) async fn check_times(self: &Rc<Self>, count: usize) -> u64 {
        let mut exact = 0;
        for interval in self.status().await.intervals {
            let (from, to) = interval.into_inner();
            let times = std::iter::repeat_with(|| from + self.draw(to - from + 1));
            for time in times.take(count).chain([from, to]) {
                exact += u64::from(self.check_time(Some(time)).await);
            }
            self.check_time(None).await;
        }
        exact
    }

    /// Compares a restore with the model. Returns whether no key is uncertain.
    pub(super) async fn check_time(self: &Rc<Self>, at: Option<u64>) -> bool {
        let (header, mut pairs, uncertain) =
            self.extract(at, None, true).await.expect("no restore");
        assert_eq!(at.unwrap_or(header.timestamp), header.timestamp);
        if at.is_some() && !uncertain.is_empty() {
            assert!(matches!(
                self.extract(at, None, false).await,
                Err(Error::Time(_))
            ));
        }
        let model = self.model.borrow();
        let ended = *self
            .round_ends
            .borrow()
            .range(..=at.unwrap_or(u64::MAX))
            .next_back()
            .unwrap();
        let began = model.began[&ended];
        for key in all_keys() {
            let versions = model.truth.get(&key).cloned().unwrap_or_default();
            let found = pairs.remove(&(key.0, bytes_of(key)));
            let is_state = |time: &u64| {
                pair_of(change(key, 0, state_at(&versions, *time))).map(|pair| pair.1) == found
            };
            if is_raw(key) && header.without_raw {
                assert!(between(ended, header.timestamp) > seconds(60));
            } else if is_raw(key) {
                let mut times = versions
                    .range(began..=ended)
                    .map(|(time, _)| time)
                    .chain([&began]);
                assert!(
                    times.any(is_state),
                    "raw key {key:?} is {found:?} in {began}..={ended}: {versions:?}"
                );
            } else if !ranges::contains(
                &Uncertain::ranges(&uncertain, key.0),
                &key.0.compared(&bytes_of(key)),
            ) {
                assert!(
                    is_state(&header.timestamp),
                    "transactional key {key:?} is {found:?} at {at:?}: {versions:?}"
                );
            }
        }
        assert_eq!(pairs, BTreeMap::new());
        assert_eq!(header.users, users_at(ended), "the policy");
        uncertain.is_empty()
    }
}
