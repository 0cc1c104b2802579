//! The follower's side of a snapshot: reserving its range and installing it (rule
//! `install-repeated`).
//!
//! 1. The message arrives once all files have been received. The store FSM reserves the range, and
//!    the message is stepped into the Raft core. If the core refuses it, the reservation ends.
//! 2. The peer takes the Ready with the snapshot once the region has no pending log write and the
//!    apply shard has applied all entries that it was given. This wait is needed because one of
//!    those entries may be a split, and the snapshot must not clear the range of the new regions.
//!    From this point, the peer's storage and region come from the snapshot. The data engine batch
//!    (state Applying, apply state, copy of the Raft state) goes to the apply shard.
//! 3. Once the log GC worker has flushed that batch, the Raft batch, which empties the log, goes to
//!    the log writer.
//! 4. Once the Raft batch is synced, the follower responds to the leader, and the region worker
//!    installs the data.
//! 5. Once the region is back in state Normal and that state is synced, later entries are applied
//!    and reads are served again.
//!
//! Invariants:
//! * Between steps 2 and 4, the peer takes no other Ready, so none of the region's entries or votes
//!   is written between the two batches. An earlier commit index may still be written, but that is
//!   harmless. That commit index is below the snapshot's index. After a crash, startup therefore
//!   still detects that the Raft batch is missing, and writes the batch.
//! * Until step 5, the peer appends entries and responds as a follower. It does not tick, campaign,
//!   apply entries or serve reads.
//! * Before the shard emits the data engine batch, the peer increments its published `data_epoch`,
//!   so that reads in flight are refused instead of seeing cleared data. That batch clears any keys
//!   that the region's new range no longer covers, and the worker clears the remaining data.

use std::sync::Arc;

use bytes::Bytes;
use strata_planted_faults::planted;
use strata_proto::metapb::Region;
use strata_proto::raft_serverpb::RaftMessage;
use strata_proto::stratapb::{MergeStatus, SnapshotMeta};
use strata_raft::Ready;
use strata_storage::snapshot::{MetaError, SnapshotError, begin_install, check_install};
use strata_storage::{Engine, write_region_state};

use crate::admin::merge::leftover::tombstone_of_source;
use crate::message::apply::ApplyTask;
use crate::message::store::StoreRequest;
use crate::peer::Peer;
use crate::peer::context::StepContext;
use crate::peer::state::install::{Install, Phase};
use crate::peer::state::ready::UnsyncedReady;

impl<E: Engine> Peer<E> {
    /// Returns whether this peer is installing a snapshot.
    pub(crate) fn is_installing(&self) -> bool {
        self.install.is_some()
    }

    /// Returns whether the next Ready may be taken. A Ready with a snapshot must wait until all
    /// earlier Readys are synced and all their committed entries are applied. A peer that has
    /// halted on a damaged file waits only for the syncs, because it cannot apply entries.
    pub(crate) fn may_take_ready(&self) -> bool {
        match &self.install {
            Some(install) => !install.blocks_readys(),
            None => {
                let is_applied = self.applying.applicable() == self.apply_state.applied_index;
                !self.raft.has_snapshot()
                    || self.unsynced.is_empty() && (is_applied || self.is_halted())
            }
        }
    }

    /// Handles a Raft message with a snapshot, after the snapshot's files have been received. The
    /// message's region, store and peer IDs have already been checked.
    pub(crate) fn on_snapshot_message(
        &mut self,
        context: &mut StepContext<'_>,
        message: RaftMessage,
    ) {
        // Handle one snapshot at a time. The leader resends a dropped snapshot.
        let is_busy = self.reservation_pending || self.is_installing() || self.raft.has_snapshot();
        if is_busy || self.is_replaying() {
            context.metrics.messages_dropped_refused.increment();
            return;
        }
        let described = meta_of(&message).ok().and_then(|meta| meta.region);
        // Drop a snapshot whose metadata names another region. The store FSM would send its
        // response to that other region instead of to this peer.
        let Some(region) = described.filter(|region| region.id == self.region.id) else {
            context.metrics.messages_dropped_refused.increment();
            return;
        };
        self.reservation_pending = true;
        context.out.store.push(StoreRequest::Reserve {
            region,
            message: Box::new(message),
        });
    }

    /// Handles the store FSM's response to a snapshot reservation.
    pub(crate) fn on_reserved(
        &mut self,
        context: &mut StepContext<'_>,
        message: RaftMessage,
        result: Result<(), SnapshotError>,
    ) {
        let was_asked = std::mem::take(&mut self.reservation_pending);
        assert!(
            was_asked,
            "region {}: response to a reservation that this peer did not request",
            self.region.id
        );
        let fits = result.is_ok()
            && (self.check_snapshot(&message)).is_ok_and(|region| self.accepts_for_merge(&region));
        if result.is_ok() && (!fits || !self.step_snapshot(context, message)) {
            let region_id = self.region.id;
            context
                .out
                .store
                .push(StoreRequest::EndReservation { region_id });
        }
        if !fits {
            context.metrics.snapshots_refused.increment();
        }
    }

    /// Checks that a snapshot is meant for this peer and is newer than the peer's state. Returns
    /// the region that the snapshot describes.
    fn check_snapshot(&self, message: &RaftMessage) -> Result<Region, SnapshotError> {
        let meta = meta_of(message)?;
        let region = meta.region.as_ref().ok_or(MetaError::Region)?;
        // The snapshot must list this peer on this store, because startup finds the peer by its
        // store ID.
        let own = region.peer_on(self.peer.store_id);
        if own.is_none_or(|own| own.id != self.peer.id) {
            // The snapshot was generated before this peer joined the region.
            return Err(SnapshotError::NoSuchRegion {
                region_id: region.id,
            });
        }
        let applied = self.raft.storage().applied_index();
        check_install(&meta, Some((&self.region, applied)), [])?;
        Ok(region.clone())
    }

    /// Steps the snapshot into the Raft core, and returns whether the core accepted it.
    fn step_snapshot(&mut self, context: &mut StepContext<'_>, message: RaftMessage) -> bool {
        let Some(inner) = message.message else {
            return false;
        };
        if self.raft.step(context.now.monotonic, inner).is_err() {
            context.metrics.messages_dropped_refused.increment();
        }
        self.raft.has_snapshot()
    }

    /// Processes a Ready that contains a snapshot.
    pub(crate) fn begin_snapshot(&mut self, context: &mut StepContext<'_>, mut ready: Ready) {
        let region_id = self.region.id;
        assert!(
            self.install.is_none() && self.unsynced.is_empty(),
            "region {region_id}: a snapshot is accepted during {:?} and {} unsynced readys",
            self.install,
            self.unsynced.len()
        );
        assert_eq!(
            self.applying.submitted(),
            self.apply_state.applied_index,
            "region {region_id}: a snapshot is accepted while entries are being applied"
        );
        let snapshot = ready.snapshot.take().expect("checked by the caller");
        let meta: SnapshotMeta = decode(snapshot.data.clone()).unwrap_or_else(|error| {
            panic!("region {region_id}: Raft accepted an invalid snapshot: {error}")
        });
        let hard_state = ready
            .hard_state
            .unwrap_or(*self.raft.storage().hard_state());
        let own = Some(&*self.region).filter(|own| !own.peers.is_empty());
        // Pass an empty list of live regions, because no other region overlaps this one. If the
        // snapshot does not cover part of this region's old range, that part can safely be cleared.
        let mut begun = begin_install(own, [], &meta, &hard_state)
            .unwrap_or_else(|error| panic!("region {region_id}: cannot start an install: {error}"));
        let region = Arc::new(meta.region.clone().unwrap_or_default());
        let source = self.take_absorbed_source(&region);
        if let Some(source) = &source {
            // Write the merge source's tombstone in the same batch (rule
            // `source-goes-with-target`). The tombstone must not be written before the Raft core
            // has accepted the snapshot. If the core refused the snapshot, this peer would catch up
            // from the log instead, and applying `Absorb` requires a live source.
            write_region_state(&mut begun.kv, &tombstone_of_source(source));
        }
        let merge = MergeStatus {
            expects: meta.expects,
            ..MergeStatus::default()
        };
        let mut raft = begun.raft;
        self.raft.storage_mut().restore(
            ready.number,
            (*region).clone(),
            begun.apply_state,
            &hard_state,
            &ready.entries,
            &mut raft,
        );
        // The snapshot replaces the log, including the entries of all pending proposals. If the
        // peer is halted, the entry that it could not apply is replaced too.
        self.abandon_proposals(context);
        self.halt = None;
        self.view.set_installing(true);
        self.view.bump_data_epoch();
        self.set_merge(merge);
        self.expected_range = None;
        context.out.apply.push(ApplyTask::BeginInstall {
            region: region.clone(),
            state: begun.apply_state,
            merge: Box::new(merge),
            batch: begun.kv,
        });
        let own_peer = region.peer(self.peer.id);
        self.peer = own_peer.expect("a snapshot that was checked names this peer");
        let same_range = self.region.range_version() == region.range_version();
        self.region = region;
        self.applying.on_snapshot(meta.index);
        self.committed = self.committed.max(meta.index);
        self.install = Some(Install {
            phase: Phase::Beginning {
                raft,
                absorbed: source.map(|source| source.id),
                ready: UnsyncedReady {
                    number: ready.number,
                    must_sync: true,
                    messages: std::mem::take(&mut ready.persisted_messages),
                },
            },
            index: meta.index,
            term: meta.term,
        });
        context.metrics.snapshots_begun.increment();
        self.raft.advance_append_async(ready);
        if !same_range {
            self.recheck_reads(context);
        }
    }

    /// Continues the install after its data engine batch has been synced.
    pub(crate) fn on_install_begun(&mut self, context: &mut StepContext<'_>) {
        let region_id = self.region.id;
        let install = self
            .install
            .as_mut()
            .unwrap_or_else(|| panic!("region {region_id}: no install is in progress"));
        let Phase::Beginning {
            raft,
            absorbed,
            ready,
        } = &mut install.phase
        else {
            panic!("region {region_id}: begun twice, in {:?}", install.phase);
        };
        let (number, absorbed) = (ready.number, *absorbed);
        // Planted fault: skips the Raft batch, which must reset the log to the snapshot (rule
        // `install-repeated`).
        if !planted!(SnapshotMetaInOneEngine) {
            context.out.log.append(std::mem::take(raft));
        }
        context.out.log_sync = true;
        context.out.logged.push((region_id, number));
        let messages = std::mem::take(&mut ready.messages);
        install.phase = Phase::Emptying { number };
        self.await_sync(UnsyncedReady {
            number,
            must_sync: true,
            messages,
        });
        // Add the region to `LocalRegions` before ending the reservation, so that no other region
        // can claim the range in between.
        self.announce_region(context, absorbed);
        context
            .out
            .store
            .push(StoreRequest::EndReservation { region_id });
    }

    /// Continues the install after the writes of all Readys up to `number` have been synced.
    pub(crate) fn on_install_persisted(&mut self, context: &mut StepContext<'_>, number: u64) {
        let Some(install) = &mut self.install else {
            return;
        };
        if matches!(install.phase, Phase::Emptying { number: awaited } if awaited <= number) {
            install.phase = Phase::Running;
            context.out.jobs.push(install.job(self.region.id));
        }
    }

    /// Finishes the install. Called once the region worker has set the region's state back to
    /// `Normal` and synced that state.
    pub(crate) fn on_installed(&mut self, context: &mut StepContext<'_>, index: u64) {
        let region_id = self.region.id;
        let install = self.install.take().unwrap_or_else(|| {
            panic!("region {region_id}: installed, but no install is in progress")
        });
        assert!(
            install.index == index && !install.blocks_readys(),
            "region {region_id}: installed at {index} in {install:?}"
        );
        let storage = self.raft.storage_mut();
        storage.finish_restore();
        self.apply_state = *storage.apply_state();
        assert_eq!(
            self.apply_state.applied_index, index,
            "region {region_id}: the apply state is not that of the installed snapshot"
        );
        self.view.set_installing(false);
        self.raft.advance_apply_to(index);
        context.metrics.snapshots_installed.increment();
        self.log_gc.installed_index = index;
        self.ask_log_gc(context);
        self.resume_apply(context);
        self.serve_reads_up_to_applied(context);
    }
}

fn meta_of(message: &RaftMessage) -> Result<SnapshotMeta, SnapshotError> {
    let snapshot = message.message.as_ref().and_then(|m| m.snapshot.as_ref());
    decode(snapshot.map(|s| s.data.clone()).unwrap_or_default())
}

fn decode(data: Bytes) -> Result<SnapshotMeta, SnapshotError> {
    prost::Message::decode(data).map_err(|_| MetaError::Malformed.into())
}
