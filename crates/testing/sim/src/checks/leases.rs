//! Checks that no leader is elected while another peer holds a lease.
//!
//! When a peer sends its first message as leader of a term, no other peer of the region may hold a
//! lease of an earlier term. Otherwise that peer could serve a read that misses writes of the new
//! leader. The check detects this even if no client sends such a read.
//!
//! A leader transfer may override a lease, but only if the leader of the previous term started the
//! transfer with a TimeoutNow.
//!
//! Paused processes are exempt: they serve no reads, and when they resume, their clock shows that
//! the lease has expired.

use std::collections::BTreeSet;

use strata_proto::eraftpb::MessageType;
use strata_proto::raft_serverpb::RaftMessage;
use strata_raft::CAMPAIGN_TRANSFER;

use crate::checks::violation::Violation;
use crate::cluster::Cluster;

/// Tracks the terms that had a leader, and the leader transfers.
#[derive(Debug, Default)]
pub(crate) struct LedTerms {
    /// The `(region ID, term)` pairs for which a leader has sent a message.
    seen: BTreeSet<(u64, u64)>,
    /// Region, term and recipient of each TimeoutNow message.
    transferees: BTreeSet<(u64, u64, u64)>,
}

impl LedTerms {
    /// Records leader transfers, and checks that a peer campaigns as the target of a transfer only
    /// after it was sent a TimeoutNow.
    ///
    /// # Errors
    /// `ForcedElection`.
    pub(crate) fn check_transfer(&mut self, envelope: &RaftMessage) -> Result<(), Violation> {
        let Some(message) = &envelope.message else {
            return Ok(());
        };
        let (region_id, term) = (envelope.region_id, message.term);
        match message.msg_type() {
            MessageType::MsgTimeoutNow => {
                self.transferees.insert((region_id, term, message.to));
                Ok(())
            }
            MessageType::MsgRequestVote if message.context.as_ref() == CAMPAIGN_TRANSFER => {
                let peer_id = message.from;
                let transferee = (region_id, term.saturating_sub(1), peer_id);
                if self.transferees.contains(&transferee) {
                    return Ok(());
                }
                Err(Violation::ForcedElection {
                    region_id,
                    peer_id,
                    term,
                })
            }
            _ => Ok(()),
        }
    }

    /// If this is the first append or heartbeat of a new leader, returns the leader's term.
    pub(crate) fn on_send(&mut self, envelope: &RaftMessage) -> Option<u64> {
        let message = envelope.message.as_ref()?;
        let leads = matches!(
            message.msg_type(),
            MessageType::MsgAppend | MessageType::MsgHeartbeat
        );
        let is_first = leads && self.seen.insert((envelope.region_id, message.term));
        is_first.then_some(message.term)
    }
}

impl Cluster {
    /// Checks that no lease of an earlier term is still valid when a store becomes leader in
    /// `term`.
    pub(crate) fn check_leases(&mut self, leader: u64, region_id: u64, term: u64) {
        let now = self.queue.now();
        let holders = self.stores.iter().filter_map(|(id, store)| {
            let entry = store.entry(region_id)?;
            let held = *id != leader
                && store.paused_until <= now
                && entry.leads()
                && entry.view.term() < term
                && entry.view.holds_lease(store.clock.now(now).monotonic);
            held.then(|| (*id, entry.view.term()))
        });
        let broken: Vec<_> = holders
            .map(|(holder, holder_term)| Violation::LeaseBroken {
                region_id,
                holder,
                holder_term,
                leader,
                term,
            })
            .collect();
        self.checker.report_all(broken);
    }
}
