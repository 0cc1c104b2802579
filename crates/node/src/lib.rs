//! Assembles the process of a node from the other crates, and runs it.
//!
//! | modules | responsibility |
//! |---|---|
//! | `open`, `join`, `rebuild`, `superseded` | opening the data directory, joining a cluster, and replacing a damaged store |
//! | `startup`, `logging`, `systemd` | the process: its supervision while it starts, its log and its readiness |
//! | `closed`, `host_check` | keeping strangers away from a new cluster, and websites from plaintext pages |
//! | `api` | the threads on which `strata-gateway` serves `/api` |
//! | `http` | probes, metrics and the status page |
//! | `overview` | the threads that drive `strata_diagnosis`, and the figures of the status page |
//!
//! At startup, the node checks the options, binds the port and opens the data directory, in that
//! order, so that an early failure leaves the directory untouched. It then starts the store and its
//! threads, and finally the services.
//!
//! The node runs until the caller's `shutdown` future completes. A broken invariant in the store or
//! a disk failure terminates the process. A damaged store is replaced (`rebuild`).
//!
//! Shutdown has two stages, which together must fit in `server.shutdown-time`. The first stage
//! takes at most half of that time. The node reports that it is not serving and transfers its
//! leaders, but still responds to all calls. In the second stage, the node closes its streams and
//! lets in-flight calls complete. The store then stops and makes its engines durable.

mod api;
mod closed;
mod host_check;
mod http;
mod join;
mod logging;
mod open;
mod overview;
mod rebuild;
mod startup;
mod superseded;
mod systemd;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, FutureExt};
use slog::{Logger, info, warn};
use strata_control::{Cluster, Control, Options, StoreReports};
use strata_gateway::OwnNode;
use strata_net::Security;
use strata_proto::metapb::Region;
use strata_raftstore::{Dependencies, LoadError, StartError, Store, StoreOptions};
use strata_scheduler::{SchedulerMachine, Settings};
use strata_server::config::settings::store_options;
use strata_server::config::sizing::{self, Machine};
use strata_server::config::{Config, file_limit, volume};
use strata_server::{
    Backend, CertificateMonitor, Connector, DiskSpace, FileWatch, Network, NodeError, NodeHost,
    NodeOptions, Scrubber, ServerMetrics, Slots, bind, open_security, txn_service, wall_clock_ms,
};
use strata_storage::snapshot::{SnapshotEngine, SnapshotManager};
use strata_storage::{Engines, RaftEngineKind};
use strata_txn::GcOptions;
use tokio::io::DuplexStream;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, JoinSet, spawn_blocking};
use tokio::time::timeout_at;

pub use strata_control::membership::FIRST_ADMIN;

use crate::api::Api;
use crate::closed::InitialNames;
use crate::http::HttpState;
use crate::join::GrpcDialer;
use crate::open::Opened;
use crate::overview::{Overview, Sources};

/// Interval between checks of the certificate files during startup.
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs a node until `shutdown` completes, then stops it gracefully.
///
/// # Errors
/// A [`NodeError`], with a one-line message for standard error.
pub async fn run(
    options: NodeOptions,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> Result<(), NodeError> {
    run_until(options, Box::pin(shutdown)).await
}

/// A non-generic version of `run` that uses boxed futures. If this code were generic, every binary
/// that calls `run` would compile the whole node again.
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
    let metrics = Arc::new(ServerMetrics::default());
    let dropped = metrics.log_lines_dropped.clone();
    let store_id = Arc::new(AtomicU64::new(options.id));
    let logger = logging::logger(&options.config.log, store_id.clone(), dropped);
    let _flush = logging::FlushOnDrop(logger.clone());
    for warning in &options.config_warnings {
        warn!(logger, "{}", warning);
    }
    let small_disk = DiskSpace::new(&options.data_dir)
        .smallest()
        .filter(|disk_bytes| volume::fit(&mut options.config, *disk_bytes));
    let machine = Machine::detect();
    sizing::fit(&mut options.config, machine, small_disk.is_some());
    let security = open_security(&options.config.security, options.advertised(), &logger)?;
    let certificates = security.clone().map(|security| {
        let expiry = metrics.certificate_expiry.clone();
        Arc::new(CertificateMonitor::new(security, expiry, logger.clone()))
    });
    // Keep checking the certificate files during startup, because the node cannot join until a
    // defective certificate is replaced. After startup, the `overview` module runs these checks.
    let mut early_checks = JoinSet::new();
    if let Some(monitor) = certificates.clone() {
        monitor.check(Duration::from_millis(wall_clock_ms()));
        early_checks.spawn(keep_checking(monitor));
    }
    let listener = bind(&options.addr).await?;
    let is_exposed = listener.local_addr().map_or(true, closed::is_exposed);
    if is_exposed
        && options.join.is_empty()
        && strata_storage::rebuild::is_unused(&options.data_dir)
    {
        closed::check_exposed(&options)?;
    }
    // The settings, certificates and address are usable, so `systemctl start` may succeed. It must
    // not wait for the next steps, which can need other nodes.
    if let Err(error) = systemd::notify_ready() {
        warn!(logger, "cannot notify systemd"; "reason" => %error);
    }
    let shutdown = shutdown.shared();
    let step = startup::supervise(shutdown.clone(), logger.clone());
    let rebuilt = rebuild::resume(&mut options)?;
    let connector = Connector {
        config: options.config.transport.clone(),
        security: security.clone(),
    };
    let mut joiner = join::joiner(&options, connector.clone(), logger.clone());
    joiner.token_hash = rebuilt.token_hash.unwrap_or(joiner.token_hash);
    let (runtime, interrupted, same) = (Handle::current(), shutdown.clone(), options.clone());
    let (opened, listener) = spawn_blocking(move || {
        let join = |ident: Option<&_>, known: &_| {
            runtime.block_on(join::join(&joiner, &listener, (ident, known), interrupted))
        };
        (open::open(&same, small_disk, is_exposed, join), listener)
    })
    .await
    .map_err(|error| NodeError::Refused(format!("failed to open the data directory: {error}")))?;
    let started = async {
        // Move the sender here, so that the supervision ends with this block.
        let step = step;
        step.send_replace("loading the regions");
        let opened = opened?;
        store_id.store(opened.ident.store_id, Ordering::Relaxed);
        sizing::log(&options.config, machine, &logger);
        small_disk.inspect(|disk_bytes| log_small_disk(&options.config, *disk_bytes, &logger));
        Node::start(&options, opened, security, metrics, logger.clone()).await
    };
    let outcome = match started.await {
        Ok(mut node) => {
            drop(early_checks);
            let (control, path) = (node.backend.control.clone(), options.data_dir.clone());
            let record = rebuild::record_addresses(control.clone(), path.clone(), logger.clone());
            node.spawn(record.boxed());
            node.spawn(rebuild::delete_copies(control, path, rebuilt.copies, logger).boxed());
            node.start_overview(&options, certificates, is_exposed)?;
            node.serve(&options, listener, shutdown.clone()).await
        }
        Err(NodeError::Damaged(damage)) => {
            // Refuse connections while the damaged store is being replaced, so that clients and
            // other nodes do not wait for a response.
            drop(listener);
            let dialer = GrpcDialer::new(connector);
            Err(tokio::select! {
                error = rebuild::replace_unopened(&options, &dialer, &damage, &logger) => error,
                () = shutdown.clone() => NodeError::Damaged(damage.clone()),
            })
        }
        Err(error) => Err(error),
    };
    match outcome {
        // Do not restart if a shutdown was requested. The next start continues the repair.
        Err(NodeError::Restart) if shutdown.now_or_never().is_some() => Ok(()),
        outcome => outcome,
    }
}

fn log_small_disk(config: &Config, disk_bytes: u64, logger: &Logger) {
    let reserve_bytes = config.store.reserve_space.0;
    info!(logger, "the disk is small: using smaller buffers, logs and reserve";
        "disk_bytes" => disk_bytes, "reserve_bytes" => reserve_bytes);
    if reserve_bytes >= disk_bytes {
        warn!(logger, "store.reserve-space exceeds the disk capacity, so the disk always counts as full; lower it"; "disk_bytes" => disk_bytes, "reserve_bytes" => reserve_bytes);
    }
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
    store: Store,
    backend: Backend,
    overview: Arc<Overview>,
    files: Arc<FileWatch>,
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
            on_disk,
            snapshots,
            ident,
            raft_engine,
            truncated_at,
            layout,
            records,
        } = opened;
        let mut process = join::process(options);
        process.boot = open::random_number()?;
        process.store.start_timestamp = (wall_clock_ms() / 1000) as i64;
        let cluster = Cluster::load(ident, process, options.initial_cluster.clone(), records);
        let cluster = Arc::new(cluster.map_err(open::unreadable_records)?);
        info!(logger, "starting"; "program" => &options.build,
            "cluster" => format!("{:016x}", cluster.cluster_id),
            "incarnation" => format!("{:016x}", cluster.incarnation),
            "admitted" => cluster.is_admitted(), "raft_engine" => %raft_engine);
        if let Some(place) = truncated_at {
            info!(logger, "truncated an incomplete write that a crash left at the end of the Raft log";
                "place" => %place);
        }
        let connector = Connector {
            config: config.transport.clone(),
            security,
        };
        let initial_names = InitialNames::new(cluster.clone(), connector.clone()).await?;
        let network = Network::new(
            &cluster,
            (connector, &options.addr),
            &config,
            snapshots.clone(),
            metrics,
            logger.clone(),
        );
        let connections = network.connections.clone();
        let reports = Arc::new(StoreReports::default());
        let dependencies = Dependencies {
            transport: Arc::new(network.clone()),
            reports: reports.clone(),
            system: Arc::new(SchedulerMachine::new(layout.clone())),
            logger: logger.clone(),
            runtime: Handle::current(),
        };
        let (admitted, level) = (cluster.is_admitted(), cluster.level_in_use().clone());
        let mut settings = store_options(&config, open::random_number()?, admitted, level);
        settings.reverted = Some(cluster.reverted_flag());
        let overview = Arc::new(Overview::new(connections.clone(), &layout));
        let control_options = control_options(options, layout)?;
        let files =
            FileWatch::new(&on_disk, engines.kv.damage(), logger.clone()).map_err(|error| {
                NodeError::Refused(format!("cannot open an engine's directory: {error}"))
            })?;
        let scrubber = Scrubber::new(
            on_disk,
            files.clone(),
            engines.kv.damage(),
            &options.data_dir,
        );
        let kv = Box::new(engines.kv.clone());
        let store =
            start_store(cluster.store_id, settings, engines, snapshots, dependencies).await?;
        let disk = DiskSpace::new(&options.data_dir);
        let host = Arc::new(NodeHost::new(&network, store.handle(), kv, disk));
        host.disk.refresh();
        let control = Control::new(
            host.clone(),
            cluster.clone(),
            reports,
            control_options,
            logger.clone(),
        );
        let (stop, stopping) = watch::channel(false);
        let mut node = Node {
            backend: Backend {
                txn: txn_service(store.handle(), control.clone(), connections, &config),
                slots: Slots::new(config.server.max_connections),
                store: store.handle(),
                metrics: network.metrics.clone(),
                config,
                cluster,
                network,
                host,
                control,
                scrubber,
                stopping,
            },
            store,
            overview,
            files,
            raft_engine,
            logger,
            started: Instant::now(),
            stop,
            tasks: Vec::new(),
        };
        node.start_tasks(options);
        node.spawn(initial_names.complete(node.logger.clone()).boxed());
        Ok(node)
    }

    fn start_overview(
        &mut self,
        options: &NodeOptions,
        certificates: Option<Arc<CertificateMonitor>>,
        is_exposed: bool,
    ) -> Result<(), NodeError> {
        let sources = Sources {
            certificates,
            is_exposed,
            build: options.build.clone(),
            flags: options.flags(),
        };
        let overview = self.overview.start(&self.backend, sources, http::render);
        let overview = overview.map_err(|error| {
            NodeError::Refused(format!(
                "cannot start a thread: {error}; raise the process's thread limit"
            ))
        })?;
        self.tasks.extend(overview);
        Ok(())
    }

    fn start_tasks(&mut self, options: &NodeOptions) {
        let Backend {
            network,
            control,
            scrubber,
            ..
        } = &self.backend;
        network.start(self.store.handle(), control.clone(), self.stop.subscribe());
        let (connector, txn) = (
            network.connections.connector.clone(),
            self.backend.txn.clone(),
        );
        let mut tasks = control.tasks();
        tasks.extend([
            join::discover(control.clone(), connector, options.seeds()).boxed(),
            overview::share(self.overview.clone()).boxed(),
            overview::watch_usage(self.overview.clone(), control.clone()).boxed(),
            async move { txn.collect_garbage().await }.boxed(),
            scrubber.clone().run(self.logger.clone()).boxed(),
        ]);
        tasks.into_iter().for_each(|task| self.spawn(task));
    }

    /// Runs a task until the node stops.
    fn spawn(&mut self, task: BoxFuture<'static, ()>) {
        let mut stopping = self.stop.subscribe();
        self.tasks.push(tokio::spawn(async move {
            tokio::select! {
                () = task => {}
                _ = stopping.wait_for(|stopping| *stopping) => {}
            }
        }));
    }

    /// Adds this crate's handler and pages to the port, and serves it.
    fn serve_port(
        &self,
        listener: TcpListener,
        pipes: mpsc::Receiver<DuplexStream>,
        api: &Arc<Api>,
    ) -> BoxFuture<'static, ()> {
        let (backend, cluster) = (&self.backend, &self.backend.cluster);
        let mut port = backend.port();
        self.overview.register(&mut port.handlers);
        let pages = http::routes(HttpState {
            backend: backend.clone(),
            overview: self.overview.clone(),
            address: cluster.address(cluster.store_id).unwrap_or_default(),
            raft_engine: self.raft_engine,
            started: self.started,
            pd: port.pd.clone(),
            tools: port.tools.clone(),
        });
        let security = backend.network.connections.connector.security.as_deref();
        let pages = host_check::guard(pages, api.gateway.clone(), security);
        port.serve(listener, pipes, pages.fallback(http::unknown), api.hook())
    }

    /// Serves the port until `shutdown` completes, then stops everything.
    async fn serve(
        self,
        options: &NodeOptions,
        listener: TcpListener,
        shutdown: impl Future<Output = ()> + Send + 'static,
    ) -> Result<(), NodeError> {
        let (pipes, incoming) = mpsc::channel(1);
        let address = options.advertised().to_owned();
        let api = Api::start(&self.backend, OwnNode { address, pipes })?;
        let serving = tokio::spawn(self.serve_port(listener, incoming, &api));
        let cluster = &self.backend.cluster;
        info!(self.logger, "serving";
            "address" => cluster.address(cluster.store_id).unwrap_or_default());
        let dialer = GrpcDialer::new(self.backend.network.connections.connector.clone());
        let replaced = rebuild::replace_running(
            &self.backend.control,
            dialer,
            &options.data_dir,
            &self.logger,
        );
        let outcome = tokio::select! {
            () = shutdown => Ok(()),
            error = replaced => Err(error),
            () = self.files.await_loss() => Err(NodeError::Restart),
            () = cluster.wait_until(Cluster::is_superseded) => Err(superseded::mark(&options.data_dir)),
            refusal = cluster.await_older_member() => Err(open::with_way_back(refusal, &options.data_dir)),
        };
        info!(self.logger, "stopping");
        let (now, time) = (
            tokio::time::Instant::now(),
            self.backend.config.server.shutdown_time,
        );
        tokio::join!(
            self.files.before_stop(),
            self.backend.control.leave(time / 2)
        );
        // These requests make further calls to this node, so they must end before its port closes.
        let _ = timeout_at(now + time * 3 / 4, api.drain()).await;
        self.backend.control.stop();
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
        spawn_blocking(move || {
            store.shutdown();
            self.files.after_stop();
        })
        .await
        .map_err(|error| NodeError::Refused(format!("failed to stop the store: {error}")))?;
        info!(self.logger, "stopped");
        outcome
    }
}

fn control_options(options: &NodeOptions, layout: Vec<Region>) -> Result<Options, NodeError> {
    let Config {
        scheduler,
        store,
        gc,
        ..
    } = &options.config;
    Ok(Options {
        report_interval: scheduler.report_interval,
        store_down_time: scheduler.store_down_time,
        forward_time: scheduler.forward_time,
        timestamp_window: scheduler.timestamp_window,
        scheduling: Settings {
            max_store_down_time: scheduler.max_store_down_time,
            balance_delay: scheduler.balance_delay,
            merge_delay: scheduler.merge_delay,
            region_split_bytes: store.region_split_size.0,
            bootstrap_replicas: layout.last().map_or(1, |region| region.peers.len() as u32),
            random_cluster_id: open::random_number()?,
        },
        gc: GcOptions {
            life_time: gc.life_time,
        },
        split_load: store.region_split_load,
        reserve_bytes: store.reserve_space.0,
        space_check_interval: store.space_check_interval,
        layout,
        data_dir: options.data_dir.display().to_string(),
    })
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
        .map_err(|error| match &error {
            StartError::Load(LoadError::Storage(cause)) if cause.is_damage() => {
                NodeError::Damaged(error.to_string())
            }
            _ => NodeError::Refused(error.to_string()),
        })
}

#[cfg(test)]
mod tests;
