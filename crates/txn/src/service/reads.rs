//! Commands that write nothing.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use strata_keys::memcomparable;
use strata_planted_faults::planted;
use strata_proto::kvrpcpb::*;
use strata_proto::metapb::Region;
use strata_raftstore::{KeyRanges, ReadClass};
use strata_storage::Direction;

use super::admit::{check_in_region, not_in_region};
use super::granted::is_hidden;
use super::steps::{Snapshot, class_of};
use super::{Target, TxnService};
use crate::command::{get, inspect, scan, scan_lock};
use crate::concurrency::KeySet;
use crate::error::{Error, Refusal, Result, locked};
use crate::host::Wait;
use crate::mvcc::ReadAt;
use crate::timestamp::Timestamp;

/// The timestamp of a read, and the time by which it judges whether a value has expired.
type When = (Timestamp, u64);

impl TxnService {
    /// Takes a snapshot for a read at `ts`. Any transaction that can still commit one of `keys` at
    /// or before `ts` is guaranteed to have its lock in the snapshot.
    async fn snapshot_at(
        &self,
        target: &Target,
        keys: KeySet<'_>,
        ts: Timestamp,
    ) -> Result<Snapshot> {
        self.check_read_ts(target, &keys, ts).await?;
        let blockers = self.in_flight.begin_read(
            (target.api, target.header.region_id),
            &keys,
            target.writable(),
            ts,
        );
        let early = match planted!(SnapshotBeforeInFlightWait) {
            true => Some(self.snapshot(target).await?),
            false => None,
        };
        if !blockers.is_empty() {
            self.metrics.in_flight_waits.increment();
        }
        for blocker in blockers {
            let ended = pin!(self.within(target.deadline(), blocker.ended));
            if self.waiting(Wait::Lock, ended).await.is_none() {
                return Err(match target.may_read(&blocker.lock.key) {
                    true => locked(blocker.lock).into(),
                    false => Error::unavailable("a write in the region has not completed"),
                });
            }
        }
        match early {
            Some(snapshot) => Ok(snapshot),
            None => self.snapshot(target).await,
        }
    }

    /// Like [`TxnService::snapshot_at`], but also checks that GC has not deleted the versions at
    /// `ts`.
    async fn begin_read(
        &self,
        target: &Target,
        keys: KeySet<'_>,
        (ts, clock_ms): When,
    ) -> Result<(Snapshot, ReadAt)> {
        let early = planted!(SafePointBeforeSnapshot).then(|| self.safe_points());
        let snapshot = self.snapshot_at(target, keys, ts).await?;
        if ts < early.unwrap_or(snapshot.safe).gc && !planted!(ReadBelowSafePoint) {
            return Err(Error::too_old(ts, snapshot.safe.gc));
        }
        Ok((
            snapshot,
            ReadAt {
                ts,
                clock_ms,
                ..target.read.clone()
            },
        ))
    }

    async fn read_keys(
        &self,
        target: &Target,
        keys: Vec<Bytes>,
        when: When,
        need_commit_ts: bool,
        bytes_max: usize,
    ) -> Result<Vec<KvPair>> {
        keys.iter()
            .try_for_each(|key| self.check_key(target.api, key))?;
        let (snapshot, read) = self.begin_read(target, KeySet::Keys(&keys), when).await?;
        self.host
            .sample_keys(&snapshot.store.region, target.api.space(), &keys, false);
        let class = class_of(keys.len());
        let is_oversized = |key: &&Bytes| key.len() > self.options.max_key_bytes;
        let oversized: Vec<Bytes> = keys.iter().filter(is_oversized).cloned().collect();
        let pairs = self.compute(&snapshot, class, target, move |reader| {
            check_in_region(reader.region, &keys)?;
            get::get(reader, &keys, &read, need_commit_ts, bytes_max)
        });
        let pairs = pairs.await?;
        // Reject an oversized key only if it does not exist. An existing key may have been written
        // under a higher size limit, and must stay readable.
        if !oversized.is_empty() {
            let found: BTreeSet<&Bytes> = pairs.iter().map(|pair| &pair.key).collect();
            let mut missing = oversized.iter().filter(|key| !found.contains(key));
            missing.try_for_each(|key| self.check_new_key(target.api, key))?;
        }
        Ok(pairs)
    }

    fn response_bytes_max(&self, requested: u32) -> usize {
        match requested as usize {
            0 => self.options.max_response_bytes,
            requested => requested.min(self.options.max_response_bytes),
        }
    }

    /// Runs a read. `Timestamp::MAX` names no time, so such a read asks region 1 for one, but only
    /// if it has found a value that expires.
    async fn read_unexpired<F: Future<Output = Result<Vec<KvPair>>>>(
        &self,
        target: &Target,
        ts: Timestamp,
        read: &impl Fn(When) -> F,
    ) -> Result<Vec<KvPair>> {
        let is_latest = ts == Timestamp::MAX;
        let pairs = read((ts, if is_latest { 0 } else { ts.physical_ms() })).await?;
        if !is_latest || pairs.iter().all(|pair| pair.strata_expires_at_ms == 0) {
            return Ok(pairs);
        }
        drop(pairs);
        let now = self.current_ts(target).await?;
        read((ts, now.physical_ms())).await
    }

    /// Runs a read. If leftover locks may have blocked it, resolves them, and runs it once more.
    async fn read_resolving<F: Future<Output = Result<Vec<KvPair>>>>(
        &self,
        target: &Target,
        ts: Timestamp,
        read: impl Fn(When) -> F,
    ) -> Result<Vec<KvPair>> {
        let read = || self.read_unexpired(target, ts, &read);
        let pairs = read().await?;
        if pairs.iter().all(|pair| pair.error.is_none()) {
            return Ok(pairs);
        }
        self.metrics.locks_met.increment();
        let locks = self.leftovers(pairs.iter().filter_map(|pair| pair.error.as_deref()));
        if locks.is_empty() {
            return Ok(pairs);
        }
        // Resolving the locks can take a while, and no memory budget accounts for the keys and
        // values that were just read. They are therefore dropped now, and read again afterwards.
        drop(pairs);
        Box::pin(self.resolve_leftovers(target, locks)).await;
        read().await
    }

    pub(super) async fn get(&self, target: &Target, request: GetRequest) -> Result<GetResponse> {
        let ts = Timestamp(request.version);
        let read = |when| {
            self.read_keys(
                target,
                vec![request.key.clone()],
                when,
                request.need_commit_ts,
                self.options.max_response_bytes,
            )
        };
        let mut pairs = self.read_resolving(target, ts, read).await?;
        let not_found = pairs.is_empty();
        let KvPair {
            error,
            value,
            commit_ts,
            strata_expires_at_ms,
            strata_is_lock,
            ..
        } = pairs.pop().unwrap_or_default();
        Ok(GetResponse {
            region_error: None,
            error: error.map(|error| *error),
            value,
            not_found,
            commit_ts,
            strata_expires_at_ms,
            strata_is_lock,
        })
    }

    pub(super) async fn batch_get(
        &self,
        target: &Target,
        request: BatchGetRequest,
    ) -> Result<BatchGetResponse> {
        let ts = Timestamp(request.version);
        let read = |when| {
            self.read_keys(
                target,
                request.keys.clone(),
                when,
                request.need_commit_ts,
                self.response_bytes_max(request.strata_max_response_bytes),
            )
        };
        Ok(BatchGetResponse {
            pairs: self.read_resolving(target, ts, read).await?,
            ..BatchGetResponse::default()
        })
    }

    pub(super) async fn scan(&self, target: &Target, request: ScanRequest) -> Result<ScanResponse> {
        if request.sample_step > 1 {
            return Err(Error::abort("sample_step is not supported"));
        }
        let ts = Timestamp(request.version);
        let read = |when| self.read_range(target, request.clone(), when);
        Ok(ScanResponse {
            pairs: self.read_resolving(target, ts, read).await?,
            ..ScanResponse::default()
        })
    }

    async fn read_range(
        &self,
        target: &Target,
        request: ScanRequest,
        when: When,
    ) -> Result<Vec<KvPair>> {
        let first = request.start_key.clone();
        let (direction, start, end) = match request.reverse {
            false => (Direction::Forward, request.start_key, request.end_key),
            true => (Direction::Backward, request.end_key, request.start_key),
        };
        let (snapshot, read) = self
            .begin_read(target, KeySet::Range(&start, &end), when)
            .await?;
        let region = &snapshot.store.region;
        // The Go client sends a reverse scan without a start key to the first region instead of the
        // last. Return an empty result, as TiKV does.
        if request.reverse
            && first.is_empty()
            && region.start_key.is_empty()
            && !region.end_key.is_empty()
        {
            return Ok(Vec::new());
        }
        check_scan_start(region, &first, direction)?;
        self.host
            .sample_keys(&snapshot.store.region, target.api.space(), &[first], false);
        let whole_start =
            (request.strata_whole_range).map_or(start.clone(), |whole| whole.start_key);
        let range = scan::Scan {
            start,
            end,
            direction,
            limit: request.limit as usize,
            key_only: request.key_only,
            need_commit_ts: request.strata_need_commit_ts,
            whole_start,
            within: target.readable(),
        };
        let bytes_max = self.response_bytes_max(request.strata_max_response_bytes);
        let pairs = self.compute(&snapshot, ReadClass::Scan, target, move |reader| {
            let before = reader.steps_left();
            let pairs = scan::scan(reader, &range, &read, bytes_max)?;
            Ok((pairs, before - reader.steps_left()))
        });
        let (pairs, steps) = pairs.await?;
        // A scan reads one record ahead.
        self.host
            .note_skipped(steps.saturating_sub(pairs.len() + 1) as u64);
        Ok(pairs)
    }

    pub(super) async fn scan_lock(
        &self,
        target: &Target,
        request: ScanLockRequest,
    ) -> Result<ScanLockResponse> {
        let keys = KeySet::Range(&request.start_key, &request.end_key);
        let snapshot = self
            .snapshot_at(target, keys, Timestamp(request.max_version))
            .await?;
        let (bytes_max, grants) = (self.options.max_response_bytes, target.grants.clone());
        let within = target.readable().unwrap_or_else(KeyRanges::all);
        let locks = self.compute(&snapshot, ReadClass::Scan, target, move |reader| {
            let is_shown = |lock: &LockInfo| grants.as_ref().is_none_or(|of| !is_hidden(of, lock));
            scan_lock::scan_lock(reader, &request, (&within, &is_shown), bytes_max)
        });
        Ok(ScanLockResponse {
            locks: locks.await?,
            ..ScanLockResponse::default()
        })
    }

    /// MvccGetByKey: returns the records of a key.
    pub fn mvcc_by_key(
        &self,
        request: MvccGetByKeyRequest,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<MvccInfo, Refusal>> {
        let read = async move {
            let target = self
                .admit(request.context.unwrap_or_default(), deadline)
                .await?;
            let (snapshot, keys) = (self.snapshot(&target).await?, Arc::new([request.key]));
            check_in_region(&snapshot.store.region, &*keys)?;
            self.compute(&snapshot, ReadClass::Batch, &target, move |reader| {
                inspect::by_key(reader, &keys[0])
            })
            .await
        };
        Box::pin(async { read.await.map_err(Error::into_refusal) })
    }

    /// MvccGetByStartTs: finds the first key in the region that the given transaction has locked or
    /// written. Returns the key with its records.
    pub fn mvcc_by_start_ts(
        &self,
        request: MvccGetByStartTsRequest,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<Option<(Bytes, MvccInfo)>, Refusal>> {
        let read = async move {
            let target = self
                .admit(request.context.unwrap_or_default(), deadline)
                .await?;
            let (snapshot, start_ts) = (self.snapshot(&target).await?, Timestamp(request.start_ts));
            self.compute(&snapshot, ReadClass::Scan, &target, move |reader| {
                let key = inspect::find_key(reader, start_ts)?;
                key.map(|key| inspect::by_key(reader, &key).map(|info| (key, info)))
                    .transpose()
            })
            .await
        };
        Box::pin(async { read.await.map_err(Error::into_refusal) })
    }
}

/// Fails if a scan starts outside its region and would therefore silently skip keys. The scan's end
/// needs no check, because it is clipped to the region.
fn check_scan_start(region: &Region, first: &Bytes, direction: Direction) -> Result<()> {
    let encoded = memcomparable::encode(first);
    let skips_keys = match direction {
        Direction::Forward => encoded < region.start_key,
        Direction::Backward => {
            !region.end_key.is_empty() && (first.is_empty() || encoded > region.end_key)
        }
    };
    if skips_keys {
        Err(not_in_region(region, first))
    } else {
        Ok(())
    }
}
