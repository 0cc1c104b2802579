//! Handles requests about zones.

use std::time::Duration;

use strata_proto::stratapb::Topology;

use super::{ChangeRefused, LeaderState};
use crate::schedule::{Handicaps, topology};
use crate::stores::{ZONE, label};
use crate::update::Update;

const LEADER_ZONES_MAX: usize = 16;

impl LeaderState {
    /// Returns the update that replaces the leader zones, or `None` once they are as requested.
    ///
    /// # Errors
    /// Returns [`ChangeRefused`] if the request is invalid or must be retried.
    pub fn set_leader_zones(&mut self, zones: &[String]) -> Result<Option<Update>, ChangeRefused> {
        let refuse = |reason| Err(ChangeRefused::Invalid(reason));
        if self.proposed_zones.is_some() {
            return Err(ChangeRefused::Busy);
        }
        if zones == self.cluster.leader_zones {
            return Ok(None);
        }
        if zones.len() > LEADER_ZONES_MAX {
            return refuse(format!("at most {LEADER_ZONES_MAX} zones can be named"));
        }
        for (index, zone) in zones.iter().enumerate() {
            let mut members = self.cluster.stores.members();
            if !members.any(|store| label(store, ZONE) == Some(zone)) {
                let zone = zone.escape_debug().to_string();
                return refuse(format!(
                    "no store is in zone \"{zone:.64}\": see the labels in `strata store list`"
                ));
            }
            if zones[..index].contains(zone) {
                return refuse(format!("zone {zone} is named twice"));
            }
        }
        self.proposed_zones = Some(zones.to_vec());
        Ok(self.write_zones())
    }

    pub(super) fn write_zones(&mut self) -> Option<Update> {
        let zones = self
            .proposed_zones
            .clone()
            .filter(|_| !self.writing_zones)?;
        self.writing_zones = true;
        Some(Update::LeaderZones(zones))
    }

    pub(super) fn on_zones_written(&mut self, zones: Vec<String>, is_done: bool) {
        assert_eq!(self.proposed_zones.as_ref(), Some(&zones));
        self.writing_zones = false;
        if is_done {
            (self.cluster.leader_zones, self.proposed_zones) = (zones, None);
        }
    }

    /// Returns what the cluster survives, and the state of its links.
    #[must_use]
    pub fn topology(&self, now: Duration, handicaps: &Handicaps) -> Topology {
        topology(&self.cluster, now, self.own_store, handicaps)
    }
}
