//! Compares the replicas of each region.
//!
//! Each replica returns a checksum of its region's raw data, for both API v1 and API v2. The
//! request is a replica read: the replica gets the read index from its leader and responds once it
//! has applied up to that index. All checksums therefore cover the same data once writers have
//! stopped. Values that expire between two responses can still cause a brief difference, so the
//! comparison is retried until the replicas are equal or a timeout expires.

use crate::{Cluster, DEADLINE};
use anyhow::ensure;
use std::time::{Duration, Instant};
use strata_client::{Checksum, Connection, Options, RegionInfo, Scheduler};
use strata_proto::kvrpcpb::{ApiVersion, ChecksumAlgorithm, Context, KeyRange, RawChecksumRequest};
use strata_proto::tikvpb::tikv_client::TikvClient;

/// Timeout for one store, so that a hung store does not use up the whole deadline.
const CALL_TIME: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(50);

impl Cluster {
    /// Asserts that the replicas of every region on all running nodes hold the same data. Writers
    /// must have stopped. Returns the total number of pairs in all regions.
    ///
    /// # Panics
    /// If the replicas do not become equal in time; the message names the region and the stores.
    /// Also if a region has fewer than two running replicas to compare.
    pub async fn assert_replicas_equal(&self) -> u64 {
        let stores = self.running();
        self.assert_replicas_equal_on(&stores).await
    }

    /// Like [`Cluster::assert_replicas_equal`], but compares only `stores`, for tests in which
    /// other running stores may not respond.
    ///
    /// # Panics
    /// See [`Cluster::assert_replicas_equal`].
    pub async fn assert_replicas_equal_on(&self, stores: &[u64]) -> u64 {
        match self.replicas_equal_within(stores, DEADLINE).await {
            Ok(pairs) => pairs,
            Err(difference) => panic!("replicas are not equal after {DEADLINE:?}: {difference}"),
        }
    }

    /// Polls until the replicas on `stores` are equal, and returns the number of pairs.
    ///
    /// # Errors
    /// See [`replicas_equal`].
    pub async fn replicas_equal_within(
        &self,
        stores: &[u64],
        time: Duration,
    ) -> Result<u64, String> {
        let nodes: Vec<_> = stores.iter().map(|id| (*id, self.address(*id))).collect();
        replicas_equal(&nodes, time).await
    }
}

/// Polls until the replicas on these nodes (store id, `HOST:PORT`) are equal, and returns the total
/// number of pairs in all regions.
///
/// # Errors
/// If `time` elapses first. The error describes the last difference, or the last store that did not
/// respond.
///
/// # Panics
/// If a region has fewer than two replicas on these nodes.
pub async fn replicas_equal(nodes: &[(u64, String)], time: Duration) -> Result<u64, String> {
    let until = Instant::now() + time;
    loop {
        match compare(nodes).await {
            Ok(pairs) => return Ok(pairs),
            Err(last) if Instant::now() >= until => return Err(last),
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
}

async fn compare(nodes: &[(u64, String)]) -> Result<u64, String> {
    let endpoints: Vec<_> = nodes.iter().map(|(_, address)| address).collect();
    let options = Options {
        operation_timeout: CALL_TIME,
        ..Options::default()
    };
    let scheduler = Scheduler::connect(&endpoints, options).await;
    let scheduler = scheduler.map_err(|error| error.to_string())?;
    let regions = scheduler.all_regions().await;
    let regions = regions.map_err(|error| error.to_string())?;
    assert!(!regions.is_empty(), "there is no region to compare");
    let mut pairs = 0;
    for info in &regions {
        for space in [ApiVersion::V1, ApiVersion::V2] {
            pairs += compare_region(scheduler.cluster_id(), nodes, info, space).await?;
        }
    }
    Ok(pairs)
}

/// Compares one region's replicas, and returns the number of pairs that each holds.
async fn compare_region(
    cluster_id: u64,
    nodes: &[(u64, String)],
    info: &RegionInfo,
    space: ApiVersion,
) -> Result<u64, String> {
    let mut sums: Vec<(u64, Checksum)> = Vec::new();
    for peer in &info.region.peers {
        let Some((store, address)) = nodes.iter().find(|(id, _)| *id == peer.store_id) else {
            continue;
        };
        let context = Context {
            cluster_id,
            region_id: info.region.id,
            region_epoch: info.region.region_epoch,
            peer: Some(*peer),
            replica_read: true,
            api_version: space.into(),
            ..Context::default()
        };
        let sum = checksum(address, context).await;
        let named = |reason| format!("region {} on store {store}: {reason:#}", info.region.id);
        sums.push((*store, sum.map_err(named)?));
    }
    assert!(
        sums.len() >= 2,
        "region {} has {} running replicas: nothing to compare",
        info.region.id,
        sums.len()
    );
    let (_, first) = sums[0];
    if sums.iter().all(|(_, sum)| *sum == first) {
        return Ok(first.pairs);
    }
    Err(format!(
        "region {}: replicas differ (store, content): {sums:?}",
        info.region.id
    ))
}

/// Returns the checksum of a whole replica.
async fn checksum(address: &str, context: Context) -> anyhow::Result<Checksum> {
    let mut request = tonic::Request::new(RawChecksumRequest {
        context: Some(context),
        algorithm: ChecksumAlgorithm::Crc64Xor.into(),
        ranges: vec![KeyRange::default()],
    });
    request.set_timeout(CALL_TIME);
    let mut store = TikvClient::new(Connection::new(address, CALL_TIME)?);
    let response = tokio::time::timeout(CALL_TIME, store.raw_checksum(request));
    let response = response.await??.into_inner();
    ensure!(
        response.region_error.is_none() && response.error.is_empty(),
        "{response:?}"
    );
    Ok(Checksum {
        crc64: response.checksum,
        pairs: response.total_kvs,
        bytes: response.total_bytes,
    })
}
