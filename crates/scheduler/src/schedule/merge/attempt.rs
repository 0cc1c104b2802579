//! One attempt to merge two regions that are on the same stores.
//!
//! The next step follows from the regions' last reports and the directory alone. Steps may
//! therefore be lost, late or repeated, and a new leader of region 1 can end any attempt.
//!
//! | the target | the source | step |
//! |---|---|---|
//! | does not expect the source | is unchanged | `Expect` |
//! | expects it | serves | `Freeze`, or `Thaw` once the attempt is abandoned |
//! | expects it | is frozen | none, or `Thaw` once the attempt is abandoned |
//! | expects it | is sealed | `Absorb` |
//! | expects it | has a newer epoch, or has been absorbed | `Release` |
//!
//! Invariant: `Release` is sent to a target only after the directory proves that the source can no
//! longer be sealed for this attempt.

use std::time::Duration;

use bytes::Bytes;
use strata_proto::metapb::Region;
use strata_proto::pdpb::RegionHeartbeatRequest;
use strata_proto::stratapb::merge_command::Step;
use strata_proto::stratapb::{MergeAttempt, MergeCommand, MergeStatus, RegionStep};

use crate::cluster_state::ClusterState;
use crate::schedule::operator::Progress;

/// An attempt is abandoned after this time, unless its source is sealed.
const ATTEMPT_TIME: Duration = Duration::from_secs(5);
const RESEND_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct Attempt {
    pub id: MergeAttempt,
    /// The key between the two regions.
    boundary: Bytes,
    abandoned_at: Duration,
    /// The step that the attempt waits for.
    step: Step,
    /// The store of the leader that must execute the current step, or 0 if that leader is unknown.
    pub leader: u64,
    due: Option<RegionStep>,
    resend_at: Duration,
}

fn status(report: Option<&RegionHeartbeatRequest>) -> MergeStatus {
    let status = report.and_then(|report| report.strata_merge.as_deref());
    status.copied().unwrap_or_default()
}

impl Attempt {
    pub fn new(now: Duration, source: &Region, target: &Region) -> Self {
        let id = MergeAttempt {
            source_id: source.id,
            source_epoch: source.region_epoch,
            target_id: target.id,
            target_version: target.range_version(),
        };
        Attempt {
            abandoned_at: now + ATTEMPT_TIME,
            ..Attempt::abandoned(id, target)
        }
    }

    /// Creates an attempt that is already abandoned. The scheduler uses this when a target reports
    /// an attempt that no running merge owns, in order to end that attempt.
    pub fn abandoned(id: MergeAttempt, target: &Region) -> Self {
        Attempt {
            id,
            boundary: target.start_key.clone(),
            abandoned_at: Duration::ZERO,
            step: Step::Expect,
            leader: 0,
            due: None,
            resend_at: Duration::ZERO,
        }
    }

    /// Decides on the next step.
    pub fn advance(&mut self, now: Duration, cluster: &ClusterState) -> Progress {
        let [source, target] =
            [self.id.source_id, self.id.target_id].map(|id| cluster.reports.region(id));
        self.due = None;
        let step = match self.next_step(now, cluster, source, target) {
            Ok(step) => step,
            Err(progress) => return progress,
        };
        let mut command = MergeCommand {
            step: step.into(),
            attempt: Some(self.id),
            ..MergeCommand::default()
        };
        if let (Step::Absorb, Some(region)) = (step, source.and_then(|of| of.region.as_ref())) {
            command.source_start_key = region.start_key.clone();
            command.source_clock_ms = status(source).clock_ms;
        }
        let (report, region_id, epoch) = match step {
            Step::Freeze | Step::Seal | Step::Thaw => {
                (source, self.id.source_id, self.id.source_epoch)
            }
            _ => {
                let epoch = target.and_then(|report| report.region.as_ref()?.region_epoch);
                (target, self.id.target_id, epoch)
            }
        };
        let leader = (report.and_then(|report| report.leader)).map_or(0, |peer| peer.store_id);
        if (self.step, self.leader) != (step, leader) {
            (self.step, self.leader, self.resend_at) = (step, leader, now);
        }
        // No request is sent for `Seal`, because the source's leader seals the source by itself.
        self.due = (step != Step::Seal).then(|| RegionStep {
            region_id,
            epoch,
            merge: Some(command),
            ..RegionStep::default()
        });
        Progress::Running
    }

    /// Returns the step that must take effect next. If there is no such step, returns the attempt's
    /// progress as `Err`.
    fn next_step(
        &self,
        now: Duration,
        cluster: &ClusterState,
        source: Option<&RegionHeartbeatRequest>,
        target: Option<&RegionHeartbeatRequest>,
    ) -> Result<Step, Progress> {
        let epoch = self.id.source_epoch.unwrap_or_default();
        // Require a newer epoch, not just a different one. This store may be a deposed leader of
        // region 1, in which case its directory may still show an epoch from before the attempt.
        let newer = cluster
            .directory
            .find_before(&self.boundary)
            .filter(|owner| {
                let known = owner.epoch();
                known.version > epoch.version
                    || (owner.id == self.id.source_id && known.conf_ver > epoch.conf_ver)
            });
        let is_abandoned = now >= self.abandoned_at;
        if status(target).expects == Some(self.id) {
            let is_frozen = status(source).frozen == Some(self.id);
            return Ok(match newer {
                Some(_) => Step::Release,
                None if is_frozen && status(source).is_sealed => Step::Absorb,
                None if is_abandoned => Step::Thaw,
                None if is_frozen => Step::Seal,
                None => Step::Freeze,
            });
        }
        let target = target.and_then(|report| report.region.as_ref());
        match (newer, target) {
            (Some(owner), _) if owner.id != self.id.source_id => Err(Progress::Done),
            // The target has absorbed the source, but the directory does not show the merge yet.
            (None, Some(target)) if target.start_key < self.boundary => Err(Progress::Running),
            (None, Some(target))
                if target.range_version() == self.id.target_version && !is_abandoned =>
            {
                Ok(Step::Expect)
            }
            // Cancelling is safe. If a delayed `Expect` still takes effect, the target reports the
            // attempt, and the scheduler creates a new merge to end it.
            _ => Err(Progress::Cancelled),
        }
    }

    pub fn take_step(&mut self, now: Duration) -> Option<RegionStep> {
        let step = self.due.take_if(|_| now >= self.resend_at)?;
        self.resend_at = now + RESEND_INTERVAL;
        Some(step)
    }

    pub fn step_name(&self) -> &'static str {
        match self.step {
            Step::Unspecified | Step::Expect => "expect",
            Step::Freeze => "freeze",
            Step::Seal => "seal",
            Step::Thaw => "thaw",
            Step::Absorb => "absorb",
            Step::Release => "release",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::directory::RegionDirectory;
    use crate::directory::tests::region;
    use crate::reports::Reports;
    use crate::stores::Stores;

    /// If the scheduler runs on a deposed leader of region 1, its region directory may be older
    /// than the merge attempt.
    #[test]
    fn target_is_released_only_if_the_directory_has_a_newer_source() {
        let (source, target) = (region(2, "", "m", 5, 5), region(3, "m", "", 5, 5));
        let attempt = Attempt::new(Duration::ZERO, &source, &target);
        let expecting = RegionHeartbeatRequest {
            strata_merge: Some(Box::new(MergeStatus {
                expects: Some(attempt.id),
                ..MergeStatus::default()
            })),
            ..RegionHeartbeatRequest::default()
        };
        for (conf_ver, version, expected) in [
            (4, 5, Step::Freeze),
            (5, 4, Step::Freeze),
            (5, 5, Step::Freeze),
            (6, 5, Step::Release),
            (5, 6, Step::Release),
        ] {
            let known = region(2, "", "m", conf_ver, version);
            let cluster = ClusterState {
                leader_zones: Vec::new(),
                links: Default::default(),
                files: Default::default(),
                directory: RegionDirectory::new([known, target.clone()]),
                system: None,
                stores: Stores::new(Default::default(), None),
                reports: Reports::new(Duration::ZERO, Duration::MAX),
                loads: Default::default(),
                census: Default::default(),
            };
            let step = attempt.next_step(Duration::ZERO, &cluster, None, Some(&expecting));
            assert_eq!(step.ok(), Some(expected), "epoch {conf_ver}, {version}");
        }
    }
}
