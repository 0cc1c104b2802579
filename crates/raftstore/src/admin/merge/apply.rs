//! Applies the steps of a merge. The write batches are not synced, because a step that is lost in a
//! crash is replayed from the log (rule `commit-before-change`).

use std::sync::Arc;

use strata_planted_faults::planted;
use strata_proto::metapb::{Region, RegionEpoch};
use strata_proto::stratapb::merge_command::Step;
use strata_proto::stratapb::{MergeAttempt, MergeCommand, MergeStatus};
use strata_storage::{Engine, live_region_state, write_region_state};

use super::leftover::tombstone_of_source;
use crate::apply::{ApplyBatch, ApplyPeer};
use crate::error::Error;
use crate::fatal::{ApplyError, ReadError};
use crate::message::apply::{MergeApplied, RegionChange};
use crate::request::RegionResponse;

impl<E: Engine> ApplyBatch<'_, E> {
    /// Applies a step of a merge. Returns `Ok(Err(_))` if the step is refused.
    pub(crate) fn apply_merge(
        &mut self,
        peer: &mut ApplyPeer,
        command: &MergeCommand,
    ) -> Result<Result<RegionResponse, Error>, ApplyError> {
        let (region_id, step) = (peer.region.id, command.step());
        let attempt = command.attempt.unwrap_or_default();
        let status = peer.merge.as_deref().copied().unwrap_or_default();
        if !is_allowed(step, &attempt, &peer.region, &status) {
            return Ok(Err(Error::StaleCommand { region_id }));
        }
        let mut next = MergeStatus::default();
        match step {
            Step::Expect => next.expects = Some(attempt),
            Step::Freeze | Step::Seal => {
                peer.state.is_sealed = step == Step::Seal;
                next.frozen = Some(attempt);
                (next.is_sealed, next.clock_ms) =
                    (peer.state.is_sealed, peer.state.region_clock_ms);
            }
            Step::Thaw => {
                let epoch = Arc::make_mut(&mut peer.region).region_epoch.as_mut();
                epoch.into_iter().for_each(|epoch| epoch.conf_ver += 1);
            }
            Step::Absorb => self.absorb(peer, &attempt, command)?,
            Step::Release | Step::Unspecified => {}
        }
        // `Seal` does not write the source's record, because the target on this store may already
        // have applied `Absorb` and replaced that record with a tombstone.
        if step != Step::Seal || planted!(SealWritesRecord) {
            let state = live_region_state(&peer.region, &next);
            write_region_state(self.overlay.batch_mut(), &state);
        }
        peer.set_merge(next);
        self.changes
            .push(RegionChange::Merge(Box::new(MergeApplied {
                region: peer.region.clone(),
                status: next,
                absorbed: (step == Step::Absorb).then_some(attempt.source_id),
            })));
        Ok(Ok(RegionResponse::Done))
    }

    /// Widens the target, and adds the source's tombstone to the same batch (rule
    /// `source-goes-with-target`).
    fn absorb(
        &mut self,
        peer: &mut ApplyPeer,
        attempt: &MergeAttempt,
        command: &MergeCommand,
    ) -> Result<(), ApplyError> {
        let source = self.frozen_source(attempt)?;
        let source = source.filter(|source| source.start_key == command.source_start_key);
        let source = source.ok_or(ApplyError::SourceMissing {
            region_id: peer.region.id,
            source_id: attempt.source_id,
        })?;
        write_region_state(self.overlay.batch_mut(), &tombstone_of_source(&source));
        let epoch = peer.region.epoch();
        let version = match planted!(SourceVersionIgnored) {
            true => epoch.version,
            false => epoch.version.max(source.range_version()),
        };
        peer.region = Arc::new(Region {
            region_epoch: Some(RegionEpoch {
                version: version + 1,
                ..epoch
            }),
            start_key: source.start_key,
            ..(*peer.region).clone()
        });
        if !planted!(TargetClockKept) {
            // Take the later of the two region clocks, so that values that have expired in the
            // source do not reappear.
            peer.state.region_clock_ms = peer.state.region_clock_ms.max(command.source_clock_ms);
        }
        if !planted!(SessionsSurviveMerge) {
            // Delete the target's sessions, because they may be outdated. A split copies each
            // session to both regions, and a client's later writes may have updated only the
            // source's copy. The source's sessions are deleted when the source is destroyed.
            peer.sessions.clear(peer.region.id, &mut self.overlay);
        }
        Ok(())
    }

    /// Reads this store's replica of the source, if that replica is frozen for this merge attempt.
    fn frozen_source(&mut self, attempt: &MergeAttempt) -> Result<Option<Region>, ReadError> {
        let Some(state) = self.read_region(attempt.source_id)? else {
            return Ok(None);
        };
        let frozen = state.strata_merge.and_then(|merge| merge.frozen);
        Ok(state.region.filter(|_| frozen == Some(*attempt)))
    }
}

/// Returns whether a region with the given merge status may apply a step.
pub(super) fn is_allowed(
    step: Step,
    attempt: &MergeAttempt,
    region: &Region,
    status: &MergeStatus,
) -> bool {
    let is_source = (region.id, region.region_epoch) == (attempt.source_id, attempt.source_epoch);
    let is_target =
        (region.id, region.range_version()) == (attempt.target_id, attempt.target_version);
    let is_free = status.expects.is_none() && status.frozen.is_none();
    let may_thaw = !status.is_sealed || planted!(ThawedAfterSeal);
    match step {
        Step::Expect => is_target && is_free,
        Step::Freeze => is_source && is_free,
        Step::Seal => status.frozen == Some(*attempt) && !status.is_sealed,
        // Allow `Thaw` even if the source is not frozen. `Thaw` raises `conf_ver`, so the epoch
        // check will refuse a `Freeze` that arrives late.
        Step::Thaw => is_source && status.expects.is_none() && may_thaw,
        Step::Absorb | Step::Release => status.expects == Some(*attempt),
        Step::Unspecified => false,
    }
}
