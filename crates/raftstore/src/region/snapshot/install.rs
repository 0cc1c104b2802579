//! Snapshots on the follower's side: reserved, taken, installed (rule `install-repeated`).
//!
//! Reserve  The message arrives when all files are here. The store FSM reserves the range, then the message
//!          is stepped into the Raft core. If the core refuses it, the reservation ends.
//! Ready    The Ready with the snapshot is taken once no log write of the region is pending and all entries
//!          handed to apply are applied. One of them may be a split, and the snapshot must not clear the
//!          range of the new regions. From now on storage and region are those of the snapshot. The kv batch
//!          (state Applying, apply state, copy of the raft state) goes to the apply shard.
//! Begun    The kv batch is synced. The raft batch, which empties the log, goes to the log writer.
//! Emptied  The raft batch is synced: the leader gets the response, and the region worker installs the data.
//! Done     The state Normal is synced: later entries are applied, and reads are served again.
//!
//! Invariants
//! * From Ready to Emptied no other Ready of the peer is taken. So no entry or vote of the region is written
//!   between the two batches. An earlier commit index may be: it is below the snapshot's, so a start repeats
//!   the raft batch.
//! * Until Done the peer appends and answers as a follower. It does not tick or campaign, applies nothing
//!   and serves no reads.
//! * The view's data epoch changes before the kv batch leaves: that batch clears what a smaller range gives
//!   up, and the worker clears the remaining data.

use std::sync::Arc;

use bytes::Bytes;
use strata_proto::raft_serverpb::RaftMessage;
use strata_proto::stratapb::SnapshotMeta;
use strata_raft::{Ready, planted};
use strata_storage::Engine;
use strata_storage::snapshot::{MetaFault, SnapshotError, begin_install, check_install};

use crate::error::Error;
use crate::local_regions::{find_peer, find_peer_on, range_version};
use crate::message::apply::{ApplyTask, Proposal};
use crate::message::store::StoreRequest;
use crate::peer::Peer;
use crate::peer::context::StepContext;
use crate::peer::state::install::{Install, Phase};
use crate::peer::state::ready::UnsyncedReady;

impl<E: Engine> Peer<E> {
    /// True while a snapshot is being installed here.
    pub(crate) fn is_installing(&self) -> bool {
        self.install.is_some()
    }

    /// Whether the next Ready may be taken. One with a snapshot must wait until all earlier Readys are
    /// synced and all their committed entries are applied.
    pub(crate) fn may_take_ready(&self) -> bool {
        match &self.install {
            Some(install) => !install.bars_readys(),
            None => {
                let is_applied = self.applicable_index == self.apply_state.applied_index;
                !self.raft.has_snapshot() || self.unsynced.is_empty() && is_applied
            }
        }
    }

    /// Handles a raft message with a snapshot whose files are here. Region, store and peer are checked
    /// already.
    pub(crate) fn on_snapshot_message(
        &mut self,
        context: &mut StepContext<'_>,
        message: RaftMessage,
    ) {
        // One at a time. The leader sends a dropped one again.
        let is_busy = self.reservation_pending || self.is_installing() || self.raft.has_snapshot();
        if is_busy || self.is_replaying() {
            context.metrics.messages_dropped_refused.increment();
            return;
        }
        let described = meta_of(&message).ok().and_then(|meta| meta.region);
        // The store FSM answers to the peer of the region that the description names.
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

    /// The store FSM has answered the reservation of a snapshot.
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
        let fits = result.is_ok() && self.check_snapshot(&message).is_ok();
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

    fn check_snapshot(&self, message: &RaftMessage) -> Result<(), SnapshotError> {
        let meta = meta_of(message)?;
        let region = meta.region.as_ref().ok_or(MetaFault::Region)?;
        // The store counts as well: a start looks for the peer by it.
        let own = find_peer_on(region, self.peer.store_id);
        if own.is_none_or(|own| own.id != self.peer.id) {
            // It was made before this peer joined.
            return Err(SnapshotError::NoSuchRegion {
                region_id: region.id,
            });
        }
        let applied = self.raft.storage().applied_index();
        check_install(&meta, Some((&self.region, applied)), [])
    }

    /// Steps the snapshot into the Raft core; returns whether the core accepts it.
    fn step_snapshot(&mut self, context: &mut StepContext<'_>, message: RaftMessage) -> bool {
        let Some(inner) = message.message else {
            return false;
        };
        if self.raft.step(context.now.monotonic, inner).is_err() {
            context.metrics.messages_dropped_refused.increment();
        }
        self.raft.has_snapshot()
    }

    /// Takes over a Ready that brings a snapshot.
    pub(crate) fn begin_snapshot(&mut self, context: &mut StepContext<'_>, mut ready: Ready) {
        let region_id = self.region.id;
        assert!(
            self.install.is_none() && self.unsynced.is_empty(),
            "region {region_id}: a snapshot is accepted during {:?} and {} unsynced readys",
            self.install,
            self.unsynced.len()
        );
        assert_eq!(
            self.applying_index, self.apply_state.applied_index,
            "region {region_id}: a snapshot is taken before all that was handed to apply is applied"
        );
        let snapshot = ready.snapshot.take().expect("the caller has looked");
        let meta: SnapshotMeta = decode(snapshot.data.clone())
            .unwrap_or_else(|error| panic!("region {region_id}: snapshot taken by raft: {error}"));
        let hard_state = ready
            .hard_state
            .unwrap_or(*self.raft.storage().hard_state());
        let own = Some(&*self.region).filter(|own| !own.peers.is_empty());
        // No other live region overlaps this one, so the part of its range that the snapshot gives up can be
        // cleared.
        let begun = begin_install(own, [], &meta, &hard_state)
            .unwrap_or_else(|error| panic!("region {region_id}: cannot start an install: {error}"));
        let region = Arc::new(meta.region.clone().unwrap_or_default());
        let mut raft = begun.raft;
        self.raft.storage_mut().restore(
            ready.number,
            (*region).clone(),
            begun.apply_state,
            &hard_state,
            &ready.entries,
            &mut raft,
        );
        self.fail_superseded_proposals(context);
        self.view.set_installing(true);
        self.view.bump_data_epoch();
        context.out.apply.push(ApplyTask::BeginInstall {
            region: region.clone(),
            state: begun.apply_state,
            batch: begun.kv,
        });
        let own_peer = find_peer(&region, self.peer.id);
        self.peer = own_peer.expect("a snapshot that was checked names this peer");
        let same_range = range_version(&self.region) == range_version(&region);
        self.region = region;
        self.applying_index = meta.index;
        self.applicable_index = meta.index;
        self.committed = self.committed.max(meta.index);
        self.install = Some(Install {
            phase: Phase::Beginning {
                raft,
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

    /// The snapshot covers this peer's proposals but does not tell their outcomes: answers `Undetermined`.
    fn fail_superseded_proposals(&mut self, context: &mut StepContext<'_>) {
        let error = Error::Undetermined {
            region_id: self.region.id,
            leader: self.known_leader(),
        };
        let proposals: Vec<Proposal> = self.proposals.drain(..).collect();
        for waiting in proposals.into_iter().flat_map(|proposal| proposal.waiting) {
            waiting.refuse(error.clone(), &mut context.out.replies);
        }
    }

    /// The kv batch of the install is synced.
    pub(crate) fn on_install_begun(&mut self, context: &mut StepContext<'_>) {
        let region_id = self.region.id;
        let install = self
            .install
            .as_mut()
            .unwrap_or_else(|| panic!("region {region_id}: an install that was not begun"));
        let Phase::Beginning { raft, ready } = &mut install.phase else {
            panic!("region {region_id}: begun twice, in {:?}", install.phase);
        };
        let number = ready.number;
        // Planted: the log is that of the snapshot, too (rule `install-repeated`).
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
        // In this order: the range is never without one of the two.
        context.out.store.push(StoreRequest::SetRegion {
            region: self.region.clone(),
            peer: self.peer,
        });
        context
            .out
            .store
            .push(StoreRequest::EndReservation { region_id });
    }

    /// Writes up to Ready `number` are synced.
    pub(crate) fn on_install_persisted(&mut self, context: &mut StepContext<'_>, number: u64) {
        let Some(install) = &mut self.install else {
            return;
        };
        if matches!(install.phase, Phase::Emptying { number: awaited } if awaited <= number) {
            install.phase = Phase::Running;
            context.out.jobs.push(install.job(self.region.id));
        }
    }

    /// Normal is synced.
    pub(crate) fn on_installed(&mut self, context: &mut StepContext<'_>, index: u64) {
        let region_id = self.region.id;
        let install = self
            .install
            .take()
            .unwrap_or_else(|| panic!("region {region_id}: installed, and nothing was begun"));
        assert!(
            install.index == index && !install.bars_readys(),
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
    prost::Message::decode(data).map_err(|_| MetaFault::Malformed.into())
}
