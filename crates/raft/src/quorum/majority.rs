//! A set of voters and its majority.

use super::VoteResult;
use crate::types::PeerId;

/// Largest number of voters for which the quorum index is found without allocating.
const VOTERS_ON_STACK: usize = 9;

/// A set of voters, sorted by id.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Majority {
    voters: Vec<PeerId>,
}

impl Majority {
    /// Creates a set of `voters`, ignoring duplicates.
    pub fn new(voters: impl IntoIterator<Item = PeerId>) -> Self {
        let mut voters: Vec<PeerId> = voters.into_iter().collect();
        voters.sort_unstable();
        voters.dedup();
        Self { voters }
    }

    /// Returns the voters in ascending order.
    pub fn voters(&self) -> &[PeerId] {
        &self.voters
    }

    /// Returns whether the set has no voters.
    pub fn is_empty(&self) -> bool {
        self.voters.is_empty()
    }

    /// Returns whether `id` is a voter.
    pub fn contains(&self, id: PeerId) -> bool {
        self.voters.binary_search(&id).is_ok()
    }

    /// Adds a voter, unless it is already present.
    pub fn insert(&mut self, id: PeerId) {
        if let Err(at) = self.voters.binary_search(&id) {
            self.voters.insert(at, id);
        }
    }

    /// Removes a voter, if it is present.
    pub fn remove(&mut self, id: PeerId) {
        if let Ok(at) = self.voters.binary_search(&id) {
            self.voters.remove(at);
        }
    }

    /// Returns the minimum number of voters in a quorum.
    pub fn quorum(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    /// Returns the highest number, such as a match index, that a quorum has reached. `number_of`
    /// returns each voter's number. If the set is empty, the result is `u64::MAX`, so that an empty
    /// set of outgoing voters does not affect a joint quorum.
    #[inline]
    pub fn agreed(&self, number_of: impl Fn(PeerId) -> u64) -> u64 {
        if self.voters.is_empty() {
            return u64::MAX;
        }
        let mut on_stack = [0u64; VOTERS_ON_STACK];
        let mut on_heap;
        let numbers = if self.voters.len() <= VOTERS_ON_STACK {
            &mut on_stack[..self.voters.len()]
        } else {
            on_heap = vec![0u64; self.voters.len()];
            &mut on_heap[..]
        };
        for (slot, &id) in numbers.iter_mut().zip(&self.voters) {
            *slot = number_of(id);
        }
        numbers.sort_unstable();
        // Return the k-th highest number, where k is the quorum size. This is the highest number
        // that at least k voters have reached.
        numbers[numbers.len() - self.quorum()]
    }

    /// Returns the result of a vote. `vote_of` returns each voter's vote, if cast. If the set has
    /// no voters, the vote counts as won.
    pub fn vote_result(&self, vote_of: impl Fn(PeerId) -> Option<bool>) -> VoteResult {
        if self.voters.is_empty() {
            return VoteResult::Won;
        }
        let (mut yes, mut missing) = (0, 0);
        for &id in &self.voters {
            match vote_of(id) {
                Some(true) => yes += 1,
                Some(false) => {}
                None => missing += 1,
            }
        }
        if yes >= self.quorum() {
            VoteResult::Won
        } else if yes + missing >= self.quorum() {
            VoteResult::Pending
        } else {
            VoteResult::Lost
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn quorum_index_is_correct_for_even_and_odd_voter_counts() {
        let reached = |id: PeerId| [0, 10, 20, 30, 40, 50][id as usize];
        assert_eq!(Majority::new([]).agreed(reached), u64::MAX);
        assert_eq!(Majority::new([3]).agreed(reached), 30);
        assert_eq!(Majority::new([1, 2]).agreed(reached), 10);
        assert_eq!(Majority::new([1, 2, 3]).agreed(reached), 20);
        assert_eq!(Majority::new([1, 2, 3, 4]).agreed(reached), 20);
        assert_eq!(Majority::new([1, 2, 3, 4, 5]).agreed(reached), 30);
    }

    #[test]
    fn vote_is_decided_as_soon_as_its_outcome_is_certain() {
        let set = Majority::new([1, 2, 3, 4]);
        let votes = |cast: &[(PeerId, bool)]| {
            let cast = cast.to_vec();
            set.vote_result(move |id| cast.iter().find(|v| v.0 == id).map(|v| v.1))
        };
        assert_eq!(votes(&[]), VoteResult::Pending);
        assert_eq!(votes(&[(1, true), (2, true)]), VoteResult::Pending);
        assert_eq!(votes(&[(1, true), (2, true), (3, true)]), VoteResult::Won);
        assert_eq!(votes(&[(1, false), (2, false)]), VoteResult::Lost);
        assert_eq!(votes(&[(1, false), (9, false)]), VoteResult::Pending);
    }

    #[test]
    fn duplicate_voters_count_once() {
        assert_eq!(Majority::new([2, 1, 2]).voters(), &[1, 2]);
    }

    proptest! {
        // `PROPTEST_RNG_SEED` overrides the seed.
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        /// Compares `agreed` with a brute-force search for the highest number that a quorum has
        /// reached.
        #[test]
        fn quorum_index_matches_a_brute_force_search(
            numbers in proptest::collection::vec(0u64..20, 1..14)
        ) {
            let set = Majority::new((1..=numbers.len() as u64).collect::<Vec<_>>());
            let plain = (0u64..20)
                .filter(|n| numbers.iter().filter(|reached| *reached >= n).count() * 2 > numbers.len())
                .max()
                .unwrap();
            prop_assert_eq!(set.agreed(|id| numbers[id as usize - 1]), plain);
        }
    }
}
