//! Reads the cluster's topology, and chooses the zones of its leaders.

use strata_proto::stratapb::{LeaderZones, Topology, TopologyRequest};

use super::{Admin, Client};
use crate::error::Result;

impl Admin {
    /// Returns what the cluster survives, and the state of its links.
    ///
    /// # Errors
    /// [`Error::Exhausted`](crate::Error::Exhausted) if no node responds in time.
    pub async fn topology(&self) -> Result<Topology> {
        self.call_any_node(TopologyRequest {}, Client::get_topology)
            .await
    }

    /// Keeps leaders in the first of these zones that can serve. An empty list ends the preference.
    ///
    /// # Errors
    /// As for [`Admin::topology`]. A zone without a store is refused.
    pub async fn set_leader_zones(&self, zones: &[String]) -> Result<()> {
        let request = LeaderZones {
            zones: zones.to_vec(),
        };
        self.call_any_node(request, Client::set_leader_zones)
            .await
            .map(drop)
    }
}
