//! Finds the region and leader for a key: in the cache, or else by asking the scheduler.
//!
//! The scheduler may lag behind the stores, and name a region that does not cover the key. Such a lookup
//! is repeated after a pause.

use crate::attempt::Core;
use crate::budget::RetryBudget;
use crate::cache::{Route, contains, reaches_up_to};
use crate::scheduler::{Leader, Place, RegionInfo};
use crate::{Error, Result};
use std::sync::Arc;
use std::time::Duration;
use strata_proto::metapb;

impl Core {
    /// Returns the route of the region that contains `key`.
    pub(crate) async fn route(&self, key: &[u8], budget: &mut RetryBudget) -> Result<Arc<Route>> {
        match self.cache.route(key) {
            Some(route) => Ok(route),
            None => Box::pin(self.find_route(key, budget)).await,
        }
    }

    async fn find_route(&self, key: &[u8], budget: &mut RetryBudget) -> Result<Arc<Route>> {
        loop {
            if let Some(route) = self.cache.route(key) {
                return Ok(route);
            }
            let info = self
                .scheduler
                .region_within(Place::At(key), Leader::Presumed, budget)
                .await;
            let info = info.map_err(|error| budget.final_error(error))?;
            if let Some(route) = self.cache_region(info, |region| contains(region, key), budget) {
                return Ok(route);
            }
            budget.next_attempt(Duration::ZERO)?;
            budget.pause(Duration::ZERO).await;
        }
    }

    /// Returns the route of the region that contains the keys just below `upper`. An empty `upper`
    /// selects the last region.
    pub(crate) async fn route_below(
        &self,
        upper: &[u8],
        budget: &mut RetryBudget,
    ) -> Result<Arc<Route>> {
        if upper.is_empty() {
            if let Some(route) = self.cache.route_below(upper) {
                return Ok(route);
            }
            let mut route = self.route(&[0xff; 16], budget).await?;
            while !route.region.end_key.is_empty() {
                route = self.route(&route.region.end_key, budget).await?;
            }
            return Ok(route);
        }
        loop {
            if let Some(route) = self.cache.route_below(upper) {
                return Ok(route);
            }
            let above = self.route(upper, budget).await?;
            if above.region.start_key.as_ref() < upper {
                return Ok(above);
            }
            let info = self
                .scheduler
                .region_within(Place::Before(upper), Leader::Presumed, budget)
                .await;
            let fits = |region: &metapb::Region| reaches_up_to(region, upper);
            match info {
                Ok(info) => {
                    if let Some(route) = self.cache_region(info, fits, budget) {
                        return Ok(route);
                    }
                }
                // After a merge, `upper` may be inside the first region.
                Err(error @ Error::NotFound(_)) => budget.note(error.to_string()),
                Err(error) => return Err(budget.final_error(error)),
            }
            // Drop the cached region above `upper` before retrying, because its start key may be
            // stale.
            self.cache.forget(&above);
            budget.next_attempt(Duration::ZERO)?;
            budget.pause(Duration::ZERO).await;
        }
    }

    /// Caches a region that the scheduler returned, and returns its route. Returns `None`, and
    /// records the reason in `budget`, if the region has no replica or does not cover the requested
    /// key.
    ///
    /// If a store has already reported a newer range for the region, the cache keeps the newer
    /// range. Using the older range would make a multi-region scan repeat or skip keys.
    fn cache_region(
        &self,
        info: RegionInfo,
        fits: impl Fn(&metapb::Region) -> bool,
        budget: &mut RetryBudget,
    ) -> Option<Arc<Route>> {
        let id = info.region.id;
        if !fits(&info.region) {
            budget.note(format!(
                "the scheduler returned region {id}, which covers another range"
            ));
            return None;
        }
        let Some(leader) = self.cache.choose_peer(&info.region, info.leader) else {
            budget.note(format!("region {id} has no leader"));
            return None;
        };
        let region = info.region;
        let route = self.cache.insert(Route { region, leader });
        if !fits(&route.region) {
            budget.note(format!("the scheduler has a stale range for region {id}"));
            return None;
        }
        Some(route)
    }
}
