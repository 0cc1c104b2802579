//! Membership changes of a region.
//!
//! 1. The gate validates the request. A region has at most one waiting request for a membership
//!    change or split (`split`). It is proposed once all earlier changes have been applied.
//! 2. The leader computes the resulting region (`region`), and refuses a change that is invalid or
//!    would make the region unavailable. Otherwise it proposes a conf change entry, whose context
//!    is the admin command with the epoch and clock.
//! 3. Every replica checks the epoch's `conf_ver` and `version`, and computes the same region
//!    (`apply`). The RegionLocalState is added to the write batch, which is not synced (rule
//!    `change-committed-for-good`). A removed replica writes its tombstone instead.
//! 4. The Raft core receives the new membership, and only then the applied index. The store FSM
//!    updates `LocalRegions`, and the scheduler receives a report. A removed peer is destroyed
//!    (`destroy`).
//! 5. Once a joint membership is applied and no other change is pending, the leader proposes the
//!    conf change that leaves it, and retries on every tick. A new or restarted leader does the
//!    same.
//!
//! Invariants:
//! * A region has at most one unapplied change.
//! * The Raft core's membership is determined by the roles of the region's peers.
//! * A leader does not remove itself in one step. A joint change may demote it to a learner: it
//!   stays leader until the region leaves the joint membership, and then steps down.
//!
//! A new member always needs a snapshot, even if the log has never been compacted, because the log
//! starts at the bootstrap index and no entry contains the initial membership.
//!
//! See `strata-raft` for quorums and how they change.

mod apply;
pub(crate) mod region;

use std::sync::Arc;

use prost::Message as _;
use strata_proto::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2};
use strata_proto::metapb::{Peer as PeerMeta, Region};
use strata_proto::raft_cmdpb::{
    AdminCmdType, AdminRequest, ChangePeerRequest, ChangePeerV2Request,
};
use strata_proto::stratapb::EntryCommand;
use strata_raft::{ConfChangeError, Membership};
use strata_storage::{Engine, conf_state_of};

use crate::error::{Error, InvalidRequest, PeerChangeFault};
use crate::local_regions::{find_peer, find_peer_on, is_joint};
use crate::message::apply::Waiting;
use crate::message::store::StoreRequest;
use crate::peer::Peer;
use crate::peer::context::StepContext;
use crate::peer::state::ready::FreshProposal;
use crate::request::check::check_epoch;
use crate::request::pending::PendingRequest;
use crate::request::{PeerChange, PeerChangeKind, Request, RequestBody};

use region::change_region;

impl<E: Engine> Peer<E> {
    /// Queues a membership change or split to be proposed, or refuses it if another is already
    /// waiting.
    pub(crate) fn on_change_peers(
        &mut self,
        context: &mut StepContext<'_>,
        pending: PendingRequest,
    ) {
        if self.changes.waiting.is_some() {
            let busy = busy(context);
            context.out.replies.push((pending.reply, Err(busy)));
            return;
        }
        self.changes.waiting = Some(pending);
    }

    /// Runs on every tick. Schedules an attempt to leave a joint membership, and refuses a request
    /// that has waited too long for an earlier change.
    pub(crate) fn tick_changes(&mut self, context: &mut StepContext<'_>) {
        self.changes.leave_due = self.leads() && is_joint(&self.region);
        let now = context.now.monotonic;
        let park_time = context.options.park_time;
        if let Some(pending) = self.changes.waiting.take() {
            let late = pending.arrived + park_time <= now;
            match pending.abort_reason(now).or(late.then(|| busy(context))) {
                None => self.changes.waiting = Some(pending),
                Some(error) => {
                    context.metrics.requests_dropped.increment();
                    context.out.replies.push((pending.reply, Err(error)));
                }
            }
        }
    }

    /// Proposes leaving a joint membership, or proposes the waiting change.
    pub(crate) fn propose_changes(&mut self, context: &mut StepContext<'_>) {
        if !self.leads() {
            return;
        }
        if std::mem::take(&mut self.changes.leave_due) && is_joint(&self.region) {
            // This fails while the last change is unapplied. The next tick retries.
            let _ = self.propose_membership(context, &[]);
        }
        // The request must wait until the region has left any joint membership.
        let ready = !is_joint(&self.region);
        let Some(pending) = self.changes.waiting.take_if(|_| ready) else {
            return;
        };
        if let Some(error) = pending.abort_reason(context.now.monotonic) {
            context.metrics.requests_dropped.increment();
            context.out.replies.push((pending.reply, Err(error)));
            return;
        }
        // Check the epoch again, because an earlier change may have been applied while the request
        // waited.
        let Request { header, body } = &pending.request;
        let fits = check_epoch(header, body, (&self.region, &self.split_off));
        let proposed = fits.and_then(|()| match body {
            RequestBody::ChangePeers { changes } => self.propose_peers(context, changes),
            RequestBody::Split { keys, ids } => self.propose_split(context, keys, ids.clone()),
            _ => unreachable!("a request of another kind waits: {pending:?}"),
        });
        match proposed {
            Ok(Some(index)) => {
                let deadline = pending.request.header.deadline;
                let reply = Some(pending.reply.proposed(self.region.id));
                let waiting = vec![Waiting::Admin { reply, deadline }];
                self.fresh.push(FreshProposal { index, waiting });
            }
            // Retry later, for at most `park_time`.
            Ok(None) => self.changes.waiting = Some(pending),
            Err(error) => context.out.replies.push((pending.reply, Err(error))),
        }
    }

    /// Proposes a membership change. Returns `Ok(None)` if it must be retried later, because an
    /// earlier change is unapplied, leadership is being transferred or was just lost, or there are
    /// too many uncommitted bytes.
    fn propose_peers(
        &mut self,
        context: &StepContext<'_>,
        changes: &[PeerChange],
    ) -> Result<Option<u64>, Error> {
        self.check_proposed_changes(context, changes)?;
        let Ok(index) = self.propose_membership(context, changes) else {
            return Ok(None);
        };
        context.metrics.peer_change_proposals.increment();
        Ok(Some(index))
    }

    /// Checks that the region stays available after the change. Only the leader can check this,
    /// because it knows the followers' progress.
    fn check_proposed_changes(
        &self,
        context: &StepContext<'_>,
        changes: &[PeerChange],
    ) -> Result<(), Error> {
        let region_id = self.region.id;
        let invalid = |fault| InvalidRequest::PeerChange { region_id, fault };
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
            return Err(invalid(PeerChangeFault::Leads { peer_id }).into());
        }
        if !self.majority_is_caught_up(&next) {
            return Err(Error::ServerIsBusy {
                reason: "a majority of the new voters would wait for a snapshot",
                backoff_ms: context.options.election_timeout().as_millis() as u64,
            });
        }
        Ok(())
    }

    /// Returns whether a majority of the voters in `next` can commit entries without first
    /// receiving a snapshot, based on their match indexes. Always true if the region currently has
    /// a single voter. Otherwise a second voter could never be added, because it has no match index
    /// yet.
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

    /// Proposes a conf change. An empty list of changes makes the region exit its joint membership.
    fn propose_membership(
        &mut self,
        context: &StepContext<'_>,
        changes: &[PeerChange],
    ) -> Result<u64, strata_raft::Error> {
        let command = EntryCommand {
            leader_clock_ms: self.view.region_time_ms(context.now),
            region_epoch: self.region.region_epoch,
            commands: Vec::new(),
            admin: Some(admin_of(changes)),
        };
        let change = ConfChangeV2 {
            context: command.encode_to_vec().into(),
            ..raft_change_of(changes)
        };
        self.raft.propose_conf_change(bytes::Bytes::new(), change)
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
            if find_peer(&region, gone.id).is_none() {
                // Remember the removed peer's store, because the leader still needs to send it a
                // final message.
                self.addresses.note(*gone);
            }
        }
        context.metrics.peer_changes.increment();
        self.set_region(region);
        self.changes.leave_due = is_joint(&self.region);
        if find_peer_on(&self.region, context.store_id).is_some() {
            context.out.store.push(StoreRequest::SetRegion {
                region: self.region.clone(),
                peer: self.peer,
            });
        }
        self.report_if_leader(context);
    }

    /// Updates the peer's region after an applied change.
    pub(crate) fn set_region(&mut self, region: Arc<Region>) {
        let epoch = |region: &Region| region.region_epoch.unwrap_or_default();
        let (old, new) = (epoch(&self.region), epoch(&region));
        assert!(
            new.conf_ver >= old.conf_ver && new.version >= old.version,
            "region {}: its epoch went from {old:?} to {new:?}",
            region.id
        );
        if let Some(own) = find_peer(&region, self.peer.id) {
            self.peer = own;
        }
        self.raft.storage_mut().set_region((*region).clone());
        self.region = region;
        self.view.bump_generation();
    }
}

fn busy(context: &StepContext<'_>) -> Error {
    Error::ServerIsBusy {
        reason: "another change to the region is in progress",
        backoff_ms: context.options.park_time.as_millis() as u64,
    }
}

/// Returns the admin command for a list of changes.
fn admin_of(changes: &[PeerChange]) -> AdminRequest {
    let changes = changes.iter().map(|change| ChangePeerRequest {
        change_type: change_type_of(change.kind).into(),
        peer: Some(change.peer),
    });
    AdminRequest {
        cmd_type: AdminCmdType::ChangePeerV2.into(),
        change_peer_v2: Some(ChangePeerV2Request {
            changes: changes.collect(),
        }),
        ..AdminRequest::default()
    }
}

/// Returns the changes in an admin command, or `None` if this version does not understand the
/// command.
fn changes_of(admin: &AdminRequest) -> Option<Vec<PeerChange>> {
    let request = admin.change_peer_v2.as_ref()?;
    if admin.cmd_type() != AdminCmdType::ChangePeerV2 {
        return None;
    }
    let change = |request: &ChangePeerRequest| {
        let kind = match ConfChangeType::try_from(request.change_type).ok()? {
            ConfChangeType::AddNode => PeerChangeKind::AddVoter,
            ConfChangeType::AddLearnerNode => PeerChangeKind::AddLearner,
            ConfChangeType::RemoveNode => PeerChangeKind::Remove,
        };
        let peer: PeerMeta = request.peer?;
        Some(PeerChange { kind, peer })
    };
    request.changes.iter().map(change).collect()
}

/// Returns the conf change for the Raft core. Several changes use an explicit transition, so
/// leaving the joint membership takes a separate entry.
fn raft_change_of(changes: &[PeerChange]) -> ConfChangeV2 {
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
