//! The cluster ID that this node reports to clients. A node of a new cluster has no such ID until
//! it has persisted the first store list. Until then, it serves no call that carries a cluster ID.
//! See [`strata_scheduler::client_cluster_id`].

use std::time::Duration;

use super::Cluster;
use crate::calls::CallError;
use crate::host::{Clock, within};

/// The reason that a node gives for not serving while its cluster is being bootstrapped.
pub(crate) const BOOTSTRAPPING: &str =
    "waiting for the new cluster to choose its ID, which needs all of its initial nodes";

impl Cluster {
    /// Returns the ID that clients see, or 0 until it is decided. It never changes afterwards.
    pub fn client_cluster_id(&self) -> u64 {
        self.decisions.client_id().unwrap_or(0)
    }

    /// Waits until this node knows the client-facing cluster ID. Another node may know the ID
    /// slightly earlier, so a client may already be using it in calls to this node.
    pub(crate) async fn wait_for_client_cluster_id(
        &self,
        clock: &dyn Clock,
        time: Duration,
    ) -> Result<u64, CallError> {
        if self.decisions.client_id().is_none() {
            let decided = self.wait_until(|cluster| cluster.decisions.client_id().is_some());
            within(clock, clock.now() + time, decided).await;
        }
        self.decisions
            .client_id()
            .ok_or_else(|| CallError::unavailable(BOOTSTRAPPING))
    }
}
