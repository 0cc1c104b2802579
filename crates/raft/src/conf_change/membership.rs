//! The voters and learners of a group, including those of a joint membership.
//!
//! Invariants (`check`)
//! * A membership that is not joint has only `incoming` voters and `learners`.
//! * A learner is neither an incoming nor an outgoing voter. `learners_next` are outgoing voters
//!   that become learners when the group leaves the joint membership.

use std::collections::BTreeSet;

use strata_proto::eraftpb::ConfState;

use crate::error::ConfChangeError;
use crate::quorum::{Joint, Majority};
use crate::types::{NO_PEER, PeerId};

/// The members of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    /// The incoming voters and, in a joint membership, the outgoing voters.
    pub voters: Joint,
    /// Members that receive the log but do not vote.
    pub learners: BTreeSet<PeerId>,
    /// Outgoing voters that become learners when the group exits the joint membership.
    pub learners_next: BTreeSet<PeerId>,
    /// Whether the leader automatically proposes to exit the joint membership.
    pub auto_leave: bool,
}

impl Membership {
    /// Builds a membership from `state`, or fails if `state` is inconsistent. An empty state is
    /// valid: it belongs to a replica that is waiting for its first snapshot.
    pub fn from_conf_state(state: &ConfState) -> Result<Self, ConfChangeError> {
        let membership = Self {
            voters: Joint {
                incoming: Majority::new(state.voters.iter().copied()),
                outgoing: Majority::new(state.voters_outgoing.iter().copied()),
            },
            learners: state.learners.iter().copied().collect(),
            learners_next: state.learners_next.iter().copied().collect(),
            auto_leave: state.auto_leave,
        };
        if *state != ConfState::default() {
            membership.check()?;
        }
        Ok(membership)
    }

    /// Converts the membership into the form that is stored and sent in snapshots.
    pub fn to_conf_state(&self) -> ConfState {
        ConfState {
            voters: self.voters.incoming.voters().to_vec(),
            learners: self.learners.iter().copied().collect(),
            voters_outgoing: self.voters.outgoing.voters().to_vec(),
            learners_next: self.learners_next.iter().copied().collect(),
            auto_leave: self.auto_leave,
        }
    }

    /// Returns whether `id` is a voter or a learner.
    pub fn contains(&self, id: PeerId) -> bool {
        self.voters.contains(id) || self.learners.contains(&id)
    }

    /// Returns all members, without duplicates.
    pub fn members(&self) -> impl Iterator<Item = PeerId> + '_ {
        self.voters.voters().chain(self.learners.iter().copied())
    }

    /// Checks the invariants.
    pub fn check(&self) -> Result<(), ConfChangeError> {
        let voter = |id: &PeerId| self.voters.contains(*id);
        let consistent = !self.voters.incoming.is_empty()
            && !self.members().any(|id| id == NO_PEER)
            && !self.learners.iter().any(voter)
            && self
                .learners_next
                .iter()
                .all(|&id| self.voters.outgoing.contains(id) && !self.voters.incoming.contains(id))
            && (self.voters.is_joint() || !self.auto_leave);
        if consistent {
            Ok(())
        } else {
            Err(ConfChangeError::InvalidConfState)
        }
    }
}
