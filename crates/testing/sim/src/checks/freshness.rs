//! Checks that reads are not stale. When a read arrives, the checker notes the highest applied
//! index among the region's replicas. The replica that serves the read must have reached that
//! index.
//!
//! Once any replica has applied an entry, a client may have seen its effect. This check detects a
//! stale replica on every read. The linearizability check detects it only if the replica has missed
//! a write to the key that is read.

use std::collections::BTreeMap;

use strata_proto::stratapb::RaftApplyState;
use strata_storage::{Cf, Change, RecordKind, WriteBatch, keys, record};

/// Tracks the applied indexes of all replicas.
#[derive(Debug, Default)]
pub(crate) struct Freshness {
    /// The highest applied index of each region, across all stores and restarts.
    highest: BTreeMap<u64, u64>,
    /// The current applied index in the data engine, by store and region.
    by_store: BTreeMap<(u64, u64), u64>,
}

impl Freshness {
    /// Records the applied indexes in a batch that a store has written, and returns them by region.
    pub(crate) fn on_write(&mut self, store: u64, batch: &WriteBatch) -> Vec<(u64, u64)> {
        let mut named = Vec::new();
        for (region, state) in apply_states(batch) {
            self.by_store.insert((store, region), state.applied_index);
            let highest = self.highest.entry(region).or_default();
            *highest = (*highest).max(state.applied_index);
            named.push((region, state.applied_index));
        }
        named
    }

    /// Records that a region was absorbed by a merge. From now on, any read that a replica of this
    /// region serves counts as stale.
    pub(crate) fn on_absorbed(&mut self, region: u64) {
        self.highest.insert(region, u64::MAX);
    }

    /// Records the applied index that a store has recovered for a region at startup.
    pub(crate) fn on_start(&mut self, store: u64, region: u64, applied: u64) {
        self.by_store.insert((store, region), applied);
    }

    /// Returns the index that a replica must have applied before it may serve a read that arrives
    /// now.
    pub(crate) fn required(&self, region: u64) -> u64 {
        self.highest.get(&region).copied().unwrap_or(0)
    }

    /// Returns the applied index of a region on a store.
    pub(crate) fn applied(&self, store: u64, region: u64) -> u64 {
        self.by_store.get(&(store, region)).copied().unwrap_or(0)
    }
}

/// Returns the apply states that a batch writes, by region.
pub(crate) fn apply_states(batch: &WriteBatch) -> impl Iterator<Item = (u64, RaftApplyState)> {
    batch.changes().iter().filter_map(|change| match change {
        Change::Put { cf, key, value } if *cf == Cf::Raft => {
            let region = parse_apply_state(key)?;
            Some((
                region,
                record::decode(RecordKind::RaftApplyState, key, &value.joined()).ok()?,
            ))
        }
        _ => None,
    })
}

/// Parses the region ID from an apply state key.
fn parse_apply_state(key: &[u8]) -> Option<u64> {
    let region = u64::from_be_bytes(key.get(2..10)?.try_into().ok()?);
    (*keys::apply_state(region) == *key).then_some(region)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn applied_index_is_extracted_from_write_batches() {
        let mut freshness = Freshness::default();
        let mut batch = WriteBatch::new();
        let state = RaftApplyState {
            applied_index: 17,
            ..RaftApplyState::default()
        };
        record::put(&mut batch, Cf::Raft, keys::apply_state(6), &state);
        batch.put(Cf::Raw, "zkey", "value");
        assert_eq!(freshness.on_write(3, &batch), [(6, 17)]);
        freshness.on_start(4, 6, 12);
        assert_eq!(freshness.required(6), 17);
        assert_eq!((freshness.applied(3, 6), freshness.applied(4, 6)), (17, 12));
        assert_eq!(freshness.required(7), 0);
    }
}
