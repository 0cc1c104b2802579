//! Keeps the raw scans of Python's `tikv-client` whole.
//!
//! That client, like version 0.3 of the Rust client inside it, ignores a scan's region error. It takes the
//! response for an empty region, continues with the next one, and keeps its stale route. After a split or a
//! change of leader, every scan would silently omit keys.
//!
//! A store that refuses such a scan therefore reads the rows from their leaders, and returns them beside
//! the region error. They reach to the end of the region that the request names, where the client will
//! continue. That end never moves, because a region keeps its rightmost keys in a split, and grows only
//! to the left in a merge. If the rows cannot be read, the call fails with a gRPC status, which the
//! client does report.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use strata_control::{Origin, RegionLeaders, calls};
use strata_keys::{ends_before, is_before};
use strata_proto::kvrpcpb::{ApiVersion, Context, KvPair, RawScanRequest, RawScanResponse};
use strata_proto::pdpb::{GetRegionByIdRequest, GetRegionRequest};
use strata_txn::{Request as Command, Response as Output};
use tokio::time::{sleep, timeout};
use tonic::{Request, Status};

use super::TikvService;
use super::leaders::Leaders;
use crate::rpc::handlers::RpcResult;
use crate::rpc::routing::IgnoresRegionErrors;
use crate::security::Caller;

/// The client rejects larger responses.
const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// The pause before a scan starts again.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// How long a scan first waits for one leader. It holds memory meanwhile, so a frozen leader must not
/// keep it long. Each further attempt waits a little longer, for the sake of slow links.
const FIRST_PART_TIME: Duration = Duration::from_secs(1);

impl TikvService {
    /// Serves a unary raw scan.
    pub(super) async fn raw_scan(
        &self,
        request: Request<RawScanRequest>,
        time: Duration,
    ) -> RpcResult<RawScanResponse> {
        if request.extensions().get::<IgnoresRegionErrors>().is_none() {
            return self.unary(request, time).await;
        }
        let caller = Caller::of(request.extensions())?.clone();
        let (scan, deadline) = (request.get_ref().clone(), self.store.now() + time);
        let mut response = self.unary(request, time).await?;
        let Some(error) = &response.get_ref().region_error else {
            return Ok(response);
        };
        // A denial and an oversized response would be the same on any store. Other stores do not know the
        // caller's grants.
        let is_forwardable = error.raft_entry_too_large.is_none()
            && caller.permissions().grants(false).is_none()
            && !scan.reverse
            && (scan.context.as_ref()).is_some_and(|of| of.api_version() == ApiVersion::V1);
        if !is_forwardable {
            return Err(Status::failed_precondition(&error.message));
        }
        let forwarding = async {
            let mut part_time = FIRST_PART_TIME;
            loop {
                let read = self.forward(caller.clone(), scan.clone(), time.min(part_time));
                let size = |rows: &Result<Option<Vec<KvPair>>, Status>| {
                    rows.iter()
                        .flatten()
                        .flatten()
                        .map(KvPair::encoded_len)
                        .sum()
                };
                let (rows, held) = self
                    .responses
                    .hold_ahead(RESPONSE_BYTES_MAX, read, size)
                    .await;
                if let Some(rows) = rows? {
                    return Ok::<_, Status>((rows, held));
                }
                // A scan that waits for a leader holds no memory, so it does not delay the others.
                sleep(RETRY_PAUSE).await;
                part_time += FIRST_PART_TIME / 4;
            }
        };
        let left = deadline.saturating_sub(self.store.now());
        let forwarded = timeout(left, Box::pin(forwarding)).await;
        let (rows, held) = forwarded.map_err(|_| Status::deadline_exceeded(&error.message))??;
        response.get_mut().kvs = rows;
        response.extensions_mut().insert(held);
        Ok(response)
    }

    /// Reads the rows of a scan, up to the end of its region, from the leaders that have them now.
    /// Returns `None` if a region must be looked up again.
    async fn forward(
        &self,
        caller: Arc<Caller>,
        mut scan: RawScanRequest,
        time: Duration,
    ) -> Result<Option<Vec<KvPair>>, Status> {
        let region_id = scan.context.take().unwrap_or_default().region_id;
        let lookup = calls::GetRegionById(GetRegionByIdRequest {
            region_id,
            ..GetRegionByIdRequest::default()
        });
        let found = self.control.call(lookup, Origin::Direct, time).await;
        let named = found
            .map_err(|error| Status::unavailable(error.to_string()))?
            .region;
        let named = named.ok_or_else(|| {
            Status::failed_precondition(format!(
                "region {region_id} was merged, and this client's scans keep its route: create a new client"
            ))
        })?;
        if ends_before(&named.end_key, &scan.end_key) {
            scan.end_key = named.end_key;
        }
        let (leaders, mut rows, mut bytes) = (Leaders { tikv: self, caller }, Vec::new(), 0);
        while scan.limit > 0 && is_before(&scan.start_key, &scan.end_key) {
            let Some((mut part, next)) = self.first_part(&leaders, scan.clone(), time).await else {
                return Ok(None);
            };
            bytes += part.encoded_len();
            if bytes > RESPONSE_BYTES_MAX {
                return Err(Status::out_of_range(
                    "the response exceeds 4 MiB: request fewer rows",
                ));
            }
            scan.limit = scan.limit.saturating_sub(part.kvs.len() as u32);
            rows.append(&mut part.kvs);
            if next.is_empty() {
                break;
            }
            scan.start_key = next;
        }
        Ok(Some(rows))
    }

    /// Scans the region in which a scan starts. Returns the response and that region's end, or `None` if
    /// the region must be looked up again.
    async fn first_part(
        &self,
        leaders: &Leaders<'_>,
        mut scan: RawScanRequest,
        time: Duration,
    ) -> Option<(RawScanResponse, Bytes)> {
        let lookup = calls::GetRegion(GetRegionRequest {
            region_key: scan.start_key.clone(),
            ..GetRegionRequest::default()
        });
        let found = self.control.call(lookup, Origin::Direct, time).await;
        let (region, leader) = found
            .ok()
            .and_then(|found| found.region.zip(found.leader))?;
        scan.context = Some(Context {
            region_id: region.id,
            region_epoch: region.region_epoch,
            peer: Some(leader),
            ..Context::default()
        });
        let sent = leaders
            .send(leader.store_id, Command::RawScan(scan), time)
            .await;
        match sent {
            Ok(Output::RawScan(part)) if part.region_error.is_none() => {
                Some((part, region.end_key))
            }
            _ => None,
        }
    }
}
