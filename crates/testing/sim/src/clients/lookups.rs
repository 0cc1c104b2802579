//! Responds to the clients' lookups, in place of the scheduler.
//!
//! Many runs have no control plane, and in the others, clients should keep the stores busy while
//! region 1 is unavailable. A node therefore returns the newest metadata of any replica. It names
//! the leader that its own replica knows, so a node that is cut off misdirects its clients.

use strata_client::internal::simulation::{Request, Response};
use strata_keys::range_contains;
use strata_proto::metapb::{Peer, Region, Store};
use strata_proto::pdpb::{
    GetMembersResponse, GetRegionResponse, GetStoreResponse, Member, ResponseHeader,
};

use crate::cluster::Cluster;

/// Returns a store's address in the clients' network, where addresses never change.
pub(crate) fn address(store: u64) -> String {
    format!("store:{store}")
}

pub(crate) fn store_at(address: &str) -> u64 {
    let id = address
        .strip_prefix("store:")
        .and_then(|id| id.parse().ok());
    id.unwrap_or_else(|| panic!("no lookup has returned {address}"))
}

pub(super) fn serve(cluster: &Cluster, node: u64, request: Request) -> Response {
    let regions = || cluster.regions[1..].iter();
    let at = |key: &[u8]| {
        regions().find(|region| range_contains(&region.start_key, &region.end_key, key))
    };
    let found = |region: Option<&Region>| {
        let region = region.map(|region| newest(cluster, region));
        GetRegionResponse {
            leader: region
                .as_ref()
                .and_then(|region| leader(cluster, node, region)),
            region,
            ..Default::default()
        }
    };
    match request {
        Request::Members(_) => Response::Members(GetMembersResponse {
            header: Some(ResponseHeader {
                cluster_id: 1,
                ..Default::default()
            }),
            leader: Some(Member::default()),
            ..Default::default()
        }),
        Request::Region(request) => Response::Region(found(at(&request.region_key))),
        Request::PreviousRegion(request) => {
            let below = regions().filter(|region| region.start_key < request.region_key);
            Response::PreviousRegion(found(below.max_by_key(|region| &region.start_key)))
        }
        Request::Store(request) => Response::Store(GetStoreResponse {
            store: cluster
                .stores
                .contains_key(&request.store_id)
                .then(|| Store {
                    id: request.store_id,
                    address: address(request.store_id),
                    ..Default::default()
                }),
            ..Default::default()
        }),
        other => panic!("{other:?} is not a lookup"),
    }
}

/// Returns `region` with the newest membership that a running store knows.
pub(super) fn newest(cluster: &Cluster, region: &Region) -> Region {
    let entries = Vec::from_iter(
        cluster
            .stores
            .values()
            .filter_map(|store| store.entry(region.id)),
    );
    let copies = entries.iter().map(|entry| &*entry.region).chain([region]);
    let epoch = |copy: &&Region| {
        copy.region_epoch
            .map(|epoch| (epoch.version, epoch.conf_ver))
    };
    copies.max_by_key(epoch).unwrap_or(region).clone()
}

/// Returns the leader of a region according to `node`.
pub(super) fn leader(cluster: &Cluster, node: u64, region: &Region) -> Option<Peer> {
    let entry = cluster.store(node).entry(region.id);
    let known = entry.map(|entry| entry.view.numbers().leader);
    let peers = || region.peers.iter().copied();
    peers().find(|peer| Some(peer.id) == known).or_else(|| {
        let store = cluster.leader_of(region.id)?;
        peers().find(|peer| peer.store_id == store)
    })
}
