//! Membership changes of a region.
//!
//! 1. The gate validates the request, which then waits in the admin queue (`admin::queue`).
//! 2. The leader computes the resulting region (`region`). It refuses a change that is invalid or
//!    would make the region unavailable. Otherwise it proposes a conf change entry. The entry's
//!    context holds the admin command, the epoch and the leader's time.
//! 3. Every replica checks the epoch's `conf_ver` and `version`, and computes the same region
//!    (`apply`). The RegionLocalState is added to the write batch, which is not synced (rule
//!    `commit-before-change`). A removed replica writes its tombstone instead.
//! 4. The Raft core receives the new membership, and only then the applied index. The store FSM
//!    updates `LocalRegions`, and the scheduler receives a report. A removed peer is destroyed
//!    (`destroy`).
//! 5. If the change has entered a joint membership, the leader proposes a second conf change to
//!    exit it, once no other change is pending. The leader retries this proposal on every tick. A
//!    new or restarted leader also proposes the exit if it finds the region in a joint membership.
//!
//! Invariants:
//! * A region has at most one unapplied change.
//! * The Raft core's membership is determined by the roles of the region's peers.
//! * A leader does not remove itself in one step. A joint change may demote it to a learner: it
//!   stays leader until the region leaves the joint membership, and then steps down.
//!
//! A new member always needs a snapshot, even if the log has never been compacted. The reason is
//! that the log starts at the bootstrap index, and no entry contains the initial membership.
//!
//! See `strata-raft` for quorums and how they change.

mod apply;
pub(crate) mod region;

use std::sync::Arc;

use strata_proto::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2};
use strata_proto::metapb::Region;
use strata_proto::raft_cmdpb::{ChangePeerRequest, ChangePeerV2Request};
use strata_raft::{ConfChangeError, Membership};
use strata_storage::{Engine, conf_state_of};

pub(crate) use apply::tombstone_of;

use crate::error::{Error, InvalidRequest, PeerChangeError};
use crate::message::store::StoreRequest;
use crate::peer::Peer;
use crate::peer::context::StepContext;
use crate::peer::state::sleep::Removed;
use crate::request::{PeerChange, PeerChangeKind};

use region::change_region;

impl<E: Engine> Peer<E> {
    /// Checks that the region stays available after the change. Only the leader can check this,
    /// because it knows the followers' progress.
    pub(super) fn check_proposed_changes(
        &self,
        context: &StepContext<'_>,
        changes: &[PeerChange],
    ) -> Result<(), Error> {
        let region_id = self.region.id;
        let invalid = |cause| InvalidRequest::PeerChange { region_id, cause };
        let next = change_region(&self.region, changes).map_err(invalid)?;
        let simple = changes.len() == 1;
        let removes_leader = |change: &PeerChange| {
            let at_once = match change.kind {
                PeerChangeKind::Remove => true,
                PeerChangeKind::AddLearner => simple,
                PeerChangeKind::AddVoter => false,
            };
            at_once && change.peer.id == self.peer.id
        };
        if changes.iter().any(removes_leader) {
            let peer_id = self.peer.id;
            return Err(invalid(PeerChangeError::Leads { peer_id }).into());
        }
        if !self.majority_is_caught_up(&next) {
            return Err(Error::ServerIsBusy {
                reason: "a majority of the new voters would wait for a snapshot",
                backoff_ms: context.options.election_timeout().as_millis() as u64,
            });
        }
        Ok(())
    }

    /// Returns whether a majority of the voters in `next` have match indexes that are high enough
    /// to continue from the log, without a snapshot. Always returns true if the region currently
    /// has a single voter. Without that exception, a second voter could never be added, because a
    /// new peer has no match index yet.
    fn majority_is_caught_up(&self, next: &Region) -> bool {
        let voters = conf_state_of(&self.region).voters.len();
        let Ok(membership) = Membership::from_conf_state(&conf_state_of(next)) else {
            return false;
        };
        let progress = self.raft.status().progress;
        let matched = |id| {
            let found = progress.iter().find(|(member, _)| *member == id);
            found.map_or(0, |(_, progress)| progress.matched)
        };
        voters == 1 || membership.voters.agreed(matched) >= self.apply_state.truncated_index
    }

    /// Handles an applied conf change entry. `region` is `None` if the change was refused. Must be
    /// called before the Raft core receives the applied index.
    pub(crate) fn on_conf_changed(
        &mut self,
        context: &mut StepContext<'_>,
        index: u64,
        change: &ConfChangeV2,
        region: Option<Arc<Region>>,
    ) {
        let Some(region) = region else {
            return;
        };
        let state = match self.raft.apply_conf_change(change) {
            Ok(state) => state,
            // The Raft core has accepted a snapshot that already includes this change. The new
            // membership takes effect when that snapshot is installed.
            Err(strata_raft::Error::ConfChange(ConfChangeError::CoveredBySnapshot)) => return,
            Err(error) => panic!(
                "region {}: the change of entry {index} is applied and does not fit: {error}",
                region.id
            ),
        };
        let expected = Membership::from_conf_state(&conf_state_of(&region));
        assert_eq!(
            Membership::from_conf_state(&state),
            expected,
            "region {}: the membership after entry {index} is not the region's",
            region.id
        );
        for gone in &self.region.peers {
            if region.peer(gone.id).is_none() {
                // Remember the removed peer's store, because the leader still needs to send it a
                // final message.
                self.addresses.note(*gone);
                if context.liveness.own_boot != 0 && gone.id != self.peer.id {
                    (self.sleep.removed).push(Removed::new(*gone, context.now.monotonic));
                }
            }
        }
        context.metrics.peer_changes.increment();
        self.set_region(region);
        self.admin.leave_due = self.region.is_joint();
        if self.region.peer_on(context.store_id).is_some() {
            context.out.store.push(StoreRequest::SetRegion {
                region: self.region.clone(),
                peer: self.peer,
            });
        }
        self.report_if_leader(context);
    }

    /// Updates the peer's region after an applied change.
    pub(crate) fn set_region(&mut self, region: Arc<Region>) {
        let (old, new) = (self.region.epoch(), region.epoch());
        assert!(
            !new.is_behind(old),
            "region {}: its epoch went from {old:?} to {new:?}",
            region.id
        );
        if let Some(own) = region.peer(self.peer.id) {
            self.peer = own;
        }
        self.raft.storage_mut().set_region((*region).clone());
        self.region = region;
        self.view.bump_generation();
    }
}

/// Encodes a list of changes for the log.
pub(super) fn request_of(changes: &[PeerChange]) -> ChangePeerV2Request {
    let changes = changes.iter().map(|change| ChangePeerRequest {
        change_type: change_type_of(change.kind).into(),
        peer: Some(change.peer),
    });
    ChangePeerV2Request {
        changes: changes.collect(),
    }
}

/// Decodes a list of changes. Returns `None` if this version does not understand one of them.
pub(super) fn changes_of(request: &ChangePeerV2Request) -> Option<Vec<PeerChange>> {
    request.changes.iter().map(PeerChange::decode).collect()
}

/// Returns the conf change for the Raft core. A list of several changes uses an explicit joint
/// transition, so exiting the joint membership takes a separate entry.
pub(super) fn raft_change_of(changes: &[PeerChange]) -> ConfChangeV2 {
    let transition = if changes.len() > 1 {
        ConfChangeTransition::Explicit
    } else {
        ConfChangeTransition::Auto
    };
    let changes = changes.iter().map(|change| ConfChangeSingle {
        change_type: change_type_of(change.kind).into(),
        node_id: change.peer.id,
    });
    ConfChangeV2 {
        transition: transition.into(),
        changes: changes.collect(),
        ..ConfChangeV2::default()
    }
}

fn change_type_of(kind: PeerChangeKind) -> ConfChangeType {
    match kind {
        PeerChangeKind::AddVoter => ConfChangeType::AddNode,
        PeerChangeKind::AddLearner => ConfChangeType::AddLearnerNode,
        PeerChangeKind::Remove => ConfChangeType::RemoveNode,
    }
}
