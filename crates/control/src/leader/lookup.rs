//! Looks up regions in the directory, and their leaders in the reports. No lookup returns region 1.

use std::time::Duration;

use bytes::Bytes;
use strata_proto::metapb::{Peer, Region};
use strata_proto::pdpb::{
    GetRegionResponse, QueryRegionRequest, QueryRegionResponse, RegionHeartbeatRequest,
    RegionResponse, ScanRegionsRequest, ScanRegionsResponse,
};
use strata_raftstore::Notice;
use strata_scheduler::LeaderState;

use super::{Leader, response};
use crate::host::{StoreInput, within};

/// How often a waiting lookup asks the region's local peer who the leader is.
const OWN_PEER_POLL: Duration = Duration::from_millis(20);
/// Maximum number of regions that one lookup wakes. A scan of all regions must not wake them all.
const WAKES_PER_LOOKUP_MAX: usize = 16;

/// The way in which a lookup identifies a region.
#[derive(Clone, Debug)]
pub(super) enum Lookup {
    /// The region with this ID.
    Id(u64),
    /// The region that contains this key.
    Key(Bytes),
    /// The region before the one that contains this key.
    Before(Bytes),
}

impl Lookup {
    /// Returns the lookups of a request, in the order that [`query_response`] expects.
    fn all_of(request: &QueryRegionRequest) -> impl Iterator<Item = Lookup> {
        let keys = request.keys.iter().cloned().map(Lookup::Key);
        keys.chain(request.prev_keys.iter().cloned().map(Lookup::Before))
            .chain(request.ids.iter().copied().map(Lookup::Id))
    }

    fn find<'a>(&self, state: &'a LeaderState) -> Option<&'a Region> {
        match self {
            Lookup::Id(id) => state.directory().by_id(*id),
            Lookup::Key(key) => state.directory().find(key),
            Lookup::Before(key) => state.previous_region(key),
        }
    }
}

impl Leader {
    /// Returns regions with their leaders. Waits until every region has a leader that is not known
    /// to be dead. After `deadline`, a region may be returned without a leader.
    async fn look_up(
        &self,
        deadline: Duration,
        find: impl Fn(&LeaderState) -> Vec<Region>,
    ) -> Vec<(Region, Option<Peer>)> {
        let host = &*self.context.host;
        let mut is_first = true;
        loop {
            let reported = self.reported.listen();
            let found = self.inspect(|state| {
                let with_leader = |region| {
                    let leader = self.leader_of(state, &region);
                    (region, leader)
                };
                Vec::from_iter(find(state).into_iter().map(with_leader))
            });
            if std::mem::take(&mut is_first) {
                self.wake_leaderless(found.iter());
            }
            if found.iter().all(|(_, leader)| leader.is_some()) || host.now() >= deadline {
                return found;
            }
            within(host, deadline.min(host.now() + OWN_PEER_POLL), reported).await;
        }
    }

    /// Wakes the regions that have no reachable leader. They then hold elections immediately,
    /// instead of waiting in the election queue for idle regions.
    fn wake_leaderless<'a>(&self, found: impl Iterator<Item = &'a (Region, Option<Peer>)>) {
        let is_lost = |leader: Peer| self.context.health.is_unreachable(leader.store_id);
        let leaderless = found.filter(|(_, leader)| leader.is_none_or(is_lost));
        for (region, _) in leaderless.take(WAKES_PER_LOOKUP_MAX) {
            (self.context.host).send(StoreInput::Notice(Notice::Wake(Box::new(region.clone()))));
        }
    }

    fn leader_of(&self, state: &LeaderState, region: &Region) -> Option<Peer> {
        let own = self.context.local_region(region.id);
        let own = own.and_then(|own| own.leader());
        state.leader(self.context.now(), region, own.as_ref())
    }

    /// Returns the last report from a region's leader, with peers on unresponsive stores marked as
    /// down.
    fn region_report(&self, region_id: u64) -> Option<RegionHeartbeatRequest> {
        let now = self.context.now();
        self.state.lock().reports().with_down_peers(now, region_id)
    }

    /// Returns the ID of the region that contains a key.
    pub fn region_id_at(&self, key: &[u8]) -> Option<u64> {
        self.inspect(|state| state.directory().find(key).map(|region| region.id))
    }

    pub(super) async fn get_region(&self, lookup: Lookup, deadline: Duration) -> GetRegionResponse {
        let find = |state: &LeaderState| Vec::from_iter(lookup.find(state).cloned());
        let found = self.look_up(deadline, find).await.pop();
        let report = (found.as_ref()).and_then(|(region, _)| self.region_report(region.id));
        response::region(self.cluster_id(), found, report)
    }

    pub(super) async fn scan_regions(
        &self,
        request: ScanRegionsRequest,
        deadline: Duration,
    ) -> ScanRegionsResponse {
        // A limit of zero or less means no limit.
        let limit = usize::try_from(request.limit).ok();
        let limit = limit.filter(|limit| *limit > 0).unwrap_or(usize::MAX);
        let scan = |state: &LeaderState| {
            let regions = state.directory().scan(&request.start_key, &request.end_key);
            regions.take(limit).cloned().collect()
        };
        let found = self.look_up(deadline, scan).await;
        response::regions(self.cluster_id(), found, |id| self.region_report(id))
    }

    /// Resolves all lookups against one consistent view of the directory.
    pub(super) fn query_regions(&self, request: &QueryRegionRequest) -> QueryRegionResponse {
        let found = self.inspect(|state| {
            let resolve = |lookup: Lookup| {
                let region = lookup.find(state)?;
                Some((region.clone(), self.leader_of(state, region)))
            };
            Vec::from_iter(Lookup::all_of(request).map(resolve))
        });
        self.wake_leaderless(found.iter().flatten());
        // Lock the state separately for each region's report, because threads that run Raft may be
        // waiting for the lock.
        let with_report = |(region, leader): (Region, _)| {
            let report = self.region_report(region.id).unwrap_or_default();
            RegionResponse {
                region: Some(region),
                leader,
                down_peers: report.down_peers,
                pending_peers: report.pending_peers,
            }
        };
        let found = found
            .into_iter()
            .map(|found| found.map(with_report))
            .collect();
        query_response(self.cluster_id(), request, found)
    }
}

/// Builds the response to `request` from the results of [`Lookup::all_of`].
///
/// # Panics
/// If the number of results differs from the number of lookups.
fn query_response(
    cluster_id: u64,
    request: &QueryRegionRequest,
    found: Vec<Option<RegionResponse>>,
) -> QueryRegionResponse {
    let (keys, previous) = (request.keys.len(), request.prev_keys.len());
    let lookups = keys + previous + request.ids.len();
    assert_eq!(found.len(), lookups, "results and lookups");
    // A client expects one entry per key, even if no region was found.
    let id_of = |found: &RegionResponse| found.region.as_ref().map_or(0, |region| region.id);
    let mut ids = found.iter().map(|found| found.as_ref().map_or(0, id_of));
    let key_id_map = ids.by_ref().take(keys).collect();
    let prev_key_id_map = ids.take(previous).collect();
    let regions = found.into_iter().flatten();
    QueryRegionResponse {
        header: response::header(cluster_id),
        key_id_map,
        prev_key_id_map,
        regions_by_id: regions.map(|found| (id_of(&found), found)).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(id: u64) -> Option<RegionResponse> {
        let region = Region {
            id,
            ..Default::default()
        };
        Some(RegionResponse {
            region: Some(region),
            ..Default::default()
        })
    }

    #[test]
    fn query_response_maps_keys_to_region_ids_and_lists_each_region_once() {
        let request = QueryRegionRequest {
            keys: vec![Bytes::new(); 3],
            prev_keys: vec![Bytes::new(); 2],
            ids: vec![4, 5],
            ..Default::default()
        };
        let responses = vec![found(2), None, found(2), None, found(3), found(4), None];
        let result = query_response(9, &request, responses);
        assert_eq!(result.key_id_map, [2, 0, 2]);
        assert_eq!(result.prev_key_id_map, [0, 3]);
        let mut ids: Vec<_> = result.regions_by_id.keys().copied().collect();
        ids.sort_unstable();
        assert_eq!(ids, [2, 3, 4]);
    }
}
