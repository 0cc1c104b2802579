//! Draws an advice plan for a seed: one or two mishaps, which an operator repairs by following `strata why`.

use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::Plan;
use crate::advice::{Mishap, MishapKind};

/// Share of the plans that have two mishaps.
const PAIRS: f64 = 0.7;

impl Plan {
    /// Draws the advice plan for a seed. Consecutive seeds begin with each kind of mishap in turn.
    #[must_use]
    pub fn draw_advice(seed: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed ^ 0x4144_5649);
        let all = MishapKind::ALL;
        let first = all[(seed % all.len() as u64) as usize];
        let later = Vec::from_iter(all.iter().copied().filter(|kind| kind.can_follow(first)));
        let second = later
            .choose(&mut rng)
            .copied()
            .filter(|_| rng.random_bool(PAIRS));
        let (stores, replicas) = *[(3, 3), (3, 3), (4, 3), (5, 3), (5, 5)]
            .choose(&mut rng)
            .expect("a size");
        let mishap = |kind| Mishap {
            kind,
            salt: rng.random(),
        };
        let mut plan = Plan::draw(seed);
        // Slow reader threads would make a store report a slow disk. The checker would reject that
        // finding, because none of the plan's mishaps explains it.
        plan.settings.slow_readers = false;
        Plan {
            stores,
            replicas,
            regions: 6,
            mishaps: [first].into_iter().chain(second).map(mishap).collect(),
            length_ms: 1,
            strikes: Vec::new(),
            links: Vec::new(),
            initial_level: None,
            ..plan
        }
    }
}
