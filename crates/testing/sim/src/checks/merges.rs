//! Checks the following invariants of merges whenever a store writes a region's record or a seal.
//! Also tracks which regions have been merged away.
//!
//! 1. A region's end key never changes. For every key, the version of the region that holds it only
//!    increases.
//! 2. Once a source is sealed, each of its replicas is durably frozen or destroyed. On each of the
//!    source's stores, the target's replica either expects the source or has absorbed it. The
//!    regions on a store never overlap, apart from tombstones. (`faults::splits` checks that no key
//!    is served twice.)
//! 3. A store keeps its replica of the source as long as its replica of the target can still absorb
//!    the source.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use strata_proto::metapb::Region;
use strata_proto::raft_serverpb::{PeerState, RegionLocalState};
use strata_proto::stratapb::MergeAttempt;
use strata_storage::snapshot::overlaps;
use strata_storage::{
    Cf, EngineError, Fault, MemEngine, RecordKind, WriteBatch, keys, read_all_region_states,
    record, supersedes,
};

use crate::checks::freshness::apply_states;
use crate::checks::observers::region_states;
use crate::checks::violation::Violation;
use crate::cluster::Cluster;
use crate::faults::splits::first_overlap;

/// The merges of a run.
#[derive(Debug, Default)]
pub(crate) struct Merges {
    /// For each source region, the latest merge attempt that froze the source, and the source's
    /// metadata at that time.
    frozen: BTreeMap<u64, (MergeAttempt, Region)>,
    /// Like `frozen`, but for the sources that are sealed.
    sealed: BTreeMap<u64, (MergeAttempt, Region)>,
    /// The source regions that have been absorbed on at least one store.
    pub(crate) absorbed: BTreeMap<u64, Region>,
}

impl Merges {
    pub(crate) fn is_sealed(&self, region_id: u64) -> bool {
        self.sealed.contains_key(&region_id)
    }
}

impl Cluster {
    /// Returns the number of regions that were merged away.
    #[must_use]
    pub fn merged_regions(&self) -> usize {
        self.merges.absorbed.len()
    }

    /// Checks invariant 1 for a region whose range has just changed. If the region has absorbed a
    /// source, removes the source from the simulator's list of regions.
    pub(crate) fn on_range_changed(&mut self, before: &Region, region: &Region) {
        let mut problems = Vec::new();
        if before.end_key != region.end_key {
            problems.push(format!(
                "the end key of {before:?} has changed in {region:?}"
            ));
        }
        let is_covered = |other: &mut Region| {
            region.start_key < before.start_key && other.id != region.id && overlaps(region, other)
        };
        for source in self.regions.extract_if(.., is_covered) {
            if !supersedes(region, &source) || !self.merges.is_sealed(source.id) {
                problems.push(format!(
                    "{region:?} covers {source:?}, which is not sealed or newer"
                ));
            }
            self.freshness.on_absorbed(source.id);
            self.merges.absorbed.insert(source.id, source);
        }
        (self.checker).report_all(problems.into_iter().map(Violation::Merge));
    }

    /// Checks invariants 2 and 3 after a store has written a batch.
    pub(crate) fn observe_merges(&mut self, id: u64, batch: &WriteBatch) {
        let mut has_records = false;
        for (region_id, state) in region_states(batch) {
            has_records = true;
            let conf_ver = |attempt: &MergeAttempt| attempt.source_epoch.map(|e| e.conf_ver);
            if let (Some(attempt), Some(region)) = (frozen_for(&state), state.region)
                && (self.merges.frozen.get(&region_id))
                    .is_none_or(|(known, _)| conf_ver(known) < conf_ver(&attempt))
            {
                self.merges.frozen.insert(region_id, (attempt, region));
            }
        }
        if self.merges.frozen.is_empty() {
            return;
        }
        let mut problems = Vec::new();
        for (region_id, state) in apply_states(batch) {
            if state.is_sealed && !self.merges.is_sealed(region_id) {
                let (attempt, source) = self.merges.frozen[&region_id].clone();
                for (store_id, store) in self.stores.iter().filter(|(_, store)| !store.wiped) {
                    let records = read_all_region_states(&store.engines.kv.durable());
                    let problem = records.ok().and_then(|records| {
                        check_sealed(*store_id, &records, (&attempt, &source), false)
                    });
                    problems.extend(problem.map(|problem| format!("at the seal, {problem}")));
                }
                self.merges.sealed.insert(region_id, (attempt, source));
            }
        }
        let store = &self.stores[&id];
        if let Some(records) = (has_records && !store.wiped)
            .then(|| current_records(&store.engines.kv))
            .flatten()
        {
            let sealed = self.merges.sealed.values();
            problems
                .extend(sealed.filter_map(|(one, of)| check_sealed(id, &records, (one, of), true)));
            problems.extend(check_overlap(id, &records));
        }
        (self.checker).report_all(problems.into_iter().map(Violation::Merge));
    }

    /// Returns why merging has not finished, or `None` if it has. Merging is unfinished while a
    /// peer takes part in a merge, or a peer of an absorbed region still exists.
    #[must_use]
    pub fn why_merging(&self) -> Option<String> {
        let mut stores = self
            .stores
            .iter()
            .filter(|(_, store)| store.options.admitted);
        stores.find_map(|(id, store)| {
            let peer = store.peers().find(|peer| {
                peer.is_merging() || self.merges.absorbed.contains_key(&peer.region_id())
            })?;
            let (region_id, status) = (peer.region_id(), peer.merge_status());
            Some(format!(
                "region {region_id} on store {id} has not finished merging: {status:?}"
            ))
        })
    }
}

fn frozen_for(state: &RegionLocalState) -> Option<MergeAttempt> {
    state.strata_merge?.frozen
}

fn live(state: &RegionLocalState) -> Option<&Region> {
    (state.region.as_ref()).filter(|_| state.state() != PeerState::Tombstone)
}

/// Checks a store's region records for the source and target of a merge whose source is sealed.
fn check_sealed(
    store_id: u64,
    records: &[RegionLocalState],
    (attempt, source): (&MergeAttempt, &Region),
    may_be_absorbed: bool,
) -> Option<String> {
    source.peers.iter().find(|peer| peer.store_id == store_id)?;
    let find = |id| (records.iter()).find(|one| one.region.as_ref().is_some_and(|r| r.id == id));
    let (source, target) = (find(attempt.source_id), find(attempt.target_id));
    let is_frozen = source.and_then(frozen_for) == Some(*attempt);
    let is_destroyed = source.is_some_and(|source| live(source).is_none());
    let is_expected = target.and_then(|target| target.strata_merge?.expects) == Some(*attempt);
    let version = |region: &Region| region.region_epoch.unwrap_or_default().version;
    let is_absorbed = may_be_absorbed
        && target.is_some_and(|target| {
            live(target).is_none_or(|region| version(region) > attempt.target_version)
        });
    let is_valid = is_frozen && is_expected || (is_frozen || is_destroyed) && is_absorbed;
    (!is_valid).then(|| format!("store {store_id} has {source:?} and {target:?} for {attempt:?}"))
}

fn check_overlap(store_id: u64, records: &[RegionLocalState]) -> Option<String> {
    let regions = Vec::from_iter(records.iter().filter_map(live));
    let (first, second) = first_overlap(&regions)?;
    let (first, second) = (regions[first].id, regions[second].id);
    Some(format!(
        "the records of regions {first} and {second} overlap on store {store_id}"
    ))
}

/// Reads a store's region records. This read may consume an injected error that was meant for the
/// store. If it does, the error is injected again, so that the store still encounters it.
fn current_records(kv: &MemEngine) -> Option<Vec<RegionLocalState>> {
    let (start, end) = keys::all_region_states_range();
    let mut records = Vec::new();
    let read = kv.inspect(Cf::Raft, &start, &end, &mut |key, value| {
        let stored = Bytes::copy_from_slice(value);
        records.extend(record::decode(RecordKind::RegionLocalState, key, &stored).ok());
        ControlFlow::Continue(())
    });
    if let Err(EngineError::ReadFailed { .. }) = read {
        kv.fail_next(Fault::Read);
    }
    read.ok().map(|()| records)
}
