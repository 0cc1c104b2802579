//! Options of a simulated cluster: size, seed, and the behaviour of network, disks and clocks.

use std::time::Duration;

use strata_proto::stratapb::RawSpace;
use strata_raftstore::StoreOptions;
use strata_scheduler::Settings;
use strata_storage::bootstrap::ClusterSpec;

use crate::world::disk::Disk;
use crate::world::network::Weather;

/// Options of a simulated cluster.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// Number of stores; their ids are 1, 2, ...
    pub stores: u64,
    /// User regions, at least 6.
    pub regions: u32,
    /// Replicas of a user region: 1, 3 or 5.
    pub replicas: u32,
    /// Seed of all random choices.
    pub seed: u64,
    /// Settings of every store; their seeds are set from `seed`.
    pub store: StoreOptions,
    /// The network between stores.
    pub weather: Weather,
    /// The disks.
    pub disk: Disk,
    /// The key space of the clients.
    pub space: RawSpace,
    /// Largest difference of two wall clocks, in milliseconds.
    pub wall_spread_ms: i64,
    /// Timeout that clients give to each attempt.
    pub attempt_time: Duration,
    /// Share of requests, and of answers, that are lost between clients and stores.
    pub client_loss: f64,
    /// True: the members of regions change, so that clients may ask a store without a peer of the region.
    pub membership_changes: bool,
    /// How long clients wait for an answer after `attempt_time` has passed.
    pub response_margin: Duration,
    /// Share of requests with a deadline of a few milliseconds.
    pub short_deadlines: f64,
    /// Share of requests that the network delays past their deadline, with the shortest and longest delay.
    pub held_requests: Option<(f64, (Duration, Duration))>,
    /// True: the leader of region 1 runs the scheduler, to which region leaders report.
    pub scheduler: bool,
    /// With these, the scheduler also moves leaders and replicas.
    pub scheduling: Option<Settings>,
    /// The setting `store.region-split-load`.
    pub split_load: u64,
}

impl ClusterOptions {
    /// Six regions with three replicas, or with five from five stores on; a reliable network, good disks.
    #[must_use]
    pub fn new(stores: u64, seed: u64) -> Self {
        ClusterOptions {
            stores,
            regions: 6,
            replicas: if stores >= 5 { 5 } else { 3.min(stores as u32) },
            seed,
            store: StoreOptions::default(),
            weather: Weather::fair(),
            disk: Disk::good(),
            space: RawSpace::RawV1,
            wall_spread_ms: 400,
            attempt_time: Duration::from_secs(2),
            client_loss: 0.0,
            membership_changes: false,
            response_margin: Duration::from_millis(250),
            short_deadlines: 0.0,
            held_requests: None,
            scheduler: false,
            scheduling: None,
            split_load: 0,
        }
    }

    /// Turns scheduling on, with times that fit into a run of seconds.
    #[must_use]
    pub fn with_scheduling(mut self) -> Self {
        (self.scheduler, self.membership_changes) = (true, true);
        self.store.report_interval = Duration::from_millis(500);
        self.scheduling = Some(Settings {
            random_cluster_id: 0,
            max_store_down_time: Duration::from_secs(4),
            balance_delay: Duration::from_secs(1),
            bootstrap_replicas: self.replicas,
        });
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
