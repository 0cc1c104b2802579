//! Runs the change feed beside a transactional workload, and compares it with the applied batches.
//!
//! `follower` replays rounds as a backup does, `watcher` follows and resumes watches, and `writer`
//! adds the raw writes and erasures that the workload lacks. `undo` runs undos and interrupts them.
//! `waiter` checks that the stores wake an idle watch after each commit. `gateway` checks the watches and
//! waits of the HTTP API.

mod follower;
mod gateway;
mod undo;
mod waiter;
mod watcher;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};
use strata_client::TxnClient;
use strata_client::internal::backend::Backend;
use strata_client::internal::feed::{FeedPage, FeedSpace, Round};
use strata_client::txn::ApiVersion;
use strata_keys::{Mode, memcomparable};
use strata_storage::{Cf, Change, WriteBatch, keys};

use super::stored::{SHORT_VALUE, parse_content, parse_key, parse_write};
use super::transport::DISK_FULL;
use super::{Journal, SUPERVISOR};
use crate::checks::violation::Violation;
use crate::cluster::Cluster;
use crate::cluster::effects::INJECTED;
use crate::faults::corruption::CORRUPTION;
use crate::tasks::Port;
use strata_checker::txn_history::CommitKind;

/// The keyspace in which ranges are erased. The workload and its history do not use it.
pub(super) const ERASABLE: &[u8] = &Mode::Txn.prefix(7);
/// The keyspace in which commits are undone. They do not use it either.
pub(super) const UNDOABLE: &[u8] = &Mode::Txn.prefix(8);
/// The prefix of the API v1 keys for which the callers of gateways wait. They do not use it either.
pub(super) const AWAITED: &str = "zz/";
/// Time limit for the consumers of a healed cluster to catch up, and for a test's own client.
const CATCH_UP_MAX: Duration = Duration::from_secs(60);

/// The part of a plan that concerns the change feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FeedSettings {
    /// The pause between rounds, in milliseconds.
    pub interval_ms: u16,
    /// Maximum number of records of a page, or 0 for the default.
    pub page_records: u32,
    /// The size limit of each store's journal.
    pub journal_bytes: u32,
    /// How long a round enables the journals, in milliseconds.
    pub journal_ms: u32,
    /// Whether a watch of each API version runs too.
    pub has_watches: bool,
    /// Whether raw keys are written, and transactional ranges erased.
    pub has_writer: bool,
    /// Whether the follower crashes at times, and resumes with older cursors.
    pub has_crashes: bool,
    /// Whether an administrator undoes the commits of another application.
    #[serde(default)]
    pub has_undo: bool,
    /// Whether callers watch and wait through gateways of the HTTP API.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_gateways: bool,
}

/// A key space, a key as stores receive it, and a commit timestamp.
type Version = (FeedSpace, Bytes, u64);
/// The column family and engine key of a raw key.
type RawKey = (Cf, Bytes);

/// What a run's feed has published, and what it should have published.
#[derive(Clone, Debug, Default)]
pub struct FeedRecord {
    /// The timestamp after which the follower began, or began again after its last lapse.
    pub since_ts: u64,
    /// The published rounds, each with the pages since the previous one.
    pub rounds: Vec<(Round, Vec<FeedPage>)>,
    /// All puts and deletions that a store has applied, by key space, key and commit timestamp.
    pub versions: BTreeMap<Version, Option<Bytes>>,
    /// How often garbage collection has overtaken the follower.
    pub lapses: u64,
    /// Number of puts, deletions and erasures that watches have reported.
    pub watched: u64,
    /// Number of times that a watch has resumed.
    pub resumptions: u64,
    /// Number of times that a store has woken the idle watch of the `waiter` module, which checks
    /// that no wake-up is lost.
    pub wake_ups: u64,
    /// Number of undos that were checked after an interruption had left them incomplete.
    pub resumed_undos: u64,
    /// Counts the checked responses and lines of the HTTP API, by kind.
    pub served: BTreeMap<&'static str, u64>,
}

/// The model against which the consumers are checked.
#[derive(Default)]
pub(super) struct FeedModel {
    record: FeedRecord,
    /// Long values, by start timestamp instead of commit timestamp.
    long_values: BTreeMap<Version, Bytes>,
    /// The stored values that each raw key has had during the current round.
    raw_states: BTreeMap<RawKey, BTreeSet<Option<Bytes>>>,
    /// The start keys of the acknowledged erasures, each with a later timestamp.
    erased: Vec<(Bytes, u64)>,
    /// The resolved timestamp of the follower, and of the watch of each key space.
    resolved: BTreeMap<Option<FeedSpace>, u64>,
    waiter: waiter::Waiter,
    gateways: gateway::Model,
    is_finished: bool,
}

impl FeedModel {
    pub(super) fn start(cluster: &mut Cluster, settings: FeedSettings) {
        Actor::spawn(cluster, settings, follower::follow);
        if settings.has_watches {
            for space in [FeedSpace::TxnV1, FeedSpace::TxnV2] {
                cluster.journal().feed.resolved.insert(Some(space), 0);
                Actor::spawn(cluster, settings, |actor| watcher::watch(actor, space));
            }
        }
        if settings.has_writer {
            Actor::spawn(cluster, settings, writer::write_raw);
            cluster.journal().running_clients += 1;
            Actor::spawn(cluster, settings, writer::erase);
        }
        if settings.has_watches && settings.has_writer {
            Actor::spawn(cluster, settings, waiter::watch);
            cluster.journal().running_clients += 1;
            Actor::spawn(cluster, settings, waiter::write);
        }
        if settings.has_undo {
            cluster.journal().running_clients += 1;
            Actor::spawn(cluster, settings, undo::run);
        }
        if settings.has_gateways {
            gateway::start(cluster, settings);
        }
        cluster.journal().feed.resolved.insert(None, 0);
    }

    pub(super) fn observe(cluster: &mut Cluster, batch: &WriteBatch) {
        if cluster.txn().settings.feed.is_none() {
            return;
        }
        for change in batch.changes() {
            let checked = cluster.journal().feed.on_change(change);
            cluster
                .checker
                .report_all(Vec::from_iter(checked.err().map(Violation::Feed)));
        }
    }

    /// Waits until all consumers have resolved `last_ts`, and stops them.
    pub(super) fn finish(cluster: &mut Cluster, last_ts: u64) -> Result<(), Violation> {
        let has_caught_up = |cluster: &Cluster| {
            let model = &cluster.journal().feed;
            let mut positions = model.resolved.values().chain(&model.gateways.positions);
            positions.all(|ts| *ts >= last_ts)
        };
        let is_done = has_caught_up(cluster) || cluster.run_until(CATCH_UP_MAX, has_caught_up);
        let model = &mut cluster.journal().feed;
        model.is_finished = true;
        is_done.then_some(()).ok_or_else(|| {
            let blocker = model.record.rounds.last().map(|(round, _)| &round.blocker);
            Violation::NoProgress(format!(
                "feeds stay at {:?} and {:?}, before {last_ts}: {blocker:?}",
                model.resolved, model.gateways.positions
            ))
        })
    }

    fn on_change(&mut self, change: &Change) -> Result<(), String> {
        let space = match change.cf() {
            Cf::Write | Cf::Default => FeedSpace::TxnV1,
            Cf::Write2 | Cf::Default2 => FeedSpace::TxnV2,
            Cf::Raw | Cf::Raw2 => {
                self.on_raw_change(change);
                return Ok(());
            }
            _ => return Ok(()),
        };
        let Change::Put { cf, key, value } = change else {
            return Ok(());
        };
        let ((key, ts), value) = (parse_key(key), &value.joined());
        if matches!(cf, Cf::Default | Cf::Default2) {
            self.long_values.insert((space, key, ts), value.clone());
            return Ok(());
        }
        let value = match parse_write(value) {
            (Some(CommitKind::Put), _) if value[1] & SHORT_VALUE != 0 => {
                Some(parse_content(value).1)
            }
            (Some(CommitKind::Put), start_ts) => {
                Some(self.long_values[&(space, key.clone(), start_ts)].clone())
            }
            (Some(CommitKind::Delete), _) => None,
            _ => return Ok(()),
        };
        let is_new = self
            .record
            .versions
            .insert((space, key.clone(), ts), value)
            .is_none();
        let resolved = self
            .resolved
            .get(&None)
            .max(self.resolved.get(&Some(space)));
        if is_new && Some(&ts) <= resolved {
            return Err(format!(
                "{key:?} commits at {ts}, but {resolved:?} is resolved"
            ));
        }
        Ok(())
    }

    fn on_raw_change(&mut self, change: &Change) {
        for ((cf, own), states) in &mut self.raw_states {
            states.insert(match change {
                _ if change.cf() != *cf => continue,
                Change::Put { key, value, .. } if key == own => Some(value.joined()),
                Change::Delete { key, .. } if key == own => None,
                Change::DeleteRange { start, end, .. } if start <= own && own < end => None,
                _ => continue,
            });
        }
    }
}

/// The environment of one of the feed's tasks.
struct Actor {
    client: TxnClient,
    backend: Arc<dyn Backend>,
    port: Port,
    journal: Arc<Mutex<Journal>>,
    settings: FeedSettings,
    rng: ChaCha8Rng,
}

impl Actor {
    fn spawn<F>(cluster: &mut Cluster, settings: FeedSettings, run: impl FnOnce(Actor) -> F)
    where
        F: Future<Output = Result<(), String>> + Send + 'static,
    {
        let ((client, backend), port) = (cluster.feed_client(), cluster.executor.port(SUPERVISOR));
        let task = run(Actor {
            client,
            backend,
            port: port.clone(),
            journal: cluster.txn().journal.clone(),
            settings,
            rng: ChaCha8Rng::seed_from_u64(cluster.rng.random()),
        });
        let checked = async move {
            if let Err(detail) = task.await {
                port.submit(|cluster| cluster.checker.report(Violation::Feed(detail)));
            }
        };
        cluster.spawn(SUPERVISOR, Box::pin(checked));
    }

    fn model(&self) -> MappedMutexGuard<'_, FeedModel> {
        MutexGuard::map(self.journal.lock(), |journal| &mut journal.feed)
    }

    fn interval(&self) -> Duration {
        Duration::from_millis(self.settings.interval_ms.max(1).into())
    }

    /// Waits for the cluster level of the feed, and returns a timestamp from which to follow.
    async fn begin(&self) -> u64 {
        loop {
            let list = self.backend.erasures(0, Duration::from_secs(1)).await;
            if list.is_ok_and(|list| list.recorded_since != 0)
                && let Ok(now) = self.client.timestamp().await
            {
                return now.version();
            }
            self.port.sleep(Duration::from_millis(100)).await;
        }
    }

    /// Returns whether garbage collection caused an error, and fails unless that or a fault explains it.
    fn has_lapsed(&self, error: String, from_ts: u64) -> Result<bool, String> {
        if error.contains("no longer known") && from_ts < self.journal.lock().txn_safe_point {
            return Ok(true);
        }
        let faults = [
            INJECTED,
            CORRUPTION,
            DISK_FULL,
            "no response in time",
            "cannot catch up",
        ];
        faults
            .iter()
            .any(|fault| error.contains(fault))
            .then_some(false)
            .ok_or(error)
    }
}

fn raw_key(space: FeedSpace, key: &[u8]) -> RawKey {
    match space {
        FeedSpace::RawV1 => (Cf::Raw, keys::data_key(key).into()),
        _ => (Cf::Raw2, keys::data_key(&memcomparable::encode(key)).into()),
    }
}

impl Cluster {
    /// Starts a client of all keyspaces in a transactional run. It may write only keyspace 7.
    pub fn feed_client(&mut self) -> (TxnClient, Arc<dyn Backend>) {
        let (recorder, backend) = self.start_process(0);
        (
            recorder.client.with_api_version(ApiVersion::V2AllKeyspaces),
            backend,
        )
    }

    /// Runs the cluster until a task of a [`Cluster::feed_client`] ends.
    ///
    /// # Panics
    /// If that takes over a minute.
    pub fn run_client<T: Send + 'static>(
        &mut self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> T {
        self.run_task_until(self.now() + CATCH_UP_MAX, task)
            .expect("the client ends")
    }

    /// Returns what the feed of a transactional run has published so far.
    #[must_use]
    pub fn feed_record(&self) -> FeedRecord {
        self.journal().feed.record.clone()
    }

    /// Makes a store's current process hold surveys, or respond at once as an older release does.
    pub fn set_holds_surveys(&mut self, store: u64, holds: bool) {
        let node = &self.txn().nodes[&store];
        node.holds_surveys.store(holds, Ordering::Relaxed);
    }

    /// Returns how many surveys and requests for changes the running stores have received.
    #[must_use]
    pub fn feed_requests(&self) -> u64 {
        let stores = self.txn().nodes.values().map(|node| node.service.metrics());
        stores
            .flat_map(|one| {
                [
                    &one.feed_surveys,
                    &one.feed_journal_requests,
                    &one.feed_scan_requests,
                ]
            })
            .map(|counter| counter.get())
            .sum()
    }

    /// Returns how many records the running stores have visited for feeds.
    #[must_use]
    pub fn feed_records_read(&self) -> u64 {
        self.txn()
            .nodes
            .values()
            .map(|node| node.service.metrics().feed_records.get())
            .sum()
    }
}
