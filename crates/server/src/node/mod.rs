//! The lifecycle of a storage node.
//!
//! At startup, the node checks the options, binds the port and opens the data directory, in that
//! order, so that an early failure leaves the directory untouched. It then starts the store and its
//! threads, and finally the services.
//!
//! The node runs until the caller's `shutdown` future completes. A broken invariant in the store or
//! a disk failure terminates the process.
//!
//! Shutdown has two stages, within `server.shutdown-time`. In the first, which takes at most half
//! of that time, the node reports that it is not serving and transfers its leaders, but still
//! responds to all calls. In the second, streams are closed, in-flight calls complete, and the
//! store stops and makes its engines durable.

pub(crate) mod logging;
pub(crate) mod open;
mod services;

use std::future::Future;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, FutureExt};
use slog::{Logger, info, warn};
use strata_proto::metapb;
use strata_proto::stratapb::StoreIdent;
use strata_raftstore::{Dependencies, Store, StoreOptions};
use strata_scheduler::SchedulerMachine;
use strata_socket::Security;
use strata_storage::snapshot::{SnapshotEngine, SnapshotManager};
use strata_storage::{Engines, RaftEngineKind};
use strata_txn::{GcOptions, TxnService};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::task::{JoinHandle, JoinSet, spawn_blocking};
use tokio::time::timeout_at;

use crate::cluster::Cluster;
use crate::cluster::decisions::Decisions;
use crate::cluster::health::Health;
use crate::cluster::transfer_leaders::transfer_leaders;
use crate::cluster::wall_clocks::{WallClocks, wall_clock_ms};
use crate::config::Config;
use crate::config::file_limit;
use crate::config::options::{NodeError, NodeOptions};
use crate::config::settings::store_options;
use crate::config::sizing::{self, Machine};
use crate::disk::log_sync::watch_log_disk;
use crate::disk::throttle::throttle_writes;
use crate::disk::volume;
use crate::disk::{DiskSpace, Reserve, watch_space};
use crate::http;
use crate::load::Load;
use crate::membership::{Joiner, announce, own_store, superseded};
use crate::metrics::ServerMetrics;
use crate::node::open::Opened;
use crate::overview::{Overview, Sources};
use crate::pd::splitter::Splitter;
use crate::pd::{Locator, PdService, ReportQueue, Reporter};
use crate::rpc::listener::{self, PortServer};
use crate::security::{self, CertificateMonitor};
use crate::tikv::txn_service;
use crate::transport::{
    Admission, Attached, AttachedStore, Incarnations, Liveness, NodeTransport, RaftTransport,
    SnapshotLink, SnapshotStreams,
};

/// Interval between log lines that list the stores that admission is waiting for.
const ADMISSION_LOG_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between checks of the certificate files during startup.
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs a node until `shutdown` completes, then stops it gracefully.
///
/// # Errors
/// A [`NodeError`], which provides the exit code and a one-line message for standard error.
pub async fn run(
    options: NodeOptions,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> Result<(), NodeError> {
    run_until(options, Box::pin(shutdown)).await
}

/// A non-generic version of `run` with boxed futures. Otherwise, every binary that calls `run`
/// would compile the whole node again.
fn run_until(
    options: NodeOptions,
    shutdown: BoxFuture<'static, ()>,
) -> BoxFuture<'static, Result<(), NodeError>> {
    Box::pin(open_and_serve(options, shutdown))
}

async fn open_and_serve(
    mut options: NodeOptions,
    shutdown: BoxFuture<'static, ()>,
) -> Result<(), NodeError> {
    options.check()?;
    let metrics = Arc::new(ServerMetrics::new());
    let dropped = metrics.log_lines_dropped.clone();
    let store_id = Arc::new(AtomicU64::new(options.id));
    let logger = logging::logger(&options.config.log, store_id.clone(), dropped);
    for warning in &options.config_warnings {
        warn!(logger, "{}", warning);
    }
    let small_disk = DiskSpace::new(&options.data_dir)
        .smallest()
        .filter(|disk_bytes| volume::fit(&mut options.config, *disk_bytes));
    let machine = Machine::detect();
    sizing::fit(&mut options.config, machine, small_disk.is_some());
    let security = security::open(&options.config.security, options.advertised(), &logger)?;
    let certificates = security.clone().map(|security| {
        let expiry = metrics.certificate_expiry.clone();
        Arc::new(CertificateMonitor::new(security, expiry, logger.clone()))
    });
    // Keep checking the certificate files during startup, because a defective certificate blocks
    // joining until it is replaced. After startup, the overview takes over these checks.
    let mut early_checks = JoinSet::new();
    if let Some(monitor) = certificates.clone() {
        monitor.check(Duration::from_millis(wall_clock_ms()));
        early_checks.spawn(keep_checking(monitor));
    }
    let listener = listener::bind(&options.addr).await?;
    let shutdown = shutdown.shared();
    let joiner = Joiner {
        options: options.clone(),
        listener,
        security: security.clone(),
        logger: logger.clone(),
    };
    let (runtime, interrupted) = (Handle::current(), shutdown.clone());
    let (opened, listener) = spawn_blocking(move || {
        let join =
            |ident: Option<&_>, known: &_| runtime.block_on(joiner.join(ident, known, interrupted));
        (
            open::open(&joiner.options, small_disk, join),
            joiner.listener,
        )
    })
    .await
    .map_err(|error| NodeError::Refused(format!("failed to open the data directory: {error}")))?;
    let opened = opened?;
    store_id.store(opened.ident.store_id, Ordering::Relaxed);
    sizing::log(&options.config, machine, &logger);
    if let Some(disk_bytes) = small_disk {
        let reserve_bytes = options.config.store.reserve_space.0;
        info!(logger, "the disk is small: using smaller buffers, logs and reserve";
            "disk_bytes" => disk_bytes, "reserve_bytes" => reserve_bytes);
        if reserve_bytes >= disk_bytes {
            warn!(logger, "store.reserve-space exceeds the disk capacity, so all writes are rejected; lower it"; "disk_bytes" => disk_bytes, "reserve_bytes" => reserve_bytes);
        }
    }
    let mut node = Node::start(&options, opened, security, metrics, logger).await?;
    drop(early_checks);
    node.start_overview(&options, certificates)?;
    node.serve(listener, shutdown).await
}

async fn keep_checking(monitor: Arc<CertificateMonitor>) {
    loop {
        tokio::time::sleep(CERTIFICATE_CHECK_INTERVAL).await;
        let monitor = monitor.clone();
        let check = move || monitor.check(Duration::from_millis(wall_clock_ms()));
        let _ = spawn_blocking(check).await;
    }
}

/// A node whose store is running, but which is not serving its port yet.
struct Node {
    ident: StoreIdent,
    data_dir: PathBuf,
    reports: Arc<ReportQueue>,
    config: Config,
    cluster: Arc<Cluster>,
    store: Store,
    locator: Arc<Locator>,
    splitter: Arc<Splitter>,
    txn: Arc<TxnService>,
    transport: Arc<RaftTransport>,
    snapshots: Arc<dyn SnapshotStreams>,
    incarnations: Arc<Incarnations>,
    admission: Arc<Admission>,
    health: Arc<Health>,
    metrics: Arc<ServerMetrics>,
    disk: DiskSpace,
    wall_clocks: Arc<WallClocks>,
    overview: Arc<Overview>,
    raft_engine: RaftEngineKind,
    logger: Logger,
    started: Instant,
    stop: watch::Sender<bool>,
    tasks: Vec<JoinHandle<()>>,
}

impl Node {
    async fn start<E: SnapshotEngine>(
        options: &NodeOptions,
        opened: Opened<E>,
        security: Option<Arc<Security>>,
        metrics: Arc<ServerMetrics>,
        logger: Logger,
    ) -> Result<Node, NodeError> {
        let mut config = options.config.clone();
        config.server.max_connections = file_limit::fit(&config, &logger);
        let Opened {
            engines,
            snapshots,
            ident,
            raft_engine,
            truncated_at,
            layout,
            persist_admission,
            mark_level,
        } = opened;
        info!(logger, "starting"; "program" => &options.build,
            "cluster" => format!("{:016x}", ident.cluster_id),
            "incarnation" => format!("{:016x}", ident.incarnation),
            "admitted" => ident.admitted, "raft_engine" => %raft_engine);
        if let Some(place) = truncated_at {
            info!(logger, "truncated an incomplete write that a crash left at the end of the Raft log";
                "place" => %place);
        }
        let decisions = open::load_decisions(&engines.kv, &ident, mark_level)?;
        let cluster = cluster_of(options, &ident, security, decisions);
        let incarnations = open::load_incarnations(&engines.kv)?;
        let admission = Arc::new(Admission::new(
            ident.admitted,
            cluster.others(),
            persist_admission,
            logger.clone(),
        ));
        let transport = RaftTransport::new(
            cluster.clone(),
            config.transport.clone(),
            config.server.max_message_size.bytes(),
            metrics.clone(),
            logger.clone(),
            Handle::current(),
        );
        let snapshot_link: Arc<dyn SnapshotStreams> = SnapshotLink::new(
            cluster.clone(),
            (&config.snapshot, config.transport.clone()),
            snapshots.clone(),
            metrics.clone(),
            logger.clone(),
            Handle::current(),
        );
        let system_changed = Arc::new(Notify::new());
        let reports = ReportQueue::new(system_changed.clone());
        let dependencies = Dependencies {
            transport: Arc::new(NodeTransport {
                raft: transport.clone(),
                snapshots: snapshot_link.clone(),
            }),
            reports: reports.clone(),
            system: Arc::new(SchedulerMachine::new(layout.clone())),
            logger: logger.clone(),
            runtime: Handle::current(),
        };
        let level = cluster.decisions().in_use().clone();
        let settings = store_options(&config, open::random_number()?, ident.admitted, level);
        let (store_id, random_cluster_id) = (ident.store_id, open::random_number()?);
        let store = start_store(store_id, settings, engines, snapshots, dependencies).await?;
        let (stop, stopping) = watch::channel(false);
        let overview = Arc::new(Overview::new(cluster.clone(), &layout));
        let locator = Locator::new(
            cluster.clone(),
            store.handle(),
            &config,
            (layout, random_cluster_id),
            system_changed,
            logger.clone(),
            stopping,
        );
        let wall_clocks = WallClocks::new(
            store.handle(),
            cluster.clone(),
            metrics.clone(),
            logger.clone(),
        );
        let disk = DiskSpace::new(&options.data_dir);
        disk.refresh();
        let pd = PdService::new(locator.clone(), logger.clone());
        let mut node = Node {
            txn: txn_service(locator.clone(), pd, overview.clone(), &config),
            health: Arc::new(Health::new(admission.clone(), cluster.clone())),
            ident,
            data_dir: options.data_dir.clone(),
            reports,
            overview,
            wall_clocks: Arc::new(wall_clocks),
            disk,
            raft_engine,
            config,
            cluster,
            store,
            splitter: Splitter::new(locator.clone()),
            locator,
            transport,
            snapshots: snapshot_link,
            incarnations,
            admission,
            metrics,
            logger,
            started: Instant::now(),
            stop,
            tasks: Vec::new(),
        };
        node.start_tasks(options);
        Ok(node)
    }

    fn start_overview(
        &mut self,
        options: &NodeOptions,
        certificates: Option<Arc<CertificateMonitor>>,
    ) -> Result<(), NodeError> {
        let split_load = self.config.store.region_split_load;
        let load = Load::new(
            self.store.handle(),
            self.cluster.clone(),
            self.reports.clone(),
            split_load,
        );
        let sources = Sources {
            certificates,
            cluster: self.cluster.clone(),
            store: self.store.handle(),
            snapshots: self.snapshots.clone(),
            health: self.health.clone(),
            metrics: self.metrics.clone(),
            disk: self.disk.clone(),
            load,
            locator: self.locator.clone(),
            wall_clocks: self.wall_clocks.clone(),
            reserve_bytes: self.config.store.reserve_space.0,
            build: options.build.clone(),
            txn: self.txn.clone(),
            gc: GcOptions {
                life_time: self.config.gc.life_time,
            },
            reports: self.reports.clone(),
        };
        let overview = self
            .overview
            .start(sources, &self.stop.subscribe(), http::render);
        let overview = overview.map_err(|error| {
            NodeError::Refused(format!(
                "cannot start a thread: {error}; raise the process's thread limit"
            ))
        })?;
        self.tasks.extend(overview);
        Ok(())
    }

    fn start_tasks(&mut self, options: &NodeOptions) {
        let reports = &self.reports;
        let store = self.store.handle();
        self.admission.attach(store.clone());
        self.snapshots.attach(Attached {
            store: Arc::new(AttachedStore {
                store_id: self.cluster.store_id,
                handle: store.clone(),
            }),
            admission: self.admission.clone(),
            incarnations: self.incarnations.clone(),
            stopping: self.stop.subscribe(),
        });
        self.transport.start(
            store,
            self.admission.clone(),
            self.incarnations.clone(),
            Arc::new(LeaderLiveness(self.locator.clone())),
            self.stop.subscribe(),
        );
        let locator = self.locator.clone().run();
        let reporter = Reporter {
            locator: self.locator.clone(),
            queue: reports.clone(),
            own: metapb::Store {
                id: self.cluster.store_id,
                start_timestamp: self.cluster.start_timestamp,
                ..own_store(options)
            },
            disk: self.disk.clone(),
            reserve_bytes: self.config.store.reserve_space.0,
            health: self.health.clone(),
            metrics: self.metrics.clone(),
        };
        let reporter = reporter.run(self.stop.subscribe());
        let splitting =
            self.splitter
                .clone()
                .run(reports.clone(), self.logger.clone(), self.stop.subscribe());
        let waiting = log_missing(
            self.admission.clone(),
            self.logger.clone(),
            self.stop.subscribe(),
        );
        let syncing = watch_log_disk(
            self.cluster.clone(),
            self.store.handle(),
            self.disk.clone(),
            self.metrics.clone(),
            self.logger.clone(),
            self.stop.subscribe(),
        );
        let watching = watch_space(
            self.disk.clone(),
            Reserve::new(self.config.store.reserve_space.bytes() as u64),
            self.config.store.space_check_interval,
            self.store.handle(),
            self.logger.clone(),
            self.stop.subscribe(),
        );
        let (txn, mut stopping) = (self.txn.clone(), self.stop.subscribe());
        let collecting = async move {
            tokio::select! {
                () = txn.collect_garbage() => {}
                _ = stopping.wait_for(|stopping| *stopping) => {}
            }
        };
        self.tasks = vec![
            tokio::spawn(collecting),
            tokio::spawn(watching),
            tokio::spawn(syncing),
            tokio::spawn(throttle_writes(
                self.store.handle(),
                self.metrics.clone(),
                self.stop.subscribe(),
            )),
            tokio::spawn(locator),
            tokio::spawn(reporter),
            tokio::spawn(splitting),
            tokio::spawn(waiting),
            tokio::spawn(announce(
                options.clone(),
                self.cluster.clone(),
                reports.clone(),
                self.stop.subscribe(),
            )),
            tokio::spawn(self.wall_clocks.clone().watch(self.stop.subscribe())),
        ];
    }

    /// Serves the port until `shutdown` completes, then stops everything.
    async fn serve(
        self,
        listener: TcpListener,
        shutdown: impl Future<Output = ()> + Send + 'static,
    ) -> Result<(), NodeError> {
        let server = PortServer {
            services: self.services(),
            security: self.cluster.security.clone(),
            server: self.config.server.clone(),
            transport: self.config.transport.clone(),
            metrics: self.metrics.clone(),
            logger: self.logger.clone(),
            stopping: self.stop.subscribe(),
        };
        info!(self.logger, "serving";
            "address" => self.cluster.address(self.cluster.store_id).unwrap_or_default());
        let serving = tokio::spawn(server.run(listener));
        // Another store may report that this store's ID belongs to a different data directory. Stop
        // only if this node bootstrapped the cluster alone. Any other store was admitted by its
        // cluster before it served, so the report must come from a store of another cluster.
        let is_superseded = async {
            self.cluster.superseded().await;
            self.ident.initial_stores == [self.ident.store_id]
        };
        let outcome = tokio::select! {
            () = shutdown => Ok(()),
            true = is_superseded => Err(superseded::mark(&self.data_dir)),
        };
        info!(self.logger, "stopping");
        let (now, time) = (
            tokio::time::Instant::now(),
            self.config.server.shutdown_time,
        );
        self.health.leave();
        let store = self.store.handle();
        let unfit = self.overview.unfit_stores();
        transfer_leaders(&self.cluster, &store, &unfit, now + time / 2, &self.logger).await;
        self.stop.send_replace(true);
        let ended = futures::future::join_all(self.tasks);
        if timeout_at(now + time, ended).await.is_err() {
            warn!(
                self.logger,
                "shutdown timed out: a disk may be unresponsive"
            );
        }
        // Calls that are still in flight are aborted when the process exits.
        let _ = timeout_at(now + time, serving).await;
        let store = self.store;
        spawn_blocking(move || store.shutdown())
            .await
            .map_err(|error| NodeError::Refused(format!("failed to stop the store: {error}")))?;
        info!(self.logger, "stopped");
        outcome
    }
}

/// Builds this node's identity and address book from the command line.
fn cluster_of(
    options: &NodeOptions,
    ident: &StoreIdent,
    security: Option<Arc<Security>>,
    decisions: Decisions,
) -> Arc<Cluster> {
    let mut addresses = options.initial_cluster.clone();
    addresses.insert(ident.store_id, options.advertised().to_owned());
    let started_seconds = wall_clock_ms() / 1000;
    let cluster = Cluster::new(
        ident.cluster_id,
        ident.store_id,
        ident.incarnation,
        started_seconds as i64,
        addresses,
        &options.config,
    );
    Arc::new(cluster.with_security(security).with_decisions(decisions))
}

/// Loads all regions and starts the store's threads, without blocking the network threads.
async fn start_store<E: SnapshotEngine>(
    store_id: u64,
    settings: StoreOptions,
    engines: Engines<E>,
    snapshots: SnapshotManager<E::Files>,
    dependencies: Dependencies,
) -> Result<Store, NodeError> {
    spawn_blocking(move || Store::start(store_id, settings, engines, snapshots, dependencies))
        .await
        .map_err(|error| NodeError::Refused(format!("failed to start the store: {error}")))?
        .map_err(|error| NodeError::Refused(error.to_string()))
}

/// Tells the scheduler which stores are reachable, if the scheduler's leader runs on this node.
struct LeaderLiveness(Arc<Locator>);

impl Liveness for LeaderLiveness {
    fn connected(&self, store_id: u64) {
        if let Some(scheduler) = self.0.leading() {
            scheduler.on_connected(store_id);
        }
    }

    fn refused(&self, store_id: u64) {
        if let Some(scheduler) = self.0.leading() {
            scheduler.on_refused(store_id);
        }
    }
}

/// Logs the stores that admission is waiting for, until this store is admitted or the node stops.
async fn log_missing(
    admission: Arc<Admission>,
    logger: Logger,
    mut stopping: watch::Receiver<bool>,
) {
    loop {
        tokio::select! {
            () = tokio::time::sleep(ADMISSION_LOG_INTERVAL) => {}
            _ = stopping.changed() => return,
        }
        let missing = admission.missing();
        if admission.is_admitted() {
            return;
        }
        warn!(logger, "this store has a new data directory and does not join until these stores have recorded it"; "missing" => format!("{missing:?}"));
    }
}

#[cfg(test)]
mod tests;
