//! Draws a liveness plan for a seed: a short raw or transactional plan, followed by one lasting
//! fault.

use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::Plan;
use crate::faults::kind::FaultKind;
use crate::liveness::{LastingFault, LastingKind};

/// Maximum duration of the ordinary faults that precede the lasting fault.
const LENGTH_MS: u64 = 6_000;

impl Plan {
    /// Draws the liveness plan for a seed.
    #[must_use]
    pub fn draw_liveness(seed: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed ^ 0x4c49_5645);
        let mut plan = match rng.random() {
            true => Plan::draw_txn(seed),
            false => Plan::draw(seed),
        };
        // Remove wipes, random membership changes and requested merges. A wiped store would be a
        // second lasting fault. The scheduler would undo random membership changes. A requested
        // merge would be retried during the lasting fault, and each attempt briefly stops its
        // region from serving.
        plan.strikes.retain(|strike| {
            strike.at_ms < LENGTH_MS
                && !matches!(
                    strike.kind,
                    FaultKind::Wipe
                        | FaultKind::SetReplicas
                        | FaultKind::MovePeers
                        | FaultKind::Merge
                )
        });
        Plan {
            length_ms: LENGTH_MS,
            lasting: Some(LastingFault {
                kind: *LastingKind::ALL.choose(&mut rng).expect("a kind"),
                hits_scheduler: rng.random(),
                salt: rng.random(),
            }),
            ..plan
        }
    }
}
