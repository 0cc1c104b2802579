//! The transactional commands of a walk. Each starts a new client.
//!
//! | command | effect |
//! |---|---|
//! | `commit KEY=VALUE... die-after=STEP` | commits in two phases, but dies after `prewrite` or `primary` |
//! | `get KEY` | reads with the production client, which resolves locks |
//! | `get-twice KEY MS` | sends the same `Get` twice, with a pause, and resolves nothing |
//! | `roll-back KEY` | sends a `ResolveLock` that rolls back the last transaction, without checking it |

use std::future::pending;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::channel::oneshot;
use futures::future::{BoxFuture, select};
use strata_checker::txn_history::{
    Anomaly, Change, Outcome, Read, TxnHistory, TxnRecord, Write, check_timestamps,
};
use strata_client::internal::backend::{Backend, Failure, Position, Request, Response};
use strata_client::internal::with_backend;
use strata_client::txn::CommitMode;
use strata_client::{Options, Route, TxnOptions};
use strata_keys::memcomparable::encode;
use strata_proto::kvrpcpb::{Context, GetRequest, ResolveLockRequest};
use strata_sim::swarm::{self, Plan};
use strata_sim::{Cluster, TikvBehaviors, TxnSettings, TxnWorkload};

use super::commands::bytes;
use super::printer::Printer;
use crate::common::{SECOND, ms};

/// Runs the clients of a script, and records their transactions for the checker.
pub struct Clients {
    printer: Printer,
    /// The transactions that the script has run. Their timestamps are the short numbers that the
    /// script prints (10, 20 and so on), instead of the real ones.
    transactions: Vec<TxnRecord>,
    /// The real start timestamp of the last `commit`.
    last_start_ts: u64,
}

impl Clients {
    /// Makes a new cluster serve transactions, without faults or a workload.
    pub fn start(cluster: &mut Cluster, printer: Printer) -> Self {
        let plan = Plan::draw_txn(0);
        let settings = TxnSettings {
            v1: Some(TxnWorkload::Register),
            v2: None,
            lost_permille: 0,
            stragglers_permille: 0,
            duplicated_permille: 0,
            stalled_permille: 0,
            tikv: TikvBehaviors::default(),
            hides_locks: false,
            has_neighbor: false,
            has_aborts: false,
            has_conditions: false,
            has_expiry: false,
            feed: None,
            ..plan.txn.expect("a transactional plan")
        };
        let workload = swarm::Clients {
            plain: 0,
            clerks: 0,
            short_deadlines_percent: 0,
            ..plan.clients
        };
        cluster.start_transactions(settings, &workload);
        Clients {
            printer,
            transactions: Vec::new(),
            last_start_ts: 0,
        }
    }

    pub fn execute(&mut self, cluster: &mut Cluster, words: &[&str]) {
        let (death, died) = oneshot::channel();
        let process = Arc::new(Process {
            backend: cluster.feed_client().1,
            printer: self.printer.clone(),
            commits_left: AtomicU32::new(u32::MAX),
            death: Mutex::new(Some(death)),
        });
        match *words {
            ["commit", ref pairs @ .., step] => {
                let commits = match step {
                    "die-after=prewrite" => 0,
                    "die-after=primary" => 1,
                    _ => panic!("unknown step: {step}"),
                };
                process.commits_left.store(commits, Relaxed);
                self.commit(cluster, process, pairs, died);
            }
            ["get", key] => self.get(cluster, process, bytes(key)),
            ["get-twice", key, pause] => {
                let pause = ms(pause.parse().expect("a number"));
                cluster.run_client(get_twice(process, bytes(key), pause));
            }
            ["roll-back", key] => {
                cluster.run_client(roll_back(process, bytes(key), self.last_start_ts));
            }
            _ => panic!("unknown command: {words:?}"),
        }
    }

    fn commit(
        &mut self,
        cluster: &mut Cluster,
        process: Arc<Process>,
        pairs: &[&str],
        died: oneshot::Receiver<()>,
    ) {
        let pairs = pairs.iter().map(|pair| pair.split_once('='));
        let pairs = pairs.map(|pair| pair.expect("KEY=VALUE"));
        let pairs = Vec::from_iter(pairs.map(|(key, value)| (bytes(key), bytes(value))));
        let puts = pairs.clone();
        self.last_start_ts = cluster.run_client(async move {
            let client = with_backend(process, Options::default());
            let options = TxnOptions::optimistic().with_commit_mode(CommitMode::TwoPhase);
            let mut txn = client.begin_with(options).await.unwrap();
            let start_ts = txn.start_timestamp().version();
            for (key, value) in puts {
                txn.put(&key, value).await.unwrap();
            }
            drop(select(Box::pin(txn.commit()), died).await);
            start_ts
        });
        let start_ts = self.printer.timestamp(self.last_start_ts);
        let write = |value| Write {
            change: Change::Put(value),
            since_ts: Some(start_ts),
            is_insert: false,
        };
        let writes = pairs.into_iter().map(|(key, value)| (key, write(value)));
        self.transactions.push(TxnRecord {
            start_ts,
            begin: Some((cluster.now(), cluster.now())),
            writes: writes.collect(),
            outcome: Outcome::Unknown,
            ..TxnRecord::default()
        });
    }

    fn get(&mut self, cluster: &mut Cluster, process: Arc<Process>, key: Bytes) {
        let (read_ts, read) = cluster.run_client(async move {
            let client = with_backend(process, Options::default());
            let timestamp = client.timestamp().await.unwrap();
            let read = Read {
                value: client.snapshot(timestamp).get(&key).await.unwrap(),
                key,
                lock_ts: None,
            };
            (timestamp.version(), read)
        });
        self.transactions.push(TxnRecord {
            start_ts: self.printer.timestamp(read_ts),
            reads: vec![read],
            ..TxnRecord::default()
        });
    }

    /// Checks that the script's transactions satisfy snapshot isolation. Call this only when all
    /// their locks have been resolved.
    pub fn check(&self) -> Result<(), Anomaly> {
        check_timestamps(&TxnHistory {
            transactions: self.transactions.clone(),
            commits: self.printer.commits(),
        })
    }
}

async fn get_twice(process: Arc<Process>, key: Bytes, pause: Duration) {
    let version = process.timestamp(SECOND).await.unwrap();
    let get = |context| {
        Request::Get(GetRequest {
            context,
            key: key.clone(),
            version,
            ..GetRequest::default()
        })
    };
    process.send_to(&key, get).await;
    process.sleep(pause).await;
    (process.printer).print(format!("client has waited {pause:?}"));
    process.send_to(&key, get).await;
}

async fn roll_back(process: Arc<Process>, key: Bytes, start_version: u64) {
    let resolve = |context| {
        Request::ResolveLock(ResolveLockRequest {
            context,
            start_version,
            keys: vec![key.clone()],
            ..ResolveLockRequest::default()
        })
    };
    process.send_to(&key, resolve).await;
}

/// A client's connection to the cluster. It prints the client's timestamps, and can die.
struct Process {
    backend: Arc<dyn Backend>,
    printer: Printer,
    /// How many more `Commit` requests the client may send. It dies instead of sending another.
    commits_left: AtomicU32,
    /// A channel that is closed when the simulated client dies. From then on, none of the client's
    /// requests is sent.
    death: Mutex<Option<oneshot::Sender<()>>>,
}

impl Process {
    /// Sends one request to the leader of a key's region.
    async fn send_to(&self, key: &[u8], request: impl Fn(Option<Context>) -> Request) {
        let position = Position::At(encode(key).into());
        let route = self.locate(position, SECOND).await.unwrap();
        let request = request(Some(Context {
            region_id: route.region.id,
            region_epoch: route.region.region_epoch,
            peer: Some(route.leader),
            max_execution_duration_ms: 1_000,
            ..Context::default()
        }));
        self.send(route, request, SECOND).await.unwrap();
    }
}

impl Backend for Process {
    fn timestamp(&self, timeout: Duration) -> BoxFuture<'_, Result<u64, Failure>> {
        Box::pin(async move {
            let timestamp = self.backend.timestamp(timeout).await?;
            let name = self.printer.timestamp(timestamp);
            self.printer.print(format!("client gets timestamp {name}"));
            Ok(timestamp)
        })
    }

    fn locate(
        &self,
        position: Position,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Arc<Route>, Failure>> {
        self.backend.locate(position, timeout)
    }

    fn send(
        &self,
        route: Arc<Route>,
        request: Request,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Response, Failure>> {
        let mut death = self.death.lock().unwrap();
        if matches!(request, Request::Commit(_)) && self.commits_left.fetch_sub(1, Relaxed) == 0 {
            *death = None;
            self.printer.print("client dies".to_owned());
        }
        match *death {
            Some(_) => self.backend.send(route, request, timeout),
            None => Box::pin(pending()),
        }
    }

    fn now(&self) -> Duration {
        self.backend.now()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()> {
        self.backend.sleep(duration)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.backend.spawn(task);
    }
}
