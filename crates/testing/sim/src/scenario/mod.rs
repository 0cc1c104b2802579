//! Scenarios: whole runs described in a few lines, like the generic tests of the TinyKV course.
//!
//! A scenario has several rounds. In each round, clients use private and shared keys while the
//! chosen faults are injected. At the end of the round, all faults are healed. If `crashes` is set,
//! all stores then lose power at once and restart. The final checks run after the last round.

use std::time::Duration;

use bytes::Bytes;
use strata_raftstore::StoreOptions;

use crate::checks::RunReport;
use crate::clients::workload::{Mix, Workload};
use crate::cluster::Cluster;
use crate::cluster::options::ClusterOptions;
use crate::faults::Faults;
use crate::faults::kind::FaultKind;
use crate::world::disk::Crash;
use crate::world::network::NetworkConditions;

/// Number of key prefixes that have shared keys in addition to each client's private keys.
const SHARED_KEYS: usize = 4;
/// Number of private keys that each client has under each prefix.
const OWN_KEYS: usize = 3;

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Scenario {
    /// Seed of all random choices.
    pub seed: u64,
    /// Number of stores.
    pub stores: u64,
    /// Number of user regions, at least 6.
    pub regions: u32,
    /// Number of clients.
    pub clients: u64,
    /// The clients' operations.
    pub mix: Mix,
    /// Whether the clients are clerks, whose writes are executed exactly once.
    pub clerks: bool,
    /// Whether Raft messages are dropped, duplicated, delayed and reordered, and client requests
    /// and responses are dropped.
    pub unreliable: bool,
    /// Whether the network is repeatedly partitioned into two groups.
    pub partitions: bool,
    /// Whether all stores lose power at once and restart after each round.
    pub crashes: bool,
    /// Additional faults to inject during the rounds.
    pub faults: Vec<FaultKind>,
    /// Settings of the stores.
    pub store: StoreOptions,
    /// Fraction of reads that are sent to a random replica.
    pub replica_reads: f64,
    /// Fraction of operations that clients cancel.
    pub cancelled: f64,
    /// Number of rounds.
    pub rounds: u32,
    /// Length of a round.
    pub round: Duration,
}

impl Scenario {
    /// Creates a scenario with five stores, five clients, three rounds of two seconds, and no
    /// faults.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Scenario {
            seed,
            stores: 5,
            regions: 6,
            clients: 5,
            mix: Mix::append_and_scan(),
            clerks: false,
            unreliable: false,
            partitions: false,
            crashes: false,
            faults: Vec::new(),
            store: StoreOptions::default(),
            replica_reads: 0.0,
            cancelled: 0.0,
            rounds: 3,
            round: Duration::from_secs(2),
        }
    }

    /// Runs all rounds and the final checks.
    ///
    /// # Panics
    /// If there is a violation, or almost no progress. The message includes the seed.
    pub fn run_clean(&self) -> RunReport {
        let report = self.run_rounds().finish_clean();
        assert!(
            report.acknowledged >= self.clients * u64::from(self.rounds),
            "seed {}: only {} operations were acknowledged",
            self.seed,
            report.acknowledged
        );
        report
    }

    /// Runs all rounds, without the final checks.
    #[must_use]
    pub fn run_rounds(&self) -> Cluster {
        self.run_rounds_with(|cluster| cluster.run_for(self.round))
    }

    /// Like [`Self::run_rounds`], but calls `act` to drive the cluster in each round.
    #[must_use]
    pub fn run_rounds_with(&self, mut act: impl FnMut(&mut Cluster)) -> Cluster {
        let mut cluster = Cluster::new(self.options());
        let spread = spread_keys(&cluster, SHARED_KEYS.max(self.regions as usize / 2));
        for round in 0..self.rounds {
            for client in 0..self.clients {
                let workload = self.workload(&spread, client, round);
                if self.clerks {
                    cluster.add_clerk(Some(workload));
                } else {
                    cluster.add_client(workload);
                }
            }
            if self.unreliable {
                cluster
                    .network
                    .set_conditions(NetworkConditions::unreliable());
                cluster.options.client_loss = 0.05;
            }
            self.start_faults(&mut cluster);
            act(&mut cluster);
            cluster.stop_clients();
            cluster.heal();
            if self.crashes {
                self.restart_all(&mut cluster);
            }
        }
        cluster
    }

    fn options(&self) -> ClusterOptions {
        ClusterOptions {
            regions: self.regions,
            store: self.store.clone(),
            membership_changes: self.faults.contains(&FaultKind::MovePeers),
            // Splits need IDs from the scheduler.
            scheduler: self.faults.contains(&FaultKind::Split)
                || self.store.region_split_bytes < StoreOptions::default().region_split_bytes,
            ..ClusterOptions::new(self.stores, self.seed)
        }
    }

    /// Builds a client's workload from groups of private and shared keys. Each group lies in one
    /// region.
    fn workload(&self, spread: &[Bytes], client: u64, round: u32) -> Workload {
        let mut groups: Vec<Vec<Bytes>> = Vec::new();
        for (place, start) in spread.iter().enumerate() {
            let own = (0..OWN_KEYS).map(|key| suffixed(start, &format!("own{client}.{key}")));
            groups.push(own.collect());
            if place < SHARED_KEYS {
                let shared = (0..3).map(|key| suffixed(start, &format!("all{key}")));
                groups.push(shared.collect());
            }
        }
        let mut workload = Workload::new(groups, self.mix);
        // Start each round's value counter at a different number, so that no value repeats in a
        // later round.
        workload.values = u64::from(round) * 1_000_000;
        workload.replica_reads = self.replica_reads;
        workload.cancelled = self.cancelled;
        workload
    }

    fn start_faults(&self, cluster: &mut Cluster) {
        let mut kinds = self.faults.clone();
        if self.partitions {
            kinds.push(FaultKind::Partition);
        }
        if !kinds.is_empty() {
            let interval = (Duration::from_millis(100), Duration::from_millis(700));
            cluster.start_faults(Faults::new(&kinds, interval));
        }
    }

    /// Cuts the power of all stores at once, and restarts them half a second later.
    fn restart_all(&self, cluster: &mut Cluster) {
        for id in cluster.store_ids() {
            cluster.crash_store(id, Crash::Power);
        }
        cluster.run_for(Duration::from_millis(500));
        for id in cluster.store_ids() {
            cluster.start_store(id);
        }
    }
}

pub(crate) fn suffixed(start: &Bytes, suffix: &str) -> Bytes {
    [start, suffix.as_bytes()].concat().into()
}

/// Returns up to `count` key prefixes, each in a different region.
pub(crate) fn spread_keys(cluster: &Cluster, count: usize) -> Vec<Bytes> {
    let mut prefixes: Vec<Bytes> = Vec::new();
    let mut seen = std::collections::BTreeSet::new();
    let candidates = (0..256u32)
        .map(|step| (step * 97 + 0x61) as u8)
        .map(|byte| vec![byte, b'/']);
    for candidate in candidates {
        let region = cluster.region_of(&candidate).id;
        let whole = cluster.region_of(&[&candidate[..], &[0xff]].concat()).id == region;
        if whole && seen.insert(region) {
            prefixes.push(candidate.into());
        }
        if prefixes.len() == count {
            break;
        }
    }
    prefixes
}
