//! Destroys a peer that was removed from its region.
//!
//! Destruction is scheduled in three cases:
//!
//! * The apply shard has removed the peer and written its tombstone.
//! * Another member reports a later membership without the peer ([`Peer::on_tombstone`]).
//! * A message arrives for a newer peer on this store.
//!
//! A merge destroys its source in the same way. Destruction takes five steps:
//!
//! 1. Close: the shard sends the peer's pending messages. As usual, messages that belong to a log
//!    batch are sent after that batch is synced. The peer is then removed from its shard. Reads in
//!    progress are refused because the data epoch has changed, and requests fail with
//!    `RegionNotFound`.
//! 2. Tombstone: after applying the region's earlier entries, the apply shard writes the tombstone
//!    and drops the region. The log GC worker flushes it. The apply state and sessions remain.
//! 3. Log: the log and RaftLocalState are deleted, and the log writer syncs the deletion.
//! 4. Clear: the region worker deletes the data that no live region covers, then the sessions, and
//!    finally the apply state, with a sync.
//! 5. Finish: the store FSM removes the region from `LocalRegions`. The tombstone remains. Only now
//!    may a newer peer of the region be created.
//!
//! If startup finds both a tombstone and an apply state for a region, the destruction was
//! interrupted. Steps 3 to 5 are then repeated before any peer is loaded ([`finish_destroy`]). If
//! startup finds a tombstone but no apply state, the destruction finished. In that case, any
//! RaftLocalState belongs to a newer peer that has voted.
//!
//! Invariants (rule `tombstone-before-log`):
//! * The tombstone is synced first, then the Raft state is deleted, and then the data. Startup
//!   therefore never finds a live region without its log, or a member without its votes.
//! * A tombstone records the peer's ID. IDs are never reused, so a delayed message cannot recreate
//!   the peer.

use std::sync::Arc;

use strata_proto::metapb::{Peer as PeerMeta, Region};
use strata_storage::snapshot::clear_region;
use strata_storage::{
    Cf, Durability, Engine, EngineError, Engines, WriteBatch, keys, write_region_state,
};

use crate::admin::change_peers::tombstone_of;
use crate::error::Error;
use crate::message::apply::{ApplyTask, SplitApplied};
use crate::message::job::RegionJob;
use crate::message::store::StoreRequest;
use crate::peer::Peer;
use crate::peer::context::{Outbox, StepContext};
use crate::shard::{Destroying, Phase, Shard};
use crate::time::Now;

/// A placeholder for the Ready number in `Outbox::logged`. It marks a write that deletes a
/// destroyed peer's log.
const LOG_DELETED: u64 = u64::MAX;

impl<E: Engine> Peer<E> {
    /// Marks the peer for destruction. The shard sends the peer's pending messages before
    /// destroying it.
    pub(crate) fn schedule_destroy(&mut self, context: &mut StepContext<'_>) {
        if !self.destroy_scheduled {
            self.destroy_scheduled = true;
            context.metrics.peers_destroyed.increment();
            context.out.destroy.push(self.region.id);
        }
    }

    /// Handles another member's report that this peer has been removed from the region. `conf_ver`
    /// is the version of the membership that excludes this peer.
    pub(crate) fn on_tombstone(&mut self, context: &mut StepContext<'_>, conf_ver: u64) {
        let own = self.region.epoch().conf_ver;
        if conf_ver > own {
            self.schedule_destroy(context);
        } else {
            context.metrics.messages_dropped_refused.increment();
        }
    }

    /// Fails all pending requests. Proposals fail with `Undetermined`, because the other members
    /// may execute them.
    fn close(mut self, now: Now, out: &mut Outbox) -> (Arc<Region>, PeerMeta) {
        let region_id = self.region.id;
        self.view.bump_data_epoch();
        // Publish that there is no leader. The gate then passes requests on to the shard, which
        // responds with `RegionNotFound`.
        self.leader = 0;
        self.publish(now.monotonic);
        let absent = Error::RegionNotFound { region_id };
        let mut waiting: Vec<_> = self.parked.drain(..).collect();
        waiting.extend(self.take_queued());
        waiting.extend(self.transfer.take().map(|transfer| transfer.pending));
        let replies = waiting.into_iter().map(|pending| pending.reply);
        let reads = self.reads.take_confirmed().into_iter();
        let reads = reads.chain(self.needs_clock_entry.drain(..));
        let replies = replies.chain(reads.map(|read| read.reply));
        let replies = replies.map(|reply| (reply, Err(absent.clone())));
        out.replies.extend(replies);
        let proposed = self.proposals.drain(..).map(|proposal| proposal.waiting);
        let fresh = self.fresh.drain(..).map(|fresh| fresh.waiting);
        let unknown = Error::Undetermined {
            region_id,
            leader: None,
        };
        for waiting in proposed.chain(fresh).flatten() {
            waiting.refuse(unknown.clone(), &mut out.replies);
        }
        (self.region, self.peer)
    }
}

impl<E: Engine> Shard<E> {
    /// Closes every peer that is scheduled for destruction, and submits its tombstone (steps 1 and
    /// 2).
    pub(crate) fn begin_destroys(&mut self, now: Now) {
        for region_id in std::mem::take(&mut self.out.destroy) {
            if self
                .peers
                .get(&region_id)
                .is_some_and(|peer| peer.is_installing())
            {
                // Wait for the snapshot install to finish. Otherwise the install would overwrite
                // the tombstone with state Normal.
                self.out.destroy.push(region_id);
                continue;
            }
            let Some(peer) = self.peers.remove(&region_id) else {
                continue;
            };
            let (region, own) = peer.close(now, &mut self.out);
            let has_data = !region.peers.is_empty();
            let state = tombstone_of(&region, own);
            let mut batch = WriteBatch::new();
            write_region_state(&mut batch, &state);
            self.out.apply.push(ApplyTask::Destroy { region_id, batch });
            let region = state.region.unwrap_or_default();
            let destroying = Destroying {
                region,
                has_data,
                phase: Phase::Tombstone,
            };
            let before = self.destroying.insert(region_id, destroying);
            assert!(
                before.is_none(),
                "region {region_id}: already being destroyed: {before:?}"
            );
        }
    }

    /// Handles a split of a region whose peer is being destroyed. The apply shard applied the split
    /// before it wrote the peer's tombstone. The new regions and their data are kept.
    pub(crate) fn on_split_of_destroyed(&mut self, split: SplitApplied) {
        let region_id = split.region.id;
        let destroying = self.destroying.get_mut(&region_id);
        let destroying =
            destroying.unwrap_or_else(|| panic!("region {region_id}: split, but not found"));
        destroying.region.start_key = split.region.start_key.clone();
        destroying.region.end_key = split.region.end_key.clone();
        self.out.store.push(StoreRequest::Split {
            region: split.region,
            created: split.created,
            campaign: false,
        });
    }

    /// Deletes the peer's log, now that its tombstone is synced (step 3).
    pub(crate) fn on_tombstone_synced(&mut self, region_id: u64) {
        self.advance_destroy(region_id, Phase::Tombstone, Phase::Log);
        self.out.log.append(log_deletion_batch(region_id));
        self.out.log_sync = true;
        self.out.logged.push((region_id, LOG_DELETED));
    }

    /// Handles a synced log batch for a region whose peer is no longer in the shard. If the batch
    /// deleted the region's log, starts clearing the region's data (step 4).
    pub(crate) fn on_log_of_destroyed(&mut self, region_id: u64, number: u64) {
        if number != LOG_DELETED {
            // The batch did not delete the log. It contained an earlier Ready of the destroyed
            // peer.
            return;
        }
        self.advance_destroy(region_id, Phase::Log, Phase::Clear);
        let Destroying {
            region, has_data, ..
        } = &self.destroying[&region_id];
        if *has_data {
            let region = region.clone();
            self.out.jobs.push(RegionJob::Clear { region });
        } else {
            self.on_cleared(region_id);
        }
    }

    /// Tells the store FSM to remove the region, now that its data is cleared (step 5).
    pub(crate) fn on_cleared(&mut self, region_id: u64) {
        self.advance_destroy(region_id, Phase::Clear, Phase::Clear);
        if let Some(Destroying { region, .. }) = self.destroying.remove(&region_id) {
            self.out.store.push(StoreRequest::Destroyed { region });
        }
    }

    fn advance_destroy(&mut self, region_id: u64, from: Phase, to: Phase) {
        let destroying = self.destroying.get_mut(&region_id).unwrap_or_else(|| {
            panic!("region {region_id}: {from:?} ended, but no peer is being destroyed")
        });
        assert_eq!(
            destroying.phase, from,
            "region {region_id}: a response does not match the phase of its destruction"
        );
        destroying.phase = to;
    }
}

/// Returns a batch that deletes a region's log and RaftLocalState.
pub(crate) fn log_deletion_batch(region_id: u64) -> WriteBatch {
    let mut batch = WriteBatch::new();
    let (start, end) = keys::region_raft_range(region_id);
    batch.delete_range(Cf::RaftLog, start, end);
    batch
}

/// Completes an interrupted destruction at startup: deletes the log and then the data, syncing each
/// deletion. `live` lists the regions of all live peers. The data of those regions is kept.
///
/// # Errors
/// An engine failed, and the process must stop.
pub(crate) fn finish_destroy<E: Engine>(
    engines: &Engines<E>,
    region: &Region,
    live: &[Region],
) -> Result<(), EngineError> {
    engines
        .raft
        .write(&log_deletion_batch(region.id), Durability::Synced)?;
    let mut batch = clear_region(region, live);
    batch.delete(Cf::Raft, keys::apply_state(region.id));
    engines.kv.write(&batch, Durability::Synced)
}
