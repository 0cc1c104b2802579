//! Transfers the leadership of a region to the peer on another store.
//!
//! The leader starts the transfer in its Raft core, which refuses proposals until the transfer
//! ends. A transfer request is refused if the target lags far behind. The request succeeds when the
//! target becomes leader. It fails when another peer becomes leader, or after two election
//! timeouts.
//!
//! Invariant: a region has at most one leader transfer at a time.

use strata_proto::metapb::PeerRole;
use strata_storage::Engine;

use crate::error::{Error, InvalidRequest};
use crate::peer::Peer;
use crate::peer::context::StepContext;
use crate::peer::state::admin::Transfer;
use crate::request::RegionResponse;
use crate::request::pending::PendingRequest;

/// Maximum number of entries by which the target may lag. The region accepts no writes until the
/// target has caught up.
pub(super) const LAG_ENTRIES_MAX: u64 = 1024;

impl<E: Engine> Peer<E> {
    /// Starts a leader transfer, or refuses the request.
    pub(crate) fn on_transfer(
        &mut self,
        context: &mut StepContext<'_>,
        pending: PendingRequest,
        store_id: u64,
    ) {
        let region_id = self.region.id;
        let voter = self
            .region
            .peer_on(store_id)
            .filter(|peer| peer.role() == PeerRole::Voter)
            .map(|peer| peer.id);
        let result = match voter {
            None => Err(InvalidRequest::NoVoterOnStore {
                region_id,
                store_id,
            }
            .into()),
            Some(to) if to == self.leader => Ok(RegionResponse::Done),
            Some(_) if self.transfer.is_some() => Err(Error::ServerIsBusy {
                reason: "a leadership transfer is in progress",
                backoff_ms: context.options.park_time.as_millis() as u64,
            }),
            Some(to) if self.lags(context, to) => Err(Error::ServerIsBusy {
                reason: "the store lags behind the leader; try again when it has caught up",
                backoff_ms: context.options.election_timeout().as_millis() as u64,
            }),
            Some(to) => {
                self.raft.transfer_leader(to);
                self.transfer = Some(Box::new(Transfer { to, pending }));
                return;
            }
        };
        context.out.replies.push((pending.reply, result));
    }

    /// Returns whether a peer is known to lag too far behind to take over quickly.
    fn lags(&self, context: &StepContext<'_>, peer_id: u64) -> bool {
        let last = self.raft.storage().last().index;
        let required = self
            .lag_marks
            .required(context.now.monotonic)
            .max(last.saturating_sub(LAG_ENTRIES_MAX));
        let status = self.raft.status();
        let mut progress = status.progress.iter();
        progress.any(|(id, progress)| {
            let matched = progress.matched;
            *id == peer_id && matched > 0 && matched < required
        })
    }

    /// Responds to a leader transfer request once a leader is known.
    pub(crate) fn finish_transfer(&mut self, context: &mut StepContext<'_>) {
        if self.leader == 0 {
            return;
        }
        let Some(Transfer { to, pending }) = self.transfer.take().map(|boxed| *boxed) else {
            return;
        };
        let result = if self.leader == to {
            Ok(RegionResponse::Done)
        } else {
            Err(Error::NotLeader {
                region_id: self.region.id,
                leader: self.known_leader(),
            })
        };
        context.out.replies.push((pending.reply, result));
    }

    /// Fails the request if the transfer has timed out.
    pub(crate) fn expire_transfer(&mut self, context: &mut StepContext<'_>) {
        let Some(transfer) = &self.transfer else {
            return;
        };
        let now = context.now.monotonic;
        let timeout = context.options.election_timeout() * 2;
        let late = (transfer.pending.arrived + timeout <= now).then_some(Error::ServerIsBusy {
            reason: "the leadership transfer timed out",
            backoff_ms: timeout.as_millis() as u64,
        });
        if let Some(error) = transfer.pending.abort_reason(now).or(late)
            && let Some(transfer) = self.transfer.take()
        {
            context.out.refuse(transfer.pending.reply, error);
        }
    }
}
