//! The legal combinations of a peer's states, which are asserted after each `Shard::flush`.
//!
//! | a peer that is | is not |
//! |---|---|
//! | waiting for its first snapshot | leading, installing, halted or merging |
//! | installing a snapshot | leading, halted, frozen, or reserving the range of another snapshot |
//! | the source of a merge | also a target, or sealed without being frozen |
//! | paused for lack of space | a replica of region 1 |
//! | scheduled for destruction | missing from its shard's list of such peers |
//!
//! All other combinations occur. For example, a halted peer may lead until it finds a successor,
//! and a peer that is scheduled for destruction first finishes its install.

use strata_storage::Engine;

use crate::local_regions::SYSTEM_REGION_ID;
use crate::peer::Peer;
use crate::peer::context::StepContext;

impl<E: Engine> Peer<E> {
    pub(super) fn assert_life_cycle(&self, context: &StepContext<'_>) {
        let require = |holds: bool, rule| {
            if !holds {
                self.violates(rule);
            }
        };
        if !self.is_initialized() {
            let is_active =
                self.leads() || self.is_installing() || self.is_halted() || self.is_merging();
            require(!is_active, "an empty peer only waits");
        }
        if self.is_installing() {
            let is_busy =
                self.leads() || self.is_halted() || self.is_frozen() || self.reservation_pending;
            require(!is_busy, "an installing peer only follows");
        }
        if let Some(merge) = &self.merge {
            let status = &merge.status;
            let has_one_role = status.frozen.is_some() != status.expects.is_some();
            require(has_one_role, "a merge has a source and a target");
            require(!status.is_sealed || self.is_frozen(), "a seal is final");
        }
        if self.is_paused {
            require(self.region.id != SYSTEM_REGION_ID, "region 1 never pauses");
        }
        if self.destroy_scheduled {
            let is_listed = context.out.destroy.contains(&self.region.id);
            require(is_listed, "a removed peer is destroyed");
        }
        let is_ordered = self.apply_state.applied_index <= self.applying.submitted()
            && self.applying.applicable() <= self.committed;
        require(is_ordered, "only committed entries are applied");
    }

    #[cold]
    fn violates(&self, rule: &str) -> ! {
        panic!(
            "region {}: peer {} breaks the rule that {rule}: leader {}, install {:?}, halted {}, \
             reserving {}, merge {:?}, applied {}, {:?}, committed {}",
            self.region.id,
            self.peer.id,
            self.leader,
            self.install,
            self.is_halted(),
            self.reservation_pending,
            self.merge,
            self.apply_state.applied_index,
            self.applying,
            self.committed
        )
    }
}
