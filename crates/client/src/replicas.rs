//! Checksums of individual replicas.
//!
//! Each checksum is a replica read: the replica gets the read index from its leader, and responds
//! once it has applied that index. Without concurrent writes, all replicas of a region return the
//! same checksum. Requests are not retried, and the caller chooses the timeout.

use crate::error::first_line;
use crate::rpc::{self, denial, timed};
use crate::{Admin, Checksum, Error, Result, channels};
use bytes::Bytes;
use std::time::{Duration, Instant};
use strata_proto::kvrpcpb::{self, ApiVersion};
use strata_proto::tikvpb::tikv_client::TikvClient;
use strata_proto::{PERMISSION_DENIED, metapb};

/// A key range on one replica.
#[derive(Debug, Clone)]
pub struct ReplicaRange {
    /// The region, with the epoch that the caller knows.
    pub region: metapb::Region,
    /// The replica to read from.
    pub peer: metapb::Peer,
    /// The raw key space to read.
    pub space: ApiVersion,
    /// Inclusive lower bound. Empty means the start of the region.
    pub start: Bytes,
    /// Exclusive upper bound. Empty means the end of the region.
    pub end: Bytes,
}

impl Admin {
    /// Returns the checksum of a range on the replica at `address`, which is `HOST:PORT`.
    ///
    /// # Errors
    /// [`Error::Exhausted`] if the store does not respond within `time`, does not have the region
    /// with this epoch, or knows no leader. [`Error::Refused`] if retrying cannot help.
    pub async fn replica_checksum(
        &self,
        address: &str,
        range: &ReplicaRange,
        time: Duration,
    ) -> Result<Checksum> {
        let began = Instant::now();
        let exhausted = |last: String| Error::Exhausted {
            attempts: 1,
            waited: began.elapsed(),
            last,
        };
        let address = channels::normalize(address)?;
        let mut store = TikvClient::new(self.scheduler().channels().to(&address)?);
        let request = kvrpcpb::RawChecksumRequest {
            context: Some(kvrpcpb::Context {
                region_id: range.region.id,
                region_epoch: range.region.region_epoch,
                peer: Some(range.peer),
                replica_read: true,
                cluster_id: self.scheduler().cluster_id(),
                api_version: range.space.into(),
                ..Default::default()
            }),
            algorithm: kvrpcpb::ChecksumAlgorithm::Crc64Xor.into(),
            ranges: vec![kvrpcpb::KeyRange {
                start_key: range.start.clone(),
                end_key: range.end.clone(),
            }],
        };
        // Enforce the timeout here too, because the store may hang without closing its connection.
        let call = tokio::time::timeout(time, store.raw_checksum(timed(request, time))).await;
        let response = call
            .map_err(|_| exhausted(format!("{address}: no response within {time:?}")))?
            .map_err(|status| {
                let last = format!("{address}: {}", rpc::describe(&status));
                denial(&status).unwrap_or_else(|| exhausted(last))
            })?
            .into_inner();
        if let Some(error) = response.region_error {
            if error.message.starts_with(PERMISSION_DENIED) {
                return Err(Error::refused(&error.message));
            }
            return Err(exhausted(format!(
                "{address}: {}",
                first_line(&error.message)
            )));
        }
        if !response.error.is_empty() {
            return Err(Error::refused(&response.error));
        }
        Ok(Checksum {
            crc64: response.checksum,
            pairs: response.total_kvs,
            bytes: response.total_bytes,
        })
    }
}
