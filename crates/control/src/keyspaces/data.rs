//! Finds and deletes a keyspace's data, region by region, through the regions' leaders.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use strata_access::keyspace_ranges;
use strata_keys::{ends_before, memcomparable, range_contains};
use strata_proto::kvrpcpb::{
    ApiVersion, Context, DeleteRangeRequest, KeyError, RawDeleteRangeRequest, RawScanRequest,
};
use strata_proto::pdpb::GetRegionRequest;
use strata_txn::{Request, Response};

use crate::calls::{self, CallError};
use crate::host::within;
use crate::locator::Locator;

/// Timeout for one lookup or command, so that a hung store does not use up the whole deadline.
const COMMAND_TIME: Duration = Duration::from_secs(3);

/// Sends data commands to the leaders of regions.
pub trait RegionLeaders: Sync {
    /// Sends a raw scan or a range deletion to a store, which may be this one. If the store does
    /// not respond, the error says why.
    fn send(
        &self,
        store_id: u64,
        command: Request,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Response, String>>;
}

/// The keys of a keyspace that lie in one region.
pub(super) struct Part {
    /// The store that leads the region.
    store_id: u64,
    /// The request context, with the region's epoch. If the region changes, it may no longer cover
    /// all of these keys. A command with this context then fails, because the epoch is stale.
    context: Context,
    is_raw: bool,
    start: Bytes,
    pub(super) end: Bytes,
}

/// Reads and deletes the data of keyspaces, within a deadline. No step is retried.
pub(super) struct Data<'a> {
    pub(super) locator: &'a Locator,
    pub(super) leaders: &'a dyn RegionLeaders,
    pub(super) deadline: Duration,
}

impl Data<'_> {
    /// Returns whether a keyspace holds a raw value, a lock or an MVCC version.
    /// - A deleted version counts, because it stays readable at its timestamp until GC removes it.
    /// - A deleted or expired raw value does not count, because raw keys have no older versions to
    ///   read.
    /// - A rollback record does not count. Clients write one after a refused prewrite, even in a
    ///   deleted keyspace.
    pub(super) async fn exists(&self, id: u32) -> Result<bool, CallError> {
        let mut next = Bytes::new();
        while let Some(part) = self.part_from(id, &next).await? {
            if self.holds_records(&part).await? {
                return Ok(true);
            }
            next = part.end;
        }
        Ok(false)
    }

    /// Returns the first part of a keyspace at or after the key `next`. Raw keys precede
    /// transactional ones.
    pub(super) async fn part_from(&self, id: u32, next: &Bytes) -> Result<Option<Part>, CallError> {
        let [raw, transactional] = keyspace_ranges(id);
        let is_raw = *next < raw.1;
        let (start, end) = if is_raw { raw } else { transactional };
        let start = start.max(next.clone());
        if start >= end {
            return Ok(None);
        }
        let boundary = Bytes::from(memcomparable::encode(&start));
        let call = calls::GetRegion(GetRegionRequest {
            region_key: boundary.clone(),
            ..GetRegionRequest::default()
        });
        let found = self.locator.call(call, self.step_deadline(id)?).await?;
        let found = (found.region.zip(found.leader))
            .filter(|(region, _)| range_contains(&region.start_key, &region.end_key, &boundary));
        let Some((region, leader)) = found else {
            return Err(CallError::Pending(format!(
                "a region of keyspace {id} has no leader"
            )));
        };
        let is_last = !ends_before(&region.end_key, &memcomparable::encode(&end));
        let end = match memcomparable::decode(&region.end_key) {
            _ if is_last => end,
            Ok((key, _)) if key[..] > start[..] => Bytes::from(key),
            _ => {
                return Err(CallError::Invalid(format!(
                    "region {} does not end at a key of API v2: merge it with the next one",
                    region.id
                )));
            }
        };
        let context = Context {
            region_id: region.id,
            region_epoch: region.region_epoch,
            peer: Some(leader),
            api_version: ApiVersion::V2.into(),
            ..Context::default()
        };
        Ok(Some(Part {
            store_id: leader.store_id,
            context,
            is_raw,
            start,
            end,
        }))
    }

    fn step_deadline(&self, id: u32) -> Result<Duration, CallError> {
        let now = self.locator.context.now();
        match now < self.deadline {
            true => Ok(self.deadline.min(now + COMMAND_TIME)),
            false => Err(CallError::Pending(format!(
                "more regions of keyspace {id} remain"
            ))),
        }
    }

    async fn holds_records(&self, part: &Part) -> Result<bool, CallError> {
        if part.is_raw {
            let scan = RawScanRequest {
                context: Some(part.context.clone()),
                start_key: part.start.clone(),
                end_key: part.end.clone(),
                limit: 1,
                key_only: true,
                ..RawScanRequest::default()
            };
            return self.send(part, Request::RawScan(scan)).await;
        }
        // With `notify_only`, the leader deletes nothing, and only reports whether the range is
        // empty.
        let check = DeleteRangeRequest {
            context: Some(part.context.clone()),
            start_key: part.start.clone(),
            end_key: part.end.clone(),
            notify_only: true,
        };
        self.send(part, Request::DeleteRange(check)).await
    }

    /// Deletes all values, versions and locks in `part`, a keyspace's key range within one region.
    pub(super) async fn delete(&self, part: &Part) -> Result<(), CallError> {
        let context = Some(part.context.clone());
        let (start_key, end_key) = (part.start.clone(), part.end.clone());
        let command = match part.is_raw {
            true => Request::RawDeleteRange(RawDeleteRangeRequest {
                context,
                start_key,
                end_key,
                cf: String::new(),
            }),
            false => Request::DeleteRange(DeleteRangeRequest {
                context,
                start_key,
                end_key,
                notify_only: false,
            }),
        };
        self.send(part, command).await.map(drop)
    }

    /// Sends a command to the leader of the region that contains `part`. Returns whether the
    /// command found any data.
    async fn send(&self, part: &Part, command: Request) -> Result<bool, CallError> {
        let host = &*self.locator.context.host;
        let time = COMMAND_TIME.min(host.time_until(self.deadline));
        let sent = self.leaders.send(part.store_id, command, time);
        let response = within(host, host.now() + time, sent).await;
        let response = response.unwrap_or_else(|| Err("no response yet".to_owned()));
        response.and_then(has_found).map_err(|reason| {
            let (region_id, store_id) = (part.context.region_id, part.store_id);
            CallError::Pending(format!("region {region_id} on store {store_id}: {reason}"))
        })
    }
}

/// Returns whether the command found any data, or the error in its response. For a command that
/// deletes data, only the error is meaningful.
fn has_found(response: Response) -> Result<bool, String> {
    let of_key = |error: KeyError| match error.abort.is_empty() {
        true => "a key is being written".to_owned(),
        false => error.abort,
    };
    let of_text = |error: String| Some(error).filter(|error| !error.is_empty());
    let (region_error, error, is_empty) = match response {
        Response::RawScan(mut scan) => {
            let error = scan.kvs.first_mut().and_then(|pair| pair.error.take());
            let error = error.map(|error| of_key(*error));
            (scan.region_error, error, scan.kvs.is_empty())
        }
        Response::RawDeleteRange(deleted) => (deleted.region_error, of_text(deleted.error), true),
        Response::DeleteRange(range) => (
            range.region_error,
            of_text(range.error),
            range.strata_is_empty,
        ),
        _ => return Err("the response belongs to another command".to_owned()),
    };
    let error = region_error.map(|error| error.message).or(error);
    error.map_or(Ok(!is_empty), Err)
}
