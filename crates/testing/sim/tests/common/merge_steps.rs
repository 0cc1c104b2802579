//! Helpers that drive a merge one step at a time, in place of the scheduler. A merge joins a source
//! region to a target region. Its steps (`Expect`, `Freeze`, `Seal`, `Thaw`, `Absorb` and
//! `Release`) are described in `raftstore/src/admin/merge/mod.rs`.

use strata_proto::metapb::Region;
use strata_proto::raft_serverpb::{PeerState, RegionLocalState};
use strata_proto::stratapb::merge_command::Step;
use strata_proto::stratapb::{MergeAttempt, MergeCommand, MergeStatus};
use strata_raftstore::{
    PeerChange, PeerChangeKind, RegionResponse, RequestBody, merged_message, split_ids,
};
use strata_sim::{
    AttemptResult, CallOptions, Cluster, ClusterOptions, Envelope, FilterAction, FilterId,
};
use strata_storage::{read_apply_state, read_region_state};

use super::{SECOND, move_leader, ms, short_logs, started_with};

/// The result of a scenario. An error describes a violation. If a scenario fails to set up the
/// situation that it tests, it panics instead.
pub type Checked<T = ()> = Result<T, String>;

/// A key in the source region, whose range is `k` to `k5`.
pub const SOURCE_KEY: &str = "k1";
/// A key in the target region, whose range starts at `k5`.
pub const TARGET_KEY: &str = "k9";

/// Returns an error that names `property` if `holds` is false.
pub fn require(holds: bool, property: &str) -> Checked {
    holds.then_some(()).ok_or(format!("violated: {property}"))
}

/// Returns the merge status of a region's peer on a store, or the default if there is no such peer.
pub fn status(cluster: &Cluster, store: u64, region_id: u64) -> MergeStatus {
    let shards = cluster
        .store(store)
        .core
        .iter()
        .flat_map(|core| core.shards());
    let mut peers = shards.flat_map(|shard| shard.peers());
    let peer = peers.find(|peer| peer.region_id() == region_id);
    peer.map(|peer| peer.merge_status()).unwrap_or_default()
}

/// Returns the `RegionLocalState` that a store has persisted for a region.
pub fn record(cluster: &Cluster, store: u64, region_id: u64) -> RegionLocalState {
    let record = read_region_state(&cluster.store(store).engines.kv, region_id);
    record.unwrap().expect("the store has a record")
}

/// Returns a merge attempt with the current epochs of the two regions.
pub fn attempt_of(source: &Region, target: &Region) -> MergeAttempt {
    MergeAttempt {
        source_id: source.id,
        source_epoch: source.region_epoch,
        target_id: target.id,
        target_version: target.region_epoch.unwrap().version,
    }
}

/// Returns the request for a step, and the region to send it to.
pub fn request_of(step: Step, attempt: MergeAttempt) -> (u64, RequestBody) {
    let region_id = match step {
        Step::Freeze | Step::Seal | Step::Thaw => attempt.source_id,
        _ => attempt.target_id,
    };
    let command = MergeCommand {
        step: step.into(),
        attempt: Some(attempt),
        ..MergeCommand::default()
    };
    (region_id, RequestBody::Merge(command))
}

/// Returns a request that splits a region at one key.
pub fn split_request(cluster: &mut Cluster, region_id: u64, key: &[u8]) -> RequestBody {
    let count = split_ids(&cluster.current_region(region_id), 1);
    let ids = Vec::from_iter((0..count).map(|_| cluster.take_peer_id()));
    RequestBody::Split {
        keys: vec![key.to_vec().into()],
        ids: ids[0]..ids[0] + count,
        keep_until_ms: 0,
    }
}

/// Notifies every peer of a region that the region has been merged into another, as the scheduler
/// would.
pub fn report_merged(cluster: &mut Cluster, region_id: u64) {
    for store in cluster.store_ids() {
        let Some(core) = &cluster.store(store).core else {
            continue;
        };
        let regions = core.local_regions().load();
        let peer = regions.get(region_id).map(|entry| entry.peer);
        if let Some(peer) = peer.or(regions.creating.get(&region_id).copied()) {
            cluster.inject(store, merged_message(region_id, Some(peer)));
        }
    }
}

/// Three stores with short logs, and two adjacent regions. Store 1 leads the source, and store 2
/// leads the target.
pub struct Pair {
    pub cluster: Cluster,
    pub source: u64,
    pub target: u64,
    pub attempt: MergeAttempt,
    filters: Vec<FilterId>,
}

impl Pair {
    pub fn new(seed: u64) -> Self {
        Self::prepared(seed, |_| ()).0
    }

    /// Creates the cluster and its two regions. Calls `prepare` before the source region is split
    /// off from the target region.
    pub fn prepared<T>(seed: u64, prepare: impl FnOnce(&mut Self) -> T) -> (Self, T) {
        let cluster = started_with(ClusterOptions {
            store: short_logs(10),
            membership_changes: true,
            ..ClusterOptions::new(3, seed)
        });
        let mut pair = Pair {
            source: 0,
            target: cluster.region_of(b"k").id,
            attempt: MergeAttempt::default(),
            filters: Vec::new(),
            cluster,
        };
        let prepared = prepare(&mut pair);
        pair.split(pair.target, "k");
        pair.split(pair.target, "k5");
        pair.source = pair.cluster.region_of(b"k").id;
        for (key, leader) in [(SOURCE_KEY, 1), (TARGET_KEY, 2)] {
            move_leader(&mut pair.cluster, key, leader);
            pair.cluster.put(key, "old");
        }
        pair.cluster.run_for(ms(300));
        pair.renew_attempt();
        (pair, prepared)
    }

    /// Replaces the merge attempt with one that has the current epochs of both regions.
    pub fn renew_attempt(&mut self) {
        let [source, target] = [self.source, self.target].map(|id| self.cluster.current_region(id));
        self.attempt = attempt_of(&source, &target);
    }

    /// Runs until a condition holds, or a checker reports a violation.
    pub fn wait(&mut self, what: &str, holds: impl Fn(&Cluster) -> bool) -> Checked {
        let has_failed = |cluster: &Cluster| !cluster.checker.violations().is_empty();
        let ended = (self.cluster).run_until(30 * SECOND, |c| has_failed(c) || holds(c));
        assert!(
            ended,
            "seed {}: never happened: {what}",
            self.cluster.options.seed
        );
        let violation = self.cluster.checker.violations().first();
        violation.map_or(Ok(()), |violation| Err(violation.to_string()))
    }

    /// Sends a request to a region's leader, and waits for the result.
    pub fn call(&mut self, region_id: u64, body: RequestBody) -> AttemptResult {
        let cluster = &mut self.cluster;
        assert!(cluster.run_until(20 * SECOND, |c| c.leader_of(region_id).is_some()));
        let leader = cluster.leader_of(region_id).unwrap();
        let call = cluster.call(leader, region_id, body, &CallOptions::default());
        cluster.wait_for(call)
    }

    /// Requests a merge step, and returns whether the step was executed.
    pub fn try_step(&mut self, step: Step) -> bool {
        let (region_id, body) = request_of(step, self.attempt);
        let result = self.call(region_id, body);
        matches!(result, AttemptResult::Responded(RegionResponse::Done))
    }

    pub fn step(&mut self, step: Step) {
        assert!(self.try_step(step), "{step:?} is refused");
    }

    /// Sends `Expect` to the target, and waits until it is applied on the given stores.
    pub fn expect_on(&mut self, stores: &[u64]) -> Checked {
        self.step(Step::Expect);
        let target = self.target;
        self.wait("the target expects", |c| {
            (stores.iter()).all(|store| status(c, *store, target).expects.is_some())
        })
    }

    /// Freezes the source region, and waits until store 3 has applied `Freeze`.
    pub fn freeze(&mut self) -> Checked {
        self.step(Step::Freeze);
        let source = self.source;
        self.wait("store 3 freezes", |c| status(c, 3, source).frozen.is_some())
    }

    /// Waits until the given stores have completely destroyed their replicas of the source region.
    pub fn wait_until_gone(&mut self, stores: &[u64]) -> Checked {
        let source = self.source;
        self.wait("the source is destroyed", |c| {
            stores.iter().all(|store| {
                let state = read_apply_state(&c.store(*store).engines.kv, source).unwrap();
                state.is_none() && record(c, *store, source).state() == PeerState::Tombstone
            })
        })
    }

    /// Waits until the source region has applied `Thaw`, which abandons the merge. Then sends
    /// `Release` to the target region.
    pub fn wait_until_abandoned(&mut self) -> Checked {
        let (source, target, epoch) = (self.source, self.target, self.attempt.source_epoch);
        self.wait("the source thaws", |c| {
            let entry = c.leader_of(target).and_then(|id| c.store(id).entry(source));
            entry.is_some_and(|entry| entry.region.region_epoch != epoch)
        })?;
        self.step(Step::Release);
        Ok(())
    }

    pub fn split(&mut self, region_id: u64, key: &str) {
        let body = split_request(&mut self.cluster, region_id, key.as_bytes());
        let result = self.call(region_id, body);
        assert!(matches!(result, AttemptResult::Responded(_)), "{result:?}");
    }

    /// Removes the target's peer from store 3, or adds a new one there.
    pub fn change_target_on_store_3(&mut self, kind: PeerChangeKind) {
        let region = self.cluster.current_region(self.target);
        let peer = region.peer_on(3).copied();
        let peer = peer.unwrap_or_else(|| strata_proto::metapb::Peer {
            id: self.cluster.take_peer_id(),
            store_id: 3,
            ..Default::default()
        });
        let changes = vec![PeerChange { kind, peer }];
        let result = self.call(self.target, RequestBody::ChangePeers { changes });
        assert!(matches!(result, AttemptResult::Responded(_)), "{result:?}");
    }

    /// Writes to the target region until its leader has compacted the log entries that store 3
    /// needs next.
    pub fn compact_past_store_3(&mut self) -> Checked {
        (0..30).for_each(|number| self.cluster.put(TARGET_KEY, &number.to_string()));
        let target = self.target;
        self.wait("the log is compacted", |c| {
            super::truncated(c, 2, target) > c.last_index(3, target)
        })
    }

    /// Drops the messages that `is_lost` selects.
    pub fn lose(&mut self, is_lost: impl Fn(&Envelope<'_>) -> bool + 'static) -> FilterId {
        let filter = (self.cluster.network).add_filter(move |envelope| match is_lost(envelope) {
            true => FilterAction::Drop,
            false => FilterAction::Pass,
        });
        self.filters.push(filter);
        filter
    }

    /// Heals the cluster, and runs all final checks.
    pub fn finish(mut self) -> Checked {
        for filter in &self.filters {
            self.cluster.network.remove_filter(*filter);
        }
        self.cluster.heal();
        self.wait("no peer is merging", |c| c.why_merging().is_none())?;
        self.wait("the replicas converge", |c| c.why_unconverged().is_none())?;
        let violations = self.cluster.finish().map(drop);
        violations.map_err(|violations| violations[0].to_string())
    }
}
