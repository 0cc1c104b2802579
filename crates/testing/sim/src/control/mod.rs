//! Runs the production control plane on each store of a simulated cluster.
//!
//! | module | responsibility |
//! |---|---|
//! | `host` | the [`strata_control::Host`] of a simulated store |
//! | `links` | carries handshakes, pings and pulses, as the server's transport does |
//! | `addresses` | moves stores to new addresses, and starts clones |
//! | `copies` | lets a copy of a whole cluster diverge, and meet its original |
//! | `operator` | what users do: joins, drains, settings, moves, splits and merges |
//! | `rebuild` | what a node does to replace its damaged store |
//! | `checks`, `timestamps` | check membership, levels, evacuation, the directory and timestamps |

pub(crate) mod addresses;
mod checks;
mod copies;
mod host;
mod links;
mod operator;
mod rebuild;
mod replicas;
mod timestamps;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use slog::{Discard, Logger, o};
use strata_control::membership::{self, Process as NodeProcess};
use strata_control::{Control, Leader, Options, StoreReports};
use strata_diagnosis::Observer;
use strata_proto::metapb::{Store, StoreLabel};
use strata_proto::stratapb::{Topology, Version1Use};
use strata_raftstore::{ReportSink, SYSTEM_REGION_ID, StoreOptions};
use strata_scheduler::{Settings, set_level};
use strata_storage::bootstrap::read_ident;

use crate::advice::nodes::observe;
use crate::cluster::Cluster;
use crate::cluster::options::MERGE_DELAY;
use crate::tasks::rpc::Endpoint;
use crate::tasks::{Port, Process};
use host::{SimHost, SimRecords};

pub(crate) use host::{Sensors, send_call};
pub(crate) use operator::SimDialer;

/// The setting `scheduler.store-down-time`, as a number of report intervals.
const DOWN_REPORTS: u32 = 3;

/// The control plane of a running store.
pub(crate) struct Node {
    pub port: Port,
    pub control: Arc<Control>,
    /// The `Leader` of the last term in which this store led region 1. Simulated clients keep using
    /// it after that term has ended. This tests that safety does not depend on how soon a store
    /// notices its loss of leadership.
    pub last_leader: Mutex<Option<Arc<Leader>>>,
    pub observer: Mutex<Observer>,
}

impl Endpoint for Node {
    fn find(cluster: &Cluster, store: u64) -> Option<(Arc<Self>, Port)> {
        let node = cluster.control.nodes.get(&store)?;
        Some((node.clone(), node.port.clone()))
    }
}

/// The control planes of all stores, and the simulator's records about them.
#[derive(Default)]
pub(crate) struct ControlPlanes {
    pub nodes: BTreeMap<u64, Arc<Node>>,
    /// The incarnation of each node that is joining, by address.
    joining: BTreeMap<String, u64>,
    /// Number of stores that have begun to join.
    pub joins: u64,
    /// The numbers of replicas that a user has requested.
    replica_counts: BTreeSet<u32>,
    /// Counts the user requests in progress: each request holds a clone of this `Arc`.
    requests: Arc<()>,
    /// The cluster ID that the stores show to clients, or 0 if no store has shown one yet.
    client_cluster_id: u64,
    /// The stores that have been counted as upgraded.
    upgraded: BTreeSet<u64>,
    addresses: addresses::Addresses,
    timestamps: timestamps::Batches,
    timestamp_wait: Duration,
}

fn first_address(id: u64) -> String {
    format!("store-{id}:1")
}

fn no_logger() -> Logger {
    Logger::root(Discard, o!())
}

impl Cluster {
    /// Builds the description of its own process that store `id` sends to other stores.
    fn node_process(&self, id: u64, level: u64) -> NodeProcess {
        let mut store = Store {
            id,
            address: self.address(id),
            version: format!("level {level}"),
            start_timestamp: self.now().as_secs() as i64,
            ..Store::default()
        };
        let zone = self.options.zones.get(id as usize - 1);
        store.labels.extend(zone.map(|zone| StoreLabel {
            key: "zone".into(),
            value: (*zone).into(),
        }));
        set_level(&mut store, level);
        let options = self
            .stores
            .get(&id)
            .map_or(&self.options.store, |store| &store.options);
        NodeProcess {
            store,
            election_timeout: options.tick_interval * options.election_ticks as u32,
            boot: self.stores.get(&id).map_or(0, |store| store.generation + 2),
            vouched: Vec::new(),
        }
    }

    /// Loads the membership state that a starting store has persisted. Copies the store's admission
    /// status and cluster level into `options`. Returns `None` if the cluster runs no control
    /// plane.
    pub(crate) fn load_membership(
        &self,
        id: u64,
        options: &mut StoreOptions,
    ) -> Result<Option<membership::Cluster>, String> {
        if !self.options.scheduler {
            return Ok(None);
        }
        let store = self.store(id);
        let ident = read_ident(&store.engines).map_err(|error| error.to_string())?;
        let ident = ident.ok_or("the data directory has no identity")?;
        // Only the initial stores start with the list of initial addresses. A node that joined
        // later learns addresses only from its store list.
        let is_initial = ident.initial_stores.contains(&id);
        let initial = ident.initial_stores.iter().filter(|_| is_initial);
        let addresses = initial.map(|id| (*id, self.address(*id))).collect();
        let records = SimRecords {
            engines: store.engines.clone(),
            port: self.executor.port(Process::Store {
                id,
                generation: store.generation + 1,
            }),
        };
        let process = self.node_process(id, store.binary_level);
        let cluster = membership::Cluster::load(ident, process, addresses, Box::new(records))?;
        options.admitted = cluster.is_admitted();
        options.reverted = Some(cluster.reverted_flag());
        options.cluster_level = cluster.level_in_use().clone();
        Ok(Some(cluster))
    }

    /// Starts the control plane of a store that has just started.
    pub(crate) fn start_control(&mut self, id: u64, membership: membership::Cluster) {
        let store = self.store_mut(id);
        store.was_admitted |= membership.is_admitted();
        let generation = store.generation;
        let port = self.executor.port(Process::Store { id, generation });
        let traffic = self.network.traffic(id).clone();
        let control = Control::new(
            Arc::new(SimHost::new(id, self.store(id), port.clone(), traffic)),
            Arc::new(membership),
            Arc::new(StoreReports::default()),
            self.control_options(),
            no_logger(),
        );
        let mut tasks = control.tasks();
        let node = Arc::new(Node {
            port: port.clone(),
            control,
            last_leader: Mutex::default(),
            observer: Mutex::new(Observer::new(
                id,
                self.store(id).clock.monotonic(self.now()),
                &self.layout,
            )),
        });
        if self.options.diagnoses {
            tasks.push(Box::pin(observe(node.clone(), self.flags(id))));
        }
        tasks.push(Box::pin(links::keep_links(node.clone())));
        tasks.push(self.discovery(id, node.clone()));
        tasks.push(Box::pin(timestamps::follow_terms(node.clone())));
        for task in tasks {
            self.spawn(port.process, task);
        }
        self.control.nodes.insert(id, node);
    }

    /// Drops the control plane of a store whose process has ended.
    pub(crate) fn end_control(&mut self, id: u64) {
        if let Some(node) = self.control.nodes.remove(&id) {
            self.executor.end(node.port.process);
        }
    }

    fn control_options(&self) -> Options {
        let report_interval = self.options.store.report_interval;
        Options {
            report_interval,
            store_down_time: report_interval * DOWN_REPORTS,
            forward_time: Duration::from_millis(500),
            timestamp_window: Duration::from_secs(1),
            scheduling: self.options.scheduling.unwrap_or(Settings {
                max_store_down_time: Duration::from_secs(600),
                balance_delay: Duration::from_secs(10),
                merge_delay: MERGE_DELAY,
                region_split_bytes: self.options.store.region_split_bytes,
                bootstrap_replicas: self.options.replicas,
                random_cluster_id: self.options.seed | 1,
            }),
            gc: self.options.gc,
            split_load: self.options.split_load,
            reserve_bytes: self.options.reserve_bytes,
            space_check_interval: Duration::from_millis(500),
            layout: self.layout.clone(),
            data_dir: String::new(),
        }
    }

    /// Returns the control plane of a store, if it runs one.
    #[must_use]
    pub fn control_of(&self, id: u64) -> Option<&Arc<Control>> {
        self.control.nodes.get(&id).map(|node| &node.control)
    }

    /// Returns the stores that have not been removed from the cluster.
    pub(crate) fn members(&self) -> Vec<u64> {
        let mut members = self.store_ids();
        let nodes = self.control.nodes.values();
        for known in nodes.map(|node| node.control.cluster().decisions()) {
            members.retain(|id| !known.left_out.contains(id));
        }
        members
    }

    /// Returns the sink to which a store sends its reports and split proposals.
    pub(crate) fn report_sink(&self, id: u64) -> Option<&dyn ReportSink> {
        Some(self.control_of(id)?.reports())
    }

    /// Returns the scheduler's leader, and the monotonic time of its store.
    pub(crate) fn scheduler_leader(&self) -> Option<(Arc<Leader>, Duration)> {
        let id = self.leader_of(SYSTEM_REGION_ID)?;
        let now = self.store(id).clock.monotonic(self.now());
        Some((self.control_of(id)?.leading()?, now))
    }

    /// Returns what the scheduler's leader tells users about failures and links.
    #[must_use]
    pub fn topology(&self) -> Option<Topology> {
        let node = self.control.nodes.get(&self.leader_of(SYSTEM_REGION_ID)?)?;
        self.enter(node.port.process);
        Some(node.control.leading()?.topology())
    }

    /// Returns the API v1 mode (raw or transactional keys) that a running store has learned.
    #[must_use]
    pub fn version1_use(&self, id: u64) -> Version1Use {
        let decisions = self.control_of(id).map(|node| node.cluster().decisions());
        decisions.map_or(Version1Use::Undecided, |decisions| decisions.v1())
    }
}
