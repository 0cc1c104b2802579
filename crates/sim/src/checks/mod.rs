//! The checks at the end of every run.
//!
//! Leaders       After the faults have ended, every region has a leader within a bounded number of ticks.
//! Convergence   After the clients have finished, every region has one leader, and every replica has
//!               applied the leader's whole log.
//! Answered      Stores that did not crash have answered every request.
//! Acknowledged  Every key is read. Its value contains each acknowledged write, unless another write may
//!               have replaced it.
//! Linearizable  The history including these reads is linearizable, also for operations on several keys:
//!               scans, batches and removals of ranges.
//! Transactions  See `txn::finish`.
//! Directory     The scheduler knows each region as its leader has it.
//! Placement     With scheduling, each region is fully replicated (`store_changes`).
//! Replicas      Replicas with the same applied index hold the same data, byte for byte.
//! Logs          The logs of a region have no gaps, are equal on all replicas, and are within their limits.
//! Released      Truncated entries and unneeded snapshot files are deleted.
//!
//! Violations that were found during the run (`online`) are added.

pub(crate) mod acknowledged;
pub(crate) mod commits;
pub(crate) mod freshness;
pub(crate) mod leases;
pub(crate) mod observers;
pub(crate) mod online;
pub(crate) mod promises;
pub(crate) mod raft;
pub(crate) mod replicas;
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
use crate::linearizability;
use crate::txn::TxnCounters;

/// Ticks within which every region of a healed cluster has a leader: several election timeouts, since votes
/// may be split, and no peer votes for one timeout after its start.
const LEADER_TICKS_MAX: u32 = 160;
/// Snapshot files are checked only if the stores remove them at least this often.
const FILES_INTERVAL_MAX: Duration = Duration::from_secs(3);
/// Time in which the clients of a healed cluster must finish their last operations.
const CLIENTS_MAX: Duration = Duration::from_secs(30);
/// Time in which the replicas of a healed cluster without clients must converge.
const CONVERGENCE_MAX: Duration = Duration::from_secs(5);
/// Time in which stores must answer the last requests: longer than any deadline.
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
    /// Number of terms with a leader, over all regions.
    pub terms_led: usize,
    /// Number of installed snapshots.
    pub snapshots: u64,
    /// Number of deletions of compacted entries.
    pub compactions: u64,
    /// The rare situations that the run has reached.
    pub counters: Counters,
    /// Those of transactions; `None` unless the run was transactional.
    pub txn_counters: Option<TxnCounters>,
    /// Number of events in the trace.
    pub events: u64,
    /// Hash of the trace.
    pub hash: u64,
}

impl Cluster {
    /// Heals all faults, stops the clients, waits until the replicas have converged, and checks everything.
    ///
    /// # Errors
    /// All violations, those of the run before those of its end.
    pub fn finish(&mut self) -> Result<RunReport, Vec<Violation>> {
        self.stop_clients();
        self.heal();
        let mut found = Vec::new();
        let leaders_max = self.options.store.tick_interval * LEADER_TICKS_MAX;
        let leaderless = self.wait_out(leaders_max, Cluster::leaderless);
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
        found.extend(self.finish_transactions());
        if !self.run_until(CLIENTS_MAX, Cluster::splits_are_idle) {
            found.push(Violation::NoProgress("a split does not finish".to_owned()));
        }
        found.extend(self.finish_scheduling().map(Violation::Scheduling));
        // The remaining checks need regions that stay where they are.
        self.options.scheduling = None;
        let acknowledged = self.acknowledged();
        match self.read_everything() {
            Ok(values) => {
                found.extend(check_acknowledged(&self.history, &values));
                if let Err(fault) = linearizability::check(&self.history) {
                    found.push(fault.into());
                }
            }
            Err(violation) => found.push(violation),
        }
        let unconverged = self.wait_out(CONVERGENCE_MAX, Cluster::why_unconverged);
        found.extend(unconverged.map(Violation::NoProgress));
        if !self.run_until(RESPONSE_MAX, |cluster| cluster.unanswered.is_empty()) {
            let never = self.unanswered.iter();
            found.extend(never.map(|(call, store)| Violation::NeverAnswered {
                store_id: *store,
                call: *call,
            }));
        }
        // Time for a round of heartbeats, from which leaders learn the state of their followers, and for a
        // log gc tick, after which logs are compacted.
        let store = &self.options.store;
        let round =
            store.tick_interval * (store.heartbeat_ticks as u32 + 1) + store.log_gc_tick_interval;
        // Twice, since the log gc worker may have put a deletion off.
        self.run_for(round * 2 + LOG_GC_WAIT * 2);
        let unconverged = self.wait_out(CONVERGENCE_MAX, Cluster::why_unconverged);
        found.extend(unconverged.map(Violation::NoProgress));
        if self.options.scheduler {
            let fault = self.wait_out(CONVERGENCE_MAX, Cluster::directory_fault);
            found.extend(fault.map(Violation::Directory));
        }
        found.extend(check_log_limits(self));
        found.extend(check_replicas(self));
        found.extend(self.check_memberships());
        found.extend(check_logs(self));
        found.extend(self.check_all_released());
        // Violations during the run are the cause of those at its end, so they come first.
        found.splice(0..0, self.checker.violations().iter().cloned());
        if found.is_empty() {
            Ok(self.report(acknowledged))
        } else {
            Err(found)
        }
    }

    /// Lets time pass until `fault` finds nothing; returns what it still finds after `limit`.
    fn wait_out<T>(&mut self, limit: Duration, fault: fn(&Cluster) -> Option<T>) -> Option<T> {
        self.run_until(limit, |cluster| fault(cluster).is_none());
        fault(self)
    }

    /// Gives the workers time to remove files, if they do so often enough, and checks the rest.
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
        // The stores may keep files longer than a run lasts.
        left.retain(|one| matches!(one, Violation::NotReleased { file: false, .. }));
        left
    }

    fn report(&self, acknowledged: u64) -> RunReport {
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

    /// The counters of the run so far.
    #[must_use]
    pub fn counters(&self) -> Counters {
        let mut counters = self.counters;
        counters.leader_changes += self.checker.changes.count;
        for core in self.stores.values().filter_map(|store| store.core.as_ref()) {
            counters.add_metrics(&core.metrics().snapshot());
        }
        counters
    }

    /// [`Cluster::finish`], for tests.
    ///
    /// # Panics
    /// With all violations and the last events, if there is a violation.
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
        for key in self.history.keys() {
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

    /// A region without a leader, if there is one. A leader must lead in the highest term that any member
    /// knows, and a majority of the members must follow it.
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
            leader.is_some() && following > self.present_region(*id).peers.len() / 2
        };
        let mut ids = self.regions.iter().map(|region| region.id);
        ids.find(|id| !led(id))
    }

    /// What each store knows of a region, for the report of a violation.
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

    /// The reason why the replicas of some region have not converged; `None` if all have.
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
        let present = self.present_region(id);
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
