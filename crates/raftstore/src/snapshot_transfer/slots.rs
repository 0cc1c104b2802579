//! Limits the number of snapshots that are received concurrently, and allows one stream per region.
//!
//! A region's slot may be held by an obsolete stream. After a connection breaks, the sender's next
//! stream may arrive before the receiver notices the break. A former leader may also still be
//! sending. A new snapshot offer therefore ends the earlier stream if the offer comes from the same
//! store or has a higher term. The new offer is refused as busy until the earlier stream has
//! released its files, and the sender retries after a short delay.

use std::collections::BTreeMap;

use strata_storage::snapshot::SnapshotError;

/// The streams that are currently receiving a snapshot.
#[derive(Debug)]
pub struct ReceiveSlots {
    slots_max: usize,
    /// The slots in use, by region ID.
    taken: BTreeMap<u64, Slot>,
    next: u64,
}

#[derive(Debug)]
struct Slot {
    number: u64,
    from_store_id: u64,
    term: u64,
}

/// The reason why an offer was not given a slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotRefused {
    /// The error to report, which is `Busy` or `TooMany`.
    pub error: SnapshotError,
    /// The slot number of an earlier stream that this offer supersedes, if any. The caller must end
    /// that stream.
    pub end: Option<u64>,
}

impl ReceiveSlots {
    /// Creates slots for up to `slots_max` concurrent snapshots.
    #[must_use]
    pub fn new(slots_max: usize) -> Self {
        ReceiveSlots {
            slots_max,
            taken: BTreeMap::new(),
            next: 0,
        }
    }

    /// Acquires a slot for receiving a region's snapshot, and returns the slot's number. The caller
    /// also passes the sender's store ID and term.
    ///
    /// # Errors
    /// See [`SlotRefused`].
    pub fn enter(
        &mut self,
        region_id: u64,
        from_store_id: u64,
        term: u64,
    ) -> Result<u64, SlotRefused> {
        if let Some(slot) = self.taken.get(&region_id) {
            let is_superseded = slot.from_store_id == from_store_id || slot.term < term;
            return Err(SlotRefused {
                error: SnapshotError::Busy { region_id },
                end: is_superseded.then_some(slot.number),
            });
        }
        if self.taken.len() >= self.slots_max {
            return Err(SlotRefused {
                error: SnapshotError::TooMany {
                    slots: self.slots_max,
                },
                end: None,
            });
        }
        let number = self.next;
        self.next += 1;
        self.taken.insert(
            region_id,
            Slot {
                number,
                from_store_id,
                term,
            },
        );
        Ok(number)
    }

    /// Releases a slot. Does nothing if it was already released.
    pub fn leave(&mut self, number: u64) {
        self.taken.retain(|_, slot| slot.number != number);
    }

    /// Returns the number of snapshots that are being received.
    #[must_use]
    pub fn in_use(&self) -> usize {
        self.taken.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_many_concurrent_snapshots_are_refused_as_busy() {
        let mut slots = ReceiveSlots::new(2);
        let first = slots.enter(7, 1, 6).unwrap();
        slots.enter(8, 1, 6).unwrap();
        let refused = slots.enter(9, 1, 6).unwrap_err();
        assert_eq!(refused.error, SnapshotError::TooMany { slots: 2 });
        assert_eq!(refused.end, None);
        slots.leave(first);
        slots.leave(first);
        assert_eq!(slots.in_use(), 1);
        slots.enter(9, 1, 6).unwrap();
    }

    #[test]
    fn offer_from_the_same_store_or_with_a_higher_term_ends_the_old_stream() {
        let mut slots = ReceiveSlots::new(2);
        let number = slots.enter(7, 1, 6).unwrap();
        for (store, term, end) in [
            (1, 6, Some(number)),
            (2, 7, Some(number)),
            (2, 6, None),
            (2, 5, None),
        ] {
            let refused = slots.enter(7, store, term).unwrap_err();
            assert_eq!(refused.error, SnapshotError::Busy { region_id: 7 });
            assert_eq!(refused.end, end, "store {store}, term {term}");
        }
        slots.leave(number);
        assert_ne!(slots.enter(7, 2, 7).unwrap(), number);
    }
}
