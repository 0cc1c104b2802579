//! The leader's side of a merge. The leader validates the steps that the scheduler requests, and
//! also proposes some steps on its own initiative.

use strata_planted_faults::planted;
use strata_proto::metapb::Region;
use strata_proto::stratapb::merge_command::Step;
use strata_proto::stratapb::{MergeAttempt, MergeCommand, MergeStatus};
use strata_storage::{Engine, read_live_region};

use super::apply::is_allowed;
use super::is_pair;
use crate::admin::AdminCommand;
use crate::error::{Error, InvalidRequest};
use crate::local_regions::SYSTEM_REGION_ID;
use crate::peer::Peer;
use crate::peer::context::StepContext;

/// How far a region's clock may be ahead of the wall clock when a merge begins. The merged region
/// takes the later of the source's and the target's clocks. A clock that is far ahead would expire
/// the other region's values early.
const CLOCK_LEAD_MAX_MS: u64 = 1000;

/// Validates a requested merge step as far as possible without the region's state.
pub(crate) fn check_merge_form(region_id: u64, command: &MergeCommand) -> Result<(), Error> {
    let attempt = command.attempt.unwrap_or_default();
    let is_complete = attempt.source_id.min(attempt.target_id) > SYSTEM_REGION_ID
        && attempt.source_id != attempt.target_id
        && attempt.source_epoch.is_some();
    if !is_complete || matches!(command.step(), Step::Unspecified | Step::Seal) {
        return Err(refused(region_id, "the request is malformed"));
    }
    Ok(())
}

fn refused(region_id: u64, reason: &'static str) -> Error {
    InvalidRequest::Merge { region_id, reason }.into()
}

fn command_of(step: Step, attempt: MergeAttempt) -> MergeCommand {
    MergeCommand {
        step: step.into(),
        attempt: Some(attempt),
        ..MergeCommand::default()
    }
}

fn absorb_command(attempt: MergeAttempt, (source, status): (Region, MergeStatus)) -> MergeCommand {
    MergeCommand {
        source_start_key: source.start_key,
        source_clock_ms: status.clock_ms,
        ..command_of(Step::Absorb, attempt)
    }
}

impl<E: Engine> Peer<E> {
    /// Returns the command for a requested merge step, or `None` if the step must wait for
    /// followers to catch up.
    pub(in crate::admin) fn prepare_merge(
        &self,
        context: &StepContext<'_>,
        request: &MergeCommand,
    ) -> Result<Option<MergeCommand>, Error> {
        let (step, attempt) = (request.step(), request.attempt.unwrap_or_default());
        let require = |holds: bool, reason| match holds {
            true => Ok(()),
            false => Err(refused(self.region.id, reason)),
        };
        let is_current = is_allowed(step, &attempt, &self.region, &self.merge_status());
        require(is_current, "the step does not fit the region's state")?;
        if step == Step::Freeze && self.lagging_stores().next().is_some() {
            // `Freeze` waits for lagging followers to catch up, and writes are blocked meanwhile.
            // Refuse `Freeze` if a lagging follower's store is not responding, because that
            // follower cannot catch up.
            let are_running = (self.lagging_stores()).all(|id| context.liveness.is_on_time(id));
            require(are_running, "a lagging follower's store does not respond")?;
            return Ok(None);
        }
        let other = match step {
            Step::Thaw => None,
            Step::Freeze => self.read_neighbour(attempt.target_id)?,
            _ => self.read_neighbour(attempt.source_id)?,
        };
        match step {
            Step::Expect | Step::Freeze => {
                let fits = other.is_some_and(|(other, _)| match step {
                    Step::Expect => is_pair(&other, &self.region, &attempt),
                    _ => is_pair(&self.region, &other, &attempt),
                });
                require(fits, "the regions are not neighbours on the same stores")?;
                let limit_ms = context.now.wall_ms.saturating_add(CLOCK_LEAD_MAX_MS);
                let is_on_time = self.view.region_time_ms(context.now) <= limit_ms;
                require(is_on_time, "the region's clock is ahead of the wall clock")?;
            }
            Step::Absorb => {
                // This store's replica of the source may not have applied `Seal` yet. It is enough
                // that the replica is frozen, because all replicas of a sealed source are frozen
                // with the same range and clock.
                let source = other.filter(|(_, status)| status.frozen == Some(attempt));
                let source = source.ok_or(refused(self.region.id, "the source is not frozen"))?;
                return Ok(Some(absorb_command(attempt, source)));
            }
            Step::Release => {
                // Double-check the scheduler's decision. If the target stopped expecting a source
                // that is already sealed, the source would never be absorbed and would stay sealed
                // forever.
                let may_be_sealed = other.is_some_and(|(source, status)| {
                    source.region_epoch == attempt.source_epoch
                        && status.frozen.is_none_or(|frozen| frozen == attempt)
                });
                let has_ended = !may_be_sealed || planted!(ReleasedTooEarly);
                require(has_ended, "the source has not ended the attempt")?;
            }
            Step::Thaw | Step::Seal | Step::Unspecified => {}
        }
        Ok(Some(command_of(step, attempt)))
    }

    /// Returns the stores of the followers that lack committed entries. `Freeze` waits for these
    /// followers to catch up, because a frozen region generates no snapshots. A follower that
    /// needed a snapshot after the freeze could never catch up, so it could not count towards the
    /// quorum for `Thaw`.
    fn lagging_stores(&self) -> impl Iterator<Item = u64> {
        let commit = self.raft.status().hard_state.commit;
        let lagging = (self.raft.followers()).filter(move |(_, one)| one.matched < commit);
        lagging.map(|(id, _)| self.region.peer(id).map_or(0, |peer| peer.store_id))
    }

    /// Reads the other region of a merge (the source or the target) from this store's data engine.
    pub(super) fn read_neighbour(
        &self,
        region_id: u64,
    ) -> Result<Option<(Region, MergeStatus)>, Error> {
        read_live_region(&self.raft.storage().data_engine().snapshot(), region_id)
            .map_err(|_| refused(self.region.id, "the other region's record is unreadable"))
    }

    /// Proposes `Seal`, `Thaw` or `Absorb` if one is due. These steps need no request from the
    /// scheduler. Proposing fails while an earlier step is unapplied, and the next tick retries.
    pub(in crate::admin) fn propose_merge_step(&mut self, context: &StepContext<'_>) {
        let Some(merge) = &mut self.merge else {
            return;
        };
        let checks_source = std::mem::take(&mut merge.checks_source);
        let is_late = merge.thaw_at.is_none_or(|at| at <= context.now.monotonic);
        let status = merge.status;
        let command = match (status.frozen, status.expects) {
            _ if status.is_sealed => None,
            (Some(attempt), _) if self.is_confirmed() => Some(command_of(Step::Seal, attempt)),
            (Some(attempt), _) if is_late => Some(command_of(Step::Thaw, attempt)),
            (None, Some(attempt)) if checks_source => self.absorb_if_sealed(attempt),
            _ => None,
        };
        if let Some(command) = command {
            self.propose_admin(context, &AdminCommand::Merge(command));
        }
    }

    fn absorb_if_sealed(&self, attempt: MergeAttempt) -> Option<MergeCommand> {
        let source = self.read_neighbour(attempt.source_id).ok()??;
        // Check that the source is sealed for this attempt. A leftover replica of the source may be
        // sealed for an earlier attempt, which the target has already completed.
        let is_same = source.1.frozen == Some(attempt) || planted!(TargetVersionIgnored);
        (is_same && source.1.is_sealed).then(|| absorb_command(attempt, source))
    }
}
