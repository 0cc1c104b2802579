//! Reads the stored versions of a range, in key order, and each key's newest first.
//!
//! It uses the change feed's call, but not its rounds. A round repeats versions after a split, so a
//! caller that counts them would have to remember them all. This scan has one position, which only
//! advances, and therefore returns each version once.

use bytes::Bytes;
use strata_proto::kvrpcpb::LockInfo;
use strata_proto::metapb::Region;
use strata_proto::stratapb::{ChangesRequest, ChangesResponse, ChangesResume, FeedChange};

use crate::txn::attempts::Attempts;
use crate::txn::backend::Position;
use crate::txn::keys::encode;
use crate::txn::{PastRead, TxnError, TxnResult};

/// The prefix that a store puts before each encoded key in its data engine. A request that resumes
/// a scan must name its key in that form.
const ENGINE_PREFIX: &[u8] = b"z";

pub(super) struct VersionScan<'a> {
    /// The key range to scan, and the time up to which the scan must return every commit. It may
    /// return later commits too.
    past: &'a PastRead,
    /// The template of the scan's requests to the stores. By default, it asks for all versions
    /// since the earliest time at which the keys can be read.
    pub(super) request: ChangesRequest,
    /// Where the scan continues: an encoded key, which may be followed by a timestamp. It is `None`
    /// once the scan has ended.
    position: Option<Bytes>,
    /// The last region that was found to have no lock that could commit up to the time of the read.
    settled: Option<Region>,
}

impl<'a> VersionScan<'a> {
    pub(super) fn new(past: &'a PastRead) -> Self {
        // A version is stored under its key and its inverted timestamp, so newer versions sort
        // first. Starting at the read's timestamp skips the first key's versions that are newer.
        let inverted = (!past.timestamp().version()).to_be_bytes();
        Self {
            past,
            request: ChangesRequest {
                ranges: vec![past.range.clone()],
                from_ts: past.beginning.0.version(),
                ..ChangesRequest::default()
            },
            position: Some([&encode(&past.range.start)[..], &inverted].concat().into()),
            settled: None,
        }
    }

    /// Reads the next batch of stored versions from a store. The batch may be empty. Returns `None`
    /// once the whole range has been scanned.
    pub(super) async fn next_page(&mut self) -> TxnResult<Option<Vec<FeedChange>>> {
        let Some(position) = self.position.clone() else {
            return Ok(None);
        };
        let client = &self.past.client;
        let (mut attempts, backend) = (Attempts::new(client), client.backend());
        let mut blocker = None;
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
                    space: self.past.range.space,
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
                // Garbage collection has passed the beginning of the history during this scan, so
                // some versions may be gone. The caller can retry, and then gets a history that
                // begins later.
                Ok(response) if response.passed_safe_point != 0 => {
                    return Err(TxnError::Unavailable(
                        "garbage collection has overtaken the read".into(),
                    ));
                }
                Ok(response) if is_settled => {
                    self.position = self.position_after(&position, &response, &route.region)?;
                    return Ok(Some(response.page.unwrap_or_default().changes));
                }
                Ok(response) if response.resolved_ts >= self.past.timestamp().version() => {
                    self.settled = Some(route.region.clone());
                }
                Ok(response) => {
                    let oldest = response.oldest_lock.unwrap_or_default();
                    let lock = LockInfo {
                        key: oldest.key,
                        lock_version: oldest.start_ts,
                        ..LockInfo::default()
                    };
                    // Each request resolves only some of a large transaction's locks. That is
                    // progress, which must not use up the time.
                    if blocker
                        .replace(lock.clone())
                        .is_some_and(|last| last != lock)
                    {
                        attempts.restart();
                    }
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
        let end = &self.past.range.end;
        let is_within = end.is_empty() || next < encode(end);
        Ok(is_within.then(|| Bytes::copy_from_slice(next)))
    }
}
