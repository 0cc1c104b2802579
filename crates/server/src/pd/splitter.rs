//! Splits regions that this store leads. Requests come from the store itself (size, load), the command line,
//! TiKV's SplitRegion and PD's SplitRegions.
//!
//! New regions and peers need unused ids. They are allocated from region 1 in runs, so that a split rarely
//! waits for it. The rest of a run is lost when the node ends.
//!
//! Clients of transactions can decode only boundaries that are encoded keys. Before a split at any other
//! key, region 1 must have decided that keys of API v1 are raw.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use slog::{Logger, debug, info};
use strata_proto::metapb::Region;
use strata_proto::stratapb::Version1Use;
use strata_raftstore::{
    Answer, Error, InvalidRequest, MAX_SPLIT_KEYS, Request, RequestBody, RequestHeader, SplitCause,
    SplitFault, split_ids,
};
use strata_storage::memcomparable::is_encoding;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::pd::{Locator, ReportQueue};
use crate::rpc::store_call::{call, unexpected};

/// Most split keys in one call of a TiKV client.
pub(crate) const KEYS_MAX: usize = 10_000;
/// Ids that are taken from region 1 at a time.
const ID_RUN: u32 = 4096;
/// Deadline of a split that the store itself requests.
const OWN_TIME: Duration = Duration::from_secs(8);
/// Pause between two checks whether region 1 has decided.
const DECISION_POLL: Duration = Duration::from_millis(50);
/// Attempts of a split. It needs more ids if the region gains a member meanwhile.
const ATTEMPTS: usize = 3;

/// Splits regions.
pub(crate) struct Splitter {
    locator: Arc<Locator>,
    ids: tokio::sync::Mutex<Range<u64>>,
}

impl Splitter {
    pub(crate) fn new(locator: Arc<Locator>) -> Arc<Self> {
        Arc::new(Splitter {
            locator,
            ids: tokio::sync::Mutex::new(0..0),
        })
    }

    /// Splits a region in front of `keys`, which are in the form of boundaries and in any order. Returns all
    /// parts in the order of their keys; the last keeps the region's id.
    ///
    /// A split at up to [`MAX_SPLIT_KEYS`] keys is atomic. With a higher `limit`, it may fail after some keys.
    ///
    /// # Errors
    /// Those of the store; `ServerIsBusy` where region 1 gives out no ids.
    pub(crate) async fn split(
        &self,
        mut header: RequestHeader,
        mut keys: Vec<Bytes>,
        limit: usize,
    ) -> Result<Vec<Region>, Error> {
        let region_id = header.region_id;
        sort_keys(&mut keys, limit).map_err(|fault| InvalidRequest::Split { region_id, fault })?;
        // A request without ids is only checked: a bad key splits nothing, uses up no ids, and has region 1
        // decide nothing.
        for group in keys.chunks(MAX_SPLIT_KEYS) {
            match self.request(&header, group, 0..0).await {
                Err(error) if !lacks_ids(&error) => return Err(error),
                _ => {}
            }
        }
        if keys.iter().any(|key| !is_encoding(key)) {
            self.await_raw_keys(&header).await?;
        }
        let mut parts = Vec::new();
        for group in keys.chunks(MAX_SPLIT_KEYS) {
            // The last part so far is the region that is split again.
            parts.pop();
            parts.extend(self.split_once(&header, group).await?);
            header.epoch = None;
        }
        Ok(parts)
    }

    async fn split_once(
        &self,
        header: &RequestHeader,
        keys: &[Bytes],
    ) -> Result<Vec<Region>, Error> {
        let store = &self.locator.store;
        let mut attempt = 1;
        loop {
            let region = store
                .region_state(header.region_id)
                .map(|state| state.region);
            let count = split_ids(&region.unwrap_or_default(), keys.len());
            let time = header.deadline.saturating_sub(store.now());
            let ids = self.take_ids(count, time).await?;
            match self.request(header, keys, ids).await {
                Err(error) if lacks_ids(&error) && attempt < ATTEMPTS => attempt += 1,
                result => return result,
            }
        }
    }

    async fn request(
        &self,
        header: &RequestHeader,
        keys: &[Bytes],
        ids: Range<u64>,
    ) -> Result<Vec<Region>, Error> {
        let (header, keys) = (header.clone(), keys.to_vec());
        let body = RequestBody::Split { keys, ids };
        match call(&self.locator.store, Request { header, body }).await? {
            Answer::Regions(regions) => Ok(regions),
            other => Err(unexpected(&other)),
        }
    }

    /// Returns when keys of API v1 are known to be raw.
    async fn await_raw_keys(&self, header: &RequestHeader) -> Result<(), Error> {
        let (store, decisions) = (&self.locator.store, self.locator.cluster.decisions());
        let region_id = header.region_id;
        loop {
            match decisions.known().v1() {
                Version1Use::Raw => return Ok(()),
                Version1Use::Transactional => {
                    let fault = SplitFault::Transactional;
                    return Err(InvalidRequest::Split { region_id, fault }.into());
                }
                Version1Use::Undecided if store.now() + DECISION_POLL >= header.deadline => {
                    return Err(Error::ServerIsBusy {
                        reason: "region 1 has not decided yet that keys of API v1 are raw",
                        backoff_ms: 500,
                    });
                }
                Version1Use::Undecided => decisions.request_v1(Version1Use::Raw),
            }
            tokio::time::sleep(DECISION_POLL).await;
        }
    }

    /// Splits regions that are too large or too busy, one after the other, until the node stops.
    pub(crate) async fn run(
        self: Arc<Self>,
        queue: Arc<ReportQueue>,
        logger: Logger,
        mut stopping: watch::Receiver<bool>,
    ) {
        loop {
            let asked = tokio::select! {
                asked = queue.next_split() => asked,
                _ = stopping.wait_for(|stopping| *stopping) => return,
            };
            let header = RequestHeader {
                region_id: asked.region_id,
                epoch: asked.epoch,
                deadline: self.locator.store.now() + OWN_TIME,
                ..RequestHeader::default()
            };
            match self.split(header, asked.keys, MAX_SPLIT_KEYS).await {
                Ok(parts) => {
                    info!(logger, "a region was split";
                        "region" => asked.region_id, "parts" => parts.len(), "cause" => %asked.cause);
                    if asked.cause == SplitCause::Load {
                        queue.note_busy_split();
                    }
                }
                // The store requests it again while the cause lasts.
                Err(error) => debug!(logger, "a region was not split";
                    "region" => asked.region_id, "cause" => %asked.cause, "reason" => %error),
            }
        }
    }

    async fn take_ids(&self, count: u64, time: Duration) -> Result<Range<u64>, Error> {
        let deadline = Instant::now() + time;
        let none = || Error::ServerIsBusy {
            reason: "region 1 gives out no ids for new regions",
            backoff_ms: 500,
        };
        // Another split may hold the lock while it waits for region 1.
        let ids = timeout_at(deadline, self.ids.lock()).await;
        let mut ids = ids.map_err(|_| none())?;
        if ids.end - ids.start < count {
            let run = ID_RUN.max(u32::try_from(count).unwrap_or(u32::MAX));
            let first = self.locator.allocate_ids(run, deadline).await;
            let first = first.map_err(|_| none())?;
            *ids = first..first + u64::from(run);
        }
        let taken = ids.start..ids.start + count;
        assert!(
            taken.end <= ids.end,
            "ids {taken:?} are not in the run {ids:?}"
        );
        ids.start = taken.end;
        Ok(taken)
    }
}

/// Sorts the keys, and checks what the store cannot see in a single group of them.
fn sort_keys(keys: &mut [Bytes], limit: usize) -> Result<(), SplitFault> {
    match keys.len() {
        0 => return Err(SplitFault::NoKey),
        keys if keys > limit => return Err(SplitFault::TooMany { keys, limit }),
        _ => keys.sort(),
    }
    match keys.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(SplitFault::NotAscending {
            key: pair[0].clone(),
        }),
        None => Ok(()),
    }
}

fn lacks_ids(error: &Error) -> bool {
    matches!(
        error,
        Error::Invalid(InvalidRequest::Split {
            fault: SplitFault::Ids,
            ..
        })
    )
}
