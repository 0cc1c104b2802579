//! How a peer behaves during a merge, and how it reacts when a merge step has been applied.

use std::sync::Arc;
use std::time::Duration;

use strata_planted_faults::planted;
use strata_proto::metapb::Region;
use strata_proto::stratapb::MergeStatus;
use strata_storage::Engine;

use crate::message::apply::MergeApplied;
use crate::message::store::StoreRequest;
use crate::peer::Peer;
use crate::peer::context::StepContext;
use crate::peer::state::merge::Merging;
use crate::shard::Shard;

/// How long a frozen source waits for its replicas to confirm the merge. The actual wait is the
/// longer of this duration and two election timeouts.
const FREEZE_TIME: Duration = Duration::from_secs(1);
/// Maximum time between a frozen peer's queries to the scheduler. Each query asks whether the
/// peer's region was absorbed.
const ASK_INTERVAL: Duration = Duration::from_secs(5);

impl<E: Engine> Peer<E> {
    /// Returns whether this peer takes part in a merge, as a target that expects a source or as a
    /// frozen source.
    pub fn is_merging(&self) -> bool {
        self.merge.is_some()
    }

    /// Returns whether this peer is the frozen source of a merge.
    pub(crate) fn is_frozen(&self) -> bool {
        (self.merge.as_ref()).is_some_and(|merge| merge.status.frozen.is_some())
    }

    /// Returns this peer's merge status as of its applied index.
    pub fn merge_status(&self) -> MergeStatus {
        (self.merge.as_ref()).map_or_else(MergeStatus::default, |merge| merge.status)
    }

    /// Sets and publishes this peer's merge status, and forgets any earlier confirmations.
    pub(crate) fn set_merge(&mut self, status: MergeStatus) {
        self.view.set_merge(&status);
        let is_merging = status.expects.or(status.frozen).is_some();
        self.merge = is_merging.then(|| Box::new(Merging::new(status)));
    }

    /// Handles a merge step that has been applied.
    pub(crate) fn on_merge_applied(&mut self, context: &mut StepContext<'_>, step: MergeApplied) {
        let (leads, was_frozen) = (self.leads(), self.is_frozen());
        let (old, new) = (&self.region, &step.region);
        assert!(
            old.end_key == new.end_key && old.range_version() <= new.range_version(),
            "a merge step changed {old:?} to {new:?}"
        );
        let before = self.merge_status();
        assert!(
            step.absorbed.is_none_or(|id| before
                .expects
                .is_some_and(|attempt| attempt.source_id == id)),
            "region {}: absorbed region {:?} with {before:?}",
            old.id,
            step.absorbed
        );
        assert!(
            !before.is_sealed || planted!(ThawedAfterSeal),
            "region {}: went from {before:?} to {:?}",
            old.id,
            step.status
        );
        self.set_merge(step.status);
        if let Some(merge) = self.merge.as_mut().filter(|_| leads) {
            let wait = FREEZE_TIME.max(context.options.election_timeout() * 2);
            merge.thaw_at = Some(context.now.monotonic + wait);
        }
        if was_frozen && !self.is_frozen() {
            context.metrics.merges_abandoned_total.increment();
        }
        if step.region.region_epoch != self.region.region_epoch {
            self.set_region(step.region);
            self.announce_region(context, step.absorbed);
        }
        if step.absorbed.is_some() {
            self.size.forget();
            self.raft.storage_mut().drop_generated();
        }
        self.maybe_confirm(context);
        self.report_if_leader(context);
        let mut waiting = Vec::from_iter(self.parked.drain(..));
        waiting.extend(self.writes.take());
        waiting.extend(self.reads.take_unconfirmed());
        for pending in waiting {
            self.on_request(context, pending);
        }
    }

    /// Passes this peer's region to the store FSM. `absorbed` is the ID of the merge source, if the
    /// region has just absorbed one.
    pub(crate) fn announce_region(&mut self, context: &mut StepContext<'_>, absorbed: Option<u64>) {
        let (region, peer) = (self.region.clone(), self.peer);
        context.out.store.push(match absorbed {
            None => StoreRequest::SetRegion { region, peer },
            Some(source_id) => {
                context.metrics.merges_total.increment();
                // Clear the list of split-off regions, because it may include the source.
                self.split_off = Arc::default();
                StoreRequest::Absorbed { region, source_id }
            }
        });
    }

    /// Runs on every tick of a merging peer. A frozen source retries its confirmation, and
    /// periodically asks the scheduler whether its region was absorbed. A target schedules a check
    /// to find out whether its source is sealed.
    pub(crate) fn tick_merge(&mut self, context: &mut StepContext<'_>) {
        let Some(merge) = &mut self.merge else {
            return;
        };
        let (now, interval) = (
            context.now.monotonic,
            context.options.stale_time().min(ASK_INTERVAL),
        );
        merge.checks_source = true;
        // Ask the scheduler even if this peer has a leader. The leftover replicas of an absorbed
        // region may keep electing a leader among themselves forever.
        let asks = merge.status.frozen.is_some() && !planted!(OnlyLeaderlessPeersAsk);
        if asks && *merge.asked_at.get_or_insert(now) + interval <= now {
            merge.asked_at = Some(now);
            context.metrics.stale_checks.increment();
            self.ask_scheduler(context, 0, interval);
        }
        self.maybe_confirm(context);
    }

    /// If `snapshot` widens this region, returns the merge source that the snapshot has absorbed.
    /// `accepts_for_merge` recorded that source when the snapshot's range was reserved.
    pub(crate) fn take_absorbed_source(&mut self, snapshot: &Region) -> Option<Region> {
        let source = self.merge.as_mut()?.reserved_source.take();
        source.filter(|_| snapshot.start_key < self.region.start_key)
    }

    /// Returns whether a snapshot is consistent with this peer's merge status. If the snapshot has
    /// a wider range than this region, it was taken after `Absorb`. This function then records the
    /// merge source, so that the install can write the source's tombstone.
    pub(crate) fn accepts_for_merge(&mut self, snapshot: &Region) -> bool {
        if self.is_frozen() && snapshot.region_epoch == self.region.region_epoch {
            return false;
        }
        if !self.is_initialized() || snapshot.start_key >= self.region.start_key {
            return true;
        }
        let source = self.merge_status().expects.and_then(|attempt| {
            let (source, status) = self.read_neighbour(attempt.source_id).ok()??;
            (status.frozen == Some(attempt)).then_some(source)
        });
        let Some(merge) = self.merge.as_mut().filter(|_| source.is_some()) else {
            return false;
        };
        merge.reserved_source = source;
        true
    }
}

impl<E: Engine> Shard<E> {
    /// Handles an applied merge step for a peer that is already being destroyed. This happens if
    /// the step was applied just before the peer's tombstone was written.
    pub(crate) fn on_merge_of_destroyed(&mut self, step: MergeApplied) {
        let (region, Some(source_id)) = (step.region, step.absorbed) else {
            return;
        };
        let destroying = self.destroying.get_mut(&region.id);
        let destroying =
            destroying.unwrap_or_else(|| panic!("region {}: merged, but not found", region.id));
        destroying.region.start_key = region.start_key.clone();
        (self.out.store).push(StoreRequest::Absorbed { region, source_id });
    }
}
