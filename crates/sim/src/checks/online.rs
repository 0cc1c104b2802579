//! Checks a cluster while it runs, and collects the violations of all checkers.
//!
//! Raft      Checks the safety properties with every message and applied entry
//!           ([`raft_checker`](crate::checks::raft)).
//! Leaders   A peer that sends appends, heartbeats, snapshots or leader transfers leads its term. There is
//!           at most one in each term of a region.
//! Crashes   After a crash the synced log reaches the applied index, unless a snapshot is being installed or
//!           the peer is destroyed.
//! Replicas  Replicas with the same applied index have the same checksum. They are compared regularly.
//! Starts    A restarted peer has at least the epoch that it had published before. If not, its log must hold
//!           the change of the region as committed (rule `change-committed-for-good`).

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

/// The state of the checks, and the violations so far.
#[derive(Debug, Default)]
pub struct OnlineChecker {
    /// Leader of each region and term.
    leaders: BTreeMap<(u64, u64), u64>,
    pub(crate) changes: LeaderChanges,
    /// By store and region: the peer and the region's [`revision_of`] that the store had published at its
    /// end.
    shown: BTreeMap<(u64, u64), (u64, u64)>,
    /// By store and region: changes that the store had published, and must apply again after its start.
    pending_changes: BTreeMap<(u64, u64), PendingChange>,
    raft: RaftChecker,
    /// By region and applied index: the first store that was compared, and its checksum.
    checksums: BTreeMap<u64, BTreeMap<u64, (u64, u32)>>,
    violations: Vec<Violation>,
}

/// A number that rises with every change of a region: the sum of its epoch.
fn revision_of(region: &Region) -> u64 {
    let epoch = region.region_epoch.unwrap_or_default();
    epoch.conf_ver + epoch.version
}

/// The commit index on the disk, if the log holds a committed change of the region that is not applied.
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
            // The entry of a split has a context.
            entry.entry_type() != EntryType::EntryNormal || !entry.context.is_empty()
        })
    });
    has_change.then_some(to)
}

/// A change of a region that a store has to apply again.
#[derive(Clone, Copy, Debug)]
struct PendingChange {
    peer_id: u64,
    revision: u64,
    /// The commit index on the disk at the start. The change is applied once the applied index reaches it.
    commit: u64,
}

impl OnlineChecker {
    /// Notes a violation.
    pub fn report(&mut self, violation: Violation) {
        // One violation fails the run, and many would hide the first.
        const KEPT_MAX: usize = 16;
        // Stops are counted alone, so that other violations before them do not hide them.
        let stop = matches!(violation, Violation::StoreStopped { .. });
        let same_sort = |one: &&Violation| matches!(one, Violation::StoreStopped { .. }) == stop;
        if self.violations.iter().filter(same_sort).count() < KEPT_MAX {
            self.violations.push(violation);
        }
    }

    /// Notes violations.
    pub fn report_all(&mut self, violations: impl IntoIterator<Item = Violation>) {
        violations.into_iter().for_each(|one| self.report(one));
    }

    /// The violations so far.
    #[must_use]
    pub fn violations(&self) -> &[Violation] {
        &self.violations
    }

    /// Number of terms with a leader, over all regions.
    #[must_use]
    pub fn terms_led(&self) -> usize {
        self.leaders.len()
    }

    /// Checks a message that leaves a store.
    pub fn on_send(&mut self, envelope: &RaftMessage) {
        if let Some(violation) = self.raft.on_send(envelope) {
            self.report(violation);
        }
        self.check_leader(envelope);
    }

    /// Checks work for an apply shard of a store. `term_of` returns the present term of a region's peer
    /// there.
    pub fn on_apply(
        &mut self,
        store: (u64, u64),
        work: &ApplyWork,
        term_of: impl Fn(u64) -> Option<u64>,
    ) {
        for task in &work.tasks {
            match task {
                ApplyTask::Entries(task) => {
                    // A peer that is missing in the directory is about to be destroyed.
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
                ApplyTask::Destroy { region_id, .. } => {
                    self.raft.on_replaced(store.0, *region_id);
                }
            }
        }
    }

    /// Compares the checksum of a replica with those of others at the same applied index.
    pub fn on_checksum(&mut self, region_id: u64, store_id: u64, index: u64, sum: u32) {
        /// Indexes that are kept for a region: replicas are seldom farther apart.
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

    /// Checks the engines that a crash has left.
    pub fn on_crash(&mut self, store_id: u64, engines: &Engines<MemEngine>) {
        let states = match read_all_region_states(&engines.kv) {
            Ok(states) => states,
            Err(error) => return self.report_unreadable(store_id, &error),
        };
        for region_id in states
            .iter()
            // Between the two batches of an install the kv engine is ahead (rule `install-repeated`),
            // and the data of a destroyed peer is cleared after its log (rule `tombstone-before-log`).
            .filter(|state| state.state() == PeerState::Normal)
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

    /// Checks that a store has synced the log of a region, which ends at `last`, up to the applied
    /// index (rule `apply-after-sync`).
    pub fn check_applied(&mut self, store_id: u64, region_id: u64, applied: u64, last: u64) {
        // The log of a region that was created by a split begins after this index, and is empty at first.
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

    /// Notes the regions that a store has published when it ends. `engines` are those before the crash.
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

    /// Forgets the published regions of a store that has lost its folder.
    pub fn forget(&mut self, store_id: u64) {
        self.shown.retain(|(id, _), _| *id != store_id);
        self.pending_changes.retain(|(id, _), _| *id != store_id);
    }

    /// Compares the regions with which a store starts with those that it had published before.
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
                // A later peer has replaced the published one.
                Some(entry) if entry.peer.id != peer_id => continue,
                Some(entry) => revision_of(&entry.region),
                None => match read_region_state(&engines.kv, region_id) {
                    Ok(Some(state)) if state.state() == PeerState::Tombstone => continue,
                    // A split creates the region again when its entry is applied.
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

    /// Notes that the disk of a store cannot be read.
    pub fn report_unreadable(&mut self, store_id: u64, error: &strata_storage::Error) {
        let reason = error.to_string();
        // An injected error that was meant for the store may hit the checker.
        if !reason.contains(INJECTED) {
            self.report(Violation::StoreStopped { store_id, reason });
        }
    }
}
