//! Membership changes of a region.
//!
//! Request   The gate checks the form. A region has at most one waiting request, for a membership change or
//!           a split (`split`). It is proposed by the next flush at which all earlier changes are applied.
//! Propose   The leader computes the region after the change (`region`), refuses an impossible change and
//!           one that would stop the region, and proposes it. The conf change entry carries the admin
//!           command, with epoch and clock, as its context.
//! Apply     Every replica compares both parts of the epoch and computes the same region (`apply`).
//!           RegionLocalState joins the kv batch, which is not synced (rule `change-committed-for-good`). A
//!           removed replica writes its tombstone instead.
//! Applied   The Raft core takes over the membership, and only then the applied index. The directory gets
//!           the region, the scheduler a report. A removed peer is destroyed (`destroy`).
//! Leave     The leader proposes to leave a joint membership as soon as one is applied and no change is
//!           pending, and tries again with every tick. So does a new leader, or one after a restart.
//!
//! Invariants
//! * At most one change of a region is unapplied.
//! * The Raft core's membership follows from the roles of the region's peers.
//! * A leader does not remove itself in one step. A joint change may demote it to a learner: it leads until
//!   the joint membership is left, and then steps down.
//!
//! A new member always needs a snapshot, even if the log is whole: the log begins at the bootstrap's
//! index, and no entry holds the membership at that point.
//!
//! Elsewhere: majorities and their changes (`strata-raft`).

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
use crate::local_regions::{find_peer, find_peer_on};
use crate::message::apply::Waiting;
use crate::message::store::StoreRequest;
use crate::peer::Peer;
use crate::peer::context::StepContext;
use crate::peer::state::ready::FreshProposal;
use crate::request::check::check_epoch;
use crate::request::pending::PendingRequest;
use crate::request::{PeerChange, PeerChangeKind, Request, RequestBody};

use region::{change_region, is_joint};

impl<E: Engine> Peer<E> {
    /// Queues a request to change the peers or to split, or refuses it. The next flush proposes it.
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

    /// Looks with every tick whether a joint membership has to be left, and refuses a
    /// request that has waited too long for an earlier change.
    pub(crate) fn tick_changes(&mut self, context: &mut StepContext<'_>) {
        self.changes.leave_due = self.leads() && is_joint(&self.region);
        let now = context.now.monotonic;
        let park_time = context.options.park_time;
        if let Some(pending) = self.changes.waiting.take() {
            let late = pending.arrived + park_time <= now;
            match pending.given_up(now).or(late.then(|| busy(context))) {
                None => self.changes.waiting = Some(pending),
                Some(error) => {
                    context.metrics.requests_dropped.increment();
                    context.out.replies.push((pending.reply, Err(error)));
                }
            }
        }
    }

    /// Proposes to leave a joint membership, or the change that waits.
    pub(crate) fn propose_changes(&mut self, context: &mut StepContext<'_>) {
        if !self.leads() {
            return;
        }
        if std::mem::take(&mut self.changes.leave_due) && is_joint(&self.region) {
            // Refused while the last change is not applied: the next tick tries again.
            let _ = self.propose_membership(context, &[]);
        }
        // While the region is joint the request waits until that is left.
        let ready = !is_joint(&self.region);
        let Some(pending) = self.changes.waiting.take_if(|_| ready) else {
            return;
        };
        if let Some(error) = pending.given_up(context.now.monotonic) {
            context.metrics.requests_dropped.increment();
            context.out.replies.push((pending.reply, Err(error)));
            return;
        }
        // An earlier change may have been applied while it waited.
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
            // Tries again, for `park_time` at most.
            Ok(None) => self.changes.waiting = Some(pending),
            Err(error) => context.out.replies.push((pending.reply, Err(error))),
        }
    }

    /// Proposes to change the peers. `Ok(None)`: not now, because an earlier change is not applied, the
    /// leadership is being transferred or was just lost, or too many bytes are uncommitted.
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

    /// Checks that the region can go on after the change, which only its leader knows.
    fn check_proposed_changes(
        &self,
        context: &StepContext<'_>,
        changes: &[PeerChange],
    ) -> Result<(), Error> {
        let region_id = self.region.id;
        let invalid = |fault| InvalidRequest::PeerChange { region_id, fault };
        let next = change_region(&self.region, changes).map_err(invalid)?;
        let simple = changes.len() == 1;
        let goes = |change: &PeerChange| {
            let at_once = match change.kind {
                PeerChangeKind::Remove => true,
                PeerChangeKind::AddLearner => simple,
                PeerChangeKind::AddVoter => false,
            };
            at_once && change.peer.id == self.peer.id
        };
        if changes.iter().any(goes) {
            let peer_id = self.peer.id;
            return Err(invalid(PeerChangeFault::Leads { peer_id }).into());
        }
        if !self.majority_is_near(&next) {
            return Err(Error::ServerIsBusy {
                reason: "a majority of the new voters would wait for a snapshot",
                backoff_ms: context.options.election_timeout().as_millis() as u64,
            });
        }
        Ok(())
    }

    /// True if a majority of the voters of `next` can commit entries without a snapshot first, by their
    /// known match indexes. With a single voter the change always passes, as the second one cannot answer
    /// before it is added.
    fn majority_is_near(&self, next: &Region) -> bool {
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

    /// Proposes a change; the empty one leaves the joint membership.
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

    /// A conf change entry is applied. `region`: `None` if the change was refused. Must be called before the
    /// Raft core gets the applied index.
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
            // The snapshot's membership holds this change and comes with its install.
            Err(strata_raft::Error::ConfChange(ConfChangeError::CoveredBySnapshot)) => return,
            Err(error) => panic!(
                "region {}: the change of entry {index} is applied and does not fit: {error}",
                region.id
            ),
        };
        let told = Membership::from_conf_state(&conf_state_of(&region));
        assert_eq!(
            Membership::from_conf_state(&state),
            told,
            "region {}: the membership after entry {index} is not the region's",
            region.id
        );
        for gone in &self.region.peers {
            if find_peer(&region, gone.id).is_none() {
                // The leader still sends it a last message.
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

    /// Takes over the region after an applied change.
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
        self.view.move_generation();
    }
}

fn busy(context: &StepContext<'_>) -> Error {
    Error::ServerIsBusy {
        reason: "another change to the region is in progress",
        backoff_ms: context.options.park_time.as_millis() as u64,
    }
}

/// The admin command for changes.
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

/// The changes of an admin command; `None` if it holds none that this version knows.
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

/// The conf change for the Raft core. A joint membership is always left by a separate entry.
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
