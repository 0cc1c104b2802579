//! Destroys a peer that was removed from its region.
//!
//! Scheduled    Apply has removed the peer and written its tombstone; or another member says that a later
//!              membership does not have it ([`Peer::on_tombstone`]); or a message is for a newer peer of
//!              this store.
//! 1 Close      The flush sends the peer's pending messages. Those in a log batch are sent after its sync,
//!              as always. Then the peer leaves its shard: the data epoch changes for readers, and requests
//!              are answered `RegionNotFound`.
//! 2 Tombstone  Synced in the kv engine, after the region's entries. The apply shard removes the region.
//!              Apply state and sessions stay.
//! 3 Log        Log and RaftLocalState are deleted, synced by the log writer.
//! 4 Clear      The region worker deletes data that no live region covers, the sessions, and at last the
//!              apply state, synced.
//! 5 Gone       The store FSM removes the region from the directory. The tombstone stays. Only now a newer
//!              peer of the region may be created.
//! Start        A tombstone with an apply state means that a destroy was interrupted: steps 3 to 5 are
//!              repeated before any peer is loaded ([`finish_destroy`]). Without an apply state it was
//!              finished, and a RaftLocalState belongs to a newer peer, which has voted.
//!
//! Invariants (rule `tombstone-before-log`)
//! * The raft state is deleted after the tombstone is synced, and the data after the raft state. So no start
//!   finds a live region without its log, or a member without its votes.
//! * A tombstone keeps the id of the peer. Ids are never reused, so no late message creates the peer again.

use std::sync::Arc;

use strata_proto::metapb::{Peer as PeerMeta, Region};
use strata_proto::raft_serverpb::{PeerState, RegionLocalState};
use strata_storage::snapshot::clear_region;
use strata_storage::{
    Cf, Durability, Engine, EngineError, Engines, WriteBatch, keys, write_region_state,
};

use crate::error::Error;
use crate::local_regions::find_peer_on;
use crate::message::apply::SplitApplied;
use crate::message::apply::{Applied, ApplyTask, RegionChange, Waiting};
use crate::message::job::RegionJob;
use crate::message::store::StoreRequest;
use crate::peer::Peer;
use crate::peer::context::StepContext;
use crate::shard::Shard;

/// Stands for the deletion of a log where a log batch lists the numbers of its Readys; no Ready has it.
const LOG_DELETED: u64 = u64::MAX;

/// Present step of a destroy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The tombstone is not synced yet.
    Tombstone,
    /// The deletion of the log is not synced yet.
    Log,
    /// The region worker clears the data.
    Clear,
}

/// A peer that is being destroyed.
#[derive(Debug)]
pub(crate) struct Destroying {
    /// The region as its tombstone has it.
    region: Region,
    /// False: the peer waited for its first snapshot and holds no data.
    has_data: bool,
    phase: Phase,
}

/// The tombstone of a peer: its region as last known. The peer is added to the members if it is missing, so
/// that its id is kept.
pub(crate) fn tombstone_of(region: &Region, own: PeerMeta) -> RegionLocalState {
    let mut region = region.clone();
    if find_peer_on(&region, own.store_id).is_none() {
        region.peers.push(own);
    }
    RegionLocalState {
        state: PeerState::Tombstone.into(),
        region: Some(region),
        ..RegionLocalState::default()
    }
}

impl<E: Engine> Peer<E> {
    /// Marks the peer for destruction. The next flush first sends its pending messages.
    pub(crate) fn schedule_destroy(&mut self, context: &mut StepContext<'_>) {
        if !self.destroy_scheduled {
            self.destroy_scheduled = true;
            context.metrics.peers_destroyed.increment();
            context.out.destroy.push(self.region.id);
        }
    }

    /// Another member says that the region has a later membership without this peer.
    pub(crate) fn on_tombstone(&mut self, context: &mut StepContext<'_>, conf_ver: u64) {
        let own = self.region.region_epoch.unwrap_or_default().conf_ver;
        if conf_ver > own {
            self.schedule_destroy(context);
        } else {
            context.metrics.messages_dropped_refused.increment();
        }
    }

    /// Answers all pending requests. Proposals get `Undetermined`, as the other members may execute them.
    fn close(mut self, context: &mut StepContext<'_>) -> (Arc<Region>, PeerMeta) {
        let region_id = self.region.id;
        self.view.bump_data_epoch();
        // Without a leader the gate passes requests to the shard, which answers `RegionNotFound`.
        self.leader = 0;
        self.publish(context.now.monotonic);
        let absent = Error::RegionNotFound { region_id };
        let mut waiting: Vec<_> = self.parked.drain(..).collect();
        waiting.extend(self.writes.take());
        waiting.extend(self.reads.take_unconfirmed());
        waiting.extend(self.changes.take());
        waiting.extend(self.transfer.take().map(|transfer| transfer.into_pending()));
        let replies = waiting.into_iter().map(|pending| pending.reply);
        let reads = self.reads.take_confirmed().into_iter();
        let reads = reads.chain(self.needs_clock_entry.drain(..));
        let replies = replies.chain(reads.map(|read| read.reply));
        let replies = replies.map(|reply| (reply, Err(absent.clone())));
        context.out.replies.extend(replies);
        let proposed = self.proposals.drain(..).map(|proposal| proposal.waiting);
        let fresh = self.fresh.drain(..).map(|fresh| fresh.waiting);
        let unknown = Error::Undetermined {
            region_id,
            leader: None,
        };
        for waiting in proposed.chain(fresh).flatten() {
            Waiting::refuse(waiting, unknown.clone(), &mut context.out.replies);
        }
        (self.region, self.peer)
    }
}

impl<E: Engine> Shard<E> {
    /// Does step 1 and starts step 2 for every scheduled peer.
    pub(crate) fn begin_destroys(&mut self, now: crate::time::Now) {
        for region_id in std::mem::take(&mut self.out.destroy) {
            if self
                .peers
                .get(&region_id)
                .is_some_and(|peer| peer.is_installing())
            {
                // The install ends first, as it would write Normal over the tombstone.
                self.out.destroy.push(region_id);
                continue;
            }
            let Some(peer) = self.peers.remove(&region_id) else {
                continue;
            };
            let mut context = StepContext {
                now,
                store_id: self.store_id,
                disk_nearly_full: None,
                throttle: &mut self.throttle,
                peers: self.peers.len() + 1,
                shard: self.index,
                options: &self.options,
                held_logs: &self.held_logs,
                metrics: &self.metrics,
                out: &mut self.out,
            };
            let (region, own) = peer.close(&mut context);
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
                "region {region_id}: destroyed while {before:?} is"
            );
        }
    }

    /// Handles the progress of a region whose peer is being destroyed: entries are applied, or the tombstone
    /// is synced.
    pub(crate) fn on_applied_without_peer(&mut self, applied: Applied) {
        let region_id = applied.region_id;
        for change in applied.changes {
            match change {
                RegionChange::Split(split) => self.on_split_of_destroyed(split),
                RegionChange::Destroyed => self.on_tombstone_synced(region_id),
                RegionChange::Conf { .. }
                | RegionChange::Removed { .. }
                | RegionChange::InstallBegun => {}
            }
        }
    }

    /// An entry before the tombstone has split the region: the new regions stay, with their data.
    fn on_split_of_destroyed(&mut self, split: SplitApplied) {
        let region_id = split.region.id;
        let destroying = self.destroying.get_mut(&region_id);
        let destroying =
            destroying.unwrap_or_else(|| panic!("region {region_id}: split, not here"));
        destroying.region.start_key = split.region.start_key.clone();
        destroying.region.end_key = split.region.end_key.clone();
        self.out.store.push(StoreRequest::Split {
            region: split.region,
            created: split.created,
            campaign: false,
        });
    }

    /// Step 2 is synced: starts step 3.
    fn on_tombstone_synced(&mut self, region_id: u64) {
        self.advance_destroy(region_id, Phase::Tombstone, Phase::Log);
        self.out.log.append(without_log(region_id));
        self.out.log_sync = true;
        self.out.logged.push((region_id, LOG_DELETED));
    }

    /// A log batch of a region without a peer is synced. If it has deleted the region's log, starts step 4.
    pub(crate) fn on_log_of_destroyed(&mut self, region_id: u64, number: u64) {
        if number != LOG_DELETED {
            // A Ready of the peer from before.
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

    /// Step 4 is synced: starts step 5.
    pub(crate) fn on_cleared(&mut self, region_id: u64) {
        self.advance_destroy(region_id, Phase::Clear, Phase::Clear);
        if let Some(Destroying { region, .. }) = self.destroying.remove(&region_id) {
            self.out.store.push(StoreRequest::Destroyed { region });
        }
    }

    fn advance_destroy(&mut self, region_id: u64, from: Phase, to: Phase) {
        let destroying = self
            .destroying
            .get_mut(&region_id)
            .unwrap_or_else(|| panic!("region {region_id}: {from:?} ends, nothing is destroyed"));
        assert_eq!(
            destroying.phase, from,
            "region {region_id}: a response does not match the phase of its destruction"
        );
        destroying.phase = to;
    }
}

/// A batch that deletes a region's log and RaftLocalState.
pub(crate) fn without_log(region_id: u64) -> WriteBatch {
    let mut batch = WriteBatch::new();
    let (start, end) = keys::region_raft_range(region_id);
    batch.delete_range(Cf::RaftLog, start, end);
    batch
}

/// Repeats steps 3 to 5 of an interrupted destroy at a start. `live` are the regions of all live peers. Each
/// step is synced before the next.
///
/// # Errors
/// Those of the engines; the process must not go on.
pub(crate) fn finish_destroy<E: Engine>(
    engines: &Engines<E>,
    region: &Region,
    live: &[Region],
) -> Result<(), EngineError> {
    engines
        .raft
        .write(&without_log(region.id), Durability::Synced)?;
    let mut batch = clear_region(region, live);
    batch.delete(Cf::Raft, keys::apply_state(region.id));
    engines.kv.write(&batch, Durability::Synced)
}
