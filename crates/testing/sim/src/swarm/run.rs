//! Runs a plan.

use std::fmt;
use std::time::Duration;

use strata_txn::GcOptions;

use super::Plan;
use crate::advice::Repaired;
use crate::checks::RunReport;
use crate::checks::violation::Violation;
use crate::clients::workload::Workload;
use crate::cluster::Cluster;
use crate::cluster::counters::Counters;
use crate::cluster::guard::guarded;
use crate::cluster::options::ClusterOptions;
use crate::faults::kind::FaultKind;
use crate::scenario::{spread_keys, suffixed};
use crate::txn::TxnCounters;
use crate::world::disk::Disk;
use crate::world::trace::Trace;

/// Timeout of each client attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The setting `scheduler.merge-delay` in plans with merges.
const MERGE_DELAY: Duration = Duration::from_secs(1);
/// How much memory a store may use for the snapshots that it sends, if its disk is too full to hold
/// them.
const SNAPSHOT_MEMORY_BYTES: u64 = 1 << 20;
/// The default of `scheduler.max-store-down-time`.
const STORE_DOWN_TIME: Duration = Duration::from_secs(600);
/// How long a read waits for a reader thread if `slow_readers` is set.
const SLOW_READ: (Duration, Duration) = (Duration::ZERO, Duration::from_millis(300));

/// A run with violations.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The plan of the failed run.
    pub plan: Plan,
    /// The violations, of which there is at least one. Violations found during the run are listed
    /// before those found by the final checks.
    pub violations: Vec<Violation>,
    /// The last events of the run.
    pub trace: Trace,
    /// Counts of the rare situations that the run reached.
    pub counters: Counters,
    /// Counts of the rare transactional situations, or `None` if the run was not transactional.
    pub txn_counters: Option<TxnCounters>,
    /// Simulated time of the run.
    pub length: Duration,
}

impl fmt::Display for Failure {
    /// Writes all violations, one per line.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (place, violation) in self.violations.iter().enumerate() {
            if place > 0 {
                f.write_str("\n")?;
            }
            write!(f, "{violation}")?;
        }
        Ok(())
    }
}

impl Plan {
    /// Runs the plan, heals all faults, and runs all checks.
    ///
    /// # Errors
    /// If the run had violations.
    pub fn run(&self) -> Result<RunReport, Box<Failure>> {
        self.run_with(Trace::new()).0
    }

    /// Like [`Plan::run`], but also returns a trace of all events.
    pub fn run_traced(&self) -> (Result<RunReport, Box<Failure>>, Trace) {
        self.run_with(Trace::whole())
    }

    /// Runs the plan and returns the cluster, without stopping its clients, healing its faults or
    /// running the final checks.
    #[must_use]
    pub fn run_unchecked(&self) -> Cluster {
        let mut cluster = Cluster::new(self.cluster_options());
        self.run_workload(&mut cluster);
        cluster
    }

    /// Runs the plan's mishaps, lets the simulated operator repair them, and returns the remedies
    /// that it used. Omits the final checks.
    ///
    /// # Errors
    /// The violations so far.
    pub fn repair(&self) -> Result<Repaired, Vec<Violation>> {
        let mut cluster = Cluster::new(self.cluster_options());
        let repaired = cluster.check_advice(&self.mishaps);
        repaired.ok_or_else(|| cluster.checker.violations().to_vec())
    }

    /// Like [`Plan::run`], but returns only the first violation, and abandons the workload there.
    #[must_use]
    pub fn first_violation(&self) -> Option<Violation> {
        if !self.mishaps.is_empty() {
            return self.run().err()?.violations.into_iter().next();
        }
        let mut cluster = Cluster::new(self.cluster_options());
        let first = |cluster: &Cluster| cluster.checker.violations().first().cloned();
        let found = guarded(|| {
            self.start_workload(&mut cluster);
            for _ in 0..self.length_ms {
                cluster.run_for(Duration::from_millis(1));
                if let Some(violation) = first(&cluster) {
                    return Some(violation);
                }
            }
            self.finish(&mut cluster).err()?.into_iter().next()
        });
        found.unwrap_or_else(|reason| first(&cluster).or(Some(Violation::RunStopped(reason))))
    }

    fn finish(&self, cluster: &mut Cluster) -> Result<RunReport, Vec<Violation>> {
        if let Some(fault) = self.lasting {
            cluster.check_liveness(fault);
        }
        if !self.mishaps.is_empty()
            && cluster
                .check_advice(&self.mishaps)
                .is_none_or(|it| it.is_salvaged())
        {
            // The operator has failed to repair the cluster, or has salvaged its data into an
            // archive. The final checks need a healed cluster, so only the violations during the
            // run count.
            return match cluster.checker.violations() {
                [] => Ok(cluster.report(cluster.acknowledged())),
                found => Err(found.to_vec()),
            };
        }
        cluster.finish()
    }

    fn run_with(&self, trace: Trace) -> (Result<RunReport, Box<Failure>>, Trace) {
        let mut cluster = Cluster::new(self.cluster_options());
        cluster.trace = trace;
        let finished = guarded(|| {
            self.run_workload(&mut cluster);
            self.finish(&mut cluster)
        });
        let violations = match finished {
            Ok(Ok(report)) => return (Ok(report), cluster.trace),
            Ok(Err(violations)) => violations,
            Err(reason) => {
                let mut violations = cluster.checker.violations().to_vec();
                violations.push(Violation::RunStopped(reason));
                violations
            }
        };
        let failure = Failure {
            plan: self.clone(),
            violations,
            counters: cluster.counters(),
            txn_counters: cluster.txn_counters(),
            length: cluster.now(),
            trace: cluster.trace.clone(),
        };
        (Err(Box::new(failure)), cluster.trace)
    }

    fn cluster_options(&self) -> ClusterOptions {
        let mut disk = Disk::good();
        if self.settings.slow_readers {
            disk.read = SLOW_READ;
        }
        if self.txn.is_some_and(|txn| txn.slow_syncs) {
            disk.sync = Disk::slow().sync;
        }
        let defaults = ClusterOptions::new(self.stores, self.seed);
        let life_time = self.txn.map(|txn| Duration::from_millis(txn.life_time_ms));
        let options = ClusterOptions {
            gc: life_time.map_or(defaults.gc, |life_time| GcOptions { life_time }),
            initial_level: self.initial_level.unwrap_or(defaults.initial_level),
            disk,
            regions: self.regions,
            replicas: self.replicas,
            store: self.store_options(),
            attempt_time: ATTEMPT_TIMEOUT,
            membership_changes: self.changes_members(),
            scheduler: true,
            short_deadlines: share(self.clients.short_deadlines_percent),
            ..defaults
        };
        let changes_stores = |kind: &FaultKind| {
            matches!(
                kind,
                FaultKind::Join | FaultKind::Drain | FaultKind::SetReplicas
            )
        };
        if !self.mishaps.is_empty() {
            let mut options = ClusterOptions {
                diagnoses: true,
                ..options.with_scheduling()
            };
            options.store.snapshot_memory_bytes = SNAPSHOT_MEMORY_BYTES;
            // In half of the plans, the scheduler would rebuild a lost store's replicas only after
            // the run has ended. The cluster then heals only if `strata why` tells the operator to
            // replace that store.
            if let Some(settings) = options
                .scheduling
                .as_mut()
                .filter(|_| self.seed.is_multiple_of(2))
            {
                settings.max_store_down_time = STORE_DOWN_TIME;
            }
            return options;
        }
        let options = match self.lasting.is_some() || self.kinds().iter().any(changes_stores) {
            true => options.with_scheduling(),
            false => options,
        };
        match self.kinds().contains(&FaultKind::Merge) {
            true => options.with_merge_delay(MERGE_DELAY),
            false => options,
        }
    }

    fn run_workload(&self, cluster: &mut Cluster) {
        if !self.mishaps.is_empty() {
            return;
        }
        self.start_workload(cluster);
        cluster.run_for(Duration::from_millis(self.length_ms));
    }

    fn start_workload(&self, cluster: &mut Cluster) {
        for (one, link) in (1..).zip(&self.links) {
            for other in one + 1..=self.stores {
                cluster.network.set_link(one, other, *link);
            }
        }
        match self.txn {
            Some(settings) => cluster.start_transactions(settings, &self.clients),
            None => self.add_raw_clients(cluster),
        }
        cluster.plan_strikes(&self.strikes);
    }

    fn add_raw_clients(&self, cluster: &mut Cluster) {
        let clients = &self.clients;
        let groups: Vec<Vec<bytes::Bytes>> = spread_keys(cluster, clients.groups)
            .iter()
            .map(|start| {
                let keys = 0..clients.group_keys;
                keys.map(|key| suffixed(start, &format!("k{key}")))
                    .collect()
            })
            .collect();
        let number = clients.plain + clients.clerks;
        for client in 0..number {
            let mut workload = Workload::new(groups.clone(), self.mix);
            workload.pause = (
                Duration::from_micros(50),
                Duration::from_millis(clients.pause_ms_max),
            );
            workload.replica_reads = share(clients.replica_reads_percent);
            workload.left = clients.operations_max.map(|max| {
                // Divide the operations evenly, and give the remainder to the first clients.
                max / number + u64::from(client < max % number)
            });
            if client < clients.clerks {
                cluster.add_clerk(Some(workload));
            } else {
                workload.cancelled = share(clients.cancelled_percent);
                cluster.add_client(workload);
            }
        }
    }
}

fn share(percent: u32) -> f64 {
    f64::from(percent) / 100.0
}
