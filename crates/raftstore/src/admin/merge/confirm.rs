//! Before the frozen source of a merge is sealed, each of its replicas must confirm that it is
//! ready (rule `frozen-before-confirm`).
//!
//! 1. A frozen peer, which no longer serves reads, passes a job to the log GC worker.
//! 2. The worker checks in the data engine that the source is frozen and that the target expects
//!    it. The worker then flushes the data engine, once for all waiting merges. If the check fails,
//!    the peer's next tick repeats the job.
//! 3. From then on, a follower confirms the merge attempt by including it in its heartbeat
//!    responses.
//!
//! A confirmation stays valid until the source thaws, which ends the attempt.

use bytes::Bytes;
use prost::Message as _;
use strata_planted_faults::planted;
use strata_proto::eraftpb::MessageType;
use strata_proto::stratapb::MergeAttempt;
use strata_storage::{Engine, Error, ReadView, read_live_region};

use super::is_pair;
use crate::message::job::RegionJob;
use crate::peer::Peer;
use crate::peer::context::StepContext;

/// A replica's confirmation of a merge attempt, sent in the `extra_ctx` of a heartbeat response.
/// Protobuf tags 1 and 2 are reserved for `LogCapacity`, which is sent in the same `extra_ctx`.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Confirmation {
    #[prost(message, optional, tag = "3")]
    attempt: Option<MergeAttempt>,
}

/// Returns whether this store may confirm a merge attempt: its replica of the source must be
/// frozen, and its replica of the target must expect the source.
pub(crate) fn may_confirm(kv: &impl ReadView, attempt: &MergeAttempt) -> Result<bool, Error> {
    let Some((source, of_source)) = read_live_region(kv, attempt.source_id)? else {
        return Ok(false);
    };
    let is_expected = read_live_region(kv, attempt.target_id)?.is_some_and(|(target, status)| {
        status.expects == Some(*attempt) && is_pair(&source, &target, attempt)
    });
    Ok(of_source.frozen == Some(*attempt) && (is_expected || planted!(ConfirmedWithoutTarget)))
}

impl<E: Engine> Peer<E> {
    /// Asks the log GC worker to check whether this peer may confirm the merge attempt. Does
    /// nothing unless the peer is frozen and has not confirmed yet.
    pub(super) fn maybe_confirm(&mut self, context: &mut StepContext<'_>) {
        if let Some(merge) = &mut self.merge
            && let Some(attempt) = merge.status.frozen
            && !(merge.status.is_sealed || merge.is_confirming)
            && !merge.confirmed.contains(&self.peer.id)
        {
            merge.is_confirming = true;
            context.out.jobs.push(RegionJob::ConfirmMerge { attempt });
        }
    }

    /// Handles the log GC worker's response.
    pub(crate) fn on_merge_checked(&mut self, attempt: MergeAttempt, is_confirmed: bool) {
        if let Some(merge) = &mut self.merge
            && merge.status.frozen == Some(attempt)
        {
            merge.is_confirming = false;
            merge.confirmed.extend(is_confirmed.then_some(self.peer.id));
        }
    }

    /// Adds this peer's confirmation, if any, to the `extra_ctx` of a heartbeat response.
    pub(crate) fn add_confirmation(&self, kind: MessageType, extra_ctx: &mut Bytes) {
        if let Some(merge) = &self.merge
            && kind == MessageType::MsgHeartbeatResponse
            && merge.confirmed.contains(&self.peer.id)
        {
            let attempt = merge.status.frozen;
            let confirmation = Confirmation { attempt }.encode_to_vec();
            *extra_ctx = [&extra_ctx[..], &confirmation].concat().into();
        }
    }

    /// Records the confirmation in another member's message, if there is one.
    pub(crate) fn note_confirmation(&mut self, from: u64, extra_ctx: &Bytes) {
        if let Some(merge) = &mut self.merge
            && let Ok(Confirmation { attempt }) = Confirmation::decode(extra_ctx.clone())
            && attempt.is_some_and(|attempt| merge.status.frozen == Some(attempt))
            && from != self.peer.id
            && self.region.peer(from).is_some()
        {
            merge.confirmed.insert(from);
        }
    }

    /// Returns whether every replica has confirmed. A majority is not enough, because a replica
    /// that has not confirmed may still hold a lease, or may lose its frozen state in a crash.
    pub(super) fn is_confirmed(&self) -> bool {
        let count = self.merge.as_ref().map_or(0, |merge| merge.confirmed.len());
        let members = self.region.peers.len();
        count == members || planted!(SealedByMajority) && count > members / 2
    }
}
