//! Transactional runs: the production client, service, coordinator and garbage collection in a
//! simulated cluster.
//!
//! | module | responsibility |
//! |---|---|
//! | `host` | hosts each store's service |
//! | `system` | calls to region 1's leader that bypass the production client |
//! | `transport` | the environment of the production client |
//! | `backend` | observes and disturbs that client's calls |
//! | `workload`, `snapshots`, `session` | draw transactions, and record them in a [`TxnHistory`] |
//! | `tikv` | behaviors of the published TiKV clients that the production client lacks |
//! | `neighbor`, `aborts` | another application that misbehaves, and an administrator who aborts transactions |
//! | `feed` | consumers of the change feed, and their checks |
//! | `conditions` | conditional writes and locks, and their checks |
//! | `expiry` | keys that expire and counters, and their checks |
//! | `faults` | splits, leader transfers and stalled proposals |
//! | `live`, `waits` | checks that GC spares live transactions, and that a cancelled waiter gets no lock |
//! | `stored`, `finish` | checks of stored records, and the end of a run |

mod aborts;
mod backend;
mod conditions;
mod counters;
mod expiry;
mod faults;
mod feed;
mod finish;
mod grants;
mod host;
mod live;
mod neighbor;
mod session;
mod snapshots;
mod stored;
mod system;
mod tikv;
mod transport;
mod waits;
mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use strata_client::txn::{ApiVersion, Ending};
use strata_txn::Timestamp;

pub use counters::TxnCounters;
pub use feed::{FeedRecord, FeedSettings};
pub(crate) use finish::Locks;
pub use tikv::TikvBehaviors;

use crate::cluster::Cluster;
use crate::swarm::Clients;
use crate::tasks::Process;
use host::Node;
use live::LiveTransactions;
use strata_checker::txn_history::TxnHistory;

/// The simulated process that restarts stopped clients. It never ends.
const SUPERVISOR: Process = Process::Client(0);
/// First byte of each key group. With API v1, these prefixes lie in three different bootstrap
/// regions.
const GROUP_PREFIXES: [char; 3] = ['a', 's', 'y'];

/// The kind of transactions that run in a key space.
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
    /// Whether every log sync takes up to 120 ms, so that entries stay in flight for a long time.
    pub slow_syncs: bool,
    /// Whether clients also set service safe points, and ask region 1 to advance the safe point.
    pub has_services: bool,
    /// Percentage of transactions that are pessimistic.
    pub pessimistic_percent: u32,
    /// Percentage of transactions that commit in two phases. The rest try async commit or 1PC.
    pub two_phase_percent: u32,
    /// Percentage of transactions whose coordinator (the client) is stopped midway.
    pub stopped_percent: u32,
    /// Transactions that last longer than the GC life time, per thousand.
    pub long_permille: u32,
    /// Client requests and responses that are lost even without a fault, per thousand.
    pub lost_permille: u32,
    /// Client requests and responses that are delayed, per thousand. A delay can last hundreds of
    /// milliseconds.
    pub stragglers_permille: u32,
    /// Requests that arrive a second time, per thousand.
    pub duplicated_permille: u32,
    /// Proposals that are delayed because the store's thread stalls, per thousand.
    pub stalled_permille: u32,
    /// The behaviors that the simulated clients copy from the published TiKV clients.
    #[serde(default)]
    pub tikv: TikvBehaviors,
    /// Whether access control hides the locks of other transactions from the clients.
    #[serde(default)]
    pub hides_locks: bool,
    /// Whether the clients share their regions with an application that misbehaves.
    #[serde(default)]
    pub has_neighbor: bool,
    /// Whether an administrator aborts transactions at random.
    #[serde(default)]
    pub has_aborts: bool,
    /// Whether another application uses conditional writes and locks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_conditions: bool,
    /// Whether another application uses keys that expire, and counters.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_expiry: bool,
    /// If set, consumers follow the change feed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub feed: Option<FeedSettings>,
}

/// The state of a transactional run.
pub(crate) struct Transactions {
    settings: TxnSettings,
    /// The transaction service and related state of each running store.
    nodes: BTreeMap<u64, Arc<Node>>,
    journal: Arc<Mutex<Journal>>,
    /// The keys of each key space, sorted.
    keys: Arc<[Bytes]>,
    /// Number of client processes started so far.
    processes: u64,
}

/// State that the clients share with the cluster.
#[derive(Default)]
struct Journal {
    spaces: Vec<Space>,
    counters: TxnCounters,
    live: LiveTransactions,
    feed: feed::FeedModel,
    conditions: conditions::ConditionModel,
    expiry: expiry::ExpiryModel,
    /// The transactions whose commit had an unknown outcome, and whose client then tried to roll
    /// them back.
    rolled_back: BTreeSet<u64>,
    /// The transactions that the administrator has ended, and the reported outcomes.
    aborted: Vec<(u64, Ending)>,
    /// Counts the neighbor's served commands by name, and its stored records.
    neighbor: BTreeMap<&'static str, u64>,
    /// The highest transaction safe point that region 1 has returned.
    txn_safe_point: u64,
    gc_safe_point: u64,
    short_deadlines_permille: u32,
    duplicated_permille: u32,
    running_clients: u64,
    transactions_left: u64,
    is_stopping: bool,
}

/// The workload and history of one API version's key space.
struct Space {
    api: ApiVersion,
    workload: TxnWorkload,
    history: TxnHistory,
}

impl Journal {
    /// Returns whether a client may start another transaction, and if so, counts that transaction.
    fn take_turn(&mut self) -> bool {
        let may_start = !self.is_stopping && self.transactions_left > 0;
        self.transactions_left -= u64::from(may_start);
        may_start
    }
}

/// Returns the prefix that the client adds to each key.
fn key_prefix(api: ApiVersion) -> &'static [u8] {
    match api {
        ApiVersion::V2 => const { &strata_keys::Mode::Txn.prefix(0) },
        _ => b"",
    }
}

/// Converts a client's key to the form that the stores see.
fn prefixed(api: ApiVersion, key: &[u8]) -> Bytes {
    [key_prefix(api), key].concat().into()
}

impl Cluster {
    /// Makes the run transactional. Must be called before any simulated time has passed.
    pub fn start_transactions(&mut self, settings: TxnSettings, clients: &Clients) {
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
            // Each key is a prefix of the next, and some keys span more than one 8-byte group of
            // the memcomparable encoding.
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
            nodes: BTreeMap::new(),
            journal: Arc::new(Mutex::new(journal)),
            keys: keys.into(),
            processes: 0,
        });
        for id in self.store_ids() {
            self.start_node(id);
        }
        let pause_max = Duration::from_millis(clients.pause_ms_max.max(1));
        for client in 0..(clients.plain + clients.clerks) as usize {
            self.start_txn_client(client % count, pause_max);
        }
        for space in 0..count {
            if settings.has_neighbor {
                neighbor::Neighbor::start(self, space);
            }
            if settings.has_aborts {
                aborts::Aborter::start(self, space);
            }
        }
        if settings.has_conditions {
            conditions::start(self);
        }
        if settings.has_expiry {
            expiry::start(self);
        }
        if let Some(feed) = settings.feed {
            feed::FeedModel::start(self, feed);
        }
    }

    /// Records a newly allocated timestamp, before any client can use it.
    pub(crate) fn on_timestamp(&mut self, ts: Timestamp) {
        if let Some(txn) = &self.txn {
            let newest = &mut txn.journal.lock().live.newest_ts;
            *newest = ts.0.max(*newest);
        }
    }

    pub(crate) fn on_call_cancelled(&mut self) {
        if let Some(txn) = &self.txn {
            txn.journal.lock().counters.cancelled_calls += 1;
        }
    }

    /// Returns the rates of lost and of delayed client messages, each per thousand.
    pub(crate) fn txn_network_faults(&self) -> (u32, u32) {
        let settings = self.txn.as_ref().map(|txn| txn.settings);
        settings.map_or((0, 0), |txn| (txn.lost_permille, txn.stragglers_permille))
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
