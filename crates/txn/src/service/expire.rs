//! Admits puts that expire, and commits the deletion of their keys.

use std::time::Duration;

use strata_proto::kvrpcpb::{LockInfo, Op, PrewriteRequest, StrataMark};
use strata_proto::refusal::NEEDS_LEVEL;
use strata_raftstore::EXPIRY_LEVEL;
use strata_storage::keys::mvcc_key;

use super::steps::class_of;
use super::{Target, TxnService, groups};
use crate::command::expire::{Piece, Put, check};
use crate::error::{Error, Result};
use crate::timestamp::Timestamp;

/// Maximum size of a marked value, and lifetime of a waiter. Quotas admit renewals and waiters, so those
/// must not be able to store data.
const MARKED_BYTES_MAX: usize = 1024;
const WAITER_MS_MAX: u64 = 120_000;
/// How long one batch of deletions may spend on resolving the transactions of dead holders.
const RESOLVE_TIME: Duration = Duration::from_millis(500);

impl TxnService {
    /// Validates the marks of applications' locks, and drops them until every store can read such
    /// records. A lock without a mark stays usable, because its value has its expiry time too.
    pub(super) fn admit_marks(&self, request: &mut PrewriteRequest) -> Result<()> {
        let start_ms = Timestamp(request.start_version).physical_ms();
        for marked in request
            .mutations
            .iter_mut()
            .filter(|one| one.strata_mark != 0)
        {
            let latest_ms = match marked.strata_mark() {
                StrataMark::Waiter => start_ms + WAITER_MS_MAX,
                _ => u64::MAX,
            };
            if !(1..=latest_ms).contains(&marked.strata_expires_at_ms)
                || marked.value.len() > MARKED_BYTES_MAX
            {
                return Err(Error::abort(format!(
                    "a marked value needs a near expiry time, and at most {MARKED_BYTES_MAX} bytes"
                )));
            }
            if self.host.cluster().levels().1 < EXPIRY_LEVEL {
                marked.set_strata_mark(StrataMark::Data);
            }
        }
        Ok(())
    }

    /// Refuses a put that expires until every store can read its records.
    pub(super) fn check_expiry_level(&self, request: &PrewriteRequest) -> Result<()> {
        let mut ops = request.mutations.iter().map(|mutation| mutation.op());
        if !ops.any(|op| op == Op::StrataExpiringPut) {
            return Ok(());
        }
        match self.host.cluster().levels() {
            (_, EXPIRY_LEVEL..) => Ok(()),
            (1..EXPIRY_LEVEL, _) => Err(Error::abort(NEEDS_LEVEL.about(
                "a TTL on a transactional key",
                format_args!("{EXPIRY_LEVEL}: upgrade all nodes"),
            ))),
            // The cluster is new, or its last node has just been upgraded.
            _ => Err(Error::unavailable(
                "a TTL on a transactional key needs every node to have started with this version",
            )),
        }
    }

    /// Deletes the keys of those puts that have expired, and are still their keys' values. Returns
    /// the engine keys and expiry times of those that are locked, or not due after all.
    pub(crate) async fn expire(&self, target: &Target, puts: Vec<Put>) -> Result<Vec<Piece>> {
        if puts.is_empty() {
            return Ok(Vec::new());
        }
        // Region 1 has allocated this timestamp to this store, so no client starts with it.
        let now = self.current_ts(target).await?;
        let mut keys = Vec::from_iter(puts.iter().map(|(key, _)| key.clone()));
        keys.sort_unstable();
        keys.dedup();
        let bytes = keys.iter().map(|key| key.len()).sum();
        let latched = self.latch_keys(target, &keys, bytes).await?;
        let downtime = {
            let (mut uptime, store) = (self.uptime.lock(), &latched.snapshot.store);
            uptime.on_leading(&store.region, store.term, self.host.now());
            uptime.downtime(&store.region)
        };
        let checked = self.compute(
            &latched.snapshot,
            class_of(puts.len()),
            target,
            move |reader| check(reader, &puts, now, &downtime),
        );
        let mut expired = checked.await?;
        let (kept, count) = (std::mem::take(&mut expired.kept), expired.keys.len());
        let mut blockers = std::mem::take(&mut expired.blockers);
        let entered = expired.keys.first().map(|(first, _)| {
            let lock = LockInfo {
                primary_lock: first.clone(),
                lock_version: now.0,
                min_commit_ts: expired.floor.0,
                ..LockInfo::default()
            };
            let keys = expired.keys.iter().map(|(key, _)| key.clone());
            let index = (target.api, target.header.region_id);
            self.in_flight.enter(index, keys, lock, None)
        });
        let commit_ts = (entered.as_ref()).map_or(expired.floor, |entered| entered.min_commit_ts);
        let batch = expired.finish(now, commit_ts);
        self.replicate_latched(target, latched, batch, entered)
            .await?;
        self.metrics.expired_keys.add(count as u64);
        let mut brief = target.clone();
        brief.header.deadline = target.deadline().min(self.host.now() + RESOLVE_TIME);
        for group in groups(&mut blockers) {
            // The keys stay due, so a failure is repeated.
            let _ = self.settle(group, now, &|| brief.clone()).await;
        }
        let pieces = kept.into_iter();
        Ok(pieces
            .map(|((key, ts), time)| (mvcc_key(&key, Some(ts.0)), time))
            .collect())
    }
}
