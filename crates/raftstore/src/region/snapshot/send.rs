//! The leader's side of a snapshot: generating it on demand, sending it and reporting the outcome.
//!
//! 1. The Raft core finds that a follower's next entry has been compacted, and asks its storage for
//!    a snapshot. None is available, so the storage records the request.
//! 2. After the Ready, the peer schedules a job on the region worker. After failures, it backs off
//!    exponentially. If the snapshot does not fit on this store, the region's report says so.
//! 3. The Raft core's next attempt finds the snapshot. The message and files are sent on a
//!    dedicated stream.
//! 4. The transport reports success or failure to the Raft core. Until that report arrives, the
//!    core sends nothing else to the follower. A transfer with no response or progress for
//!    `snapshot_send_timeout` is treated as failed.
//! 5. The follower receives the entries after the snapshot. The leader retains these entries until
//!    the follower has caught up (`peer::state::recovery`, `peer::compact_log`).
//!
//! The snapshot is reused for every follower that needs one, until the log is compacted beyond the
//! snapshot's index or `snapshot_keep_time` elapses. After a failed transfer, the region worker
//! checks that the files still exist and have not been found corrupt. If the check fails, a new
//! snapshot is generated.
//!
//! See also: `worker::region` (generation), `snapshot_transfer` and the server (transfer), and
//! `install` (the follower's side).

use std::time::Duration;

use strata_proto::metapb::Region;
use strata_proto::raft_serverpb::RaftMessage;
use strata_proto::stratapb::SnapshotMeta;
use strata_raft::SnapshotStatus;
use strata_storage::Engine;
use strata_storage::snapshot::SnapshotError;

use crate::message::job::{JobDone, RegionJob};
use crate::peer::Peer;
use crate::peer::context::StepContext;
use crate::peer::state::recovery::{Recovery, Sending};
use crate::peer::state::snapshot_sends::{GeneratingSnapshot, SnapshotSends};

/// Base delay after a failure to generate a snapshot. It doubles with each failure.
const RETRY_BASE: Duration = Duration::from_millis(500);
/// How long a new leader assumes that lagging followers are recovering from a snapshot.
const INHERIT_TIME: Duration = Duration::from_secs(10);
/// How often a leader publishes the list of followers for which it retains log entries.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of times that the retry delay is doubled.
const RETRY_DOUBLINGS_MAX: u32 = 6;

impl<E: Engine> Peer<E> {
    /// Handles the result or progress of one of this region's jobs.
    pub(crate) fn on_job_done(&mut self, context: &mut StepContext<'_>, done: JobDone) {
        match done {
            JobDone::Generating { index, .. } => {
                // `generating` may be `None` if the job was requested by an earlier peer of this
                // region, which has since been destroyed.
                if let Some(generating) = &mut self.snapshots.generating {
                    let progressed_at = context.now.monotonic;
                    *generating = GeneratingSnapshot {
                        index,
                        progressed_at,
                    };
                }
            }
            JobDone::Generated { result, .. } => self.on_generated(context, result),
            JobDone::GeneratedChecked { id, exists, .. } => self.on_generated_checked(id, exists),
            JobDone::Measured {
                version, measured, ..
            } => self.on_measured(context, version, measured),
            JobDone::Installed { index, .. } => self.on_installed(context, index),
            JobDone::LogDeleted { index, .. } => self.on_log_deleted(context, index),
            JobDone::MergeChecked {
                attempt,
                is_confirmed,
            } => self.on_merge_checked(attempt, is_confirmed),
            JobDone::Cleared { region_id } | JobDone::Flushed { region_id, .. } => {
                panic!("region {region_id}: its peer got {done:?}, which is for the shard")
            }
        }
    }

    /// Starts generating a snapshot if the Raft core has requested one.
    pub(crate) fn maybe_generate(&mut self, context: &mut StepContext<'_>) {
        let now = context.now.monotonic;
        if !self.raft.storage().has_snapshot_request() || now < self.snapshots.not_before {
            return;
        }
        if !self.leads() {
            self.raft.storage_mut().drop_generated();
            return;
        }
        self.raft.storage_mut().begin_generating();
        self.snapshots.generating = Some(GeneratingSnapshot {
            index: self.apply_state.applied_index,
            progressed_at: now,
        });
        self.snapshots.since_ms.get_or_insert(context.now.wall_ms);
        context.out.jobs.push(RegionJob::Generate {
            region_id: self.region.id,
        });
    }

    fn on_generated(
        &mut self,
        context: &mut StepContext<'_>,
        result: Result<Box<SnapshotMeta>, SnapshotError>,
    ) {
        let now = context.now.monotonic;
        self.snapshots.generating = None;
        let needed_bytes = match result {
            Err(SnapshotError::NoSpace { needed_bytes }) => needed_bytes,
            Err(_) => self.snapshots.needed_bytes,
            Ok(_) => 0,
        };
        if std::mem::replace(&mut self.snapshots.needed_bytes, needed_bytes) != needed_bytes {
            self.report_if_leader(context);
        }
        let storage = self.raft.storage_mut();
        match result {
            Ok(meta) => {
                context.metrics.snapshots_generated.increment();
                let version = meta.region.as_ref().map(Region::range_version);
                storage.end_generating(Some(*meta));
                if version == Some(self.region.range_version()) {
                    self.snapshots.generated_at = Some(now);
                } else {
                    // The region was split during generation, so the snapshot covers the wrong
                    // range.
                    storage.drop_generated();
                }
            }
            Err(_) => {
                context.metrics.snapshots_failed.increment();
                storage.end_generating(None);
                let doublings = storage.snapshot_failures().min(RETRY_DOUBLINGS_MAX);
                self.snapshots.not_before = now + RETRY_BASE * 2u32.pow(doublings);
            }
        }
    }

    /// Sends a Raft message that contains a snapshot.
    pub(crate) fn send_snapshot(
        &mut self,
        context: &mut StepContext<'_>,
        to_store_id: u64,
        message: RaftMessage,
    ) {
        let to_peer_id = message.to_peer.map_or(0, |peer| peer.id);
        let inner = message.message.as_ref();
        let index = inner
            .and_then(|m| m.snapshot.as_ref()?.metadata.as_ref())
            .map_or(0, |metadata| metadata.index);
        let sends = &mut self.snapshots;
        let before = sends.recoveries.remove(&to_peer_id);
        let recovery = Recovery::begin(before, index, context.now.monotonic);
        sends.recoveries.insert(to_peer_id, recovery);
        sends.since_ms.get_or_insert(context.now.wall_ms);
        context.metrics.snapshots_sent.increment();
        context.out.snapshots.push((to_store_id, Box::new(message)));
    }

    /// Handles a progress report from the transport. See [`Recovery::on_progress`].
    pub(crate) fn on_snapshot_progress(
        &mut self,
        context: &StepContext<'_>,
        to_peer_id: u64,
        held_bytes: Option<u64>,
    ) {
        if let Some(recovery) = self.snapshots.recoveries.get_mut(&to_peer_id) {
            recovery.on_progress(context.now.monotonic, held_bytes);
        }
    }

    /// Handles the end of a snapshot transfer. A report that arrives after the timeout or after a
    /// leader change is ignored.
    pub(crate) fn on_snapshot_sent(
        &mut self,
        context: &mut StepContext<'_>,
        to_peer_id: u64,
        ok: bool,
    ) {
        let recovery = self.snapshots.recoveries.get_mut(&to_peer_id);
        let Some(recovery) = recovery.filter(|recovery| recovery.sending == Sending::InFlight)
        else {
            return;
        };
        let status = if ok {
            recovery.sending = Sending::Arrived;
            SnapshotStatus::Finish
        } else {
            recovery.sending = Sending::Failed;
            self.check_generated(context);
            SnapshotStatus::Failure
        };
        self.raft.report_snapshot(to_peer_id, status);
    }

    /// Asks the region worker to check that the generated snapshot's files still exist. Without
    /// this check, a snapshot with missing files would be offered again and again until it expired.
    fn check_generated(&mut self, context: &mut StepContext<'_>) {
        let Some(meta) = self.raft.storage().generated() else {
            return;
        };
        if std::mem::replace(&mut self.snapshots.checking, true) {
            return;
        }
        context.out.jobs.push(RegionJob::CheckGenerated {
            region_id: self.region.id,
            meta: Box::new(meta),
        });
    }

    fn on_generated_checked(&mut self, id: u64, exists: bool) {
        self.snapshots.checking = false;
        let storage = self.raft.storage_mut();
        if !exists && storage.generated().is_some_and(|meta| meta.id == id) {
            self.snapshots.generated_at = None;
            storage.drop_generated();
        }
    }

    /// Times out stalled transfers, and discards snapshots that are too old.
    pub(crate) fn expire_snapshots(&mut self, context: &mut StepContext<'_>) {
        let now = context.now.monotonic;
        let sends = &self.snapshots;
        if !sends.has_timers() && !self.may_inherit(context) {
            return;
        }
        if !self.leads() {
            self.snapshots = SnapshotSends {
                generating: self.snapshots.generating,
                checking: self.snapshots.checking,
                ..SnapshotSends::default()
            };
            self.raft.storage_mut().drop_generated();
            self.publish_log_hold(context);
            return;
        }
        let timeout = context.options.snapshot_send_timeout;
        let late = |recovery: &Recovery| {
            recovery.sending == Sending::InFlight && recovery.is_late(now, timeout)
        };
        let recoveries = self.snapshots.recoveries.iter();
        let timed_out: Vec<u64> = recoveries
            .filter(|(_, recovery)| late(recovery))
            .map(|(peer_id, _)| *peer_id)
            .collect();
        for peer_id in timed_out {
            self.on_snapshot_sent(context, peer_id, false);
        }
        let keep = context.options.snapshot_keep_time;
        if self
            .snapshots
            .generated_at
            .is_some_and(|at| at + keep <= now)
        {
            self.snapshots.generated_at = None;
            self.raft.storage_mut().drop_generated();
        }
        self.inherit_recoveries(context);
        self.end_recoveries(context);
        let sends = &self.snapshots;
        let is_recovering = sends.generating(now).is_some() || !sends.recoveries.is_empty();
        let holds = is_recovering || self.fresh_snapshot(context).is_some();
        // A new leader may have to retain the log soon, and the log may grow quickly. The leader
        // therefore asks its followers for their log size limits in advance.
        let asks = holds || self.may_inherit(context);
        let since_ms = sends.since_ms.unwrap_or(context.now.wall_ms);
        let is_due = match sends.published_at {
            None => holds,
            Some(at) => !holds || now >= at + PUBLISH_INTERVAL,
        };
        self.snapshots.since_ms = asks.then_some(since_ms);
        if is_due {
            self.snapshots.published_at = holds.then_some(now);
            self.publish_log_hold(context);
        }
    }

    /// Returns whether this peer has recently become leader and its log exceeds half of the log
    /// size limit. Such a leader may have to retain the log for followers that received a snapshot
    /// from the previous leader.
    fn may_inherit(&self, context: &StepContext<'_>) -> bool {
        let half = context.options.log_gc_size_limit / 2;
        self.snapshots.leads_since.is_some() && self.raft.storage().log_bytes() > half
    }

    /// Starts tracking followers that may be recovering from the previous leader's snapshot.
    fn inherit_recoveries(&mut self, context: &StepContext<'_>) {
        let now = context.now.monotonic;
        let Some(since) = self.snapshots.leads_since else {
            return;
        };
        if now >= since + INHERIT_TIME {
            self.snapshots.leads_since = None;
            return;
        }
        let truncated = self.raft.storage().truncated().index;
        let lagging = truncated.max(1)..self.log_horizon(context.options);
        if lagging.is_empty() {
            // The log is within its normal limits, so no follower needs extra entries to be
            // retained.
            return;
        }
        for (peer_id, progress) in &self.raft.status().progress {
            if *peer_id != self.peer.id && lagging.contains(&progress.matched) {
                let recoveries = self.snapshots.recoveries.entry(*peer_id);
                recoveries.or_insert(Recovery::inherited(progress.matched, now));
            }
        }
    }

    /// Updates the recovering followers, and stops tracking those that have caught up, are
    /// unresponsive or were removed.
    fn end_recoveries(&mut self, context: &StepContext<'_>) {
        if self.snapshots.recoveries.is_empty() {
            return;
        }
        let now = context.now.monotonic;
        let timeout = context.options.snapshot_send_timeout;
        let horizon = self.log_horizon(context.options);
        let status = self.raft.status();
        let log_gc = &self.log_gc;
        self.snapshots.recoveries.retain(|peer_id, recovery| {
            let progress = status.progress.iter().find(|(id, _)| id == peer_id);
            let Some((_, progress)) = progress else {
                return false;
            };
            recovery.on_matched(now, progress.matched);
            let is_live = log_gc.is_live(*peer_id, now, context.options);
            match recovery.sending {
                Sending::InFlight => true,
                Sending::Arrived if recovery.catches_up() => {
                    let has_caught_up = recovery.matched >= horizon;
                    !has_caught_up
                        && !recovery.is_stalled(now)
                        && (is_live || !recovery.is_inherited)
                }
                // The snapshot has arrived, but the follower has not responded yet.
                Sending::Arrived => !recovery.is_late(now, timeout),
                Sending::Failed => is_live,
            }
        });
    }

    /// If a snapshot was generated within the last two election timeouts, returns its index. The
    /// entries after that index must be kept, because the snapshot may not have been sent yet. The
    /// Raft core sends it only when the follower's next heartbeat response arrives.
    pub(crate) fn fresh_snapshot(&self, context: &StepContext<'_>) -> Option<u64> {
        let timeout = context.options.election_timeout() * 2;
        let generated_at = self.snapshots.generated_at?;
        let is_fresh = context.now.monotonic < generated_at + timeout;
        self.raft.storage().generated_index().filter(|_| is_fresh)
    }
}
