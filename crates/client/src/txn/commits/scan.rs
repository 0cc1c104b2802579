//! Reads the stored versions of a range, in key order, and each key's newest first.
//!
//! It uses the change feed's call, but not its rounds. A round repeats versions after a split, so a
//! caller that counts them would have to remember them all. This scan has one position, which only
//! advances, and therefore returns each version once.

use bytes::Bytes;
use strata_keys::is_before;
use strata_proto::kvrpcpb::LockInfo;
use strata_proto::metapb::Region;
use strata_proto::stratapb::{
    ChangesRequest, ChangesResponse, ChangesResume, FeedChange, FeedRange,
};

use crate::txn::attempts::Attempts;
use crate::txn::backend::{Failure, Position};
use crate::txn::keys::encode;
use crate::txn::{TxnClient, TxnError, TxnResult};

/// A store resumes a scan at an engine key, which is a position with this prefix.
const ENGINE_PREFIX: &[u8] = b"z";

pub(super) struct VersionScan<'a> {
    client: &'a TxnClient,
    range: FeedRange,
    /// What all pages request. `from_ts` rises if garbage collection passes it.
    pub(super) request: ChangesRequest,
    /// The scan misses no commit up to this timestamp. It may return later ones too.
    until_ts: u64,
    /// An encoded key, perhaps with a timestamp, or `None` at the end.
    position: Option<Bytes>,
    /// The last region that was found to have no lock that could commit up to `until_ts`.
    settled: Option<Region>,
}

impl<'a> VersionScan<'a> {
    /// Prepares a scan of the versions after `from_ts`.
    pub(super) fn new(
        client: &'a TxnClient,
        range: &FeedRange,
        from_ts: u64,
        until_ts: u64,
    ) -> Self {
        // An inverted timestamp follows the key, so this skips the first key's later versions.
        let first = [&encode(&range.start)[..], &(!until_ts).to_be_bytes()].concat();
        Self {
            client,
            range: range.clone(),
            request: ChangesRequest {
                ranges: vec![range.clone()],
                from_ts,
                ..ChangesRequest::default()
            },
            until_ts,
            position: Some(first.into()),
            settled: None,
        }
    }

    /// Returns the next page, which may be empty, or `None` after the last one.
    pub(super) async fn next_page(&mut self) -> TxnResult<Option<Vec<FeedChange>>> {
        let Some(position) = self.position.clone() else {
            return Ok(None);
        };
        let (mut attempts, backend) = (Attempts::new(self.client), self.client.backend());
        loop {
            let route = attempts.locate(Position::At(position.clone())).await?;
            let mut request = self.request.clone();
            request.context = Some(crate::attempt::context(&route, backend.cluster_id()));
            // A committed transaction may still have locks in place of some versions, and would then
            // seem smaller than it is. A store reports and resolves locks only in a request that does
            // not resume, so each region first gets such a request, whose page is discarded.
            let is_settled = self.settled.as_ref() == Some(&route.region);
            if is_settled {
                request.resume = Some(ChangesResume {
                    space: self.range.space,
                    key: [ENGINE_PREFIX, &position].concat().into(),
                    ..ChangesResume::default()
                });
            } else {
                (request.to_ts, request.records_max) = (attempts.timestamp().await?, 1);
            }
            match backend
                .changes(route.clone(), request, attempts.left())
                .await
            {
                Err(failure) => attempts.on_failure(failure).await?,
                Ok(response) if response.passed_safe_point != 0 => {
                    self.request.from_ts = self.request.from_ts.max(response.passed_safe_point);
                    let passed = Failure::Retry("garbage collection has passed the scan".into());
                    attempts.on_failure(passed).await?;
                }
                Ok(response) if is_settled => {
                    self.position = self.position_after(&position, &response, &route.region)?;
                    return Ok(Some(response.page.unwrap_or_default().changes));
                }
                Ok(response) if response.resolved_ts >= self.until_ts => {
                    self.settled = Some(route.region.clone());
                }
                Ok(response) => {
                    let oldest = response.oldest_lock.unwrap_or_default();
                    let lock = LockInfo {
                        key: oldest.key,
                        lock_version: oldest.start_ts,
                        ..LockInfo::default()
                    };
                    attempts.back_off_from(&lock).await?;
                }
            }
        }
    }

    fn position_after(
        &self,
        position: &[u8],
        response: &ChangesResponse,
        region: &Region,
    ) -> TxnResult<Option<Bytes>> {
        let next = match &response.resume {
            Some(resume) => resume.key.strip_prefix(ENGINE_PREFIX).unwrap_or_default(),
            None if region.end_key.is_empty() => return Ok(None),
            None => &region.end_key,
        };
        if next <= position {
            return Err(TxnError::Malformed("a page does not advance".into()));
        }
        let is_within = self.range.end.is_empty() || is_before(next, &encode(&self.range.end));
        Ok(is_within.then(|| Bytes::copy_from_slice(next)))
    }
}
