//! Joint quorums: while one set of voters replaces another, decisions need a majority of each set.

use super::{Majority, VoteResult};
use crate::types::PeerId;

/// The voters of a group. During a joint change, this includes both the new and the old voters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Joint {
    /// The new voters during a joint change. At other times, all voters.
    pub incoming: Majority,
    /// The old voters. Empty outside a joint change.
    pub outgoing: Majority,
}

impl Joint {
    /// Returns whether a joint change is in progress.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Returns whether `id` is an incoming or an outgoing voter.
    pub fn contains(&self, id: PeerId) -> bool {
        self.incoming.contains(id) || self.outgoing.contains(id)
    }

    /// Returns all voters, without duplicates. The incoming voters are listed first, in ascending
    /// order, followed by the remaining outgoing voters.
    pub fn voters(&self) -> impl Iterator<Item = PeerId> + '_ {
        let leaving = self.outgoing.voters().iter().copied();
        self.incoming
            .voters()
            .iter()
            .copied()
            .chain(leaving.filter(|&id| !self.incoming.contains(id)))
    }

    /// Returns the highest number, such as a match index, that has been reached by a majority of
    /// the incoming voters and by a majority of the outgoing voters. See [`Majority::agreed`].
    #[inline]
    pub fn agreed(&self, number_of: impl Fn(PeerId) -> u64) -> u64 {
        self.incoming
            .agreed(&number_of)
            .min(self.outgoing.agreed(&number_of))
    }

    /// Returns the result of a vote, which needs majorities of both the incoming and the outgoing
    /// voters.
    pub fn vote_result(&self, vote_of: impl Fn(PeerId) -> Option<bool>) -> VoteResult {
        let incoming = self.incoming.vote_result(&vote_of);
        let outgoing = self.outgoing.vote_result(&vote_of);
        match (incoming, outgoing) {
            (VoteResult::Lost, _) | (_, VoteResult::Lost) => VoteResult::Lost,
            (VoteResult::Won, VoteResult::Won) => VoteResult::Won,
            (VoteResult::Pending, _) | (_, VoteResult::Pending) => VoteResult::Pending,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn joint() -> Joint {
        Joint {
            incoming: Majority::new([1, 2, 3]),
            outgoing: Majority::new([3, 4, 5]),
        }
    }

    #[test]
    fn joint_quorum_index_is_the_minimum_of_the_incoming_and_outgoing_indexes() {
        let reached = |id: PeerId| [0, 9, 9, 9, 2, 1][id as usize];
        assert_eq!(joint().agreed(reached), 2);
        assert_eq!(joint().voters().collect::<Vec<_>>(), [1, 2, 3, 4, 5]);
    }

    #[test]
    fn joint_vote_needs_majorities_of_both_incoming_and_outgoing_voters() {
        let yes = |ids: &'static [PeerId]| move |id| ids.contains(&id).then_some(true);
        assert_eq!(joint().vote_result(yes(&[1, 2, 3])), VoteResult::Pending);
        assert_eq!(joint().vote_result(yes(&[1, 3, 4])), VoteResult::Won);
        let no = |id: PeerId| (id >= 4).then_some(false);
        assert_eq!(joint().vote_result(no), VoteResult::Lost);
    }

    #[test]
    fn empty_set_of_outgoing_voters_does_not_affect_the_quorum() {
        let simple = Joint {
            incoming: Majority::new([1]),
            outgoing: Majority::default(),
        };
        assert!(!simple.is_joint());
        assert_eq!(simple.agreed(|_| 7), 7);
        assert_eq!(simple.vote_result(|_| None), VoteResult::Pending);
        assert_eq!(simple.vote_result(|_| Some(true)), VoteResult::Won);
    }
}
