//! Checks during the load that each region has at most one leader in a term.
//!
//! 1. Each store is polled at `/debug/regions/ID` for every region under test. The response names
//!    the region's term and leader, as that store knows them.
//! 2. A response counts only if the store returns it twice in a row. The handler does not read the
//!    term and leader atomically, so a single response may show an old leader with a new term.
//! 3. Two leaders for one region and term are a violation, whichever stores reported them.
//!
//! The check may miss a leader that lasts for fewer than two polls, and it skips unresponsive
//! stores. It does not verify that log indexes only increase: a restart can lower them, and the
//! responses do not reveal a restart.

use super::plan::Plan;
use crate::http_get::region_page;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use strata_client::Scheduler;
use strata_diagnosis::pages::region::RegionPage;
use tokio::task::JoinSet;

/// Interval between polls of a store.
const POLL: Duration = Duration::from_millis(100);
/// Timeout of one poll. A running store responds much sooner.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// The term and leader that a store reports.
type TermAndLeader = (u64, Leader);
/// Store ID and peer ID.
type Leader = (u64, u64);

/// The leaders that were observed for each region and term.
#[derive(Debug, Default)]
pub struct Leaders {
    /// The last response, by store and region.
    last: BTreeMap<(u64, u64), TermAndLeader>,
    /// The confirmed leaders, by region and term.
    seen: BTreeMap<(u64, u64), BTreeSet<Leader>>,
}

impl Leaders {
    /// Records a store's response for a region.
    fn add(&mut self, store_id: u64, region_id: u64, response: Option<TermAndLeader>) {
        let key = (store_id, region_id);
        let Some(response) = response else {
            self.last.remove(&key);
            return;
        };
        if self.last.insert(key, response) == Some(response) {
            let (term, leader) = response;
            self.seen
                .entry((region_id, term))
                .or_default()
                .insert(leader);
        }
    }

    /// Returns the number of terms in which a leader was seen, summed over all regions.
    pub fn terms(&self) -> usize {
        self.seen.len()
    }

    /// Returns a message for each term that had more than one leader.
    pub fn violations(&self) -> Vec<String> {
        let two = self.seen.iter().filter(|(_, leaders)| leaders.len() > 1);
        let line = |((region, term), leaders): (&(u64, u64), &BTreeSet<Leader>)| {
            let leaders = leaders.iter();
            let named = leaders.map(|(store, peer)| format!("peer {peer} on store {store}"));
            let named = named.collect::<Vec<_>>().join(" and ");
            format!("region {region}: two leaders in term {term}: {named}")
        };
        two.map(line).collect()
    }
}

/// The tasks that poll the stores.
pub struct Watch {
    leaders: Arc<Mutex<Leaders>>,
    polls: JoinSet<()>,
}

impl Watch {
    /// Starts polling each store that hosts one of the plan's regions, if the scheduler knows its
    /// address.
    pub async fn begin(scheduler: &Scheduler, plan: &Plan) -> Watch {
        let mut regions_of: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        for group in plan.groups.iter() {
            for store_id in group.stores() {
                regions_of
                    .entry(store_id)
                    .or_default()
                    .push(group.region_id());
            }
        }
        let mut watch = Watch {
            leaders: Arc::default(),
            polls: JoinSet::new(),
        };
        for (store_id, regions) in regions_of {
            if let Ok(store) = scheduler.store(store_id).await {
                let leaders = watch.leaders.clone();
                let poll = poll(store_id, store.address, regions, leaders, scheduler.clone());
                watch.polls.spawn(poll);
            }
        }
        watch
    }

    /// Stops polling and returns the observed leaders.
    pub async fn end(mut self) -> Leaders {
        self.polls.shutdown().await;
        std::mem::take(&mut *self.leaders.lock())
    }
}

async fn poll(
    store_id: u64,
    address: String,
    regions: Vec<u64>,
    leaders: Arc<Mutex<Leaders>>,
    scheduler: Scheduler,
) {
    loop {
        for region_id in &regions {
            let page = region_page(&scheduler, &address, *region_id, POLL_TIMEOUT).await;
            let response = page.ok().and_then(term_and_leader);
            leaders.lock().add(store_id, *region_id, response);
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Returns the term and leader that a page names, or `None` if there is no leader.
fn term_and_leader(page: RegionPage) -> Option<TermAndLeader> {
    let leader = page.leader?;
    Some((page.term, (leader.store_id, leader.peer_id)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_leaders_in_a_term_are_a_violation_once_both_are_confirmed() {
        let mut leaders = Leaders::default();
        for response in [(6, (1, 11)), (6, (1, 11)), (7, (2, 12)), (7, (2, 12))] {
            leaders.add(1, 4, Some(response));
        }
        // A different leader in another region or term is not a violation.
        for _ in 0..2 {
            leaders.add(2, 5, Some((6, (2, 22))));
            leaders.add(2, 4, Some((7, (2, 12))));
        }
        assert_eq!(leaders.terms(), 3);
        // A response counts only if the store's next response is identical, because a single
        // response may have been built during a term change.
        leaders.add(3, 4, Some((7, (1, 11))));
        leaders.add(3, 4, None);
        leaders.add(3, 4, Some((7, (1, 11))));
        assert_eq!(leaders.violations(), Vec::<String>::new());
        leaders.add(3, 4, Some((7, (1, 11))));
        assert_eq!(
            leaders.violations(),
            ["region 4: two leaders in term 7: peer 11 on store 1 and peer 12 on store 2"]
        );
    }

    #[test]
    fn parse_page_returns_term_and_leader_or_none() {
        let parse_page = |body: &str| crate::http_get::parse(body).ok().and_then(term_and_leader);
        let page = r#"{"region_id":4,"term":7,"leader":{"peer_id":12,"store_id":2}}"#;
        assert_eq!(parse_page(page), Some((7, (2, 12))));
        for page in ["", "{}", r#"{"term":7,"leader":null}"#, "not found"] {
            assert_eq!(parse_page(page), None, "{page}");
        }
    }
}
