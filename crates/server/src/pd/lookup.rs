//! Single-region lookups: GetRegion, GetPrevRegion and GetRegionByID.

use strata_proto::KNOWN_LEADER_ONLY;
use strata_proto::metapb::{Peer, Region};
use strata_proto::pdpb::GetRegionResponse;
use strata_scheduler::{RegionDirectory, substitute_leader};
use tokio::time::Instant;
use tonic::Status;
use tonic::metadata::MetadataMap;

use super::leader::SchedulerLeader;
use super::locate::is_forwarded;
use super::response;

/// Looks the region up on the leader of region 1.
pub(super) async fn region_response(
    cluster_id: u64,
    scheduler: &SchedulerLeader,
    deadline: Instant,
    find: impl Fn(&RegionDirectory) -> Option<Region>,
) -> Result<GetRegionResponse, Status> {
    let find = |directory: &RegionDirectory| find(directory).into_iter().collect();
    let found = scheduler.look_up(deadline, find).await.into_iter().next();
    let report = found
        .as_ref()
        .and_then(|(region, _)| scheduler.region_report(region.id));
    Ok(response::region(cluster_id, found, report))
}

/// Fills in a missing leader on the node that the client called. See [`substitute_leader`].
pub(super) struct Substitution {
    /// This node's store, or `None` if no leader may be substituted. StrataKV's own callers need to
    /// see that the leader is unknown.
    own_store: Option<u64>,
}

impl Substitution {
    pub(super) fn of(metadata: &MetadataMap, own_store: u64) -> Self {
        let exact = is_forwarded(metadata) || metadata.contains_key(KNOWN_LEADER_ONLY);
        Self {
            own_store: (!exact).then_some(own_store),
        }
    }

    pub(super) fn apply(self, mut found: GetRegionResponse) -> GetRegionResponse {
        if let (Some(own_store), Some(region), None) = (self.own_store, &found.region, found.leader)
        {
            let down = || found.down_peers.iter().filter_map(|down| down.peer);
            let is_down = |peer: &Peer| down().any(|down| down.id == peer.id);
            found.leader = substitute_leader(region, own_store, is_down);
        }
        found
    }
}
