//! Counts the regions and their leaders.

use std::collections::BTreeMap;

use strata_client::{RawClient, Refusal};
use strata_proto::stratapb::StatusResponse;

use super::store_id;
use crate::exit::Failure;

/// Maximum number of regions that `strata status` lists in order to count them. Larger clusters use
/// the scheduler's totals. Listing is more accurate while some regions have no leader, because it
/// waits briefly for their elections.
const LISTED_MAX: u64 = 2048;

/// Totals over the user regions.
pub(super) struct Regions {
    pub(super) count: u64,
    pub(super) leaderless: u64,
    pub(super) leaders_by_store: BTreeMap<u64, u64>,
    /// Whether `leaders_by_store` may be out of date. If so, it may still count leaders on a store
    /// that is down.
    has_stale_leaders: bool,
}

impl Regions {
    /// Removes the leader counts of the stores that are down. The totals then match what a listing
    /// of the regions would show.
    pub(super) fn omit_leaders(&mut self, down: impl Iterator<Item = u64>) {
        for store_id in down.filter(|_| self.has_stale_leaders) {
            self.leaders_by_store.remove(&store_id);
        }
    }

    /// Returns the region totals from `status`. Lists and counts the regions instead if the
    /// cluster is small and some regions have no leader.
    pub(super) async fn query(
        client: &RawClient,
        status: &StatusResponse,
    ) -> Result<Self, Failure> {
        let counts = status.regions.unwrap_or_default();
        let totals = || {
            let leading = status.stores.iter().filter(|store| store.leader_count > 0);
            let leaders = leading.filter_map(|store| Some((store_id(store)?, store.leader_count)));
            Regions {
                count: counts.regions,
                leaderless: counts.leaderless,
                leaders_by_store: leaders.collect(),
                has_stale_leaders: counts.leaderless > 0,
            }
        };
        if counts.leaderless == 0 || counts.regions > LISTED_MAX {
            return Ok(totals());
        }
        let regions = match client.scheduler().all_regions().await {
            // A viewer may not list regions.
            Err(error) if error.refusal() == Some(Refusal::Denied) => return Ok(totals()),
            regions => regions?,
        };
        let mut leaders_by_store = BTreeMap::<u64, u64>::new();
        for leader in regions.iter().filter_map(|info| info.leader.as_ref()) {
            *leaders_by_store.entry(leader.store_id).or_default() += 1;
        }
        let count = regions.len() as u64;
        Ok(Regions {
            count,
            leaderless: count - leaders_by_store.values().sum::<u64>(),
            leaders_by_store,
            has_stale_leaders: false,
        })
    }
}
