//! The stamps with which the client revokes writes whose responses were lost.
//!
//! A lost attempt of a put may still be executed after its repetition has succeeded, and would then
//! destroy newer values. A region's leader therefore accepts only its current stamp, or a higher one of
//! the same term, which revokes all lower ones. The client learns the stamp from the refusal of its first
//! write. After a lost attempt, it sends a higher one. `strata_raftstore` has the leader's side.

use std::collections::BTreeMap;

use parking_lot::RwLock;
use strata_proto::errorpb::WriteStamp;

/// Beyond this many regions, the client forgets the stamps that it can learn again.
const REGIONS_MAX: usize = 1 << 18;

/// What a client knows of each region's stamp, by region ID.
#[derive(Default)]
pub(crate) struct Stamps(RwLock<BTreeMap<u64, Known>>);

#[derive(Clone, Copy, Default)]
struct Known {
    /// The stamp that a leader has last named. It may be a deposed leader's, so it can fall.
    current: WriteStamp,
    /// The highest stamp of a lost attempt.
    lost: Option<WriteStamp>,
}

impl Stamps {
    /// Returns the stamp for a region's next write.
    pub(crate) fn next(&self, region_id: u64) -> WriteStamp {
        let Known { current, lost } = self.0.read().get(&region_id).copied().unwrap_or_default();
        match lost.filter(|lost| lost.term == current.term) {
            Some(lost) => current.max(WriteStamp {
                number: lost.number.saturating_add(1),
                ..lost
            }),
            None => current,
        }
    }

    /// Records the stamp that a leader has named in a refusal.
    pub(crate) fn on_refused(&self, region_id: u64, current: WriteStamp) {
        let mut regions = self.0.write();
        if regions.len() >= REGIONS_MAX {
            regions.retain(|_, known| known.lost >= Some(known.current));
        }
        regions.entry(region_id).or_default().current = current;
    }

    /// Records an attempt that may still be executed.
    pub(crate) fn on_lost(&self, region_id: u64, stamp: WriteStamp) {
        let mut regions = self.0.write();
        let known = regions.entry(region_id).or_default();
        known.lost = known.lost.max(Some(stamp));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamp(term: u64, number: u64) -> WriteStamp {
        WriteStamp { term, number }
    }

    #[test]
    fn lost_attempt_stays_revoked_after_a_detour_to_a_deposed_leader() {
        let stamps = Stamps::default();
        stamps.on_refused(2, stamp(7, 3));
        assert_eq!(stamps.next(2), stamp(7, 3));
        stamps.on_lost(2, stamp(7, 3));
        assert_eq!(stamps.next(2), stamp(7, 4));

        stamps.on_refused(2, stamp(6, 0));
        assert_eq!(stamps.next(2), stamp(6, 0));
        stamps.on_lost(2, stamp(6, 0));
        stamps.on_refused(2, stamp(7, 3));
        assert_eq!(stamps.next(2), stamp(7, 4));

        stamps.on_refused(2, stamp(8, 0));
        assert_eq!(stamps.next(2), stamp(8, 0));
        assert_eq!(stamps.next(3), stamp(0, 0));
    }
}
