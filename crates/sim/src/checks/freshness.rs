//! Checks that reads are not stale: the replica that serves a read has applied every entry that any
//! replica had applied when the read arrived.
//!
//! An entry that is applied on any replica may already have been seen by a client. This check finds a
//! stale replica by any read from it. The history finds it only if the read is for a key that has changed.

use std::collections::BTreeMap;

use strata_proto::stratapb::RaftApplyState;
use strata_storage::{Cf, Change, RecordKind, WriteBatch, keys, record};

/// Applied indexes.
#[derive(Debug, Default)]
pub(crate) struct Freshness {
    /// By region: the highest of all stores and lives.
    highest: BTreeMap<u64, u64>,
    /// By store and region: the present one in the kv engine.
    by_store: BTreeMap<(u64, u64), u64>,
}

impl Freshness {
    /// Notes the applied indexes in a batch that a store has written. Returns them by region.
    pub(crate) fn on_write(&mut self, store: u64, batch: &WriteBatch) -> Vec<(u64, u64)> {
        let mut named = Vec::new();
        for change in batch.changes() {
            if let Change::Put { cf, key, value } = change
                && *cf == Cf::Raft
                && let Some(region) = parse_apply_state(key)
                && let Ok(state) =
                    record::decode::<RaftApplyState>(RecordKind::RaftApplyState, key, value)
            {
                self.by_store.insert((store, region), state.applied_index);
                let highest = self.highest.entry(region).or_default();
                *highest = (*highest).max(state.applied_index);
                named.push((region, state.applied_index));
            }
        }
        named
    }

    /// Notes the applied index of a region with which a store starts.
    pub(crate) fn on_start(&mut self, store: u64, region: u64, applied: u64) {
        self.by_store.insert((store, region), applied);
    }

    /// The applied index that a read of a region needs if it arrives now.
    pub(crate) fn required(&self, region: u64) -> u64 {
        self.highest.get(&region).copied().unwrap_or(0)
    }

    /// The applied index of a region on a store.
    pub(crate) fn applied(&self, store: u64, region: u64) -> u64 {
        self.by_store.get(&(store, region)).copied().unwrap_or(0)
    }
}

/// The region id in the key of an apply state.
fn parse_apply_state(key: &[u8]) -> Option<u64> {
    let region = u64::from_be_bytes(key.get(2..10)?.try_into().ok()?);
    (*keys::apply_state(region) == *key).then_some(region)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn applied_index_is_read_off_the_batches() {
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
