//! Tracks the condition of the other stores. Each store sends its own condition periodically.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::membership::Cluster;

/// A store counts as lagging if one of its replicas is this many log entries behind.
pub const LAG_ENTRIES: u64 = 100_000;

/// What a store tells the other stores about its disk and its followers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerCondition {
    /// Whether the disk is nearly full, slow or unresponsive.
    pub is_disk_impaired: bool,
    /// The approximate size of the store's raw API v1 data.
    pub raw_v1_bytes: u64,
    /// The stores whose replicas lag in a region that the sender leads. A replica lags if it needs
    /// a snapshot, or is [`LAG_ENTRIES`] log entries behind.
    pub lagging_stores: Vec<u64>,
}

/// The last condition of each other member.
#[derive(Default)]
pub(crate) struct PeerConditions(Mutex<BTreeMap<u64, PeerCondition>>);

impl PeerConditions {
    pub(crate) fn record(&self, cluster: &Cluster, store_id: u64, condition: PeerCondition) {
        let (others, mut known) = (cluster.others(), self.0.lock());
        known.insert(store_id, condition);
        known.retain(|id, _| others.binary_search(id).is_ok());
    }

    pub(super) fn all(&self) -> BTreeMap<u64, PeerCondition> {
        self.0.lock().clone()
    }
}
