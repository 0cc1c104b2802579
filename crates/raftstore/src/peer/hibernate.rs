//! Hibernation: an idle peer skips the ticks that would do nothing.
//!
//! Sleep   After a flush or a tick without work, [`Peer::maybe_hibernate`] computes how many of the next
//!         ticks would only count. That is none while a request, a proposal or a timer is pending. The shard
//!         skips the peer for that many ticks, or until the first periodic work is due.
//! Wake    Any event for the peer wakes it. The skipped ticks are counted first, all at once, so its Raft
//!         core is in the state that it would have with them.
//!
//! Why: a tick checks every queue of a peer, and most regions of a store are idle. With many peers these
//! checks miss the processor's caches and cost more than the work itself.
//!
//! Invariant: a skipped tick would have had no effect but to raise Raft's tick count. (`leader_heard_at` of
//! a leader may lag by the ticks between two heartbeats, which does not matter: it is compared with seconds.)
//!
//! Whatever [`Peer::on_tick`] checks must be checked here, too.

use std::time::Duration;

use strata_storage::Engine;

use crate::options::StoreOptions;
use crate::peer::Peer;
use crate::peer::state::hibernation::Hibernation;
use crate::region::change_peers::region::is_joint;
use crate::region::stale_peer::stale_time;

impl<E: Engine> Peer<E> {
    /// Ends the hibernation before an event: counts the skipped ticks up to `ticks`.
    pub(crate) fn wake(&mut self, ticks: u64) {
        assert!(
            ticks >= self.hibernation.counted,
            "region {}: woken at tick {ticks}, it has counted {}",
            self.region.id,
            self.hibernation.counted
        );
        let passed = ticks - self.hibernation.counted;
        if passed > 0 {
            self.raft.skip_ticks(passed as usize);
        }
        self.hibernation = Hibernation::awake(ticks);
    }

    /// Begins to hibernate if the peer is idle. All ticks up to `ticks` must be counted.
    pub(crate) fn maybe_hibernate(&mut self, options: &StoreOptions, ticks: u64) {
        let is_watching = self
            .leader_heard_at
            .is_some_and(|tick| self.awaits_catch_up(tick, options));
        let until = match self.is_idle() && !is_watching && !self.awaits_measure(options) {
            true => self.next_due(options),
            false => None,
        };
        self.hibernation = Hibernation::awake(ticks);
        if let Some(until) = until {
            self.hibernation.until_tick = ticks + 1 + self.raft.idle_ticks() as u64;
            self.hibernation.until = until;
        }
    }

    /// True if nothing is pending that a tick would check. Checks that are cheap, or often true under load,
    /// come first.
    fn is_idle(&self) -> bool {
        let waits = !self.proposals.is_empty()
            || !self.writes.is_empty()
            || !self.parked.is_empty()
            || !self.reads.is_empty()
            || self.transfer.is_some()
            || self.lost_leadership_at.is_some()
            || self.campaigns_first()
            || self.is_installing()
            || self.changes.is_due()
            || self.snapshots.are_timed()
            || self.raft.storage().has_snapshot_request()
            || self.leads() && is_joint(&self.region)
            || self.raft.has_ready();
        !waits
    }

    /// When the next periodic work is due; `None`: with the next tick.
    fn next_due(&self, options: &StoreOptions) -> Option<Duration> {
        if self.leads() {
            let report = self.reported_at? + options.report_interval;
            Some(report.min(self.log_gc.next_at()?))
        } else if self.log_gc.has_led() {
            None
        } else {
            Some(self.leader_heard_at? + stale_time(options))
        }
    }
}
