//! Records what is found out about the stores' files and the regions' replicas.

use std::time::Duration;

use strata_proto::stratapb::Mismatch;

use super::{ChangeRefused, LeaderState};
use crate::update::Update;

/// Maximum number of mismatches in the store list, which is part of every response to a report.
const MISMATCHES_MAX: usize = 32;

impl LeaderState {
    /// Records whether a running store reports damage.
    pub fn on_health(&mut self, store_id: u64, is_damaged: bool) {
        if is_damaged {
            self.cluster.files.damaged.insert(store_id);
        } else {
            self.cluster.files.damaged.remove(&store_id);
        }
    }

    /// Returns the stores that must verify their files before regions can drop replicas. The
    /// caller passes each result to [`LeaderState::on_verified`].
    pub fn take_verifications(&mut self, now: Duration) -> Vec<u64> {
        let needed = std::mem::take(&mut self.schedule.to_verify).into_iter();
        needed
            .filter(|id| self.cluster.files.request(now, *id))
            .collect()
    }

    /// Records that a store's files are intact, or why they could not be verified.
    pub fn on_verified(&mut self, now: Duration, store_id: u64, result: Result<(), String>) {
        self.cluster.files.on_result(now, store_id, result);
    }

    pub(super) fn expire_verifications(&mut self, now: Duration) {
        let cluster = &mut self.cluster;
        let replicas = cluster.stores.list().map_or(0, |list| list.replicas);
        cluster.files.expire(now, replicas, &cluster.reports);
    }

    /// Returns the update that records a comparison of a region's replicas, if one is needed.
    /// `mismatch` is `None` if they all agree.
    ///
    /// Replacing the odd replica does not clear a mismatch, because its successor may have been
    /// copied from it.
    ///
    /// # Errors
    /// Another change of the store list is in flight.
    pub fn on_compared(
        &mut self,
        now: Duration,
        region_id: u64,
        mismatch: Option<&Mismatch>,
    ) -> Result<Option<Update>, ChangeRefused> {
        let mut list = self.list_to_change(now)?;
        let known = list
            .mismatches
            .iter()
            .position(|known| known.region_id == region_id);
        let exists = self.cluster.region(region_id).is_some();
        match (known, mismatch.filter(|_| exists).cloned()) {
            (Some(at), None) => drop(list.mismatches.remove(at)),
            (Some(at), Some(new)) if list.mismatches[at].index < new.index => {
                list.mismatches[at] = new
            }
            (None, Some(new)) if list.mismatches.len() < MISMATCHES_MAX => {
                list.mismatches.push(new)
            }
            _ => {}
        }
        Ok(self.cluster.stores.propose(list))
    }
}
