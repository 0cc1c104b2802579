//! Hibernation: an idle peer skips the ticks that would do nothing.
//!
//! After a flush or an idle tick, [`Peer::maybe_hibernate`] computes how many of the next ticks
//! would only advance a counter. That number is zero while a request, proposal or timer is pending.
//! The shard skips the peer for that many ticks, or until periodic work is due.
//!
//! Any event wakes the peer. The skipped ticks are first counted all at once, so the Raft core is
//! in the same state as if it had received them.
//!
//! Hibernation matters because a tick checks all of a peer's queues, and most regions on a store
//! are idle. With many peers, these checks miss the CPU caches and cost more than the real work.
//!
//! Invariant: a skipped tick would have done nothing except increment Raft's tick count. (A
//! leader's `leader_contact_at` may lag by one heartbeat interval. That is harmless, because it is
//! compared with timeouts of several seconds.)
//!
//! Everything that [`Peer::on_tick`] checks must also be checked here.

use std::time::Duration;

use strata_storage::Engine;

use crate::local_regions::is_joint;
use crate::options::StoreOptions;
use crate::peer::Peer;
use crate::peer::state::hibernation::Hibernation;

impl<E: Engine> Peer<E> {
    /// Wakes the peer before an event, and counts the skipped ticks up to `ticks`.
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

    /// Starts hibernating if the peer is idle. All ticks up to `ticks` must have been counted.
    pub(crate) fn maybe_hibernate(&mut self, options: &StoreOptions, ticks: u64) {
        let is_watching = self
            .leader_contact_at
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

    /// Returns whether a tick would find nothing pending. The checks that are cheap, or that
    /// usually find work under load, come first.
    fn is_idle(&self) -> bool {
        let waits = !self.proposals.is_empty()
            || !self.writes.is_empty()
            || !self.parked.is_empty()
            || !self.reads.is_empty()
            || self.transfer.is_some()
            || self.lost_leadership_at.is_some()
            || self.campaigns_first()
            || self.is_installing()
            || self.is_halted()
            || self.is_merging()
            || self.admin.is_due()
            || self.snapshots.has_timers()
            || self.raft.storage().has_snapshot_request()
            || self.leads() && is_joint(&self.region)
            || self.raft.has_ready();
        !waits
    }

    /// Returns when the next periodic work is due, or `None` if it is due on the next tick.
    fn next_due(&self, options: &StoreOptions) -> Option<Duration> {
        if self.leads() {
            let report = self.reported_at? + options.report_interval;
            Some(report.min(self.log_gc.next_at()?))
        } else if self.log_gc.has_led() {
            None
        } else {
            Some(self.leader_contact_at? + options.stale_time())
        }
    }
}
