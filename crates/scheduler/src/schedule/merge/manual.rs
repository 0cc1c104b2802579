//! Handles a user's request to merge a region into its right neighbour.
//!
//! The caller repeats the request until the merge is complete, so the request survives a failed
//! attempt and a new leader of region 1. Sizes, load and protected boundaries do not matter.

use std::time::Duration;

use super::{MERGES_MAX, Pair};
use crate::cluster_state::ClusterState;
use crate::schedule::delays::compactions_of;
use crate::schedule::operator::Reason;
use crate::schedule::policy::repair;
use crate::schedule::view::View;
use crate::schedule::{Schedule, Settings};

impl Schedule {
    /// Starts a merge of the region unless one is running. Returns what the merge is waiting for, or
    /// why it is impossible.
    pub(crate) fn start_merge(
        &mut self,
        now: Duration,
        settings: &Settings,
        cluster: &ClusterState,
        source_id: u64,
    ) -> Result<String, String> {
        let mut merges = self.merges.by_target.values();
        if let Some(merge) = merges.find(|merge| merge.source_id == source_id) {
            return Ok(format!("the step {}", merge.status(now).step));
        }
        if self.merges.is_restoring {
            return Err(
                "cannot be merged while a restore is incomplete: see `strata status`".into(),
            );
        }
        match self.merges.search.may_retry(now, source_id) {
            Some(true) => {}
            Some(false) => return Ok("another attempt".into()),
            None => {
                return Err("has repeatedly failed to merge: a replica may lag, or a region's clock may be ahead after a wall clock was wrong; see `strata why`".into());
            }
        }
        let pair = Pair::of(cluster, now, source_id).filter(|_| cluster.is_informed(now));
        let Some(pair) = pair else {
            return Ok("the reports of all stores".into());
        };
        let view = View::new(cluster, now, settings);
        if let Some(down) = pair.stores().find(|id| !view.store(*id).is_live) {
            return Err(format!(
                "cannot be merged while store {down} is down, because every replica takes part"
            ));
        }
        let is_taken = (pair.both().iter()).any(|region| self.merges.involves(region.region.id));
        if is_taken || self.has_operator(&pair) || self.merges.by_target.len() >= 2 * MERGES_MAX {
            return Ok("other operators to finish".into());
        }
        if !pair.is_gathered() {
            match pair.needs_repair(&view) {
                true if cluster.is_paused() => {
                    return Err("or its neighbour needs a repair first, but scheduling is paused: run `strata operator resume`".into());
                }
                true => return self.await_repair(now, &view, &pair),
                false if pair.next_move(&view, pair.smaller()).is_none() => {
                    return Err(format!(
                        "and region {} cannot be moved to the same stores, which need free disk space: see `strata store list`",
                        pair.target.region.id
                    ));
                }
                false => {}
            }
        }
        if let Some(store_id) = pair.throttled_store(&view) {
            return Ok(compactions_of(store_id));
        }
        self.merges.start(now, &pair, true);
        self.next_round = now;
        Ok("the merge to start".into())
    }

    /// Returns a status message for a merge that is waiting for a repair of its regions. Returns an
    /// error if the repair is impossible.
    fn await_repair(&self, now: Duration, view: &View, pair: &Pair) -> Result<String, String> {
        for region in pair.both() {
            let why = match (repair::need(view, region), self.need(now, view, region)) {
                (Some(_), None) => Some("has an extra replica: run `strata region remove-peer`"),
                // Do not require a repair plan for a surplus replica. The plan may be missing only
                // because the removal has to wait for the other replicas to catch up.
                (_, Some(reason)) if reason != Reason::Surplus => {
                    repair::plan(view, region, reason, &[]).err()
                }
                _ => None,
            };
            if let Some(why) = why {
                return Err(format!(
                    "cannot be merged yet: region {} {why}",
                    region.region.id
                ));
            }
        }
        Ok("a repair: see `strata operator list`".into())
    }
}
