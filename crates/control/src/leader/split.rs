//! PD's SplitRegions, which sends each key to the leader of the region that contains it.
//!
//! Keys are encoded like region boundaries. The split at a key counts as done once the directory
//! has a region that starts at that key. Lost responses and client retries therefore need no
//! special handling.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream;
use slog::info;
use strata_proto::pdpb::SplitRegionsResponse;
use strata_proto::stratapb::SplitRegionRequest;
use strata_raftstore::MAX_SPLIT_KEYS;

use super::{Leader, Lookup, response};
use crate::calls::CallError;
use crate::host::within;

/// Maximum number of split keys in one call from a TiKV client.
pub const SPLIT_KEYS_MAX: usize = 10_000;
/// Timeout for one split, and for its result to appear in the directory.
const STEP_TIME: Duration = Duration::from_secs(10);
/// Maximum number of regions that are split concurrently.
const CONCURRENT_SPLITS: usize = 8;
/// Delay before keys are retried, which lets a stale directory catch up.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
const DIRECTORY_POLL: Duration = Duration::from_millis(20);

impl Leader {
    /// Splits regions at `keys`. Keys that fail are regrouped and retried up to `retry_limit` times.
    ///
    /// # Errors
    /// There are too many keys, or this store has lost the leadership of region 1.
    pub(super) async fn split(
        &self,
        mut keys: Vec<Bytes>,
        retry_limit: u64,
        deadline: Duration,
    ) -> Result<SplitRegionsResponse, CallError> {
        if keys.len() > SPLIT_KEYS_MAX {
            return Err(CallError::Invalid(format!(
                "{} split keys exceed the limit of {SPLIT_KEYS_MAX} per call",
                keys.len()
            )));
        }
        keys.sort();
        keys.dedup();
        let mut left = self.remaining(&keys);
        let mut new_keys: Vec<Bytes> = left.values().flatten().cloned().collect();
        new_keys.sort();
        for retries_left in (0..=retry_limit).rev() {
            let split = |(region_id, keys)| self.split_one(region_id, keys, deadline);
            stream::iter(left)
                .for_each_concurrent(CONCURRENT_SPLITS, split)
                .await;
            if retries_left > 0 && !self.remaining(&new_keys).is_empty() {
                self.context
                    .host
                    .sleep_until(deadline.min(self.context.now() + RETRY_PAUSE))
                    .await;
            }
            left = self.remaining(&new_keys);
            if left.is_empty() || self.context.now() >= deadline {
                break;
            }
            if !self.is_in_current_term() {
                return Err(CallError::NotLeader(None));
            }
        }
        let regions_id = self.ending_at(&new_keys);
        let done = keys.len() - new_keys.len() + regions_id.len();
        Ok(SplitRegionsResponse {
            header: response::header(self.cluster_id()),
            finished_percentage: response::percentage(done, keys.len()),
            regions_id,
        })
    }

    /// Returns the regions that end at these keys. These are the new regions, because the right part of
    /// a split keeps the original ID.
    pub(super) fn ending_at(&self, keys: &[Bytes]) -> Vec<u64> {
        let state = self.state.lock();
        let find = |key: &Bytes| {
            state
                .directory()
                .previous(key)
                .filter(|region| region.end_key == *key)
        };
        keys.iter()
            .filter_map(find)
            .map(|region| region.id)
            .collect()
    }

    /// Returns the keys that are not region boundaries yet, grouped by the region that contains them.
    fn remaining(&self, keys: &[Bytes]) -> BTreeMap<u64, Vec<Bytes>> {
        let state = self.state.lock();
        let mut by_region = BTreeMap::<u64, Vec<Bytes>>::new();
        for key in keys {
            if let Some(region) = state
                .directory()
                .find(key)
                .filter(|region| region.start_key != *key)
            {
                by_region.entry(region.id).or_default().push(key.clone());
            }
        }
        by_region
    }

    /// Splits one region at `keys`, which are in ascending order. Then waits until the directory
    /// shows the resulting regions.
    async fn split_one(&self, region_id: u64, keys: Vec<Bytes>, deadline: Duration) {
        let step_deadline = || deadline.min(self.context.now() + STEP_TIME);
        let (mut done, mut failure) = (Vec::new(), None);
        // After each split, the rightmost region keeps the original ID. That region contains the
        // next group of keys.
        for group in keys.chunks(MAX_SPLIT_KEYS) {
            match self.send_split(region_id, group, step_deadline()).await {
                Ok(()) => done.extend_from_slice(group),
                // An invalid key fails only the group that contains it, so continue with the next
                // group.
                Err(error @ CallError::Invalid(_)) => failure = Some(error),
                Err(error) => {
                    failure = Some(error);
                    break;
                }
            }
        }
        if let Some(error) = failure {
            // Log the error, because the response has no field for it.
            info!(self.context.logger, "a requested split failed"; "region" => region_id, "reason" => %error);
        }
        let deadline = step_deadline();
        while !self.remaining(&done).is_empty()
            && self.context.now() < deadline
            && self.is_in_current_term()
        {
            self.context
                .host
                .sleep_until(deadline.min(self.context.now() + DIRECTORY_POLL))
                .await;
        }
    }

    /// Sends one split to the region's leader.
    async fn send_split(
        &self,
        region_id: u64,
        keys: &[Bytes],
        deadline: Duration,
    ) -> Result<(), CallError> {
        let found = self.get_region(Lookup::Id(region_id), deadline).await;
        let leader = (found.leader).ok_or_else(|| CallError::unavailable("it has no leader"))?;
        let request = SplitRegionRequest {
            region_id,
            split_keys: keys.to_vec(),
            is_temporary: false,
        };
        let host = &*self.context.host;
        let sent = host.split_at(leader.store_id, request, host.time_until(deadline));
        let result = within(host, deadline, sent).await;
        result.unwrap_or_else(|| Err(CallError::unavailable("it timed out")))
    }
}
