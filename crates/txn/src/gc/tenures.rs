//! Tracks which regions a store leads, for the background work that must follow each election.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::host::LedRegions;
use crate::service::{Tenure, tenure};

#[derive(Default)]
pub(super) struct Tenures {
    listed: LedRegions,
    tenures: BTreeMap<u64, Tenure>,
}

impl Tenures {
    /// Returns the regions whose term or range has changed since the last call. They may hold
    /// records that this store has not written.
    pub(super) fn update(&mut self, led: LedRegions) -> Vec<u64> {
        if Arc::ptr_eq(&led, &self.listed) {
            return Vec::new();
        }
        let tenures = led
            .iter()
            .map(|(region, term)| (region.id, tenure(region, *term)));
        let earlier = std::mem::replace(&mut self.tenures, tenures.collect());
        self.listed = led;
        let tenures = self.tenures.iter();
        let changed = tenures.filter(|(id, now)| earlier.get(id) != Some(now));
        changed.map(|(id, _)| *id).collect()
    }

    pub(super) fn leads(&self, region_id: u64) -> bool {
        self.tenures.contains_key(&region_id)
    }
}
