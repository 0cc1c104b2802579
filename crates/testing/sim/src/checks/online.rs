//! Checks a cluster while it runs, and collects the violations of all checkers.
//!
//! * Raft: the safety properties are checked for every message and applied entry
//!   ([`checks::raft`](crate::checks::raft)).
//! * Leaders: a peer that sends appends, heartbeats, snapshots or leader transfers is the leader of
//!   its term. A region has at most one leader per term.
//! * Crashes: after a crash, a peer's applied index does not exceed the last index of its synced
//!   log. Destroyed peers and peers that are installing a snapshot are exempt.
//! * Replicas: replicas with the same applied index have the same checksum. They are compared
//!   periodically.
//! * Restarts: after a restart, a peer's epoch is at least the epoch that it published before. A
//!   lower epoch is allowed only if the missing region change is committed in the peer's log,
//!   because the peer will then reapply it (rule `commit-before-change`).

use std::collections::BTreeMap;

use prost::Message as _;
use strata_proto::eraftpb::{Entry, EntryType, MessageType};
use strata_proto::metapb::Region;
use strata_proto::raft_serverpb::{PeerState, RaftMessage};
use strata_raftstore::{ApplyTask, ApplyWork, LocalRegions};
use strata_storage::bootstrap::{BOOTSTRAP_INDEX, FIRST_ALLOCATED_ID};
use strata_storage::{
    Cf, Engines, MemEngine, ReadView as _, keys, read_all_region_states, read_apply_state,
    read_raft_state, read_region_state,
};

use crate::checks::raft::RaftChecker;
use crate::checks::violation::Violation;
use crate::cluster::counters::LeaderChanges;
use crate::cluster::effects::INJECTED;

/// The state of the checks, and the violations found so far.
#[derive(Debug, Default)]
pub struct OnlineChecker {
    /// Leader of each region and term.
    leaders: BTreeMap<(u64, u64), u64>,
    pub(crate) changes: LeaderChanges,
    /// What each store had published for each of its regions when it stopped: the peer ID and the
    /// region's revision ([`revision_of`]). Keyed by store and region.
    shown: BTreeMap<(u64, u64), (u64, u64)>,
    /// Region changes that were published before a crash, by store and region. The store must
    /// reapply each of them after its restart.
    pending_changes: BTreeMap<(u64, u64), PendingChange>,
    raft: RaftChecker,
    /// The first checksum that was reported for each region and applied index, with the reporting
    /// store's ID. Later checksums are compared with it.
    checksums: BTreeMap<u64, BTreeMap<u64, (u64, u32)>>,
    violations: Vec<Violation>,
}

/// Returns the sum of a region's epoch fields, which increases with every change of the region.
fn revision_of(region: &Region) -> u64 {
    let epoch = region.region_epoch.unwrap_or_default();
    epoch.conf_ver + epoch.version
}

/// Checks whether the log holds a committed region change that has not been applied. If so, returns
/// the persisted commit index.
fn unapplied_change(engines: &Engines<MemEngine>, region_id: u64) -> Option<u64> {
    let applied = read_apply_state(&engines.kv, region_id).ok().flatten();
    let log = read_raft_state(&engines.raft, region_id).ok().flatten();
    let committed = log.and_then(|state| state.hard_state);
    let from = applied.map_or(0, |state| state.applied_index) + 1;
    let to = committed.map_or(0, |state| state.commit);
    let has_change = (from..=to).any(|index| {
        let key = keys::raft_log(region_id, index);
        let entry = engines.raft.get(Cf::RaftLog, &key).ok().flatten();
        let entry = entry.and_then(|bytes| Entry::decode(bytes).ok());
        entry.is_some_and(|entry| {
            // Split entries have a non-empty context.
            entry.entry_type() != EntryType::EntryNormal || !entry.context.is_empty()
        })
    });
    has_change.then_some(to)
}

/// A region change that a store must reapply.
#[derive(Clone, Copy, Debug)]
struct PendingChange {
    peer_id: u64,
    revision: u64,
    /// The persisted commit index at startup. Once the store's applied index reaches this index,
    /// the change must have been reapplied.
    commit: u64,
}

impl OnlineChecker {
    /// Records a violation.
    pub fn report(&mut self, violation: Violation) {
        // Keep only the first few violations. A single violation fails the run, and a long list
        // would bury the original cause.
        const KEPT_MAX: usize = 16;
        // Count `StoreStopped` violations against a separate limit, so that they are kept even
        // after many violations of other kinds.
        let stop = matches!(violation, Violation::StoreStopped { .. });
        let same_sort = |one: &&Violation| matches!(one, Violation::StoreStopped { .. }) == stop;
        if self.violations.iter().filter(same_sort).count() < KEPT_MAX {
            self.violations.push(violation);
        }
    }

    /// Records several violations.
    pub fn report_all(&mut self, violations: impl IntoIterator<Item = Violation>) {
        violations.into_iter().for_each(|one| self.report(one));
    }

    /// Returns the violations found so far.
    #[must_use]
    pub fn violations(&self) -> &[Violation] {
        &self.violations
    }

    /// Returns the number of terms that had a leader, summed over all regions.
    #[must_use]
    pub fn terms_led(&self) -> usize {
        self.leaders.len()
    }

    /// Checks a message that a store sends.
    pub fn on_send(&mut self, envelope: &RaftMessage) {
        if let Some(violation) = self.raft.on_send(envelope) {
            self.report(violation);
        }
        self.check_leader(envelope);
    }

    /// Checks the work that is passed to an apply shard. `term_of` returns the current term of the
    /// store's peer of a region.
    pub fn on_apply(
        &mut self,
        store: (u64, u64),
        work: &ApplyWork,
        term_of: impl Fn(u64) -> Option<u64>,
    ) {
        for task in &work.tasks {
            match task {
                ApplyTask::Entries(task) => {
                    // The term is unknown if the peer is missing from the store's local regions,
                    // which happens just before it is destroyed.
                    let term = term_of(task.region_id).unwrap_or(u64::MAX);
                    let found = self
                        .raft
                        .on_apply(store, task.region_id, term, &task.entries);
                    if let Some(violation) = found {
                        self.report(violation);
                    }
                }
                ApplyTask::BeginInstall { region, .. } => {
                    self.raft.on_replaced(store.0, region.id);
                }
                ApplyTask::AddRegion { region, .. } => {
                    self.raft.on_replaced(store.0, region.id);
                }
                ApplyTask::Resume { .. } => {}
                ApplyTask::Destroy { region_id, .. } => {
                    self.raft.on_replaced(store.0, *region_id);
                }
            }
        }
    }

    /// Compares the checksum of a replica with the other replicas' checksums at the same applied
    /// index.
    pub fn on_checksum(&mut self, region_id: u64, store_id: u64, index: u64, sum: u32) {
        /// Maximum number of applied indexes per region for which a checksum is kept. Replicas
        /// rarely lag further behind than this.
        const KEPT_MAX: usize = 64;
        let checksums = self.checksums.entry(region_id).or_default();
        let (first, expected) = *checksums.entry(index).or_insert((store_id, sum));
        if checksums.len() > KEPT_MAX {
            checksums.pop_first();
        }
        if expected != sum {
            self.report(Violation::ReplicasDiffer {
                region_id,
                first,
                second: store_id,
                index,
                detail: format!("their checksums are {expected:08x} and {sum:08x}"),
            });
        }
    }

    fn check_leader(&mut self, envelope: &RaftMessage) {
        let Some(message) = &envelope.message else {
            return;
        };
        let leads = matches!(
            message.msg_type(),
            MessageType::MsgAppend
                | MessageType::MsgHeartbeat
                | MessageType::MsgSnapshot
                | MessageType::MsgTimeoutNow
        );
        if !leads {
            return;
        }
        let (region_id, term) = (envelope.region_id, message.term);
        let changes = &mut self.changes;
        let first = *self.leaders.entry((region_id, term)).or_insert_with(|| {
            changes.on_leader(region_id, term, message.from);
            message.from
        });
        if first != message.from {
            let second = message.from;
            self.report(Violation::TwoLeaders {
                region_id,
                term,
                first,
                second,
            });
        }
    }

    /// Checks the state of a store's engines after a crash.
    pub fn on_crash(&mut self, store_id: u64, engines: &Engines<MemEngine>) {
        let states = match read_all_region_states(&engines.kv) {
            Ok(states) => states,
            Err(error) => return self.report_unreadable(store_id, &error),
        };
        for region_id in states
            .iter()
            // Check only normal and frozen peers. In other states, the data engine may be ahead of
            // the log. A snapshot install writes the data engine first (rule `install-repeated`),
            // and a destroyed peer deletes its log before its data (rule `tombstone-before-log`).
            .filter(|state| matches!(state.state(), PeerState::Normal | PeerState::Merging))
            .filter_map(|state| state.region.as_ref())
            .map(|r| r.id)
        {
            let applied = read_apply_state(&engines.kv, region_id);
            let log = read_raft_state(&engines.raft, region_id);
            match (applied, log) {
                (Ok(applied), Ok(log)) => {
                    let applied = applied.map_or(0, |state| state.applied_index);
                    let last = log.map_or(0, |state| state.last_index);
                    self.check_applied(store_id, region_id, applied, last);
                }
                (Err(error), _) | (_, Err(error)) => self.report_unreadable(store_id, &error),
            }
        }
    }

    /// Checks that a region's applied index does not exceed `last`, the last index of its synced
    /// log (rule `apply-after-sync`).
    pub fn check_applied(&mut self, store_id: u64, region_id: u64, applied: u64, last: u64) {
        // A region that was created by a split starts with an empty log, whose first entry will
        // follow `BOOTSTRAP_INDEX`.
        let last = last.max(BOOTSTRAP_INDEX);
        if applied > last {
            self.report(Violation::AppliedBeyondLog {
                region_id,
                store_id,
                applied,
                last,
            });
        }
    }

    /// Called when a store stops, to record the regions that it has published. `engines` is the
    /// state before the crash.
    pub fn on_end(
        &mut self,
        store_id: u64,
        local_regions: &LocalRegions,
        engines: &Engines<MemEngine>,
    ) {
        self.shown.retain(|(id, _), _| *id != store_id);
        for entry in local_regions.iter() {
            let shown = (entry.peer.id, revision_of(&entry.region));
            self.shown.insert((store_id, entry.region.id), shown);
        }
        for ((other_id, region_id), pending) in std::mem::take(&mut self.pending_changes) {
            match other_id == store_id {
                true => self.check_pending_change(store_id, region_id, pending, engines),
                false => drop(self.pending_changes.insert((other_id, region_id), pending)),
            }
        }
    }

    fn check_pending_change(
        &mut self,
        store_id: u64,
        region_id: u64,
        pending: PendingChange,
        engines: &Engines<MemEngine>,
    ) {
        let applied = read_apply_state(&engines.kv, region_id).ok().flatten();
        let state = read_region_state(&engines.kv, region_id).ok().flatten();
        let normal = state.filter(|state| state.state() == PeerState::Normal);
        let (Some(applied), Some(region)) = (applied, normal.and_then(|state| state.region)) else {
            return;
        };
        if region.peers.iter().all(|peer| peer.id != pending.peer_id) {
            return;
        }
        let found = revision_of(&region);
        if applied.applied_index < pending.commit {
            // The store has crashed again before it could apply the change.
            let shown = (pending.peer_id, pending.revision.max(found));
            self.shown.insert((store_id, region_id), shown);
        } else if found < pending.revision {
            self.report(Violation::MembershipTakenBack {
                region_id,
                store_id,
                shown: pending.revision,
                found,
            });
        }
    }

    /// Forgets which regions a store had published. Called when the store loses its data directory.
    pub fn forget(&mut self, store_id: u64) {
        self.shown.retain(|(id, _), _| *id != store_id);
        self.pending_changes.retain(|(id, _), _| *id != store_id);
    }

    /// Compares the regions of a restarted store with the regions that it published before the
    /// restart.
    pub fn on_start(
        &mut self,
        store_id: u64,
        local_regions: &LocalRegions,
        engines: &Engines<MemEngine>,
    ) {
        let shown: Vec<_> = self
            .shown
            .range((store_id, 0)..=(store_id, u64::MAX))
            .map(|((_, region_id), shown)| (*region_id, *shown))
            .collect();
        for (region_id, (peer_id, revision)) in shown {
            let found = match local_regions.get(region_id) {
                // The published peer has since been replaced by a newer peer of the region.
                Some(entry) if entry.peer.id != peer_id => continue,
                Some(entry) => revision_of(&entry.region),
                None => match read_region_state(&engines.kv, region_id) {
                    Ok(Some(state)) if state.state() == PeerState::Tombstone => continue,
                    // The store will recreate the region when it reapplies the split that created
                    // the region.
                    Ok(None) if region_id >= FIRST_ALLOCATED_ID => continue,
                    Ok(_) => 0,
                    Err(error) => return self.report_unreadable(store_id, &error),
                },
            };
            if found >= revision {
                continue;
            }
            if let Some(commit) = unapplied_change(engines, region_id) {
                let pending = PendingChange {
                    peer_id,
                    revision,
                    commit,
                };
                self.pending_changes.insert((store_id, region_id), pending);
            } else {
                self.report(Violation::MembershipTakenBack {
                    region_id,
                    store_id,
                    shown: revision,
                    found,
                });
            }
        }
    }

    /// Reports that the disk of a store cannot be read.
    pub fn report_unreadable(&mut self, store_id: u64, error: &strata_storage::Error) {
        let reason = error.to_string();
        // Ignore injected errors: the checker's read may trigger an error that was meant for the
        // store.
        if !reason.contains(INJECTED) {
            self.report(Violation::StoreStopped { store_id, reason });
        }
    }
}
