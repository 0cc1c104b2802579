//! The kinds of calls in a load.
//!
//! `choose` picks random keys for a call. For a batch, it picks keys in one region, so that the
//! batch needs only one request. For a scan, it picks adjacent keys.

use super::plan::Plan;
use crate::args::Api;
use rand::RngExt;

/// A kind of call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A put of one key.
    Put,
    /// A get of one key.
    Get,
    /// A put of several keys.
    BatchPut {
        /// Number of keys per call.
        batch: u64,
    },
    /// A get of several keys.
    BatchGet {
        /// Number of keys per call.
        batch: u64,
    },
    /// A scan over adjacent keys.
    Scan {
        /// Number of keys per call.
        limit: u64,
    },
    /// A get of one transactional key.
    TxnGet(Api),
    /// A transaction that writes one key.
    TxnPut(Api),
    /// A transaction that reads and writes two accounts, which may be in different regions.
    Transfer(Api),
    /// A request for one timestamp.
    Timestamp,
}

impl Kind {
    /// Returns the name used in reports.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Put => "put",
            Kind::Get => "get",
            Kind::BatchPut { .. } => "batch-put",
            Kind::BatchGet { .. } => "batch-get",
            Kind::Scan { .. } => "scan",
            Kind::TxnGet(_) => "txn-get",
            Kind::TxnPut(_) => "txn-put",
            Kind::Transfer(_) => "transfer",
            Kind::Timestamp => "timestamp",
        }
    }

    /// Returns the API version for the transactional client, or `None` if this kind of call does
    /// not need that client.
    pub fn api(self) -> Option<Api> {
        match self {
            Kind::TxnGet(api) | Kind::TxnPut(api) | Kind::Transfer(api) => Some(api),
            Kind::Timestamp => Some(Api::V2),
            _ => None,
        }
    }

    /// Returns the number of operations that one call adds to the results: one per key, or 1 for a
    /// transaction.
    pub fn keys_per_call(self) -> u64 {
        match self {
            Kind::BatchPut { batch } | Kind::BatchGet { batch } => batch,
            Kind::Scan { limit } => limit,
            _ => 1,
        }
    }

    /// Returns whether calls of this kind write the values that the plan defines.
    pub fn is_write(self) -> bool {
        matches!(self, Kind::Put | Kind::BatchPut { .. } | Kind::TxnPut(_))
    }

    /// Replaces the contents of `chosen` with random keys for one call.
    pub fn choose(self, plan: &Plan, random: &mut impl RngExt, chosen: &mut Vec<u64>) {
        chosen.clear();
        match self {
            Kind::Put | Kind::Get | Kind::TxnPut(_) | Kind::TxnGet(_) | Kind::Timestamp => {
                chosen.push(random.random_range(0..plan.keys()));
            }
            Kind::Transfer(_) => {
                let from = random.random_range(0..plan.keys());
                chosen.extend([
                    from,
                    (from + random.random_range(1..plan.keys())) % plan.keys(),
                ]);
            }
            Kind::BatchPut { batch } | Kind::BatchGet { batch } => {
                let partition = random.random_range(0..plan.partitions());
                // The loop terminates, because a batch never needs more distinct keys than the
                // partition has.
                let count = plan.keys_of(partition);
                while (chosen.len() as u64) < batch.min(count) {
                    let index = plan.index(partition, random.random_range(0..count));
                    if !chosen.contains(&index) {
                        chosen.push(index);
                    }
                }
            }
            Kind::Scan { limit } => {
                let partition = random.random_range(0..plan.partitions());
                let count = plan.keys_of(partition);
                let limit = limit.min(count);
                let first = random.random_range(0..=count - limit);
                chosen.extend((first..first + limit).map(|number| plan.index(partition, number)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng;
    use rand_chacha::ChaCha8Rng;
    use std::collections::BTreeSet;

    fn chosen(kind: Kind, plan: &Plan) -> Vec<Vec<u64>> {
        let mut random = ChaCha8Rng::seed_from_u64(1);
        let mut chosen = Vec::new();
        let mut calls = Vec::new();
        for _ in 0..200 {
            kind.choose(plan, &mut random, &mut chosen);
            calls.push(chosen.clone());
        }
        calls
    }

    #[test]
    fn batch_keys_are_distinct_and_in_one_region() {
        let plan = Plan::of_regions(4, 103, 8);
        let calls = chosen(Kind::BatchGet { batch: 16 }, &plan);
        for call in &calls {
            assert_eq!(call.iter().collect::<BTreeSet<_>>().len(), 16, "{call:?}");
            let partitions = call.iter().map(|index| plan.region_index(*index));
            assert_eq!(partitions.collect::<BTreeSet<_>>().len(), 1, "{call:?}");
            assert!(call.iter().all(|index| *index < plan.keys()), "{call:?}");
        }
        let reached: BTreeSet<_> = calls
            .iter()
            .map(|call| plan.region_index(call[0]))
            .collect();
        assert_eq!(reached.len(), 4, "all regions are reached");
    }

    #[test]
    fn scan_keys_are_adjacent_in_key_order() {
        let plan = Plan::of_regions(3, 100, 8);
        for call in chosen(Kind::Scan { limit: 10 }, &plan) {
            assert_eq!(call.len(), 10);
            for pair in call.windows(2) {
                assert_eq!(pair[1], pair[0] + 3);
                assert!(plan.key(pair[0]) < plan.key(pair[1]));
            }
        }
        // This scan covers nearly all keys of a region, so it must start at one of the region's
        // first two keys.
        for call in chosen(Kind::Scan { limit: 33 }, &plan) {
            assert!(call[0] < 6, "{call:?}");
        }
    }
}
