//! Region heartbeats: a leader's reports to the scheduler.
//!
//! A leader reports when it is elected, when the region changes, and when the scheduler requests
//! all reports. It also checks for changes every `report_interval` and before it falls asleep, and
//! reports if the region's size or pending peers have changed. While region sleep is not enabled,
//! the periodic report is sent even if nothing has changed.
//!
//! Peers that are unresponsive or far behind are reported as pending. Replica moves wait for
//! pending peers, so a leader also reports as soon as such a peer has caught up.

use std::time::Duration;

use strata_proto::metapb;
use strata_proto::pdpb::{PeerStats, RegionHeartbeatRequest};
use strata_raft::Role;
use strata_storage::Engine;

use crate::local_regions::LaggingPeer;
use crate::options::StoreOptions;
use crate::peer::Peer;
use crate::peer::context::StepContext;
use crate::peer::state::report::LastReport;
use crate::peer::transfer_leader::LAG_ENTRIES_MAX;

impl<E: Engine> Peer<E> {
    /// Reports the region if this peer is its leader.
    pub(crate) fn report_if_leader(&mut self, context: &mut StepContext<'_>) {
        if !self.tracks_followers() {
            self.last_report.invalidate();
            return;
        }
        let pending_peers = self.pending_peers(context);
        self.last_report =
            LastReport::new(context.now.monotonic, &pending_peers, self.size.reported());
        let waits = |lag: &LaggingPeer| lag.needs_snapshot && lag.is_live;
        if self.snapshots.needed_bytes > 0 && !self.lagging(context).iter().any(waits) {
            // No live follower needs a snapshot any more, so stop reporting that one lacks disk
            // space.
            self.snapshots.needed_bytes = 0;
        }
        context.out.reports.push(RegionHeartbeatRequest {
            region: Some((*self.region).clone()),
            leader: Some(self.peer),
            term: self.term,
            // The scheduler reads 0 as "not measured yet", so report at least 1 for a measured
            // region.
            approximate_size: self.size.reported().map_or(0, |bytes| bytes.max(1)),
            pending_peers,
            strata_merge: self.merge.as_ref().map(|merge| Box::new(merge.status)),
            strata_needed_bytes: self.snapshots.needed_bytes,
            ..RegionHeartbeatRequest::default()
        });
    }

    /// Tells the scheduler that this peer has no leader. If the peer has been removed, the
    /// scheduler responds with a tombstone message.
    pub(crate) fn report_no_leader(&self, context: &mut StepContext<'_>, since: Duration) {
        self.ask_scheduler(context, self.term, since);
    }

    /// Asks the scheduler whether the region still exists and this peer is still a member. The
    /// question is sent as a region heartbeat that names no leader. If the peer was the leader in
    /// `term`, the heartbeat also tells the scheduler that the peer has stepped down.
    pub(crate) fn ask_scheduler(&self, context: &mut StepContext<'_>, term: u64, since: Duration) {
        let mut region = (*self.region).clone();
        if let Some(range) = &self.expected_range {
            (region.start_key, region.end_key) = (**range).clone();
        }
        context.out.reports.push(RegionHeartbeatRequest {
            region: Some(region),
            term,
            down_peers: vec![PeerStats {
                peer: Some(self.peer),
                down_seconds: since.as_secs(),
            }],
            ..RegionHeartbeatRequest::default()
        });
    }

    /// Returns whether this peer is the leader and still tracks its followers. Between stepping
    /// down and the next Ready, [`Peer::leads`] is still true, but the Raft core has already
    /// dropped the followers' progress. A report sent then would wrongly show all followers as
    /// caught up.
    fn tracks_followers(&self) -> bool {
        self.leads() && self.raft.soft_state().role == Role::Leader
    }

    /// Returns whether any peer that was reported as pending is still responsive. Such a peer may
    /// catch up at any time.
    fn awaits_catch_up(&self, now: Duration, options: &StoreOptions) -> bool {
        self.last_report
            .pending()
            .iter()
            .any(|id| self.leads() && self.log_gc.is_live(*id, now, options))
    }

    fn pending_peers(&self, context: &StepContext<'_>) -> Vec<metapb::Peer> {
        let required = self.lag_marks.required(context.now.monotonic);
        let is_pending = |lag: &LaggingPeer| {
            !lag.is_live
                || lag.needs_snapshot
                || lag.entries > LAG_ENTRIES_MAX
                || self.committed - lag.entries < required
        };
        let pending = self.lagging(context).into_iter().filter(is_pending);
        pending.map(|lag| lag.peer).collect()
    }

    /// Returns the other replicas that lack committed entries or have not responded recently.
    fn lagging(&self, context: &StepContext<'_>) -> Vec<LaggingPeer> {
        let (committed, first) = (self.committed, self.raft.storage().truncated().index + 1);
        let lagging = self.raft.followers().filter_map(|(id, progress)| {
            let (now, options) = (context.now.monotonic, context.options);
            let lagging = LaggingPeer {
                peer: self.region.peer(id)?,
                entries: committed.saturating_sub(progress.matched),
                is_live: self.log_gc.is_live(id, now, options),
                needs_snapshot: progress.matched + 1 < first,
            };
            (lagging.entries > 0 || !lagging.is_live).then_some(lagging)
        });
        lagging.collect()
    }

    /// Reports the region if a report is due.
    pub(crate) fn maybe_report(&mut self, context: &mut StepContext<'_>) {
        let due = self
            .last_report
            .is_due(context.now.monotonic, context.options.report_interval);
        let has_caught_up = || {
            self.awaits_catch_up(context.now.monotonic, context.options)
                && self.pending_peers(context).len() < self.last_report.pending().len()
        };
        if self.tracks_followers() && (due || has_caught_up()) {
            self.report_changes(context);
        }
    }

    /// Publishes the list of lagging followers to this leader's `PeerView`. Also reports the region
    /// to the scheduler, unless the last report is still accurate.
    pub(crate) fn report_changes(&mut self, context: &mut StepContext<'_>) {
        if !self.tracks_followers() {
            return;
        }
        self.view.set_lagging(self.lagging(context));
        let pending = self.pending_peers(context);
        let is_unchanged =
            self.last_report
                .confirm(context.now.monotonic, &pending, self.size.reported());
        if !is_unchanged || self.is_merging() || context.liveness.own_boot == 0 {
            self.report_if_leader(context);
        }
    }
}
