//! Compares the checksums of a region's voters at one log index.
//!
//! 1. Each voter's store prepares to retain a checkpoint, and the region's leader then proposes it.
//! 2. Each further call lets every store read a part of its checkpoint (`store::checksums`). The
//!    caller thus sets the rate, and nothing is read once it stops.
//! 3. The result is recorded in the store list, from which the finding is derived.
//!
//! The caller holds the progress, so a comparison survives a new leader of region 1.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use slog::error;
use strata_proto::stratapb::checksum_replica_request::Step;
use strata_proto::stratapb::{
    ChecksumReplicaRequest, Comparison, Mismatch, ReplicaChecksum, VerifyRegionRequest,
};
use strata_raftstore::SYSTEM_REGION_ID;

use super::Leader;
use crate::calls::{self, CallError};
use crate::host::call_within;

/// Maximum amount of data that a replica reads for one call.
const STEP_BYTES_MAX: u64 = 8 << 20;
/// A replica is omitted after this many steps without progress.
const STALLS_MAX: u32 = 30;
/// Maximum number of replicas in a request. No region has as many voters.
const REPLICAS_MAX: usize = 16;

impl Leader {
    pub(super) async fn verify_region(
        self: &Arc<Self>,
        request: VerifyRegionRequest,
        deadline: Duration,
    ) -> Result<Comparison, CallError> {
        let mut comparison = request.comparison.unwrap_or_default();
        if comparison.id == 0 {
            return self.begin_comparison(comparison.region_id, deadline).await;
        }
        if !(1..=REPLICAS_MAX).contains(&comparison.replicas.len()) {
            return Err(CallError::invalid("the comparison is malformed"));
        }
        let bytes = request.step_bytes.clamp(1, STEP_BYTES_MAX);
        let time = self.context.host.time_until(deadline) / 2;
        let steps = (comparison.replicas.iter())
            .map(|known| self.read_replica(&comparison, known, bytes, time));
        comparison.replicas = join_all(steps).await;
        comparison.is_done = comparison.replicas.iter().all(has_ended);
        if !comparison.is_done {
            return Ok(comparison);
        }
        conclude(&mut comparison);
        let (region_id, mismatch) = (comparison.region_id, comparison.mismatch.as_ref());
        if mismatch.is_some() {
            error!(self.context.logger, "the replicas of a region differ";
                "region" => region_id, "checksums" => ?comparison.replicas);
        }
        // An incomplete comparison clears nothing, because the odd replica may be the missing one.
        if mismatch.is_some() || comparison.replicas.iter().all(|one| one.crc64.is_some()) {
            self.change(deadline, |state, now| {
                state.on_compared(now, region_id, mismatch)
            })
            .await?;
        }
        Ok(comparison)
    }

    async fn begin_comparison(
        &self,
        region_id: u64,
        deadline: Duration,
    ) -> Result<Comparison, CallError> {
        let (context, local) = (&self.context, self.context.local_region(region_id));
        let region = match region_id {
            SYSTEM_REGION_ID => local.as_ref().map(|local| (*local.region).clone()),
            _ => self.inspect(|state| state.directory().by_id(region_id).cloned()),
        };
        let region = region
            .ok_or_else(|| CallError::NotFound(format!("region {region_id} does not exist")))?;
        let pending = |why: &str| CallError::Pending(format!("region {region_id} {why}"));
        if region.is_joint() {
            return Err(pending("is changing its replicas"));
        }
        let own = local.and_then(|local| local.leader());
        let leader = self.inspect(|state| state.leader(context.now(), &region, own.as_ref()));
        let leader = leader.ok_or_else(|| pending("has no leader"))?;
        let mut comparison = Comparison {
            region_id,
            id: (context.now().as_nanos() as u64 ^ self.term).max(1),
            end_key: region.end_key.clone(),
            ..Comparison::default()
        };
        let (begun, time) = (&comparison, context.host.time_until(deadline) / 2);
        let voters = Vec::from_iter(region.settled_voters().map(|peer| peer.store_id));
        let prepared = voters.into_iter().map(|store_id| async move {
            let result = self.step(begun, store_id, Step::Prepare(true), time).await;
            ReplicaChecksum {
                store_id,
                error: result
                    .err()
                    .map_or_else(String::new, |error| error.to_string()),
                ..ReplicaChecksum::default()
            }
        });
        comparison.replicas = join_all(prepared).await;
        // The epoch ensures that the range and the voters are still the same at the checkpoint.
        let propose = Step::Propose(region.epoch());
        let time = context.host.time_until(deadline);
        let proposed = self.step(&comparison, leader.store_id, propose, time).await;
        proposed.map_err(|error| pending(&format!("cannot be compared now: {error}")))?;
        Ok(comparison)
    }

    /// Lets a replica read `bytes` more, and returns its progress.
    async fn read_replica(
        &self,
        comparison: &Comparison,
        known: &ReplicaChecksum,
        bytes: u64,
        time: Duration,
    ) -> ReplicaChecksum {
        let (store_id, mut known) = (known.store_id, known.clone());
        if has_ended(&known) {
            return known;
        }
        let read = Step::ReadUntil(known.read_bytes.saturating_add(bytes));
        let reason = match self.step(comparison, store_id, read, time).await {
            Ok(next) if has_ended(&next) || next.read_bytes > known.read_bytes => {
                return ReplicaChecksum { store_id, ..next };
            }
            Ok(_) => "it lags, or its disk is too slow".to_owned(),
            Err(CallError::Invalid(error)) => return ReplicaChecksum { error, ..known },
            Err(error) => error.to_string(),
        };
        known.stalls = known.stalls.saturating_add(1);
        if known.stalls >= STALLS_MAX {
            known.error = format!("no progress: {reason}");
        }
        known
    }

    async fn step(
        &self,
        comparison: &Comparison,
        store_id: u64,
        step: Step,
        time: Duration,
    ) -> Result<ReplicaChecksum, CallError> {
        let (host, cluster) = (&*self.context.host, &self.context.cluster);
        if !cluster.is_member(store_id) || self.context.health.is_unreachable(store_id) {
            return Err(CallError::invalid("the scheduler cannot reach it"));
        }
        let call = calls::ChecksumReplica(ChecksumReplicaRequest {
            cluster_id: cluster.cluster_id,
            store_id,
            region_id: comparison.region_id,
            comparison_id: comparison.id,
            step: Some(step),
        });
        call_within(host, store_id, call, time).await
    }
}

fn has_ended(replica: &ReplicaChecksum) -> bool {
    replica.crc64.is_some() || !replica.error.is_empty()
}

/// Sets the mismatch of a finished comparison.
fn conclude(comparison: &mut Comparison) {
    let replicas = &mut comparison.replicas;
    let complete = replicas.iter().filter(|one| one.crc64.is_some());
    let index = complete.map(|one| one.index).min().unwrap_or(0);
    // If the entry was proposed twice, a snapshot may have taken a replica past the first one.
    for late in (replicas.iter_mut()).filter(|one| one.crc64.is_some() && one.index != index) {
        (late.crc64, late.error) = (None, format!("it has skipped index {index}"));
    }
    let sums = Vec::from_iter(replicas.iter().filter_map(|one| one.crc64));
    let votes = |sum: u64| sums.iter().filter(|other| **other == sum).count();
    let agreed = sums
        .iter()
        .copied()
        .find(|sum| 2 * votes(*sum) > replicas.len());
    let odd = (replicas.iter()).filter(|one| {
        one.crc64
            .zip(agreed)
            .is_some_and(|(own, agreed)| own != agreed)
    });
    comparison.mismatch = sums.iter().any(|sum| *sum != sums[0]).then(|| Mismatch {
        region_id: comparison.region_id,
        index,
        odd_stores: odd.map(|one| one.store_id).collect(),
    });
}
