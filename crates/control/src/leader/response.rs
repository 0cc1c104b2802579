//! Builds PD responses in the forms that published clients accept.
//!
//! Clients unwrap the header of every response, and treat any error in it as a failure, even one of
//! type OK. All headers are therefore built here.

use strata_proto::metapb::{Peer, Region, Store};
use strata_proto::pdpb::{
    self, Error, ErrorType, GetRegionResponse, RegionHeartbeatRequest, ResponseHeader,
    ScanRegionsResponse,
};
use strata_scheduler::substitute_leader;

/// Returns the header for a successful response.
#[must_use]
pub fn header(cluster_id: u64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        cluster_id,
        error: None,
    })
}

/// Returns a header that carries an error.
#[must_use]
pub fn error_header(cluster_id: u64, kind: ErrorType, message: String) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        cluster_id,
        error: Some(Error {
            r#type: kind.into(),
            message,
        }),
    })
}

/// Returns `done` as a percentage of `all`, rounded down, or 100 if `all` is 0.
pub(super) fn percentage(done: usize, all: usize) -> u64 {
    assert!(done <= all, "{done} of {all} are done");
    (done * 100).checked_div(all).unwrap_or(100) as u64
}

/// Builds the response to a single-region lookup. The fields stay unset if no region was found.
pub(super) fn region(
    cluster_id: u64,
    found: Option<(Region, Option<Peer>)>,
    report: Option<RegionHeartbeatRequest>,
) -> GetRegionResponse {
    let (region, leader) = found.unzip();
    let report = report.unwrap_or_default();
    GetRegionResponse {
        header: header(cluster_id),
        region,
        leader: leader.flatten(),
        down_peers: report.down_peers,
        pending_peers: report.pending_peers,
    }
}

/// If the response names no leader, names one of the region's peers as the leader (see
/// [`substitute_leader`]). This function runs on the store that the client called.
#[must_use]
pub fn with_leader(mut found: GetRegionResponse, own_store: u64) -> GetRegionResponse {
    if let (Some(region), None) = (&found.region, found.leader) {
        let down = || found.down_peers.iter().filter_map(|down| down.peer);
        let is_down = |peer: &Peer| down().any(|down| down.id == peer.id);
        found.leader = substitute_leader(region, own_store, is_down);
    }
    found
}

/// Builds the response to a scan, filling both the legacy parallel arrays and the newer `regions`
/// field. In the arrays, a region without a leader has an empty peer.
pub(super) fn regions(
    cluster_id: u64,
    found: Vec<(Region, Option<Peer>)>,
    report_of: impl Fn(u64) -> Option<RegionHeartbeatRequest>,
) -> ScanRegionsResponse {
    let (region_metas, leaders) = found
        .iter()
        .map(|(region, leader)| (region.clone(), leader.unwrap_or_default()))
        .unzip();
    let regions = found
        .into_iter()
        .map(|(region, leader)| {
            let report = report_of(region.id).unwrap_or_default();
            pdpb::Region {
                region: Some(region),
                leader,
                down_peers: report.down_peers,
                pending_peers: report.pending_peers,
                approximate_bytes: report.approximate_size,
            }
        })
        .collect();
    ScanRegionsResponse {
        header: header(cluster_id),
        region_metas,
        leaders,
        regions,
    }
}

/// Builds the response to a store lookup. If the store does not exist, the header carries a
/// specific error message. Clients take that message to mean that the store was permanently
/// removed.
pub(super) fn store(
    cluster_id: u64,
    stores: Vec<Store>,
    store_id: u64,
) -> (Option<ResponseHeader>, Option<Store>) {
    match stores.into_iter().find(|store| store.id == store_id) {
        Some(store) => (header(cluster_id), Some(store)),
        None => (
            error_header(
                cluster_id,
                ErrorType::EntryNotFound,
                format!("invalid store ID {store_id}, not found"),
            ),
            None,
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_successful_header_carries_no_error() {
        let header = header(9).unwrap();
        assert_eq!((header.cluster_id, header.error), (9, None));
    }

    #[test]
    fn an_unknown_store_is_an_error_in_the_header() {
        let known = Store {
            id: 1,
            ..Default::default()
        };
        let (header, found) = store(9, vec![known.clone()], 1);
        assert_eq!((header.unwrap().error, found), (None, Some(known)));
        let (header, found) = store(9, Vec::new(), 1);
        let message = header.unwrap().error.unwrap().message;
        assert_eq!(message, "invalid store ID 1, not found");
        assert_eq!(found, None);
    }

    #[test]
    fn scan_response_fills_both_legacy_and_new_fields() {
        let region = |id| Region {
            id,
            ..Default::default()
        };
        let leader = Peer {
            id: 5,
            store_id: 1,
            ..Default::default()
        };
        let report = RegionHeartbeatRequest {
            pending_peers: vec![leader],
            approximate_size: 7,
            ..Default::default()
        };
        let found = vec![(region(2), Some(leader)), (region(3), None)];
        let response = regions(9, found, |id| (id == 2).then(|| report.clone()));
        assert_eq!(response.regions[0].pending_peers, [leader]);
        assert_eq!(response.regions[0].approximate_bytes, 7);
        assert_eq!(response.region_metas.len(), 2);
        assert_eq!(response.leaders, [leader, Peer::default()]);
        assert_eq!(response.regions[0].leader, Some(leader));
        assert_eq!(response.regions[1].leader, None);
    }
}
