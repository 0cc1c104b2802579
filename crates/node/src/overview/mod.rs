//! This node's view of the whole cluster, for `strata why`, `GET /` and the findings metric.
//!
//! * The `measure` thread measures the disk and the process. It may hang.
//! * The `overview` thread builds this node's summary, evaluates the summaries of all nodes, and
//!   renders the cluster page.
//! * The `share` task sends this node's summary to every other node.
//!
//! Requests are served from memory, so they never wait for another node or a disk. This state is
//! only for display, and no decision depends on it.

mod busy_keys;
mod busy_prefixes;
mod history;
mod measure;
mod share;
mod state;
mod summary;
mod transactions;
mod usage;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use strata_control::Control;
use strata_diagnosis::findings::Kind;
use strata_diagnosis::flags::Flags;
use strata_diagnosis::key_names::KeyNames;
use strata_diagnosis::pages::why::WhyPage;
use strata_diagnosis::replicas::ReplicaCounter;
use strata_diagnosis::{Evidence, Observer};
use strata_proto::metapb::Region;
use strata_proto::stratapb::{NodeSummary, UsageReport};
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;

use strata_server::{Backend, CertificateMonitor, Connections, wall_clock_ms};

pub(crate) use busy_keys::{BusyKeys, KeyMap};
pub(crate) use busy_prefixes::PrefixMap;
pub(crate) use history::{DAY_STEP, HOUR_STEP, Moment};
use measure::Measurer;
pub(crate) use share::share;
pub(crate) use state::State;
use summary::SummaryBuilder;
pub(crate) use usage::watch_usage;

/// Pause between two iterations of each background thread.
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a request waits for a new evaluation before it gets the previous one.
const REFRESH_TIME: Duration = Duration::from_millis(500);

/// The plotted measurements, in the order of a [`Moment`].
pub(crate) const PLOTS: [Plot; history::FIGURES] = [
    Plot::new("requests", "/s", true),
    Plot::new("p99 latency", "ms", false),
    Plot::new("errors", "/s", true),
    Plot::new("disk used", "%", false),
    Plot::new("CPU", "cores", true),
    Plot::new("memory", "MiB", false),
];

/// How one measurement is plotted.
pub(crate) struct Plot {
    pub(crate) name: &'static str,
    pub(crate) unit: &'static str,
    /// Whether the cluster's value is the sum over all nodes, rather than the maximum.
    pub(crate) is_sum: bool,
}

impl Plot {
    const fn new(name: &'static str, unit: &'static str, is_sum: bool) -> Self {
        Plot { name, unit, is_sum }
    }
}

/// Produces the cluster page from the state, the time on its clock, and the wall-clock time.
type Render = fn(&State, Duration, u64) -> String;

/// What this node's summary needs besides the [`Backend`].
pub(crate) struct Sources {
    /// The certificate monitor, or `None` without TLS.
    pub(crate) certificates: Option<Arc<CertificateMonitor>>,
    /// Whether the node listens beyond loopback.
    pub(crate) is_exposed: bool,
    /// The binary's version and commit.
    pub(crate) build: String,
    pub(crate) flags: Flags,
}

/// The result of an evaluation.
#[derive(Default)]
pub(crate) struct Evaluation {
    /// The evidence from which the findings in `page` were derived.
    evidence: Evidence,
    pub(crate) page: WhyPage,
    pub(crate) key_names: KeyNames,
}

/// Holds the latest cluster state and the page rendered from it.
pub(crate) struct Overview {
    connections: Arc<Connections>,
    begun: Instant,
    /// Locked throughout an evaluation, which is too long a wait for a thread that runs Raft.
    state: Mutex<State>,
    /// Each node's newest summary that `state` lacks, and when it arrived.
    received: Mutex<BTreeMap<u64, (Duration, NodeSummary)>>,
    evaluation: Mutex<Arc<Evaluation>>,
    /// Limits requests to one blocking thread.
    refreshing: Arc<tokio::sync::Mutex<()>>,
    /// This node's summary, as sent to the other nodes.
    own: Mutex<NodeSummary>,
    /// Notified when a problem on this node begins or ends. The summary is then sent immediately,
    /// so that the other nodes can report the change without delay.
    has_news: Notify,
    /// The rendered cluster page.
    page: Mutex<Arc<str>>,
    pub(crate) replicas: ReplicaCounter,
    usage: Mutex<Option<UsageReport>>,
}

impl Overview {
    /// Creates an empty overview. `layout` holds the regions with which the cluster was
    /// bootstrapped.
    pub(crate) fn new(connections: Arc<Connections>, layout: &[Region]) -> Self {
        let observer = Observer::new(connections.cluster.store_id, Duration::ZERO, layout);
        // A request may come before the first evaluation. Its page must say that nothing is known yet.
        let evaluation = Evaluation {
            page: observer.page(),
            ..Evaluation::default()
        };
        Overview {
            begun: Instant::now(),
            state: Mutex::new(State::new(observer)),
            received: Mutex::default(),
            evaluation: Mutex::new(Arc::new(evaluation)),
            refreshing: Arc::default(),
            own: Mutex::default(),
            has_news: Notify::new(),
            page: Mutex::new(Arc::from("")),
            replicas: ReplicaCounter::default(),
            usage: Mutex::default(),
            connections,
        }
    }

    /// Starts the threads that update the overview until the node stops.
    pub(crate) fn start(
        self: &Arc<Self>,
        backend: &Backend,
        sources: Sources,
        render: Render,
    ) -> std::io::Result<Vec<JoinHandle<()>>> {
        let (measurer, stopping) = (Measurer::new(backend.clone()), &backend.stopping);
        let mut tasks = Vec::new();
        // Check the certificates on a separate thread, so that a hung certificate volume is not
        // reported as a hung data disk.
        if let Some(monitor) = sources.certificates.clone() {
            let check = move || monitor.check(Duration::from_millis(wall_clock_ms()));
            tasks.push(every_second("certificates", stopping.clone(), check)?);
        }
        let latest = measurer.latest.clone();
        let measuring = every_second("measure", stopping.clone(), move || measurer.measure())?;
        let overview = self.clone();
        let mut builder = SummaryBuilder::new(backend.clone(), sources, latest);
        let watching = every_second("overview", stopping.clone(), move || {
            overview.tick(&mut builder, render);
        })?;
        tasks.extend([measuring, watching]);
        Ok(tasks)
    }

    fn tick(&self, builder: &mut SummaryBuilder, render: Render) {
        let mut summary = builder.current(&self.replicas);
        let Backend {
            control, metrics, ..
        } = &builder.backend;
        summary.usage = self.usage(control);
        let backups = summary.gc.iter().flat_map(|gc| &gc.backups);
        metrics.set_backup_lags(backups);
        let topology = summary.scheduling.iter().flat_map(|all| &all.topology);
        metrics.set_round_trips(topology.flat_map(|all| &all.round_trips));
        let (mut state, now) = self.state();
        let at_ms = wall_clock_ms();
        state.on_summary(now, at_ms, summary.clone());
        let policy = self.connections.cluster.access();
        (state.key_names, state.has_login) = (KeyNames::of_policy(&policy), policy.enabled);
        state.tick(now);
        *self.own.lock() = summary;
        self.evaluate(&mut state, control, render);
        if state.take_own_news() {
            self.has_news.notify_one();
        }
        // Export the findings only after the state is ready. Until then, all gauges would be zero,
        // and the cluster would wrongly appear healthy.
        for &kind in Kind::ALL.iter().filter(|_| state.is_ready) {
            let is_present = state.is_present(kind, self.begun.elapsed());
            metrics.set_finding(kind.name(), is_present);
        }
    }

    /// Updates the findings and the page if a verdict has changed since the last tick. With many
    /// nodes, that takes too long for a thread that runs Raft.
    pub(crate) async fn refresh(self: &Arc<Self>, control: &Arc<Control>, render: Render) {
        let update = async {
            if self.is_current(control) {
                return;
            }
            let turn = self.refreshing.clone().lock_owned().await;
            let (overview, control) = (self.clone(), control.clone());
            let evaluate = move || {
                let (mut state, _) = overview.state();
                if !overview.is_current(&control) {
                    overview.evaluate(&mut state, &control, render);
                }
                drop(turn);
            };
            let _ = tokio::task::spawn_blocking(evaluate).await;
        };
        // A hung disk may occupy all blocking threads.
        let _ = tokio::time::timeout(REFRESH_TIME, update).await;
    }

    fn is_current(&self, control: &Control) -> bool {
        self.evaluation().evidence.is_like(&Evidence::of(control))
    }

    fn evaluate(&self, state: &mut State, control: &Control, render: Render) {
        let (now, at_ms, evidence) = (self.begun.elapsed(), wall_clock_ms(), Evidence::of(control));
        state.evaluate(now, at_ms, &evidence);
        *self.page.lock() = render(state, now, at_ms).into();
        *self.evaluation.lock() = Arc::new(Evaluation {
            evidence,
            page: state.page(),
            key_names: state.key_names.clone(),
        });
    }

    /// Returns the last evaluation, without waiting for one that is in progress.
    pub(crate) fn evaluation(&self) -> Arc<Evaluation> {
        self.evaluation.lock().clone()
    }

    /// Returns the usage of the main scopes, if this node leads region 1.
    pub(crate) fn usage(&self, control: &Control) -> Option<UsageReport> {
        control.leading().and(self.usage.lock().clone())
    }

    /// Records a summary received from another node.
    pub(crate) fn on_summary(&self, summary: NodeSummary) {
        let mut received = self.received.lock();
        received.insert(summary.store_id, (self.begun.elapsed(), summary));
    }

    /// Passes on a summary from a node that was refused. It helps only to explain why a new cluster
    /// does not form, so it is dropped once the cluster has its ID. Until then, waiting for the
    /// state's mutex is harmless, because this thread has no Raft work.
    pub(crate) fn on_refused_summary(&self, summary: NodeSummary) {
        if self.connections.cluster.client_cluster_id() == 0 {
            self.state.lock().on_refused_summary(summary);
        }
    }

    /// Returns the locked state and the current time on its clock.
    pub(crate) fn state(&self) -> (MutexGuard<'_, State>, Duration) {
        let mut state = self.state.lock();
        let mut received = Vec::from_iter(std::mem::take(&mut *self.received.lock()).into_values());
        received.sort_by_key(|(at, _)| *at);
        for (at, summary) in received {
            state.on_summary(at, wall_clock_ms(), summary);
        }
        (state, self.begun.elapsed())
    }

    /// Returns the cluster page, which is at most a few seconds old.
    pub(crate) fn page(&self) -> Arc<str> {
        self.page.lock().clone()
    }
}

/// Combines the histories of all nodes, taking the sum or the maximum at each point in time.
pub(crate) fn combine(histories: &[Vec<Moment>]) -> Vec<Moment> {
    let moments = histories.first().map_or(0, Vec::len);
    let at = |place: usize| {
        let mut all = [f32::NAN; history::FIGURES];
        for history in histories {
            for ((sum, more), plot) in all.iter_mut().zip(history[place]).zip(&PLOTS) {
                *sum = match plot.is_sum && !sum.is_nan() && !more.is_nan() {
                    true => *sum + more,
                    // `max` ignores NaN, which marks a missing value.
                    false => sum.max(more),
                };
            }
        }
        all
    };
    (0..moments).map(at).collect()
}

/// Calls `run` once a second on a dedicated thread. The returned task completes when the thread
/// exits.
fn every_second(
    name: &str,
    mut stopping: watch::Receiver<bool>,
    mut run: impl FnMut() + Send + 'static,
) -> std::io::Result<JoinHandle<()>> {
    let runtime = Handle::current();
    let (ended, end) = tokio::sync::oneshot::channel::<()>();
    let work = move || {
        while !*stopping.borrow() {
            run();
            // The timeout must be created inside the runtime, because it needs the runtime's timer.
            let next = async { tokio::time::timeout(TICK_INTERVAL, stopping.changed()).await };
            if runtime.block_on(next).is_ok() {
                break;
            }
        }
        drop(run);
        drop(ended);
    };
    std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(work)?;
    Ok(tokio::spawn(async move { drop(end.await) }))
}
