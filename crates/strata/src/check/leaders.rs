//! Checks during the load that each region has at most one leader in a term.
//!
//! Poll   Each store is polled for `/debug/regions/ID` of the regions with keys: the term, and its
//!        leader as far as this store knows.
//! Note   An answer counts if the store gives it twice in a row. A page reads term and leader one after
//!        the other, so one page may show an old leader in a new term; two in a row do not.
//! Judge  Two leaders of one region in one term are a violation, whichever stores named them.
//!
//! A leader that leads for less than two polls may be missed, and so are stores that do not answer.
//! Indices that decrease are not checked: pages do not show whether the process was restarted.

use super::plan::Plan;
use crate::http_get::http_get;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use strata_client::{Scheduler, Security};
use tokio::task::JoinSet;

/// Pause between two polls of a store.
const POLL: Duration = Duration::from_millis(100);
/// Longest wait for a page. Stores that are up answer far sooner.
const PAGE_TIME: Duration = Duration::from_secs(1);

/// Term and leader from a page.
type TermAndLeader = (u64, Leader);
/// Store id and peer id.
type Leader = (u64, u64);

/// The leaders of each region and term.
#[derive(Debug, Default)]
pub struct Leaders {
    /// The last answer by store and region.
    last: BTreeMap<(u64, u64), TermAndLeader>,
    /// By region and term.
    seen: BTreeMap<(u64, u64), BTreeSet<Leader>>,
}

impl Leaders {
    /// Adds a store's answer for a region.
    fn add(&mut self, store_id: u64, region_id: u64, response: Option<TermAndLeader>) {
        let place = (store_id, region_id);
        let Some(response) = response else {
            self.last.remove(&place);
            return;
        };
        if self.last.insert(place, response) == Some(response) {
            let (term, leader) = response;
            self.seen
                .entry((region_id, term))
                .or_default()
                .insert(leader);
        }
    }

    /// Terms in which a leader was seen, over all regions.
    pub fn terms(&self) -> usize {
        self.seen.len()
    }

    /// Terms with two leaders.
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

/// The polls of all stores.
pub struct Watch {
    leaders: Arc<Mutex<Leaders>>,
    polls: JoinSet<()>,
}

impl Watch {
    /// Begins to poll every store of the plan's regions whose address the scheduler knows.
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
                let security = scheduler.security().cloned();
                let leaders = watch.leaders.clone();
                let poll = poll(store_id, store.address, regions, leaders, security);
                watch.polls.spawn(poll);
            }
        }
        watch
    }

    /// Ends the polls and returns the leaders.
    pub async fn end(mut self) -> Leaders {
        self.polls.shutdown().await;
        std::mem::take(&mut *lock(&self.leaders))
    }
}

fn lock(leaders: &Mutex<Leaders>) -> std::sync::MutexGuard<'_, Leaders> {
    leaders.lock().unwrap_or_else(|broken| broken.into_inner())
}

async fn poll(
    store_id: u64,
    address: String,
    regions: Vec<u64>,
    leaders: Arc<Mutex<Leaders>>,
    security: Option<Arc<Security>>,
) {
    loop {
        for region_id in &regions {
            let path = format!("/debug/regions/{region_id}");
            let page = http_get(&address, &path, PAGE_TIME, security.as_deref()).await;
            let response = page.ok().and_then(|(_, body)| parse_page(&body));
            lock(&leaders).add(store_id, *region_id, response);
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Reads term and leader from a page; `None` without a leader.
fn parse_page(page: &str) -> Option<TermAndLeader> {
    let page: Value = serde_json::from_str(page).ok()?;
    let leader = &page["leader"];
    let leader = (leader["store_id"].as_u64()?, leader["peer_id"].as_u64()?);
    Some((page["term"].as_u64()?, leader))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_leaders_in_a_term_are_a_violation_when_each_was_said_twice() {
        let mut leaders = Leaders::default();
        for response in [(6, (1, 11)), (6, (1, 11)), (7, (2, 12)), (7, (2, 12))] {
            leaders.add(1, 4, Some(response));
        }
        // Another region, another term: no violation.
        for _ in 0..2 {
            leaders.add(2, 5, Some((6, (2, 22))));
            leaders.add(2, 4, Some((7, (2, 12))));
        }
        assert_eq!(leaders.terms(), 3);
        // A page that was read while the term changed, and the next one.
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
    fn a_page_names_term_and_leader_or_says_nothing() {
        let page = r#"{"region_id":4,"term":7,"leader":{"peer_id":12,"store_id":2}}"#;
        assert_eq!(parse_page(page), Some((7, (2, 12))));
        for page in ["", "{}", r#"{"term":7,"leader":null}"#, "not found"] {
            assert_eq!(parse_page(page), None, "{page}");
        }
    }
}
