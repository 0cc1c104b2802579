//! The checks at the end of every run.
//!
//! * Leaders: after the faults have ended, every region elects a leader within a bounded number of
//!   ticks.
//! * Convergence: after the clients have finished, every region has one leader, and every replica
//!   has applied the leader's whole log.
//! * Responses: stores that did not crash have responded to every request.
//! * Acknowledged writes: the final value of each key is read. It must reflect every acknowledged
//!   write that no other write can have replaced.
//! * Linearizability: the history, including these reads, is linearizable. This also covers
//!   multi-key operations: scans, batches and range deletes.
//! * Counters: see `sums`.
//! * Transactions: see `txn::finish`.
//! * Control plane: see `control::checks`.
//! * Placement: if scheduling is enabled, each region is fully replicated (`store_changes`).
//! * Merges: with a scheduler, every merge ends, and no replica of an absorbed region remains.
//! * Replicas: replicas with the same applied index hold the same data, byte for byte.
//! * Logs: the logs of a region have no gaps, are equal on all replicas, and are within their
//!   limits.
//! * Cleanup: truncated entries and unneeded snapshot files are deleted.
//!
//! The result also includes the violations that were found during the run (`online`).

pub(crate) mod acknowledged;
pub(crate) mod commits;
pub(crate) mod freshness;
pub(crate) mod leases;
pub(crate) mod merges;
pub(crate) mod observers;
pub(crate) mod online;
pub(crate) mod promises;
pub(crate) mod raft;
pub(crate) mod replicas;
pub(crate) mod sums;
pub(crate) mod violation;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use strata_proto::metapb::{Peer, PeerRole};
use strata_raftstore::RegionResponse;

use crate::checks::acknowledged::check_acknowledged;
use crate::checks::replicas::{check_log_limits, check_logs, check_released, check_replicas};
use crate::checks::violation::Violation;
use crate::clients::operation::ClientOperation;
use crate::cluster::Cluster;
use crate::cluster::counters::Counters;
use crate::cluster::snapshots::LOG_GC_WAIT;
use crate::txn::TxnCounters;
use strata_checker::linearizability;

/// Every region of a healed cluster must have a leader within this many ticks. The limit spans
/// several election timeouts, because votes may be split and a restarted peer does not vote for one
/// timeout.
const LEADER_TICKS_MAX: u32 = 160;
/// The check for leftover snapshot files runs only if the stores' snapshot GC interval is at most
/// this long.
const FILES_INTERVAL_MAX: Duration = Duration::from_secs(3);
/// Time limit for the clients of a healed cluster to finish their last operations.
const CLIENTS_MAX: Duration = Duration::from_secs(30);
/// Time limit for the replicas of a healed, idle cluster to converge.
const CONVERGENCE_MAX: Duration = Duration::from_secs(5);
/// Time limit for the stores to respond to the last requests. It is longer than any deadline.
const RESPONSE_MAX: Duration = Duration::from_secs(5);

/// Summary of a run without violations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RunReport {
    /// Simulated time.
    pub length: Duration,
    /// Number of operations in the history.
    pub operations: usize,
    /// Number of keys in the history.
    pub keys: usize,
    /// Number of acknowledged operations.
    pub acknowledged: u64,
    /// Number of Raft messages sent.
    pub messages: u64,
    /// Number of terms that had a leader, summed over all regions.
    pub terms_led: usize,
    /// Number of installed snapshots.
    pub snapshots: u64,
    /// Number of times that compacted entries were deleted.
    pub compactions: u64,
    /// Counts of the rare situations that the run reached.
    pub counters: Counters,
    /// Counts of the rare transactional situations, or `None` if the run was not transactional.
    pub txn_counters: Option<TxnCounters>,
    /// Number of events in the trace.
    pub events: u64,
    /// Hash of the trace.
    pub hash: u64,
}

impl Cluster {
    /// Heals all faults, stops the clients, waits until the replicas have converged, and checks
    /// everything.
    ///
    /// # Errors
    /// Returns all violations: first those found during the run, then those of the final checks.
    pub fn finish(&mut self) -> Result<RunReport, Vec<Violation>> {
        self.stop_clients();
        self.heal();
        let mut found = Vec::new();
        let leaders_max = self.options.store.tick_interval * LEADER_TICKS_MAX;
        let leaderless = self.run_until_none(leaders_max, Cluster::leaderless);
        found.extend(leaderless.map(|region| {
            Violation::NoProgress(format!(
                "region {region} has no leader {LEADER_TICKS_MAX} ticks after all faults \
                 were healed: {}",
                self.replicas_of(region)
            ))
        }));
        if !self.run_until(CLIENTS_MAX, Cluster::clients_are_idle) {
            found.push(Violation::NoProgress(
                "a client is still waiting for its last response".to_owned(),
            ));
        }
        found.extend(self.finish_control());
        found.extend(self.finish_transactions());
        if !self.run_until(CLIENTS_MAX, Cluster::requests_have_ended) {
            found.push(Violation::NoProgress("a split does not finish".to_owned()));
        }
        found.extend(self.finish_scheduling().map(Violation::Scheduling));
        // Disable scheduling, because the remaining checks require that regions no longer move.
        self.options.scheduling = None;
        if self.options.scheduler {
            let merging = self.run_until_none(CLIENTS_MAX, Cluster::why_merging);
            found.extend(merging.map(Violation::NoProgress));
        }
        let acknowledged = self.acknowledged();
        match self.read_everything() {
            Ok(values) => {
                found.extend(check_acknowledged(&self.history, &values));
                let counters = self.sums.keys.iter();
                found.extend(counters.filter_map(|key| self.sums.check(key, values[key].as_ref())));
                if let Err(error) = linearizability::check(&self.history) {
                    found.push(error.into());
                }
            }
            Err(violation) => found.push(violation),
        }
        let unconverged = self.run_until_none(CONVERGENCE_MAX, Cluster::why_unconverged);
        found.extend(unconverged.map(Violation::NoProgress));
        if !self.run_until(RESPONSE_MAX, |cluster| cluster.outstanding.is_empty()) {
            let never = self.outstanding.iter();
            found.extend(never.map(|(call, store)| Violation::NoResponse {
                store_id: *store,
                call: *call,
            }));
        }
        // Allow for a round of heartbeats, which updates the leaders' view of their followers, and
        // for a log GC tick, which compacts the logs.
        let store = &self.options.store;
        let round =
            store.tick_interval * (store.heartbeat_ticks as u32 + 1) + store.log_gc_tick_interval;
        // Wait for two such rounds, because the log GC worker may have postponed a deletion.
        self.run_for(round * 2 + LOG_GC_WAIT * 2);
        if self.options.scheduler {
            let error = self.run_until_none(CONVERGENCE_MAX, Cluster::directory_error);
            found.extend(error.map(Violation::Directory));
        }
        // Wait until the logs are within their limits. The control plane may write to region 1 at
        // any time, and its entries are not compacted until the next log GC tick.
        self.run_until(CONVERGENCE_MAX, |cluster| {
            cluster.why_unconverged().is_none() && check_log_limits(cluster).is_empty()
        });
        found.extend(self.why_unconverged().map(Violation::NoProgress));
        found.extend(check_log_limits(self));
        found.extend(check_replicas(self));
        found.extend(self.check_memberships());
        found.extend(check_logs(self));
        found.extend(self.check_all_released());
        // List the violations found during the run first, because they are usually the cause of the
        // violations found at the end.
        found.splice(0..0, self.checker.violations().iter().cloned());
        if found.is_empty() {
            Ok(self.report(acknowledged))
        } else {
            Err(found)
        }
    }

    /// Runs until `find` returns `None`, or until `limit` has passed. Returns the last result of
    /// `find`.
    fn run_until_none<T>(&mut self, limit: Duration, find: fn(&Cluster) -> Option<T>) -> Option<T> {
        self.run_until(limit, |cluster| find(cluster).is_none());
        find(self)
    }

    /// Checks that truncated entries and unneeded snapshot files were deleted. If the snapshot GC
    /// interval is short enough, waits up to four intervals for the deletions. Otherwise, snapshot
    /// files are not checked.
    fn check_all_released(&mut self) -> Vec<Violation> {
        let interval = self.options.store.snapshot_gc_interval;
        let mut left = check_released(self);
        if interval <= FILES_INTERVAL_MAX {
            for _ in 0..4 {
                if left.is_empty() {
                    break;
                }
                self.run_for(interval);
                left = check_released(self);
            }
            return left;
        }
        // Ignore snapshot files, because the stores may be configured to keep them for longer than
        // the run lasts.
        left.retain(|one| matches!(one, Violation::NotReleased { file: false, .. }));
        left
    }

    pub(crate) fn report(&self, acknowledged: u64) -> RunReport {
        let txn_counters = self.txn_counters();
        RunReport {
            txn_counters,
            length: self.now(),
            operations: self.history.len(),
            keys: self.history.keys().len(),
            acknowledged: acknowledged + txn_counters.map_or(0, |counters| counters.commits),
            messages: self.network.counts().0,
            terms_led: self.checker.terms_led(),
            snapshots: self.installed,
            compactions: self.compacted,
            counters: self.counters(),
            events: self.trace.count(),
            hash: self.trace.hash(),
        }
    }

    /// Returns the current counters of the run.
    #[must_use]
    pub fn counters(&self) -> Counters {
        let mut counters = self.counters;
        counters.leader_changes += self.checker.changes.count;
        for core in self.stores.values().filter_map(|store| store.core.as_ref()) {
            counters.add_metrics(&core.metrics().snapshot());
        }
        counters
    }

    /// Calls [`Cluster::finish`] and expects no violations.
    ///
    /// # Panics
    /// If there is a violation. The message lists all violations and the last events.
    pub fn finish_clean(&mut self) -> RunReport {
        match self.finish() {
            Ok(report) => report,
            Err(violations) => {
                let lines: Vec<String> = violations.iter().map(|v| v.to_string()).collect();
                panic!(
                    "{}\n\nlast events:\n{}\nseed {}: {} violations: {}",
                    lines.join("\n"),
                    self.trace,
                    self.options.seed,
                    lines.len(),
                    lines[0]
                );
            }
        }
    }

    /// Reads every key of the history.
    fn read_everything(&mut self) -> Result<BTreeMap<Bytes, Option<Bytes>>, Violation> {
        let mut values = BTreeMap::new();
        for key in &self.history.keys() | &self.sums.keys {
            let operation = match key.strip_prefix(b"system:") {
                Some(record) => ClientOperation::SystemGet(Bytes::copy_from_slice(record)),
                None => ClientOperation::Get(key.clone()),
            };
            match self.execute(operation, CLIENTS_MAX) {
                Some(RegionResponse::Value(value)) => {
                    values.insert(key, value);
                }
                response => {
                    let key = key.escape_ascii();
                    let detail = format!("key \"{key}\" cannot be read: {response:?}");
                    return Err(Violation::NoProgress(detail));
                }
            }
        }
        Ok(values)
    }

    /// Returns a region that has no leader, if any. A peer counts as the leader only if no member
    /// knows a higher term, and a majority of the members follow it.
    fn leaderless(&self) -> Option<u64> {
        let led = |id: &u64| {
            let stores = self.stores.values().filter(|store| !store.wiped);
            let entries: Vec<_> = stores.filter_map(|store| store.entry(*id)).collect();
            let known = entries.iter().map(|entry| entry.view.numbers());
            let highest = known.clone().map(|numbers| numbers.term).max();
            let leader = entries
                .iter()
                .find(|entry| entry.leads() && Some(entry.view.term()) == highest)
                .map(|entry| entry.peer.id);
            let following = known
                .filter(|numbers| Some(numbers.term) == highest && Some(numbers.leader) == leader)
                .count();
            leader.is_some() && following > self.current_region(*id).peers.len() / 2
        };
        let mut ids = self.regions.iter().map(|region| region.id);
        ids.find(|id| !led(id))
    }

    /// Describes each store's view of a region, for a violation report.
    fn replicas_of(&self, region_id: u64) -> String {
        let replicas = self
            .stores
            .iter()
            .filter(|(_, store)| !store.wiped)
            .filter_map(|(id, store)| {
                let entry = store.entry(region_id)?;
                let peers = Vec::from_iter(
                    entry
                        .region
                        .peers
                        .iter()
                        .map(|peer| (peer.store_id, peer.role())),
                );
                Some(format!(
                    "store {id} has {peers:?} and {:?}",
                    entry.view.numbers()
                ))
            });
        Vec::from_iter(replicas).join("; ")
    }

    /// Returns why the replicas of some region have not converged, or `None` if all have.
    #[must_use]
    pub fn why_unconverged(&self) -> Option<String> {
        self.regions
            .iter()
            .find_map(|region| self.why_region_unconverged(region))
    }

    fn why_region_unconverged(&self, region: &strata_proto::metapb::Region) -> Option<String> {
        let id = region.id;
        let Some(leader) = self.leader_of(id) else {
            return Some(format!("region {id} has no leader"));
        };
        let present = self.current_region(id);
        let joint = |peer: &Peer| !matches!(peer.role(), PeerRole::Voter | PeerRole::Learner);
        if present.peers.iter().any(joint) {
            return Some(format!("region {id} is in a joint membership"));
        }
        let mut expected = None;
        let members = present.peers.iter().map(|peer| peer.store_id);
        let taking_part = members.filter(|store| !self.store(*store).is_wiped());
        for store in std::iter::once(leader).chain(taking_part) {
            if !self.store(store).is_up() {
                return Some(format!("store {store} is down"));
            }
            let Some(entry) = self.store(store).entry(id) else {
                return Some(format!("store {store} has no peer of region {id}"));
            };
            let numbers = entry.view.numbers();
            let state = (numbers.term, numbers.leader, numbers.last, numbers.last);
            let own = (numbers.term, numbers.leader, numbers.last, numbers.applied);
            let required = *expected.get_or_insert(state);
            if required != own {
                return Some(format!(
                    "region {id} on store {store}: (term, leader, last, applied) is {own:?} \
                     but should be {required:?}"
                ));
            }
        }
        None
    }
}
