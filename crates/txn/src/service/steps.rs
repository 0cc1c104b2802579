//! The steps that commands are made of: latches, a snapshot, the computation, and replication.
//!
//! A leader that has been replaced without knowing it has stale data, so a snapshot normally waits
//! until a majority has confirmed the leader. A command that writes keys saves that round trip with
//! a *tentative* snapshot: its changes are replicated only in the snapshot's term, which is proof
//! enough. If it fails or changes nothing, it must [confirm](TxnService::confirm) the snapshot
//! before it responds.

use std::pin::pin;

use bytes::Bytes;
use futures::channel::oneshot;
use strata_planted_faults::planted;
use strata_raftstore::{
    Changes, CommandOutcome, Error as StoreError, ReadClass, RegionResponse, RegionSnapshot,
    Request, RequestBody, RequestHeader,
};
use strata_storage::Cached;

use super::admit::check_in_region;
use super::{Target, TxnService};
use crate::concurrency::{Entered, Latch, Scope};
use crate::error::{Error, Result};
use crate::host::Wait;
use crate::mvcc::{Batch, Growth, Reader};
use crate::timestamp::SafePoints;

/// A command with at most this many keys is first tried on the calling thread. The limit is low,
/// because the calling thread also runs Raft.
const INLINE_KEYS_MAX: usize = 16;
/// Maximum number of records that a command's scans may visit on the calling thread.
const INLINE_STEPS_MAX: usize = 256;

/// A command with more keys than this latches its whole region instead of each key. Adding and
/// removing that many latches would hold the mutex of the store's latch table for too long.
const LATCHED_KEYS_MAX: usize = 1024;

/// A region's snapshot, taken on a leader that has synchronized with region 1 in its term.
#[derive(Clone)]
pub(crate) struct Snapshot {
    pub store: RegionSnapshot,
    /// The safe points, which are read after the snapshot is taken. This order guarantees that the
    /// snapshot still contains every version that is visible at the GC safe point.
    pub safe: SafePoints,
}

/// A snapshot that was taken under latches.
pub(crate) struct Latched {
    pub snapshot: Snapshot,
    latch: Latch,
}

pub(crate) fn class_of(keys: usize) -> ReadClass {
    if keys <= INLINE_KEYS_MAX {
        ReadClass::Point
    } else {
        ReadClass::Batch
    }
}

fn stopping() -> Error {
    StoreError::Stopping("the request was dropped".to_owned()).into()
}

impl TxnService {
    /// Takes a snapshot, without first synchronizing with region 1.
    pub(crate) async fn unsynced_snapshot(
        &self,
        target: &Target,
        is_tentative: bool,
    ) -> Result<Snapshot> {
        Ok(Snapshot {
            store: self.request_snapshot(target, is_tentative).await?,
            safe: self.safe_points(),
        })
    }

    /// Asks the store for a snapshot, which is linearizable unless it is tentative.
    pub(super) async fn request_snapshot(
        &self,
        target: &Target,
        is_tentative: bool,
    ) -> Result<RegionSnapshot> {
        let (reply, response) = oneshot::channel();
        let request = Request {
            header: target.header.clone(),
            body: RequestBody::Snapshot { is_tentative },
        };
        self.host
            .execute(request, Box::new(move |result| drop(reply.send(result))));
        match response.await.map_err(|_| stopping())?? {
            RegionResponse::Snapshot(snapshot) => Ok(snapshot),
            other => unreachable!("a snapshot request returned {other:?}"),
        }
    }

    pub(crate) async fn snapshot(&self, target: &Target) -> Result<Snapshot> {
        self.synced_snapshot(target, false).await
    }

    async fn synced_snapshot(&self, target: &Target, is_tentative: bool) -> Result<Snapshot> {
        let store = self
            .waiting(
                Wait::Snapshot,
                pin!(self.request_snapshot(target, is_tentative)),
            )
            .await?;
        let safe = self.sync_leader(target, &store).await?;
        Ok(Snapshot { store, safe })
    }

    /// Latches the whole region, and then takes a linearizable snapshot.
    pub(crate) async fn latch_region(&self, target: &Target) -> Result<Latched> {
        self.latch(target, Scope::Region, 0, false).await
    }

    /// Acquires latches, and then takes a snapshot. `bytes` is the size of the request.
    async fn latch(
        &self,
        target: &Target,
        scope: Scope,
        bytes: usize,
        is_tentative: bool,
    ) -> Result<Latched> {
        let early = match planted!(SnapshotBeforeLatches) {
            true => Some(self.snapshot(target).await?),
            false => None,
        };
        let latch = self
            .latches
            .enqueue(target.header.region_id, scope, bytes)
            .ok_or(StoreError::ServerIsBusy {
                reason: "too many transactional writes are in flight",
                backoff_ms: 100,
            })?;
        self.waiting(
            Wait::Latch,
            pin!(self.within(target.deadline(), latch.acquired())),
        )
        .await
        .ok_or(StoreError::DeadlineExceeded)?;
        let snapshot = match early {
            Some(snapshot) => snapshot,
            None => self.synced_snapshot(target, is_tentative).await?,
        };
        Ok(Latched { snapshot, latch })
    }

    /// Latches sorted, distinct keys, which must be in the region, and takes a tentative snapshot.
    pub(crate) async fn latch_keys(
        &self,
        target: &Target,
        keys: &[Bytes],
        bytes: usize,
    ) -> Result<Latched> {
        let scope = if keys.len() > LATCHED_KEYS_MAX {
            Scope::Region
        } else {
            Scope::Keys(keys.to_vec())
        };
        let latched = self.latch(target, scope, bytes, true).await?;
        let region = &latched.snapshot.store.region;
        for ends in [keys.first(), keys.last()].into_iter().flatten() {
            check_in_region(region, std::slice::from_ref(ends))?;
        }
        Ok(latched)
    }

    /// Releases the latches, and checks that their snapshot was not a replaced leader's.
    pub(crate) async fn confirm(&self, target: &Target, latched: Latched) -> Result<()> {
        let (term, region_id) = (latched.snapshot.store.term, target.header.region_id);
        drop(latched);
        // Planted fault: responds from a tentative snapshot.
        if planted!(TentativeSnapshotTrusted)
            || Box::pin(self.request_snapshot(target, false)).await?.term == term
        {
            return Ok(());
        }
        let leader = None;
        Err(StoreError::NotLeader { region_id, leader }.into())
    }

    /// Runs a command on a snapshot. A small command that needs no disk access runs on the calling
    /// thread. Any other command runs on a reader thread.
    pub(crate) async fn compute<T: Send + 'static>(
        &self,
        snapshot: &Snapshot,
        class: ReadClass,
        target: &Target,
        command: impl Fn(&Reader<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (store, api) = (&snapshot.store, target.api);
        if class == ReadClass::Point {
            match command(&Reader::new(
                &Cached(&*store.view),
                api,
                &store.region,
                INLINE_STEPS_MAX,
            )) {
                Err(Error::NotCached) => {}
                result => return result,
            }
        }
        let ((reply, result), store) = (oneshot::channel(), store.clone());
        let job = move || {
            if !reply.is_canceled() {
                let reader = Reader::new(&*store.view, api, &store.region, usize::MAX);
                drop(reply.send(command(&reader)));
            }
        };
        self.host.run_read(class, Box::new(job))?;
        let result = self
            .waiting(Wait::Read, pin!(self.within(target.deadline(), result)))
            .await
            .ok_or(StoreError::DeadlineExceeded)?;
        result.map_err(|_| stopping())?
    }

    /// Runs a typical write command: latches the keys, computes the changes, and replicates them.
    /// `keys` must be sorted and distinct.
    pub(crate) async fn write_keys<T: Send + 'static>(
        &self,
        target: &Target,
        keys: Vec<Bytes>,
        command: impl Fn(&Reader<'_>, &[Bytes], SafePoints) -> Result<(Batch, T)> + Send + 'static,
    ) -> Result<T> {
        let latched = self
            .latch_keys(target, &keys, keys.iter().map(Bytes::len).sum())
            .await?;
        let (class, safe) = (class_of(keys.len()), latched.snapshot.safe);
        let computed = self
            .compute(&latched.snapshot, class, target, move |reader| {
                command(reader, &keys, safe)
            })
            .await;
        let (batch, output) = match computed {
            Ok(computed) => computed,
            Err(error) => return self.confirm(target, latched).await.and(Err(error)),
        };
        self.replicate_latched(target, latched, batch, None).await?;
        Ok(output)
    }

    /// Replicates changes, and holds the in-flight locks and latches until the store reports the
    /// outcome. They are held even past the caller's deadline, because the entry may still be
    /// applied.
    pub(crate) async fn replicate_latched(
        &self,
        target: &Target,
        latched: Latched,
        batch: Batch,
        entered: Option<Entered>,
    ) -> Result<()> {
        if batch.changes.is_empty() {
            drop(entered);
            return self.confirm(target, latched).await;
        }
        let Latched { snapshot, latch } = latched;
        let entered = entered.filter(|_| !planted!(InFlightRemovedBeforeApply));
        self.replicate(target, snapshot, batch, (entered, latch))
            .await
    }

    /// Replicates a batch, and drops `held` when the outcome is known.
    pub(crate) async fn replicate(
        &self,
        target: &Target,
        snapshot: Snapshot,
        batch: Batch,
        held: impl Send + 'static,
    ) -> Result<()> {
        if batch.changes.is_empty() {
            return Ok(());
        }
        let RegionSnapshot { view, region, term } = snapshot.store;
        let (region_id, epoch) = (region.id, region.region_epoch);
        drop(view);
        self.await_transactional_keys(target).await?;
        let Batch {
            api,
            changes,
            adds_locks,
            unlocked,
            oldest_write_ts,
            expiring,
            growth,
            ..
        } = batch;
        let needs_space = match growth {
            Growth::None => false,
            Growth::Records => !target.may_use_reserve,
            Growth::Values => true,
        };
        let request = Request {
            header: RequestHeader {
                epoch: epoch.filter(|_| !planted!(ChangesInAnotherVersion)),
                ..target.header.clone()
            },
            body: RequestBody::Changes(Box::new(Changes::new(term, changes, needs_space))),
        };
        let ((reply, outcome), waiters, synced) = (
            oneshot::channel(),
            self.waiters.clone(),
            self.synced.clone(),
        );
        let locked_regions = adds_locks.then(|| self.locked_regions.clone());
        let timers = (!expiring.is_empty()).then(|| self.timers.clone());
        let on_outcome = move |result| {
            if let Some(timers) = timers {
                timers.note((region_id, api), expiring);
            }
            if let Some(regions) = locked_regions {
                regions.lock().insert(region_id);
            }
            if let Some(ts) = oldest_write_ts {
                synced.note_record(region_id, ts);
            }
            // Wake the lock waiters even if replication failed. When they retry, they find out that
            // the region has changed.
            waiters.wake(api, &unlocked);
            drop(held);
            drop(reply.send(result));
        };
        self.host.execute(request, Box::new(on_outcome));
        let undetermined = StoreError::Undetermined {
            region_id,
            leader: None,
        };
        let result = self.within(target.deadline(), outcome).await;
        let result = result.and_then(Result::ok).ok_or(undetermined)?;
        if let Err(StoreError::DiskFull { .. }) = result {
            self.uptime.lock().on_unwritable(region, self.host.now());
        }
        match result? {
            RegionResponse::Written(outcomes) if outcomes == [CommandOutcome::Done] => Ok(()),
            other => Err(Error::abort(format!(
                "the changes were rejected when they were applied: {other:?}"
            ))),
        }
    }
}
