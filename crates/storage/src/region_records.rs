//! Reads and writes a region's state records.
//!
//! Each kind of record is read and written through its own functions, so that its key, column
//! family and `RecordKind` are specified only here.

use strata_proto::metapb::{PeerRole, Region};
use strata_proto::raft_serverpb::{RaftLocalState, RegionLocalState};
use strata_proto::stratapb::RaftApplyState;

use strata_proto::eraftpb::ConfState;

use crate::batch::WriteBatch;
use crate::engine::{Cf, Engine, ReadView};
use crate::error::Error;
use crate::keys;
use crate::record::{self, RecordKind};

/// Reads a region's hard state and last index from the Raft engine.
///
/// # Errors
/// Engine errors and `CorruptRecord`.
pub fn read_raft_state(
    raft: &(impl ReadView + ?Sized),
    region_id: u64,
) -> Result<Option<RaftLocalState>, Error> {
    let key = keys::raft_state(region_id);
    record::get(raft, Cf::RaftLog, RecordKind::RaftLocalState, &key)
}

/// Adds a region's hard state and last index to a Raft engine batch.
pub fn write_raft_state(batch: &mut WriteBatch, region_id: u64, state: &RaftLocalState) {
    record::put(batch, Cf::RaftLog, keys::raft_state(region_id), state);
}

/// Reads the apply state of a region from the data engine or a snapshot of it.
///
/// # Errors
/// Engine errors and `CorruptRecord`.
pub fn read_apply_state(
    kv: &(impl ReadView + ?Sized),
    region_id: u64,
) -> Result<Option<RaftApplyState>, Error> {
    let key = keys::apply_state(region_id);
    record::get(kv, Cf::Raft, RecordKind::RaftApplyState, &key)
}

/// Reads a region's apply state from the part of the data engine that is known to be durable
/// ([`Engine::get_durable`]).
///
/// # Errors
/// Engine errors and `CorruptRecord`.
pub fn read_durable_apply_state(
    kv: &impl Engine,
    region_id: u64,
) -> Result<Option<RaftApplyState>, Error> {
    let key = keys::apply_state(region_id);
    let stored = kv.get_durable(Cf::Raft, &key)?;
    let read = stored.map(|stored| record::decode(RecordKind::RaftApplyState, &key, &stored));
    read.transpose()
}

/// Adds a region's apply state to a data engine batch. This must be the same batch that contains
/// the writes of the applied entries.
pub fn write_apply_state(batch: &mut WriteBatch, region_id: u64, state: &RaftApplyState) {
    record::put(batch, Cf::Raft, keys::apply_state(region_id), state);
}

/// Reads a replica's range, peers and state from the data engine.
///
/// # Errors
/// Engine errors and `CorruptRecord`.
pub fn read_region_state(
    kv: &(impl ReadView + ?Sized),
    region_id: u64,
) -> Result<Option<RegionLocalState>, Error> {
    let key = keys::region_state(region_id);
    record::get(kv, Cf::Raft, RecordKind::RegionLocalState, &key)
}

/// Adds a replica's `RegionLocalState` to a data engine batch, under the ID of `state.region`.
///
/// # Panics
/// If the state has no region.
pub fn write_region_state(batch: &mut WriteBatch, state: &RegionLocalState) {
    let region = state.region.as_ref();
    let region_id = region.expect("a RegionLocalState names its region").id;
    record::put(batch, Cf::Raft, keys::region_state(region_id), state);
}

/// Reads every `RegionLocalState` in the data engine, including tombstones, in region ID order.
///
/// # Errors
/// Engine errors and `CorruptRecord`.
pub fn read_all_region_states(kv: &impl ReadView) -> Result<Vec<RegionLocalState>, Error> {
    let range = keys::all_region_states_range();
    record::get_all(kv, Cf::Raft, RecordKind::RegionLocalState, range)
}

/// Derives the Raft membership from the roles of a region's peers.
///
/// The region is in joint consensus if any peer is an incoming or demoting voter. Ordinary voters
/// then belong to both configurations.
#[must_use]
pub fn conf_state_of(region: &Region) -> ConfState {
    let mut state = ConfState::default();
    let mut joint = false;
    for peer in &region.peers {
        match peer.role() {
            PeerRole::Voter => {
                state.voters.push(peer.id);
                state.voters_outgoing.push(peer.id);
            }
            PeerRole::Learner => state.learners.push(peer.id),
            PeerRole::IncomingVoter => {
                state.voters.push(peer.id);
                joint = true;
            }
            PeerRole::DemotingVoter => {
                state.voters_outgoing.push(peer.id);
                state.learners_next.push(peer.id);
                joint = true;
            }
        }
    }
    if !joint {
        state.voters_outgoing.clear();
    }
    state
}

#[cfg(test)]
mod tests {
    use super::*;
    use strata_proto::metapb::Peer;

    fn region(peers: &[(u64, PeerRole)]) -> Region {
        let peer = |&(id, role): &(u64, PeerRole)| Peer {
            id,
            store_id: id,
            role: role.into(),
            ..Peer::default()
        };
        Region {
            id: 7,
            peers: peers.iter().map(peer).collect(),
            ..Region::default()
        }
    }

    #[test]
    fn conf_state_lists_voters_and_learners() {
        let state = conf_state_of(&region(&[
            (1, PeerRole::Voter),
            (2, PeerRole::Voter),
            (3, PeerRole::Learner),
        ]));
        assert_eq!(state.voters, [1, 2]);
        assert_eq!(state.learners, [3]);
        assert!(state.voters_outgoing.is_empty() && state.learners_next.is_empty());
    }

    #[test]
    fn joint_conf_state_lists_incoming_and_outgoing_voters() {
        let state = conf_state_of(&region(&[
            (1, PeerRole::Voter),
            (2, PeerRole::IncomingVoter),
            (3, PeerRole::DemotingVoter),
        ]));
        assert_eq!(state.voters, [1, 2]);
        assert_eq!(state.voters_outgoing, [1, 3]);
        assert_eq!(state.learners_next, [3]);
        assert!(state.learners.is_empty());
    }

    #[test]
    fn region_states_are_listed_in_order() {
        let engines = crate::MemEngine::new_pair();
        let mut batch = WriteBatch::new();
        for id in [300, 2, 1] {
            let state = RegionLocalState {
                region: Some(Region {
                    id,
                    ..Region::default()
                }),
                ..RegionLocalState::default()
            };
            write_region_state(&mut batch, &state);
        }
        use crate::engine::{Durability, Engine};
        engines.kv.write(&batch, Durability::Synced).unwrap();
        let ids: Vec<_> = read_all_region_states(&engines.kv)
            .unwrap()
            .into_iter()
            .map(|state| state.region.unwrap().id)
            .collect();
        assert_eq!(ids, [1, 2, 300]);
        assert_eq!(read_region_state(&engines.kv, 4).unwrap(), None);
    }
}
