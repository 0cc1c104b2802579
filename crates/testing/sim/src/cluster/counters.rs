//! Counts the rare situations that a run has reached. The counts show coverage: a run that passes
//! without reaching any such situation proves little.
//!
//! Most counters come from the stores' metrics, which are collected whenever a store's process
//! ends. The simulator derives the other counters from responses, crashes and the leaders'
//! messages.

use std::collections::BTreeMap;

use strata_raftstore::{CommandOutcome, Error, LocalRegions, RegionResponse};
use strata_storage::{Engines, MemEngine, read_apply_state, read_raft_state};

macro_rules! counters {
    ($type:ident: $($(#[$doc:meta])* $name:ident $words:literal,)*) => {
        /// How often a run has reached each of these rare situations.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct $type {
            $($(#[$doc])* pub $name: u64,)*
        }

        impl $type {
            /// Returns the label and value of every counter, in a fixed order.
            #[must_use]
            pub fn rows(&self) -> Vec<(&'static str, u64)> {
                vec![$(($words, self.$name),)*]
            }

            /// Adds the counters of another run.
            pub fn add(&mut self, other: &Self) {
                $(self.$name += other.$name;)*
            }
        }
    };
}

pub(crate) use counters;

counters! {
    Counters:
    /// Elections won by a different peer than the previous leader.
    leader_changes "leader changes",
    /// Reads served under a lease.
    lease_reads "lease reads",
    /// Reads that a majority has confirmed without a ReadIndex round.
    confirmed_reads "confirmed reads",
    /// Reads that a leader served after a ReadIndex round.
    read_index_reads "ReadIndex reads",
    /// Reads that a follower served after a ReadIndex round.
    follower_reads "follower reads",
    /// Appends that replaced entries of an earlier leader.
    log_conflicts "conflicting log overwritten",
    /// Log syncs that completed while none of the store's Raft shards was waiting for a sync.
    quiet_syncs "synced logs that no shard waited for",
    /// Snapshots installed.
    snapshots_installed "snapshots installed",
    /// Snapshot streams that resumed a transfer at the point where an earlier stream had broken.
    snapshots_resumed "snapshots resumed",
    /// Crashes of a store that was installing a snapshot.
    crash_while_installing "crashes while installing a snapshot",
    /// Power cuts after which applied entries must be replayed from the log.
    crashes_with_lagging_data "crashes with kv behind",
    /// Power cuts that left the data engine's applied index above the Raft engine's commit index.
    crash_kv_ahead "crashes with kv ahead of the raft engine's tail",
    /// Duplicate session operations that were not executed again, counted on each replica.
    duplicates_suppressed "duplicates suppressed by a session",
    /// Sessions that expired according to the region clock, counted on each replica.
    sessions_expired "session expired",
    /// Sessions that were removed because a region had too many, counted on each replica.
    sessions_evicted "sessions evicted by their number",
    /// Membership changes that were acknowledged while a link between members was cut.
    conf_changes_in_partition "conf changes during a partition",
    /// Region splits.
    splits "splits",
    /// Regions that were absorbed, counted on each replica.
    merges "merges",
    /// Abandoned merges: a region was frozen for a merge and then unfrozen. Counted on each
    /// replica.
    merges_abandoned "merges abandoned",
    /// Number of times that an idle peer went to sleep.
    sleeps "peers fallen asleep",
    /// Finished scheduler operators that changed the replicas of a region.
    operators "replica operators finished",
    /// Stores that joined the cluster.
    joins "stores joined",
    /// Stores that a rolling upgrade brought to the newest cluster level while faults were still
    /// being injected.
    upgrades "stores upgraded under faults",
    /// Handshakes that one of the two stores refused.
    handshakes_refused "handshakes refused",
    /// Stores that moved to a new address.
    addresses_changed "addresses changed",
    /// Handshakes that a store refused because their sender was a clone.
    clones_refused "clones refused",
    /// Stores that got their original data directory back.
    directories_returned "data directories returned",
    /// Stores that restarted on an older copy of their data directory.
    directories_reverted "data directories reverted",
    /// Leader transfers that a store started during its shutdown.
    leaders_evacuated "leaders evacuated",
    /// Writes that were rejected because a disk was nearly full.
    disk_full_refusals "writes refused by a full disk",
    /// Writes that waited for a store's write rate limit.
    writes_throttled "writes throttled",
    /// Timestamp batches that were allocated and checked.
    timestamps "timestamp batches",
    /// Requests that a store dropped because their deadline passed while they waited.
    deadline_drops "requests dropped at their deadline",
    /// Writes that a client cancelled after they were proposed, but before the store responded.
    cancelled_proposals "writes cancelled after their proposal",
    /// Raw requests that a client sent on a `BatchCommands` stream.
    streamed_requests "requests sent on a stream",
    /// Compare-and-swaps that failed because the value was not the expected one.
    swaps_failed "CAS failed",
    /// Compactions in which a leader deleted entries that another member still lacked. Members on
    /// wiped stores do not count.
    compacted_past_follower "log compacted past a follower",
    /// Vote requests that were ignored because a leader may hold a lease.
    votes_withheld "votes withheld by a lease",
    /// Requests and responses that were lost between clients and stores.
    lost_to_clients "requests and answers lost",
    /// Faults that took effect, excluding leader transfers, splits and membership changes.
    faults "faults",
}

impl Counters {
    /// Adds the metrics of one store process.
    pub(crate) fn add_metrics(&mut self, metrics: &[(&'static str, &'static str, u64)]) {
        let mut replica_reads = 0;
        for (name, _, value) in metrics {
            let counter = match *name {
                "reads_lease" => &mut self.lease_reads,
                "reads_confirmed" => &mut self.confirmed_reads,
                "reads_index" => &mut self.read_index_reads,
                "reads_replica" => {
                    replica_reads = *value;
                    &mut self.follower_reads
                }
                "log_conflicts" => &mut self.log_conflicts,
                "snapshots_installed" => &mut self.snapshots_installed,
                "session_repeats" => &mut self.duplicates_suppressed,
                "sessions_expired" => &mut self.sessions_expired,
                "sessions_evicted" => &mut self.sessions_evicted,
                "merges_total" => &mut self.merges,
                "merges_abandoned_total" => &mut self.merges_abandoned,
                "peer_sleeps_total" => &mut self.sleeps,
                "votes_withheld" => &mut self.votes_withheld,
                "requests_disk_full" => &mut self.disk_full_refusals,
                "writes_throttled_total" => &mut self.writes_throttled,
                _ => continue,
            };
            *counter += value;
        }
        assert!(
            replica_reads <= self.read_index_reads,
            "{replica_reads} reads after a read index were served by followers, of {} in all",
            self.read_index_reads
        );
        self.read_index_reads -= replica_reads;
    }

    /// Counts a response. `waited` is true if time has passed since the request arrived.
    pub(crate) fn add_response(&mut self, result: &Result<RegionResponse, Error>, waited: bool) {
        match result {
            Err(Error::DeadlineExceeded) => self.deadline_drops += u64::from(waited),
            Ok(RegionResponse::Written(outcomes)) => {
                let failed = |outcome: &&CommandOutcome| {
                    matches!(
                        outcome,
                        CommandOutcome::CompareAndSwap {
                            succeeded: false,
                            ..
                        }
                    )
                };
                self.swaps_failed += outcomes.iter().filter(failed).count() as u64;
            }
            _ => {}
        }
    }

    /// Classifies a power cut by the state of the engines afterwards. `published` holds the applied
    /// index of each region before the power cut.
    pub(crate) fn add_crash(&mut self, engines: &Engines<MemEngine>, published: &[(u64, u64)]) {
        let (mut behind, mut ahead) = (false, false);
        for (region_id, published) in published {
            let applied = read_apply_state(&engines.kv, *region_id).ok().flatten();
            let log = read_raft_state(&engines.raft, *region_id).ok().flatten();
            let applied = applied.map_or(0, |state| state.applied_index);
            let log = log.and_then(|state| state.hard_state);
            behind |= applied < *published;
            ahead |= log.is_some_and(|hard_state| applied > hard_state.commit);
        }
        self.crashes_with_lagging_data += u64::from(behind);
        self.crash_kv_ahead += u64::from(ahead);
    }
}

/// Returns the applied index of each region of a store.
pub(crate) fn applied_indexes(local_regions: &LocalRegions) -> Vec<(u64, u64)> {
    let applied = |entry: &std::sync::Arc<strata_raftstore::LocalRegion>| {
        (entry.region.id, entry.view.numbers().applied)
    };
    local_regions.iter().map(applied).collect()
}

/// Counts leader changes.
#[derive(Debug, Default)]
pub(crate) struct LeaderChanges {
    /// The last term that had a leader, and that leader, by region.
    last: BTreeMap<u64, (u64, u64)>,
    pub(crate) count: u64,
}

impl LeaderChanges {
    /// Records the first message that a leader sends in its term.
    pub(crate) fn on_leader(&mut self, region_id: u64, term: u64, peer_id: u64) {
        let last = self.last.entry(region_id).or_insert((term, peer_id));
        if term > last.0 {
            self.count += u64::from(last.1 != peer_id);
            *last = (term, peer_id);
        }
    }
}
