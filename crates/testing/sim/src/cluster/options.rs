//! Options of a simulated cluster: size, seed, and the behaviour of network, disks and clocks.

use std::time::Duration;

use strata_proto::stratapb::RawSpace;
use strata_raftstore::StoreOptions;
use strata_scheduler::Settings;
use strata_storage::bootstrap::ClusterSpec;
use strata_txn::GcOptions;

use crate::cluster::tap::Tap;
use crate::world::disk::Disk;
use crate::world::network::NetworkConditions;

/// The cluster level of the newest simulated release. It follows this version's, so that there is always
/// a rolling upgrade to test.
pub const NEWEST_LEVEL: u64 = strata_raftstore::KNOWN_LEVEL + 1;

/// The value of `scheduler.merge-delay`, unless a run shortens it. This default is longer than any
/// run.
pub(crate) const MERGE_DELAY: Duration = Duration::from_secs(3600);

/// Options of a simulated cluster.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// Number of stores; their ids are 1, 2, ...
    pub stores: u64,
    /// Number of user regions, at least 6.
    pub regions: u32,
    /// Number of replicas of a user region: 1, 3 or 5.
    pub replicas: u32,
    /// Seed of all random choices.
    pub seed: u64,
    /// Settings of every store. Each store's seed is derived from `seed`.
    pub store: StoreOptions,
    /// Conditions of the network between stores.
    pub network: NetworkConditions,
    /// Latencies of the disks.
    pub disk: Disk,
    /// The key space of the clients.
    pub space: RawSpace,
    /// Maximum difference between two wall clocks, in milliseconds.
    pub wall_spread_ms: i64,
    /// Timeout of each client attempt.
    pub attempt_time: Duration,
    /// Fraction of requests and responses that are lost between clients and stores.
    pub client_loss: f64,
    /// Whether the membership of regions may change during the run. If so, clients may contact a
    /// store that has no peer of the region.
    pub membership_changes: bool,
    /// Fraction of requests that have a deadline of a few milliseconds.
    pub short_deadlines: f64,
    /// If set, the network delays some requests past their deadline. Holds the fraction of such
    /// requests, and the minimum and maximum delay.
    pub held_requests: Option<(f64, (Duration, Duration))>,
    /// Whether the stores run the control plane: handshakes, reports, splits and the scheduler.
    pub scheduler: bool,
    /// Whether the nodes share summaries and derive the findings of `strata why`.
    ///
    /// If so, a link whose handshake was rejected carries no messages, as in production. If not, it
    /// still does, and a refused store stays out of Raft only because it is not admitted.
    pub diagnoses: bool,
    /// If set, the scheduler also moves leaders and replicas, using these settings. Otherwise it is
    /// paused.
    pub scheduling: Option<Settings>,
    /// The setting `store.region-split-load`.
    pub split_load: u64,
    /// The setting `store.reserve-space`.
    pub reserve_bytes: u64,
    /// The zones of stores 1, 2 and so on, including stores that join later. A store whose ID is
    /// beyond the end of the list has no zone.
    pub zones: &'static [&'static str],
    /// The settings of garbage collection.
    pub gc: GcOptions,
    /// The cluster level of the release with which the cluster starts. If this is below
    /// [`NEWEST_LEVEL`], store 1 and most other stores run that release until they are upgraded. A
    /// release below the floor has only created the data directories, and the stores start at the floor.
    pub initial_level: u64,
    /// Whether threads, disks and clients always take their shortest time, instead of a random one.
    /// The delays between stores are still those of `network`.
    pub fixed_timing: bool,
    /// A listener through which a test observes the stores' events, messages and writes.
    pub tap: Tap,
}

impl ClusterOptions {
    /// Returns options with six regions, a reliable network and healthy disks. With five or more
    /// stores, each region has five replicas. Otherwise it has one replica per store, up to three.
    #[must_use]
    pub fn new(stores: u64, seed: u64) -> Self {
        ClusterOptions {
            stores,
            regions: 6,
            replicas: if stores >= 5 { 5 } else { 3.min(stores as u32) },
            seed,
            store: StoreOptions::default(),
            network: NetworkConditions::reliable(),
            disk: Disk::good(),
            space: RawSpace::RawV1,
            wall_spread_ms: 400,
            attempt_time: Duration::from_secs(2),
            client_loss: 0.0,
            membership_changes: false,
            short_deadlines: 0.0,
            held_requests: None,
            scheduler: false,
            diagnoses: false,
            scheduling: None,
            split_load: 0,
            reserve_bytes: 1 << 30,
            zones: &[],
            gc: GcOptions {
                life_time: Duration::from_secs(600),
            },
            initial_level: NEWEST_LEVEL,
            fixed_timing: false,
            tap: Tap::default(),
        }
    }

    /// Enables scheduling, with intervals short enough for a run of a few seconds.
    #[must_use]
    pub fn with_scheduling(mut self) -> Self {
        (self.scheduler, self.membership_changes) = (true, true);
        self.store.report_interval = Duration::from_millis(500);
        self.scheduling = Some(Settings {
            random_cluster_id: self.seed | 1,
            max_store_down_time: Duration::from_secs(4),
            balance_delay: Duration::from_secs(1),
            merge_delay: MERGE_DELAY,
            region_split_bytes: self.store.region_split_bytes,
            bootstrap_replicas: self.replicas,
        });
        self
    }

    /// Sets `scheduler.merge-delay`, if scheduling is enabled.
    #[must_use]
    pub fn with_merge_delay(mut self, delay: Duration) -> Self {
        if let Some(settings) = &mut self.scheduling {
            settings.merge_delay = delay;
        }
        self
    }

    pub(crate) fn spec(&self) -> ClusterSpec {
        ClusterSpec::new(
            &Vec::from_iter(1..=self.stores),
            "sim",
            self.regions,
            self.replicas,
        )
        .unwrap_or_else(|error| panic!("invalid cluster options: {error}"))
    }
}
