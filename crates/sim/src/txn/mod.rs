//! Transactional runs: the production client, service, coordinator and garbage collection in a simulated cluster.
//!
//! | module | responsibility |
//! |---|---|
//! | `executor`, `rpc` | run futures on the event queue, and carry their calls |
//! | `host`, `system` | the node around each store's service, and around the coordinator on region 1's leader |
//! | `backend` | the environment of the production client |
//! | `workload`, `snapshots`, `session` | draw transactions, and record them in a [`TxnHistory`] |
//! | `tikv` | what the published TiKV clients do, and the production client does not |
//! | `faults` | splits, leader transfers and stalled proposals |
//! | `live`, `waits` | checks that GC spares live transactions, and that a cancelled waiter gets no lock |
//! | `stored`, `finish` | checks of stored records, and the end of a run |

mod backend;
mod counters;
mod executor;
mod faults;
mod finish;
mod host;
mod live;
mod rpc;
mod session;
mod snapshots;
mod stored;
mod system;
mod tikv;
mod waits;
mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use strata_client::txn::ApiVersion;

pub use counters::TxnCounters;
pub(crate) use executor::Job;
pub use tikv::TikvBehaviors;

use crate::cluster::Cluster;
use crate::swarm::Clients;
use crate::txn_history::TxnHistory;
use executor::{Executor, Process};
use host::Node;
use live::LiveTransactions;

/// The process that restarts clients, and never ends.
const SUPERVISOR: Process = Process::Client(0);
/// First bytes of the groups of keys. With API v1 they lie in three of the bootstrap regions.
const GROUP_PREFIXES: [char; 3] = ['a', 's', 'y'];

/// What the transactions in a key space do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TxnWorkload {
    /// Transfers between accounts, and reads of all accounts.
    Bank,
    /// Appends to lists, mixed with reads and locks.
    Append,
    /// Blind puts, inserts and deletions, mixed with reads and locks.
    Register,
}

/// The transactional part of a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TxnSettings {
    /// The workload on API v1 keys.
    pub v1: Option<TxnWorkload>,
    /// The workload on API v2 keys.
    pub v2: Option<TxnWorkload>,
    /// The setting `gc.life-time`, in milliseconds.
    pub life_time_ms: u64,
    /// The TTL of locks, in milliseconds.
    pub lock_ttl_ms: u64,
    /// The size at which regions split, in bytes.
    pub region_split_bytes: u64,
    /// True: every sync of a log takes up to 120 ms, so that entries stay in flight for long.
    pub slow_syncs: bool,
    /// True: clients also set service safe points, and request safe points.
    pub has_services: bool,
    /// Share of transactions that are pessimistic.
    pub pessimistic_percent: u32,
    /// Share of transactions that commit in two phases. The others try async commit or 1PC.
    pub two_phase_percent: u32,
    /// Share of transactions whose coordinator is stopped.
    pub stopped_percent: u32,
    /// Share of transactions that last longer than the GC life time.
    pub long_permille: u32,
    /// Share of the clients' requests and responses that are lost, also without a fault.
    pub lost_permille: u32,
    /// Share of them that are delayed by up to hundreds of milliseconds.
    pub stragglers_permille: u32,
    /// Share of requests that arrive a second time.
    pub duplicated_permille: u32,
    /// Share of changes whose thread stalls before it proposes them.
    pub stalled_permille: u32,
    /// What the clients do as the published TiKV clients do.
    #[serde(default)]
    pub tikv: TikvBehaviors,
}

/// The state of a transactional run.
pub(crate) struct Transactions {
    settings: TxnSettings,
    executor: Executor,
    /// By running store.
    nodes: BTreeMap<u64, Arc<Node>>,
    journal: Arc<Mutex<Journal>>,
    /// The keys of each key space, sorted.
    keys: Arc<[Bytes]>,
    /// Number of client processes so far.
    processes: u64,
    /// No timestamp is much later than this.
    furthest_wall_ms: u64,
}

/// What the clients share with the cluster.
#[derive(Default)]
struct Journal {
    spaces: Vec<Space>,
    counters: TxnCounters,
    live: LiveTransactions,
    /// The transactions that their clients have tried to roll back after an unknown outcome.
    rolled_back: BTreeSet<u64>,
    /// The highest that region 1 has returned.
    txn_safe_point: u64,
    gc_safe_point: u64,
    short_deadlines_permille: u32,
    duplicated_permille: u32,
    running_clients: u64,
    transactions_left: u64,
    is_stopping: bool,
}

/// The keys of one API version.
struct Space {
    api: ApiVersion,
    workload: TxnWorkload,
    history: TxnHistory,
}

impl Journal {
    /// Whether a client may start another transaction.
    fn take_turn(&mut self) -> bool {
        let may_start = !self.is_stopping && self.transactions_left > 0;
        self.transactions_left -= u64::from(may_start);
        may_start
    }
}

/// What the client puts before a key.
fn key_prefix(api: ApiVersion) -> &'static [u8] {
    match api {
        ApiVersion::V2 => b"x\0\0\0",
        _ => b"",
    }
}

/// A client's key as the stores see it.
fn prefixed(api: ApiVersion, key: &[u8]) -> Bytes {
    [key_prefix(api), key].concat().into()
}

impl Cluster {
    /// Makes this a transactional run, before any time has passed.
    pub(crate) fn start_transactions(&mut self, settings: TxnSettings, clients: &Clients) {
        let spaces = [(ApiVersion::V1, settings.v1), (ApiVersion::V2, settings.v2)];
        let spaces = Vec::from_iter(spaces.into_iter().filter_map(|(api, workload)| {
            Some(Space {
                api,
                workload: workload?,
                history: TxnHistory::default(),
            })
        }));
        let mut keys = Vec::new();
        for (group, prefix) in (0..clients.groups).zip(GROUP_PREFIXES.iter().cycle()) {
            // Each key is a prefix of the next, and some cross a group of the memcomparable encoding.
            let key = |at: usize| Bytes::from(format!("{prefix}{group:02}{}", "key".repeat(at)));
            keys.extend((0..clients.group_keys).map(key));
        }
        keys.sort_unstable();
        let count = spaces.len();
        let journal = Journal {
            spaces,
            short_deadlines_permille: clients.short_deadlines_percent * 10,
            duplicated_permille: settings.duplicated_permille,
            transactions_left: clients.operations_max.unwrap_or(u64::MAX),
            ..Journal::default()
        };
        self.txn = Some(Transactions {
            settings,
            executor: Executor::default(),
            nodes: BTreeMap::new(),
            journal: Arc::new(Mutex::new(journal)),
            keys: keys.into(),
            processes: 0,
            furthest_wall_ms: 0,
        });
        for id in self.store_ids() {
            self.start_node(id);
        }
        let pause_max = Duration::from_millis(clients.pause_ms_max.max(1));
        for client in 0..(clients.plain + clients.clerks) as usize {
            self.start_txn_client(client % count, pause_max);
        }
    }

    fn txn(&self) -> &Transactions {
        self.txn.as_ref().expect("a transactional run")
    }

    fn txn_mut(&mut self) -> &mut Transactions {
        self.txn.as_mut().expect("a transactional run")
    }

    fn journal(&self) -> MutexGuard<'_, Journal> {
        self.txn().journal.lock()
    }
}
