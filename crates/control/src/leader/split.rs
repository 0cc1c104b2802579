//! PD's SplitRegions, which sends each key to the leader of the region that contains it.
//!
//! Keys are encoded like region boundaries. A key counts as done once a region in the directory
//! starts at it, so lost responses and client retries need no special handling.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream;
use slog::info;
use strata_proto::pdpb::SplitRegionsResponse;
use strata_proto::stratapb::SplitRegionRequest;
use strata_proto::stratapb::strata_client::StrataClient;
use strata_raftstore::MAX_SPLIT_KEYS;
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::{Code, Status};

use super::leader::SchedulerLeader;
use super::locate::{forwarding, not_leading};
use super::response;
use crate::pd::splitter::KEYS_MAX;

/// Maximum duration of a call, as in PD.
pub(super) const CALL_TIME_MAX: Duration = Duration::from_secs(60);
/// Timeout for one split, and for its result to appear in the directory.
const STEP_TIME: Duration = Duration::from_secs(10);
/// Maximum number of regions that are split concurrently.
const CONCURRENT_SPLITS: usize = 8;
/// Delay before keys are retried, which lets a stale directory catch up.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
const DIRECTORY_POLL: Duration = Duration::from_millis(20);

/// Splits regions at `keys`. Keys that fail are regrouped and retried up to `retry_limit` times.
///
/// # Errors
/// `InvalidArgument` for too many keys, `Unavailable` if this node has lost the leadership of
/// region 1.
pub(super) async fn split(
    scheduler: &SchedulerLeader,
    mut keys: Vec<Bytes>,
    retry_limit: u64,
    deadline: Instant,
) -> Result<SplitRegionsResponse, Status> {
    if keys.len() > KEYS_MAX {
        return Err(Status::invalid_argument(format!(
            "{} split keys exceed the limit of {KEYS_MAX} per call",
            keys.len()
        )));
    }
    keys.sort();
    keys.dedup();
    let mut left = remaining(scheduler, &keys);
    let mut new_keys: Vec<Bytes> = left.values().flatten().cloned().collect();
    new_keys.sort();
    for retries_left in (0..=retry_limit).rev() {
        let split = |(region_id, keys)| split_one(scheduler, region_id, keys, deadline);
        stream::iter(left)
            .for_each_concurrent(CONCURRENT_SPLITS, split)
            .await;
        if retries_left > 0 && !remaining(scheduler, &new_keys).is_empty() {
            sleep_until(deadline.min(Instant::now() + RETRY_PAUSE)).await;
        }
        left = remaining(scheduler, &new_keys);
        if left.is_empty() || Instant::now() >= deadline {
            break;
        }
        if !scheduler.is_in_current_term() {
            return Err(not_leading(None));
        }
    }
    let regions_id = ending_at(scheduler, &new_keys);
    let done = keys.len() - new_keys.len() + regions_id.len();
    Ok(SplitRegionsResponse {
        header: response::header(scheduler.cluster.client_cluster_id()),
        finished_percentage: response::percentage(done, keys.len()),
        regions_id,
    })
}

/// Returns the regions that end at these keys. These are the new regions, because the right part of
/// a split keeps the original ID.
pub(super) fn ending_at(scheduler: &SchedulerLeader, keys: &[Bytes]) -> Vec<u64> {
    let leader_state = scheduler.leader_state.lock();
    let find = |key: &Bytes| {
        leader_state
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
fn remaining(scheduler: &SchedulerLeader, keys: &[Bytes]) -> BTreeMap<u64, Vec<Bytes>> {
    let leader_state = scheduler.leader_state.lock();
    let mut by_region = BTreeMap::<u64, Vec<Bytes>>::new();
    for key in keys {
        if let Some(region) = leader_state
            .directory()
            .find(key)
            .filter(|region| region.start_key != *key)
        {
            by_region.entry(region.id).or_default().push(key.clone());
        }
    }
    by_region
}

/// Splits one region at ascending keys, and waits for the directory to show the parts.
async fn split_one(
    scheduler: &SchedulerLeader,
    region_id: u64,
    keys: Vec<Bytes>,
    deadline: Instant,
) {
    let step_deadline = || deadline.min(Instant::now() + STEP_TIME);
    let (mut done, mut failure) = (Vec::new(), None);
    // After each split, the rightmost part keeps the region's ID and contains the next group of
    // keys.
    for group in keys.chunks(MAX_SPLIT_KEYS) {
        match send(scheduler, region_id, group, step_deadline()).await {
            Ok(()) => done.extend_from_slice(group),
            // A bad key fails only its own group.
            Err(status) if status.code() == Code::InvalidArgument => failure = Some(status),
            Err(status) => {
                failure = Some(status);
                break;
            }
        }
    }
    if let Some(status) = failure {
        // The response has no field for the error, so log it.
        info!(scheduler.logger, "a requested split failed"; "region" => region_id, "reason" => status.message());
    }
    let deadline = step_deadline();
    while !remaining(scheduler, &done).is_empty()
        && Instant::now() < deadline
        && scheduler.is_in_current_term()
    {
        sleep_until(deadline.min(Instant::now() + DIRECTORY_POLL)).await;
    }
}

/// Sends one split to the region's leader.
async fn send(
    scheduler: &SchedulerLeader,
    region_id: u64,
    keys: &[Bytes],
    deadline: Instant,
) -> Result<(), Status> {
    let mut found = scheduler
        .look_up(deadline, |directory| {
            directory.by_id(region_id).into_iter().cloned().collect()
        })
        .await;
    let channel = found
        .pop()
        .and_then(|(_, leader)| scheduler.cluster.channel(leader?.store_id));
    let mut client =
        StrataClient::new(channel.ok_or_else(|| Status::unavailable("it has no leader"))?);
    let late = || Status::deadline_exceeded("it timed out");
    let time = deadline
        .checked_duration_since(Instant::now())
        .ok_or_else(late)?;
    let message = SplitRegionRequest {
        region_id,
        split_keys: keys.to_vec(),
    };
    let response = timeout_at(deadline, client.split_region(forwarding(message, time))).await;
    response.map_err(|_| late())?.map(drop)
}
