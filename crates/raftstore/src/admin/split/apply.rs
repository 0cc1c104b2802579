//! Applies a split. One write batch contains the region's new range and the records of all new
//! regions.
//!
//! The batch is not synced: after a crash, the split is replayed from the log, whose commit index
//! is synced (rule `commit-before-change`). No data is moved. Each new region starts with the
//! old region's clock and a copy of its client sessions, so that an operation can be retried in
//! whichever region now holds its key.

use std::sync::Arc;

use strata_planted_faults::planted;
use strata_proto::metapb::{Peer as PeerMeta, Region};
use strata_proto::raft_cmdpb::BatchSplitRequest;
use strata_proto::raft_serverpb::PeerState;
use strata_proto::stratapb::ClientSession;
use strata_storage::bootstrap::first_apply_state;
use strata_storage::snapshot::clear_region;
use strata_storage::{Cf, Engine, keys, record, write_apply_state};

use super::region::split_region;
use crate::apply::sessions::{SessionContext, SessionId, SessionTable};
use crate::apply::{ApplyBatch, ApplyPeer, clock_of};
use crate::error::{Error, InvalidRequest};
use crate::fatal::ApplyError;
use crate::message::apply::{RegionChange, SplitApplied};
use crate::request::RegionResponse;

/// Maximum total number of sessions that a split copies: enough for 16 new regions with the default
/// `max_sessions_per_region`. All replicas must use the same value, so changing it requires a new
/// cluster level (`level`).
const COPIED_SESSIONS_MAX: usize = 16 * 4096;

impl<E: Engine> ApplyBatch<'_, E> {
    /// Applies a split. Returns `Ok(Err(_))` if the split is refused.
    pub(crate) fn apply_split(
        &mut self,
        peer: &mut ApplyPeer,
        split: &BatchSplitRequest,
    ) -> Result<Result<RegionResponse, Error>, ApplyError> {
        let region_id = peer.region.id;
        let mut parts = match split_region(&peer.region, split) {
            Ok(parts) => parts,
            Err(cause) => return Ok(Err(InvalidRequest::Split { region_id, cause }.into())),
        };
        let response = RegionResponse::Regions(parts.clone());
        let rest = parts.pop().expect("a split leaves the old region");
        let (sessions, mut at) = self.sessions_of(peer);
        sessions.bound_for_split(&mut at)?;
        let copies = sessions.copies(&mut at, COPIED_SESSIONS_MAX / parts.len().max(1))?;
        let mut created = Vec::new();
        for part in parts {
            created.extend(self.create_part(peer, part, &copies)?);
        }
        if self.journal.is_on() {
            // A part that was not created gets no record, because the parent's journal lists the
            // local deletion of its data as a change.
            for part in created.iter().map(|(part, _)| &**part).chain([&rest]) {
                let (index, batch) = (peer.state.applied_index, self.overlay.batch_mut());
                self.journal.record_split(&peer.region, index, part, batch);
            }
        }
        self.write_region(&rest);
        peer.region = Arc::new(rest);
        self.changes.push(RegionChange::Split(SplitApplied {
            region: peer.region.clone(),
            created,
        }));
        Ok(Ok(response))
    }

    /// Writes the records of a new region. If this store's peer of that region has already been
    /// removed, deletes the new region's data instead and returns `None`.
    fn create_part(
        &mut self,
        peer: &mut ApplyPeer,
        part: Region,
        sessions: &[(SessionId, ClientSession)],
    ) -> Result<Option<(Arc<Region>, PeerMeta)>, ApplyError> {
        let own = part.peer_on(self.store_id).copied();
        let own = own.unwrap_or_else(|| {
            panic!(
                "region {}: split on store {}, which has no peer of it",
                peer.region.id, self.store_id
            )
        });
        if let Some(found) = self.read_region(part.id)? {
            // If the new region already has a record, that record must be a tombstone. Such a
            // tombstone can only have been written before this store held the old region. At that
            // time, a Raft message created a peer of the new region, and a later message destroyed
            // that peer.
            assert_eq!(
                found.state(),
                PeerState::Tombstone,
                "region {}: split off from region {}, but already exists",
                part.id,
                peer.region.id
            );
            let cleared = clear_region(&part, []);
            self.overlay.batch_mut().append(cleared);
            return Ok(None);
        }
        self.write_region(&part);
        let clock_ms = match planted!(ClockLostBySplit) {
            true => 0,
            false => peer.state.region_clock_ms,
        };
        let state = first_apply_state(clock_ms);
        write_apply_state(self.overlay.batch_mut(), part.id, &state);
        for (id, session) in sessions {
            let key = keys::session(part.id, id);
            record::put(self.overlay.batch_mut(), Cf::Raft, key, session);
        }
        Ok(Some((Arc::new(part), own)))
    }

    fn sessions_of<'a>(
        &'a mut self,
        peer: &'a mut ApplyPeer,
    ) -> (&'a mut SessionTable, SessionContext<'a, E>) {
        let context = SessionContext {
            kv: self.kv,
            overlay: &mut self.overlay,
            metrics: self.metrics,
            region_id: peer.region.id,
            clock_ms: clock_of(&peer.state),
            index: peer.state.applied_index,
        };
        (&mut peer.sessions, context)
    }
}
