//! Snapshots on the leader's side: made when a follower needs one, sent, reported.
//!
//! Request   The Raft core finds that a follower's next entry is compacted, and asks its storage for a
//!           snapshot. There is none, so the storage records the request.
//! Generate  After the Ready the peer gives the region worker a job. After failures it waits, longer each
//!           time.
//! Send      The Raft core's next attempt finds the snapshot. The message leaves with the files, on a stream
//!           of its own.
//! Report    The transport reports success or failure to the Raft core, which sends nothing else to that
//!           follower before. Without an answer or progress for `snapshot_send_timeout` the sending counts
//!           as failed.
//! Recover   The follower receives the log behind the snapshot. That log is kept until the follower has
//!           caught up (`peer::state::recovery`, `peer::compact_log`).
//! Reuse     The snapshot serves every follower that needs one, until compaction passes it or
//!           `snapshot_keep_time` is over.
//! Check     After a failure the region worker checks that the snapshot's files still exist and were not
//!           found damaged. Otherwise the next one is made.
//!
//! Elsewhere: making it (`worker::region`), its way (`snapshot_transfer`, server), the other
//! side (`install`).

use std::time::Duration;

use strata_proto::raft_serverpb::RaftMessage;
use strata_proto::stratapb::SnapshotMeta;
use strata_raft::SnapshotStatus;
use strata_storage::Engine;
use strata_storage::snapshot::SnapshotError;

use crate::local_regions::range_version;
use crate::message::job::{JobDone, RegionJob};
use crate::peer::Peer;
use crate::peer::context::StepContext;
use crate::peer::state::recovery::{Recovery, Sending};
use crate::peer::state::snapshot_sends::{GeneratingSnapshot, SnapshotSends};
use crate::region::split::Measured;

/// Wait after the first failed attempt to make a snapshot; doubled with each further one.
const RETRY_BASE: Duration = Duration::from_millis(500);
/// How long a new leader takes followers that lag for followers that recover by a snapshot.
const INHERIT_TIME: Duration = Duration::from_secs(10);
/// How often the followers are published for which the log is kept.
const SHOW_INTERVAL: Duration = Duration::from_secs(1);
/// How many times the wait is doubled at most.
const RETRY_DOUBLINGS_MAX: u32 = 6;

impl<E: Engine> Peer<E> {
    /// A job of this region has ended or made progress.
    pub(crate) fn on_job_done(&mut self, context: &mut StepContext<'_>, done: JobDone) {
        match done {
            JobDone::Generating { index, .. } => {
                // A peer that was destroyed may have asked for it.
                if let Some(generating) = &mut self.snapshots.generating {
                    let progressed_at = context.now.monotonic;
                    *generating = GeneratingSnapshot {
                        index,
                        progressed_at,
                    };
                }
            }
            JobDone::Generated { result, .. } => self.on_generated(context, result),
            JobDone::GeneratedChecked { id, here, .. } => self.on_generated_checked(id, here),
            JobDone::Measured {
                version,
                bytes,
                cuts,
                gave_up,
                ..
            } => self.on_measured(
                context,
                version,
                Measured {
                    bytes,
                    cuts,
                    gave_up,
                },
            ),
            JobDone::Installed { index, .. } => self.on_installed(context, index),
            JobDone::LogDeleted { index, .. } => self.on_log_deleted(context, index),
            JobDone::Cleared { region_id } => {
                panic!("region {region_id}: cleared, and its peer is here")
            }
        }
    }

    /// Has a snapshot made if the Raft core has requested one.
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
        let storage = self.raft.storage_mut();
        match result {
            Ok(meta) => {
                context.metrics.snapshots_generated.increment();
                let version = meta.region.as_ref().map(range_version);
                storage.end_generating(Some(*meta));
                if version == Some(range_version(&self.region)) {
                    self.snapshots.generated_at = Some(now);
                } else {
                    // The region was split meanwhile.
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

    /// Sends a raft message that holds a snapshot.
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

    /// Handles a progress report of the transport: see [`Recovery::on_progress`].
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

    /// The sending of a snapshot has ended. An answer after the timeout or after a change of leader is
    /// ignored.
    pub(crate) fn on_snapshot_sent(
        &mut self,
        context: &mut StepContext<'_>,
        to_peer_id: u64,
        ok: bool,
    ) {
        let recovery = self.snapshots.recoveries.get_mut(&to_peer_id);
        let Some(recovery) = recovery.filter(|recovery| recovery.sending == Sending::UnderWay)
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

    /// Has the region worker check the snapshot that can be sent. One without its files would be offered
    /// again and again until it is too old.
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

    fn on_generated_checked(&mut self, id: u64, here: bool) {
        self.snapshots.checking = false;
        let storage = self.raft.storage_mut();
        if !here && storage.generated().is_some_and(|meta| meta.id == id) {
            self.snapshots.generated_at = None;
            storage.drop_generated();
        }
    }

    /// Gives up sendings that are not answered in time, and snapshots that are too old.
    pub(crate) fn expire_snapshots(&mut self, context: &mut StepContext<'_>) {
        let now = context.now.monotonic;
        let sends = &self.snapshots;
        if !sends.are_timed() && sends.since_ms.is_none() && !self.may_inherit(context) {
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
            recovery.sending == Sending::UnderWay && recovery.is_late(now, timeout)
        };
        let recoveries = self.snapshots.recoveries.iter();
        let given_up: Vec<u64> = recoveries
            .filter(|(_, recovery)| late(recovery))
            .map(|(peer_id, _)| *peer_id)
            .collect();
        for peer_id in given_up {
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
        let is_coming_back = sends.generating(now).is_some() || !sends.recoveries.is_empty();
        let holds = is_coming_back || self.fresh_snapshot(context).is_some();
        // A new leader asks for the limits before it needs them, as the log may grow fast.
        let asks = holds || self.may_inherit(context);
        let since_ms = sends.since_ms.unwrap_or(context.now.wall_ms);
        let is_due = match sends.shown_at {
            None => holds,
            Some(at) => !holds || now >= at + SHOW_INTERVAL,
        };
        self.snapshots.since_ms = asks.then_some(since_ms);
        if is_due {
            self.snapshots.shown_at = holds.then_some(now);
            self.publish_log_hold(context);
        }
    }

    /// Whether this leader is new and its log grows towards its limits: it may have to keep the log for
    /// followers that got a snapshot from the last leader.
    fn may_inherit(&self, context: &StepContext<'_>) -> bool {
        let half = context.options.log_gc_size_limit / 2;
        self.snapshots.leads_since.is_some() && self.raft.storage().log_bytes() > half
    }

    /// Takes over followers that recover by a snapshot of the last leader.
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
            // Within its ordinary limits the log is kept for all followers.
            return;
        }
        for (peer_id, progress) in &self.raft.status().progress {
            if *peer_id != self.peer.id && lagging.contains(&progress.matched) {
                let recoveries = self.snapshots.recoveries.entry(*peer_id);
                recoveries.or_insert(Recovery::inherited(progress.matched, now));
            }
        }
    }

    /// Updates the followers that recover, and forgets those that have caught up, are away, or were removed.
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
                Sending::UnderWay => true,
                Sending::Arrived if recovery.catches_up() => {
                    let is_back = recovery.matched >= horizon;
                    !is_back && !recovery.is_stalled(now) && (is_live || !recovery.is_inherited)
                }
                // The snapshot has arrived, and the follower's response is still to come.
                Sending::Arrived => !recovery.is_late(now, timeout),
                Sending::Failed => is_live,
            }
        });
    }

    /// Index of a snapshot that was just made and is not sent yet. The Raft core sends it with the
    /// follower's next heartbeat, or never.
    pub(crate) fn fresh_snapshot(&self, context: &StepContext<'_>) -> Option<u64> {
        let patience = context.options.election_timeout() * 2;
        let generated_at = self.snapshots.generated_at?;
        let is_fresh = context.now.monotonic < generated_at + patience;
        self.raft.storage().generated_index().filter(|_| is_fresh)
    }
}
