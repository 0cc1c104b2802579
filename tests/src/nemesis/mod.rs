//! Injects faults into real processes under load, and checks for violations at the end.
//!
//! ```text
//!   run_nemesis
//!     network     namespaces or proxies (`network`)
//!     nodes       `strata node` with separate clocks (`node_shim`), some on small disks
//!     load        clients that record their operations (`clients`, `tally`)
//!     faults      the test's body: kill, pause, partition, delay, shift clocks, fill disks
//!     heal        ends all faults
//!     verify      acknowledged writes are present, the history is linearizable, the replicas are
//!                 equal, and the stopped nodes' data directories have equal checksums
//! ```
//!
//! All random choices come from one seed, which is printed. The seed is fixed, except under
//! `make soak`. Set `NEMESIS_SEED` to override it. A seed reproduces the faults but not the exact
//! run, because the operating system schedules the processes.

mod clients;
mod probe;
mod tally;
mod verify;

use crate::network::{Cuts, Needs, Network, Proxies, choose};
use crate::node_shim::{self, NodeClocks};
use crate::proxy::{Impairment, Proxy};
use crate::{Cluster, ClusterOptions, Host, SmallDisk, network};
use clients::Clients;
pub use clients::ClientsOptions;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
pub use probe::{Probe, pause_machine_of_leader};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use strata_workload::Recorder;
use tally::Tally;
use tempfile::TempDir;

/// The environment variable that sets the seed.
const SEED: &str = "NEMESIS_SEED";
/// The default seed, except under `make soak`.
const FIXED_SEED: u64 = 1;
/// Number of runtime worker threads. It is small, to leave the CPU to the nodes.
const THREADS: usize = 2;
/// Regions of a new cluster that hold user data.
const USER_REGIONS: std::ops::Range<u64> = 2..8;
/// Interval at which a node is polled.
const POLL: Duration = Duration::from_millis(50);

/// A function that modifies the nodes' responses before they reach the clients.
pub type AlterResponses = Arc<dyn Fn(&mut [u8]) + Send + Sync>;

/// The cluster and the load of a nemesis test.
#[derive(Clone)]
pub struct NemesisOptions {
    /// Number of nodes, each with a replica of every region.
    pub nodes: u64,
    /// Features that the network must have.
    pub needs: Needs,
    /// Options of the load.
    pub clients: ClientsOptions,
    /// Maps a node's id to the size of its small disk in bytes. Each of these nodes keeps its data
    /// directory on its small disk.
    pub small_disks: BTreeMap<u64, u64>,
    /// Environment variables for every node.
    pub environment: Vec<(String, String)>,
    /// A function that corrupts responses, to test that the final checks detect the corruption. If
    /// it is set, clients reach the nodes through proxies that apply it. The cluster then runs on
    /// the loopback interface, and links between nodes cannot be cut.
    pub alter_responses: Option<AlterResponses>,
}

impl Default for NemesisOptions {
    fn default() -> Self {
        Self {
            nodes: 3,
            needs: Needs::Cuts,
            clients: ClientsOptions::default(),
            small_disks: BTreeMap::new(),
            environment: Vec::new(),
            alter_responses: None,
        }
    }
}

impl NemesisOptions {
    /// Returns options with little load, for tests that run clients of their own.
    #[must_use]
    pub fn light() -> Self {
        let mut options = Self::default();
        options.clients.clients = 2;
        options
    }
}

/// A cluster under load, with methods to inject faults.
pub struct Nemesis {
    /// The cluster under test.
    pub cluster: Cluster,
    /// The source of random choices.
    pub random: ChaCha8Rng,
    disks: BTreeMap<u64, SmallDisk>,
    network: Network,
    clocks: Vec<NodeClocks>,
    stopped: BTreeSet<u64>,
    /// The region that `Nemesis::leader` chose most recently.
    region: u64,
    recorder: Arc<Recorder>,
    tally: Arc<Tally>,
    clients: Option<Clients>,
    options: NemesisOptions,
    seed: u64,
    _altering: Vec<Proxy>,
    _dir: TempDir,
}

/// Runs a test on its own thread. When that thread exits, the kernel kills any remaining processes.
///
/// # Panics
/// If the body panics, or a network namespace is leaked.
pub fn run_nemesis<F>(options: NemesisOptions, body: F)
where
    F: AsyncFnOnce(&mut Nemesis) + Send + 'static,
{
    let thread = std::thread::spawn(move || {
        let namespaces = match options.alter_responses {
            Some(_) => None,
            None => choose(options.needs, options.nodes),
        };
        let holders = namespaces.as_ref().map(network::Namespaces::holders);
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        builder.worker_threads(THREADS).enable_all();
        if let Some(namespaces) = &namespaces {
            let hub = namespaces.hub();
            network::enter_thread(&hub);
            builder.on_thread_start(move || network::enter_thread(&hub));
        }
        let runtime = builder.build().expect("a runtime");
        runtime.block_on(async {
            let network = match namespaces {
                Some(namespaces) => Network::Namespaces(namespaces),
                None => Network::Proxies(Proxies::create(options.nodes).await),
            };
            let mut nemesis = Nemesis::start(options, network).await;
            body(&mut nemesis).await;
        });
        runtime.shutdown_background();
        for holder in holders.into_iter().flatten() {
            let namespace = std::fs::read_link(format!("/proc/{holder}/ns/net"));
            assert!(namespace.is_err(), "namespace of {holder} is left");
        }
    });
    if let Err(cause) = thread.join() {
        std::panic::resume_unwind(cause);
    }
}

fn seed() -> u64 {
    match std::env::var(SEED) {
        Ok(word) => word.parse().expect("a number as seed"),
        Err(_) if crate::is_soak() => {
            let time = SystemTime::now().duration_since(UNIX_EPOCH);
            time.unwrap_or_default().as_millis() as u64 % 1_000_000_000
        }
        Err(_) => FIXED_SEED,
    }
}

impl Nemesis {
    async fn start(options: NemesisOptions, network: Network) -> Self {
        let seed = seed();
        println!("seed {seed}: {SEED}={seed} draws the same faults");
        let dir = TempDir::with_prefix("strata-nemesis-").expect("a directory");
        let ids: Vec<u64> = (1..=options.nodes).collect();
        let clocks: Vec<NodeClocks> = ids
            .iter()
            .map(|id| NodeClocks::create(&dir.path().join(format!("clocks-{id}"))))
            .collect();
        let hosts = ids
            .iter()
            .zip(&clocks)
            .map(|(id, clocks)| Host {
                address: network.address(*id),
                enter: network.enter(*id),
                environment: node_shim::environment(clocks, &network.redirects(*id)),
            })
            .collect();
        let mut cluster = Cluster::prepare(ClusterOptions {
            nodes: options.nodes,
            replicas: Some(options.nodes),
            environment: options.environment.clone(),
            hosts: Some(hosts),
            ..ClusterOptions::default()
        });
        let mut altering = Vec::new();
        if let Some(alter) = &options.alter_responses {
            for id in &ids {
                let alter = alter.clone();
                let alter = move |bytes: &mut [u8]| alter(bytes);
                let proxy = Proxy::altering(network.address(*id), alter).await;
                let flag = ["--advertise-addr".to_owned(), proxy.address().to_owned()];
                cluster.spec_mut(*id).args.extend(flag);
                altering.push(proxy);
            }
        }
        let mut disks = BTreeMap::new();
        for (id, bytes) in &options.small_disks {
            let spec = cluster.spec_mut(*id);
            let disk = SmallDisk::mount(&spec.dir, *bytes);
            spec.enter = [disk.enter(), spec.enter.clone()].concat();
            disks.insert(*id, disk);
        }
        cluster.start_all();
        cluster.wait_ready().await;
        let (recorder, tally) = (Arc::new(Recorder::strict()), Arc::default());
        let stores: Vec<_> = ids.iter().map(|id| (*id, cluster.address(*id))).collect();
        let endpoints = cluster.endpoints();
        let clients = Clients::start(
            &endpoints,
            &stores,
            &recorder,
            &tally,
            &options.clients,
            seed,
        )
        .await;
        let mut nemesis = Self {
            cluster,
            random: ChaCha8Rng::seed_from_u64(seed),
            disks,
            network,
            clocks,
            stopped: BTreeSet::new(),
            region: USER_REGIONS.start,
            recorder,
            tally,
            clients: Some(clients),
            options,
            seed,
            _altering: altering,
            _dir: dir,
        };
        nemesis.progress(100).await;
        nemesis
    }

    /// Prints a step of the test, with the elapsed time.
    fn log(&self, what: &str) {
        println!("{:6} ms {what}", self.recorder.elapsed().as_millis());
    }

    /// Returns the ids of all nodes.
    pub fn ids(&self) -> Vec<u64> {
        self.cluster.ids()
    }

    /// Returns the ids of all nodes except the given ones.
    pub fn others(&self, excluded: &[u64]) -> Vec<u64> {
        let ids = self.ids().into_iter();
        ids.filter(|id| !excluded.contains(id)).collect()
    }

    /// Picks one of `ids` at random.
    ///
    /// # Panics
    /// If `ids` is empty.
    pub fn pick(&mut self, ids: &[u64]) -> u64 {
        *ids.choose(&mut self.random).expect("one to choose")
    }

    /// Returns the ids of all nodes in random order.
    pub fn shuffled(&mut self) -> Vec<u64> {
        let ids = self.ids();
        let mut order: Vec<(u32, u64)> = ids.iter().map(|id| (self.random.random(), *id)).collect();
        order.sort_unstable();
        order.into_iter().map(|(_, id)| id).collect()
    }

    /// Keeps the current fault active for a random time between `min` and twice `min`.
    pub async fn last(&mut self, min: Duration) {
        let more = min.mul_f64(self.random.random());
        tokio::time::sleep(min + more).await;
    }

    /// Waits until the clients have received `more` additional responses.
    ///
    /// # Panics
    /// If the wait times out.
    pub async fn progress(&mut self, more: usize) {
        let responses = || self.recorder.responses() + self.tally.acknowledgements();
        let goal = responses() + more;
        crate::eventually_sync("responses", || match responses() {
            count if count >= goal => Ok(()),
            count => Err(format!("{count} of {goal}")),
        })
        .await;
    }

    /// Returns how many writes were refused because a disk was nearly full.
    pub fn writes_refused_for_space(&self) -> usize {
        let errors = self.tally.errors();
        errors.get("disk nearly full").copied().unwrap_or(0)
    }

    /// Chooses a random region and returns its leader's store id.
    ///
    /// # Panics
    /// If the region has no leader in time.
    pub async fn leader(&mut self) -> u64 {
        self.region = self.random.random_range(USER_REGIONS);
        self.wait_for_leader(|_| true).await
    }

    /// Waits until a different store leads the most recently chosen region.
    ///
    /// # Panics
    /// If no other store becomes the leader in time.
    pub async fn wait_for_new_leader(&mut self, excluded: u64) -> u64 {
        self.wait_for_leader(|id| id != excluded).await
    }

    /// Polls the running nodes for the leader. If several nodes claim leadership, the highest term
    /// wins, because an isolated old leader does not know about its successor.
    async fn wait_for_leader(&self, is_expected: impl Fn(u64) -> bool) -> u64 {
        let mut running = self.cluster.running();
        running.retain(|id| !self.stopped.contains(id));
        crate::eventually_sync("a leader", || {
            let leaders = running.iter().filter_map(|id| {
                let state = self.cluster.region_state(*id, self.region).ok()?;
                let leads = state["leader"]["store_id"].as_u64() == Some(*id);
                leads.then(|| (state["term"].as_u64(), *id))
            });
            match leaders.max() {
                Some((_, id)) if is_expected(id) => Ok(id),
                other => Err(format!("region {}: {other:?}", self.region)),
            }
        })
        .await
    }

    /// Kills a node with SIGKILL.
    pub fn kill(&mut self, id: u64) {
        self.log(&format!("kill -9 {id}"));
        self.stopped.remove(&id);
        self.cluster.kill(id);
    }

    /// Kills all nodes at once.
    pub fn kill_all(&mut self) {
        self.log("kill -9 of all");
        self.stopped.clear();
        self.cluster.kill_all();
    }

    /// Starts all nodes that are down.
    pub fn start_all(&mut self) {
        self.log("start all that are down");
        self.cluster.start_all();
    }

    /// Pauses a node with SIGSTOP.
    pub fn pause(&mut self, id: u64) {
        self.log(&format!("SIGSTOP {id}"));
        self.signal(id, Signal::SIGSTOP);
        self.stopped.insert(id);
    }

    /// Resumes a paused node.
    pub fn resume(&mut self, id: u64) {
        if self.stopped.remove(&id) {
            self.log(&format!("SIGCONT {id}"));
            self.signal(id, Signal::SIGCONT);
        }
    }

    /// Resumes all paused nodes.
    pub fn resume_all(&mut self) {
        for id in self.stopped.clone() {
            self.resume(id);
        }
    }

    fn signal(&mut self, id: u64, signal: Signal) {
        let pid = self.cluster.node(id).pid();
        kill(Pid::from_raw(pid as i32), signal).expect("the node is running");
    }

    /// Returns whether a node is down, is paused, or has exited because its disk is full. If the
    /// node has exited, this method also marks it as down, so that it can be started again.
    ///
    /// # Panics
    /// If the node has exited for another reason.
    pub fn is_out(&mut self, id: u64) -> bool {
        if self.stopped.contains(&id) || !self.cluster.running().contains(&id) {
            return true;
        }
        let Some(status) = self.cluster.node(id).ended() else {
            return false;
        };
        let full = self.cluster.output(id).contains("No space left");
        assert!(
            full && self.disks.contains_key(&id),
            "node {id} ended by itself: {status}"
        );
        self.log(&format!("{id} ended, its disk is full: {status}"));
        self.cluster.kill(id);
        true
    }

    /// Cuts these directed links and restores all others.
    pub fn cut(&mut self, what: &str, cuts: &Cuts) {
        self.log(&format!("cut {what}: {cuts:?}"));
        self.network.cut(cuts);
    }

    /// Restores all links.
    pub fn heal_network(&mut self) {
        self.log("heal the network");
        self.network.cut(&Cuts::new());
    }

    /// Returns whether the network supports [`Nemesis::degrade_network`].
    pub fn supports_impairment(&self) -> bool {
        self.network.supports_impairment()
    }

    /// Delays and drops the nodes' packets.
    pub fn degrade_network(&mut self, impairment: Impairment) {
        self.log(&format!("{impairment:?}"));
        self.network.set_impairment(impairment);
    }

    /// Breaks the connections between nodes, if the network uses proxies.
    pub fn break_connections(&mut self) {
        self.log("break connections");
        self.network.break_connections();
    }

    /// Sets the offset of a node's wall clock, in seconds.
    pub fn set_wall(&mut self, id: u64, offset: i64) {
        self.log(&format!("wall clock of {id}: {offset:+} s"));
        self.clocks[id as usize - 1].set_wall_offset(offset);
    }

    /// Speeds up or slows down a node's `CLOCK_BOOTTIME` by `rate` parts per million.
    pub fn set_rate(&mut self, id: u64, rate: i64) {
        self.log(&format!("boot time of {id}: {rate:+} ppm"));
        self.clocks[id as usize - 1].set_rate(rate);
    }

    /// Fills a node's small disk until only `bytes` are free.
    pub fn fill_disk(&self, id: u64, bytes: u64) {
        self.log(&format!("{bytes} bytes are left on the disk of {id}"));
        self.disk(id).fill_leaving(bytes);
    }

    /// Returns a node's small disk.
    ///
    /// # Panics
    /// If the node has no small disk.
    pub fn disk(&self, id: u64) -> &SmallDisk {
        &self.disks[&id]
    }

    /// Ends all faults, except that wall clocks keep their offsets. The caller must already have
    /// freed space on any disk that it filled.
    ///
    /// # Panics
    /// If the cluster is not ready in time.
    pub async fn heal(&mut self) {
        self.log("heal");
        self.resume_all();
        self.network.cut(&Cuts::new());
        if self.network.supports_impairment() {
            self.network.set_impairment(Impairment::default());
        }
        for clocks in &mut self.clocks {
            clocks.set_rate(0);
        }
        let until = Instant::now() + crate::DEADLINE;
        for id in self.ids() {
            let address = self.cluster.address(id);
            // Restart the node as often as necessary. Even after space is freed, the node may exit
            // because of an earlier write that failed on the full disk.
            loop {
                if self.is_out(id) {
                    self.cluster.start_node(id);
                }
                let response = crate::http_get(&address, "/healthz");
                if response.is_ok_and(|response| response.status == 200) {
                    break;
                }
                assert!(Instant::now() < until, "node {id} does not respond");
                tokio::time::sleep(POLL).await;
            }
        }
        self.cluster.wait_ready().await;
    }
}
