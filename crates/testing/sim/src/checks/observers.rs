//! Passes the cluster's events to the checkers that run during the simulation.
//!
//! Most checkers use only messages and disks. Three checks also need the store's in-memory state:
//! the check of leases, the check of deadlines, and the check that no read sees discarded data.
//!
//! | checker | checks |
//! |---|---|
//! | `online` | leaders; applied entries; replicas; crashes and starts |
//! | `promises` | messages; crashes; starts |
//! | `commits` | commit indexes of leaders against the disks of their voters |
//! | `leases` | the first message of each leader against the leases of all others |
//! | `freshness` | reads against the applied indexes of all replicas |
//! | `merges` | region records and seals |
//! | here | writes after their deadline; memberships of the Raft cores |

use strata_proto::eraftpb::ConfState;
use strata_proto::metapb::Region;
use strata_proto::raft_serverpb::{PeerState, RaftMessage, RegionLocalState};
use strata_raft::Storage as _;
use strata_raftstore::{Peer, StoreEvent};
use strata_storage::{
    Change, Engines, MemEngine, RecordKind, WriteBatch, conf_state_of, keys, read_raft_state,
    record,
};

use crate::checks::commits::{VoterDisk, check_commit};
use crate::checks::promises::RecoveredState;
use crate::checks::violation::Violation;
use crate::clients::calls::Call;
use crate::cluster::Cluster;
use crate::cluster::store::SimStore;

impl Cluster {
    /// Checks the peers of a store that has just started.
    pub(crate) fn observe_start(&mut self, id: u64) {
        let store = &self.stores[&id];
        let mut found = Vec::new();
        for peer in store.peers() {
            let region_id = peer.region_id();
            let applied = peer.apply_state().applied_index;
            self.freshness.on_start(id, region_id, applied);
            // Skip a store that is not admitted to the cluster. Such a store was wiped, so it is
            // expected to have lost its term, vote and log.
            if store.options.admitted {
                let names = (region_id, peer.raft().status().id);
                let recovered = recovered_state(peer);
                found.extend(
                    self.promises
                        .on_start((id, store.generation), names, &recovered)
                        .err(),
                );
            }
        }
        self.checker.report_all(found);
    }

    /// Checks the state of a store's engines after a crash.
    pub(crate) fn observe_crash(&mut self, id: u64, engines: &Engines<MemEngine>) {
        self.checker.on_crash(id, engines);
        match self.promises.on_crash(id, engines) {
            Ok(found) => self.checker.report_all(found),
            Err(error) => self.checker.report_unreadable(id, &error),
        }
    }

    /// Checks a message that a store sends.
    pub(crate) fn observe_message(&mut self, from: u64, message: &RaftMessage) {
        let store = &self.stores[&from];
        let region_id = message.region_id;
        let recovered = || find_peer(store, region_id).map(recovered_state);
        let kept = self
            .promises
            .on_send((from, store.generation), message, recovered);
        let mut found: Vec<Violation> = kept.err().into_iter().collect();
        found.extend(self.led_terms.check_transfer(message).err());
        found.extend(self.commits.check_order(message).err());
        // Do not check the commits of a sealed region, because its voters may be destroyed without
        // a membership change.
        if let Some(entry) = store.entry(region_id)
            && !self.merges.is_sealed(region_id)
            && let Some(commit) = self.commits.on_send(message, &entry.region)
        {
            let term = message.message.as_ref().map_or(0, |inner| inner.term);
            let disk = |id: u64| {
                let store = self.stores.get(&id)?;
                match store.options.admitted {
                    true => Some(VoterDisk::Present {
                        raft: store.engines.raft.durable(),
                        kv: store.engines.kv.durable(),
                    }),
                    false => Some(VoterDisk::Lost {
                        last_index: self.lost_logs.get(&(id, region_id)).copied().unwrap_or(0),
                    }),
                }
            };
            found.extend(check_commit(&entry.region, (term, commit), disk).err());
        }
        self.checker.report_all(found);
        if let Some(term) = self.led_terms.on_send(message) {
            self.check_leases(from, region_id, term);
        }
    }

    /// Checks a batch that an apply shard has written to the data engine. The log must be synced up
    /// to the batch's applied indexes (rule `apply-after-sync`), because the batch may survive a
    /// crash.
    pub(crate) fn observe_apply(&mut self, id: u64, batch: &WriteBatch) {
        self.observe_merges(id, batch);
        self.learn_regions(batch);
        self.observe_commits(batch);
        let named = self.freshness.on_write(id, batch);
        self.observe_locks(batch);
        let states = states_written(batch);
        // Skip regions that are installing a snapshot: the install writes the data engine first, so
        // the applied index is briefly ahead of the log (rule `install-repeated`).
        let installs = |region_id| states.contains(&(region_id, PeerState::Applying));
        for (region_id, applied) in named {
            if installs(region_id) {
                continue;
            }
            let durable = self.stores[&id].engines.raft.durable();
            let log = read_raft_state(&durable, region_id).ok().flatten();
            let last = log.map_or(0, |state| state.last_index);
            self.checker.check_applied(id, region_id, applied, last);
        }
    }

    /// Records the regions for which a store must no longer serve reads. These are the regions
    /// whose peer on the store is gone or is installing a snapshot. Called before the store handles
    /// `events`.
    pub(crate) fn observe_reads(&mut self, id: u64, events: &[StoreEvent]) {
        let store = &self.stores[&id];
        let gone = |region_id: &u64| {
            let entry = store.entry(*region_id);
            let installing = entry.is_none_or(|entry| entry.view.is_installing());
            installing || find_peer(store, *region_id).is_none()
        };
        let regions = events.iter().filter_map(|event| match event {
            StoreEvent::Serve(task) => Some(task.region.id),
            _ => None,
        });
        self.discarded_regions = regions.filter(gone).collect();
    }

    /// Checks after each step that the store has not proposed a write past its deadline. After a
    /// tick, also checks that no expired write is still queued.
    pub(crate) fn check_deadlines(&mut self, id: u64, ticked: bool) {
        if self.pending_writes.is_empty() {
            return;
        }
        let now = self.stores[&id].clock.monotonic(self.queue.now());
        let mut late = Vec::new();
        self.pending_writes.retain(|call, write| {
            if write.store != id {
                return true;
            }
            let token = self.calls.get(call).is_some_and(Call::has_token);
            let waits = write.waiting.is_waiting(token);
            let proposed = !waits && self.outstanding.contains_key(call);
            let passed = if waits {
                write.deadline <= now && ticked
            } else {
                write.deadline < now
            };
            if passed && (waits || proposed) {
                late.push((*call, proposed));
            }
            waits
        });
        for (call, proposed) in late {
            let store_id = id;
            self.checker.report(match proposed {
                true => Violation::ProposedPastDeadline { store_id, call },
                false => Violation::KeptPastDeadline { store_id, call },
            });
        }
    }

    /// Checks at the end of a run that the Raft core of every replica has the same membership as
    /// its region.
    pub(crate) fn check_memberships(&self) -> Vec<Violation> {
        let mut found = Vec::new();
        for (id, store) in &self.stores {
            for peer in store.peers() {
                let region_id = peer.region_id();
                let Some(entry) = store.entry(region_id) else {
                    continue;
                };
                let expected = sorted(conf_state_of(&entry.region));
                let own = sorted(peer.raft().status().conf_state);
                if own != expected {
                    found.push(Violation::MembershipDiffers {
                        region_id,
                        store_id: *id,
                        detail: format!("raft has {own:?}, the region {expected:?}"),
                    });
                }
            }
        }
        found
    }
}

/// Returns the region states that a batch writes, by region.
pub(crate) fn states_written(batch: &WriteBatch) -> Vec<(u64, PeerState)> {
    let states = region_states(batch);
    states
        .map(|(region_id, state)| (region_id, state.state()))
        .collect()
}

/// Returns the new and changed regions that a batch writes.
pub(crate) fn regions_written(batch: &WriteBatch) -> Vec<Region> {
    let states = region_states(batch).map(|(_, state)| state);
    let normal = states.filter(|state| state.state() == PeerState::Normal);
    normal.filter_map(|state| state.region).collect()
}

/// Returns the region records that a batch writes, by region.
pub(crate) fn region_states(batch: &WriteBatch) -> impl Iterator<Item = (u64, RegionLocalState)> {
    batch.changes().iter().filter_map(|change| match change {
        Change::Put { key, value, .. } => {
            let region_id = keys::parse_region_state(key)?;
            let kind = RecordKind::RegionLocalState;
            let state: RegionLocalState = record::decode(kind, key, &value.joined())
                .unwrap_or_else(|error| panic!("a batch with a corrupt record: {error}"));
            Some((region_id, state))
        }
        _ => None,
    })
}

fn find_peer(store: &SimStore, region_id: u64) -> Option<&Peer<MemEngine>> {
    store.peers().find(|peer| peer.region_id() == region_id)
}

fn recovered_state(peer: &Peer<MemEngine>) -> RecoveredState {
    RecoveredState {
        hard_state: peer.raft().hard_state(),
        last_index: peer.raft().storage().last_index().unwrap_or(0),
    }
}

/// Normalizes a membership for comparison: sorts it and clears `auto_leave`, which regions do not
/// store.
fn sorted(mut state: ConfState) -> ConfState {
    state.voters.sort_unstable();
    state.voters_outgoing.sort_unstable();
    state.learners.sort_unstable();
    state.learners_next.sort_unstable();
    state.auto_leave = false;
    state
}
