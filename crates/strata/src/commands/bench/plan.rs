//! The keys and values of a benchmark.
//!
//! The keys are divided into R partitions: one per region, or a single partition if the server has
//! no regions. Key i is in partition i mod R. Its value is a slice of a pool of seeded random
//! bytes, at an offset derived from i. Values therefore need no extra memory, and every reader can
//! compute the value that it expects.
//!
//! A key is placed in a region by appending its name to the region's start, which may be a key of an
//! application, such as `user:4`. That application's scans would then return it. If the key space
//! holds other keys than the benchmark's, there is therefore only one partition, under a prefix.
//!
//! A scan load uses its own key names, which include the number of regions. Keys left by other runs
//! therefore never appear in the middle of a scan's results.

use super::kind::Kind;
use super::server::Server;
use super::target::Target;
use crate::args::{Api, LoadArgs};
use crate::commands::region::routing_key;
use crate::exit::Failure;
use crate::spread;
use bytes::Bytes;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::ops::Range;
use strata_client::{RegionInfo, Scheduler};

/// Size of the pool of random bytes from which values are sliced. The pool is large enough that the
/// values in one SST block rarely overlap, so the block does not compress. The pool also has
/// padding of one value's size, so that a value can start at any offset.
const POOL_BYTES: usize = 256 << 10;
/// An odd multiplier that spreads bits: 2^64 divided by the golden ratio.
const SPREAD: u64 = 0x9E37_79B9_7F4A_7C15;

/// The start of every key's name, if the keys are spread over the regions.
pub const SPREAD_PREFIX: &str = "strata-bench-";
/// The prefix of all keys, if the key space holds other keys.
const CONFINED_PREFIX: &str = "strata-bench/";

/// The keys and values of a run. Clones share the data.
#[derive(Clone)]
pub struct Plan {
    /// The regions in key order. Empty if the server has no regions.
    pub regions: std::sync::Arc<[RegionInfo]>,
    keys: std::sync::Arc<[Bytes]>,
    pool: Bytes,
    value_size: usize,
}

impl Plan {
    /// Creates the plan for a cluster: over all its regions if no application uses the key space,
    /// and otherwise under one prefix.
    ///
    /// # Errors
    /// If the cluster cannot be read, or as for [`Self::over_regions`].
    pub(super) async fn new(server: &Server, kind: Kind, args: &LoadArgs) -> Result<Self, Failure> {
        let scheduler = server.scheduler().expect("a cluster has a scheduler");
        let confined = |index| Bytes::from(name(CONFINED_PREFIX, kind, 1, index));
        let is_confined = match kind {
            Kind::Timestamp => return Ok(Self::without_regions(kind, 1, 0)),
            // The first region starts with its key space, and not with an application's key.
            _ if args.single_region => false,
            // The keys are where the earlier run has put them, whatever was written since.
            _ if args.loaded && !kind.is_write() => server.get(&confined(0)).await?.is_some(),
            _ => server.holds_other_keys().await?,
        };
        if !is_confined {
            return Self::over_regions(scheduler, kind, args).await;
        }
        let keyspace_id = (kind.api() == Some(Api::V2)).then_some(0);
        let first = routing_key(&confined(0), keyspace_id, kind.api().is_some());
        let regions = vec![scheduler.region(&first).await?];
        let keys = (0..args.keys).map(confined).collect();
        Ok(Self::of(regions, keys, args.value_size))
    }

    /// Creates a plan over the cluster's regions.
    ///
    /// # Errors
    /// If the regions cannot be listed, or are all too narrow to hold a benchmark key.
    pub async fn over_regions(
        scheduler: &Scheduler,
        kind: Kind,
        args: &LoadArgs,
    ) -> Result<Self, Failure> {
        let key_in = |info: &RegionInfo, name: String| match kind.api() {
            Some(api) => spread::txn_key_in(&info.region, api, &name),
            None => spread::key_in(&info.region, &name),
        };
        let mut regions = scheduler.all_regions().await?;
        regions.retain(|info| key_in(info, name(SPREAD_PREFIX, kind, 0, u64::MAX)).is_some());
        if args.single_region {
            regions.truncate(1);
        }
        let places = (0..args.keys).zip(regions.iter().cycle());
        let keys = places
            .map(|(index, info)| key_in(info, name(SPREAD_PREFIX, kind, regions.len(), index)));
        let keys = keys.collect::<Option<Vec<_>>>();
        let keys = keys.filter(|keys| !keys.is_empty()).ok_or_else(|| {
            Failure::error("the regions cannot hold the benchmark keys: see `strata region list`")
        })?;
        Ok(Self::of(regions, keys, args.value_size))
    }

    /// Creates a plan for a target that has no regions.
    pub fn without_regions(kind: Kind, keys: u64, value_size: u64) -> Self {
        let keys = (0..keys)
            .map(|index| name(SPREAD_PREFIX, kind, 1, index).into())
            .collect();
        Self::of(Vec::new(), keys, value_size)
    }

    fn of(regions: Vec<RegionInfo>, keys: Vec<Bytes>, value_size: u64) -> Self {
        let bytes = value_size as usize;
        let mut pool = vec![0; bytes + POOL_BYTES];
        ChaCha8Rng::seed_from_u64(value_size).fill_bytes(&mut pool);
        Self {
            regions: regions.into(),
            keys: keys.into(),
            pool: pool.into(),
            value_size: bytes,
        }
    }

    /// Rejects the load if one call needs more keys than the plan has in a region.
    pub(super) fn check_calls(&self, kind: Kind) -> Result<(), Failure> {
        if matches!(kind, Kind::Transfer(_)) && self.keys() < 2 {
            return Err(Failure::CommandLine(
                "a transfer needs two accounts: use --keys 2 or more".into(),
            ));
        }
        let keys_per_call = kind.keys_per_call();
        // Check the last partition, because it has the fewest keys.
        if self.keys_of(self.partitions() - 1) < keys_per_call && keys_per_call > 1 {
            return Err(Failure::CommandLine(format!(
                "{} keys over {} regions are too few for requests of {keys_per_call} keys in one \
                 region: use --keys {} or more, or --single-region",
                self.keys(),
                self.partitions(),
                keys_per_call * self.partitions()
            )));
        }
        Ok(())
    }

    /// Makes every value a repetition of `byte`, for a target that stores nothing.
    pub fn fill_values(&mut self, byte: u8) {
        self.pool = vec![byte; self.pool.len()].into();
    }

    /// Returns the number of keys.
    pub fn keys(&self) -> u64 {
        self.keys.len() as u64
    }

    /// Returns the key with the given index.
    pub fn key(&self, index: u64) -> Bytes {
        self.keys[index as usize].clone()
    }

    /// Returns the number of partitions: one per region, or 1 if there are no regions.
    pub fn partitions(&self) -> u64 {
        self.regions.len().max(1) as u64
    }

    /// Returns the number of keys in a partition.
    pub fn keys_of(&self, partition: u64) -> u64 {
        self.keys()
            .saturating_sub(partition)
            .div_ceil(self.partitions())
    }

    /// Returns the index of the `number`th key of a partition, in key order.
    pub fn index(&self, partition: u64, number: u64) -> u64 {
        partition + number * self.partitions()
    }

    /// Returns the position in `regions` of the region that contains key number `index`.
    pub fn region_index(&self, index: u64) -> usize {
        (index % self.partitions()) as usize
    }

    /// Returns the combined size of a key and its value.
    pub fn pair_bytes(&self, index: u64) -> u64 {
        (self.keys[index as usize].len() + self.value_size) as u64
    }

    /// Returns the value of a key.
    pub fn value(&self, index: u64) -> Bytes {
        self.pool.slice(self.value_range(index))
    }

    /// Returns whether `value` is the expected value of a key. Avoids cloning the pool, because all
    /// threads would contend on its reference count.
    pub fn is_value(&self, index: u64, value: &[u8]) -> bool {
        self.pool[self.value_range(index)] == *value
    }

    /// Returns whether this is the expected pair for `index`. Like [`Self::is_value`], it avoids
    /// cloning the pool.
    pub fn is_pair(&self, index: u64, (key, value): &(Bytes, Bytes)) -> bool {
        self.keys[index as usize] == *key && self.is_value(index, value)
    }

    /// Returns the range of the pool that holds a key's value.
    fn value_range(&self, index: u64) -> Range<usize> {
        // Hash the index to get the value's offset in the pool. If the offset were a fixed multiple
        // of the index, some region counts would give a region overlapping values.
        let spread = index.wrapping_mul(SPREAD);
        let from = ((spread ^ spread >> 32).wrapping_mul(SPREAD) >> 32) as usize % POOL_BYTES;
        from..from + self.value_size
    }
}

/// Returns the name of the key with this index. A transfer load uses different key names from the
/// other loads, because its keys hold account balances instead of the plan's values.
fn name(prefix: &str, kind: Kind, partitions: usize, index: u64) -> String {
    match kind {
        Kind::Scan { .. } => format!("{prefix}scan-{partitions:05}-{index:020}"),
        Kind::Transfer(_) => format!("{prefix}account-{index:020}"),
        _ => format!("{prefix}{index:020}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Plan {
        /// Creates a plan over dummy regions, for testing how keys are chosen.
        pub fn of_regions(regions: usize, keys: u64, value_size: u64) -> Self {
            let info = RegionInfo {
                region: strata_proto::metapb::Region::default(),
                leader: None,
            };
            Self {
                regions: vec![info; regions].into(),
                ..Self::without_regions(Kind::Put, keys, value_size)
            }
        }
    }

    #[test]
    fn plan_detects_a_wrong_key_or_value() {
        let plan = Plan::of_regions(3, 100, 8);
        for index in 0..100 {
            let pair = (plan.key(index), plan.value(index));
            assert!(plan.is_pair(index, &pair));
            let mut other = pair.1.to_vec();
            other[7] ^= 1;
            assert!(!plan.is_value(index, &other) && !plan.is_value(index, &pair.1[..7]));
            assert!(!plan.is_pair(index, &(plan.key((index + 1) % 100), pair.1)));
        }
    }

    #[test]
    fn every_key_is_in_exactly_one_partition() {
        for (regions, keys) in [(1, 5), (4, 103), (6, 6), (7, 3), (0, 9)] {
            let plan = Plan::of_regions(regions, keys, 8);
            let mut all: Vec<u64> = (0..plan.partitions())
                .flat_map(|partition| {
                    (0..plan.keys_of(partition)).map(move |number| (partition, number))
                })
                .map(|(partition, number)| plan.index(partition, number))
                .collect();
            all.sort_unstable();
            assert!(
                all.into_iter().eq(0..keys),
                "{regions} regions, {keys} keys"
            );
        }
    }

    #[test]
    fn call_is_rejected_if_it_needs_more_keys_than_a_region_holds() {
        let plan = Plan::of_regions(4, 103, 8);
        assert!(plan.check_calls(Kind::Scan { limit: 25 }).is_ok());
        let refused = plan.check_calls(Kind::Scan { limit: 26 });
        let Err(Failure::CommandLine(line)) = refused else {
            panic!("{refused:?}");
        };
        assert!(line.contains("--keys 104 "), "{line}");
        // A plan with fewer keys than regions is fine for single-key calls.
        assert!(Plan::of_regions(7, 3, 8).check_calls(Kind::Get).is_ok());
    }
}
