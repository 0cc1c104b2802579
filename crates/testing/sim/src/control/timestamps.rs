//! Requests timestamps from each leader of region 1, and checks the results.
//!
//! Each client keeps using its leader until a request fails, even if the store lost its leadership
//! long ago. Safety must not depend on how soon a node notices that loss.
//!
//! No two batches may overlap, and each batch must be above all timestamps that were allocated
//! before its request began.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use strata_control::Leader;
use strata_scheduler::TimestampRound;

use super::Node;
use crate::checks::violation::Violation;
use crate::cluster::Cluster;

/// Pause between a response and the client's next request.
const PAUSE: Duration = Duration::from_millis(150);
/// Number of timestamps per request.
const COUNT: u32 = 3;

/// The physical and logical parts of a timestamp.
type Timestamp = (i64, i64);

/// Maps the first timestamp of each batch to its last timestamp.
pub(super) type Batches = BTreeMap<Timestamp, Timestamp>;

/// Starts a client for each term in which a store is the scheduler's leader.
pub(super) async fn follow_terms(node: Arc<Node>) {
    let mut term = None;
    loop {
        node.control.wait_for_other_term(term).await;
        let leader = node.control.leading();
        term = leader.as_ref().map(|leader| leader.term);
        if let Some(leader) = leader {
            *node.last_leader.lock() = Some(leader.clone());
            (node.port).spawn(Box::pin(request_timestamps(node.clone(), leader)));
        }
    }
}

async fn request_timestamps(node: Arc<Node>, leader: Arc<Leader>) {
    let store = node.control.cluster().store_id;
    while let Some(floor) = node.port.ask(Cluster::begin_timestamp_request).await
        && let began = node.port.now()
        && let Ok(last) = (leader.timestamps(&mut TimestampRound::default(), COUNT)).await
    {
        let (last, wait) = ((last.physical, last.logical), node.port.now() - began);
        (node.port).submit(move |cluster| {
            cluster.control.timestamp_wait += wait;
            cluster.check_batch(store, floor, last);
        });
        node.port.sleep(PAUSE).await;
    }
}

impl Cluster {
    /// Returns how long all requests for timestamps have waited in total.
    #[must_use]
    pub fn timestamp_wait(&self) -> Duration {
        self.control.timestamp_wait
    }

    /// Returns the highest timestamp allocated so far. Once the cluster is healed, returns `None`,
    /// which stops the client. The client must stop because the final checks require that region
    /// 1's log no longer grows.
    fn begin_timestamp_request(&mut self) -> Option<Timestamp> {
        let highest = self.control.timestamps.values().next_back();
        (!self.healed).then(|| highest.copied().unwrap_or_default())
    }

    fn check_batch(&mut self, store: u64, floor: Timestamp, last: Timestamp) {
        let first = (last.0, last.1 + 1 - i64::from(COUNT));
        let before = self.control.timestamps.range(..=last).next_back();
        let bound = before.map_or(floor, |(_, end)| floor.max(*end));
        if first <= bound {
            let detail = format!("store {store} allocated {first:?} after {bound:?}");
            self.checker.report(Violation::Timestamps(detail));
        }
        self.control.timestamps.insert(first, last);
        self.counters.timestamps += 1;
    }
}
