//! Helpers for the overload and latency tests. The functions panic if a node does not respond.

use crate::{Cluster, DirectPuts, eventually, skip};
use bytes::Bytes;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use std::collections::BTreeMap;
use std::time::Duration;
use strata_proto::kvrpcpb::Context;
use strata_proto::tikvpb::tikv_client::TikvClient;
use strata_storage::bootstrap::SYSTEM_REGION_ID;
use tokio::task::JoinSet;

const CLIENTS: usize = 5_000;
/// Number of file descriptors that a process needs in addition to its client connections. The same
/// number is assumed for the test process and for each node.
const OTHER_DESCRIPTORS: u64 = 4_096;
/// Maximum resident memory that each connection may add to a node, in bytes.
pub const CONNECTION_MEMORY_MAX: u64 = 48 << 10;
/// Maximum resident memory of a node that serves small values.
pub const MEMORY_MAX: u64 = 150 << 20;
/// Maximum number of clients that connect concurrently.
const CONNECTING_MAX: usize = 64;

/// Opens `connections` connections to the leader of the region that holds `prefix`. Returns a
/// sender that puts small values over these connections.
pub async fn direct_puts(
    cluster: &Cluster,
    prefix: &'static [u8],
    connections: usize,
    deadline: Duration,
) -> DirectPuts {
    let client = cluster.client().await;
    let info = cluster.region_of(&client, prefix).await;
    let leader = info.leader.expect("a leader");
    let address = format!("http://{}", cluster.address(leader.store_id));
    let (mut tasks, mut stores) = (JoinSet::new(), Vec::new());
    for _ in 0..connections {
        if tasks.len() >= CONNECTING_MAX {
            stores.extend(tasks.join_next().await.map(Result::unwrap));
        }
        let address = address.clone();
        tasks.spawn(async move {
            eventually("a connection", || TikvClient::connect(address.clone())).await
        });
    }
    stores.extend(tasks.join_all().await);
    DirectPuts {
        connections: stores,
        context: Context {
            region_id: info.region.id,
            region_epoch: info.region.region_epoch,
            peer: Some(leader),
            ..Context::default()
        },
        prefix: Bytes::from_static(prefix),
        value: Bytes::from(vec![b'v'; 100]),
        deadline,
    }
}

/// Returns the term of every region on every node.
pub async fn terms(cluster: &Cluster) -> BTreeMap<(u64, u64), u64> {
    let client = cluster.client().await;
    let regions = client.scheduler().all_regions().await.unwrap();
    let region_ids: Vec<u64> = regions.iter().map(|info| info.region.id).collect();
    let mut terms = BTreeMap::new();
    for id in cluster.ids() {
        for region_id in [SYSTEM_REGION_ID].iter().chain(&region_ids) {
            let state = cluster.region_state(id, *region_id).unwrap();
            terms.insert((id, *region_id), state["term"].as_u64().expect("a term"));
        }
    }
    terms
}

/// Asserts that no node's peak resident memory exceeds `bytes_max`, and returns the highest peak in
/// MiB.
pub fn assert_memory(cluster: &mut Cluster, bytes_max: u64) -> u64 {
    let ids = cluster.ids();
    let peaks: Vec<u64> = ids
        .iter()
        .map(|id| cluster.node(*id).peak_memory())
        .collect();
    let most = peaks.iter().copied().max().expect("a node");
    assert!(
        most <= bytes_max,
        "resident bytes {peaks:?}, at most {bytes_max}"
    );
    most >> 20
}

/// Raises the open file limit for this process and the nodes that it starts, and returns how many
/// clients the limit allows.
pub fn clients_that_fit() -> usize {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    let limit = (CLIENTS as u64 + OTHER_DESCRIPTORS).max(soft).min(hard);
    setrlimit(Resource::RLIMIT_NOFILE, limit, hard).unwrap();
    let fit = limit.saturating_sub(OTHER_DESCRIPTORS) as usize;
    if fit < CLIENTS {
        skip(&format!(
            "only {fit} of {CLIENTS} clients: at most {hard} files may be open"
        ));
    }
    fit.min(CLIENTS)
}
