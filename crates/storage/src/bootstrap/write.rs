//! Writes and reads a store's identity and initial state.

use std::ops::ControlFlow;

use strata_proto::eraftpb::HardState;
use strata_proto::metapb::Region;
use strata_proto::raft_serverpb::{PeerState, RaftLocalState, RegionLocalState};
use strata_proto::stratapb::{RaftApplyState, StoreIdent};

use super::{BOOTSTRAP_INDEX, BOOTSTRAP_TERM, ClusterSpec, token_hash};
use crate::batch::WriteBatch;
use crate::engine::{Cf, Direction, Durability, Engine, EngineKind, Engines, ReadView};
use crate::error::{Error, IdentError};
use crate::keys;
use crate::record::{self, RecordKind};
use crate::region_records::{write_apply_state, write_raft_state, write_region_state};

/// Writes the identity and this store's replicas of `regions` to new engines. The Raft engine is
/// written and synced first, and then the data engine. After a crash between the two writes, the
/// data engine has no identity. The directory is then still considered new, and the bootstrap is
/// repeated.
///
/// A store that joins later passes no regions.
///
/// # Errors
/// Engine errors, or `Ident` if the engines already have an identity.
pub fn write_bootstrap<E: Engine>(
    engines: &Engines<E>,
    ident: &StoreIdent,
    regions: &[Region],
) -> Result<(), Error> {
    if read_ident(engines)?.is_some() {
        return Err(Error::Ident(IdentError::NotNew));
    }
    let mut raft = WriteBatch::new();
    let mut kv = WriteBatch::new();
    // First clear the Raft engine: an interrupted bootstrap with different flags may have written
    // other regions.
    let (start, end) = keys::all_region_raft_range();
    raft.delete_range(Cf::RaftLog, start, end);
    for region in regions {
        if region.peer_on(ident.store_id).is_some() {
            write_first_state(region, &mut raft, &mut kv);
        }
    }
    write_ident(&mut raft, EngineKind::Raft, ident);
    write_ident(&mut kv, EngineKind::Kv, ident);
    engines.raft.write(&raft, Durability::Synced)?;
    engines.kv.write(&kv, Durability::Synced)?;
    Ok(())
}

/// Records that every other initial store knows this directory's incarnation. From then on the
/// store may vote, campaign and acknowledge entries. The flag is synced in both engines.
///
/// # Errors
/// Engine errors, or `Ident` if the directory has no identity.
pub fn mark_admitted<E: Engine>(engines: &Engines<E>) -> Result<StoreIdent, Error> {
    let mut ident = read_ident(engines)?.ok_or(Error::Ident(IdentError::Missing {
        engine: EngineKind::Kv,
    }))?;
    ident.admitted = true;
    replace_ident(engines, ident)
}

/// Moves a store to the cluster `spec`, which differs from its own only in the token.
///
/// # Errors
/// Engine errors. The store then keeps its identity.
pub fn rename_cluster<E: Engine>(
    engines: &Engines<E>,
    ident: &StoreIdent,
    spec: &ClusterSpec,
) -> Result<StoreIdent, Error> {
    let renamed = StoreIdent {
        cluster_id: spec.cluster_id(),
        cluster_token_hash: token_hash(&spec.token),
        rename_mask: ident.rename_mask ^ ident.cluster_id ^ spec.cluster_id(),
        ..ident.clone()
    };
    replace_ident(engines, renamed)
}

fn replace_ident<E: Engine>(engines: &Engines<E>, ident: StoreIdent) -> Result<StoreIdent, Error> {
    // The data engine's copy is authoritative, so it is written last.
    for (engine, kind) in [
        (&engines.raft, EngineKind::Raft),
        (&engines.kv, EngineKind::Kv),
    ] {
        let mut batch = WriteBatch::new();
        write_ident(&mut batch, kind, &ident);
        engine.write(&batch, Durability::Synced)?;
    }
    Ok(ident)
}

/// Reads the directory's identity from both engines. Returns `None` if the directory is new or its
/// bootstrap was interrupted.
///
/// # Errors
/// `Ident` if one engine has lost the identity, or the engines belong to different directories.
/// Also `CorruptRecord` and engine errors.
pub fn read_ident<E: ReadView>(engines: &Engines<E>) -> Result<Option<StoreIdent>, Error> {
    let kv = read_one(&engines.kv, EngineKind::Kv)?;
    let raft = read_one(&engines.raft, EngineKind::Raft)?;
    match (kv, raft) {
        (None, None) => Ok(None),
        // Only the Raft engine has an identity. Either the bootstrap was interrupted, or the data
        // engine was lost. After an interrupted bootstrap, the store is not admitted and has no
        // log. So if the store is admitted or has a log, its data engine was lost.
        (None, Some(ident)) if ident.admitted || has_log(&engines.raft)? => {
            Err(Error::Ident(IdentError::Missing {
                engine: EngineKind::Kv,
            }))
        }
        (None, Some(_)) => Ok(None),
        (Some(_), None) => Err(Error::Ident(IdentError::Missing {
            engine: EngineKind::Raft,
        })),
        (Some(kv), Some(mut raft)) => {
            // A renaming may have been interrupted.
            raft.cluster_id ^= raft.rename_mask ^ kv.rename_mask;
            let key = |ident: &StoreIdent| (ident.cluster_id, ident.store_id, ident.incarnation);
            if key(&kv) == key(&raft) {
                Ok(Some(kv))
            } else {
                Err(Error::Ident(IdentError::Differ {
                    kv: key(&kv),
                    raft: key(&raft),
                }))
            }
        }
    }
}

fn has_log(raft: &impl ReadView) -> Result<bool, Error> {
    let (start, end) = keys::all_region_raft_range();
    let mut found = false;
    let mut visit = |key: &[u8], _: &[u8]| {
        found = keys::parse_raft_log(key).is_some();
        if found {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    };
    raft.scan(
        Cf::RaftLog,
        &start,
        Some(&end),
        Direction::Forward,
        &mut visit,
    )?;
    Ok(found)
}

fn ident_cf(kind: EngineKind) -> Cf {
    match kind {
        EngineKind::Kv => Cf::Raft,
        EngineKind::Raft => Cf::RaftLog,
    }
}

fn read_one(engine: &impl ReadView, kind: EngineKind) -> Result<Option<StoreIdent>, Error> {
    let key = keys::store_ident();
    record::get(engine, ident_cf(kind), RecordKind::StoreIdent, &key)
}

fn write_ident(batch: &mut WriteBatch, kind: EngineKind, ident: &StoreIdent) {
    record::put(batch, ident_cf(kind), keys::store_ident(), ident);
}

/// Returns the Raft state of a replica that has neither appended an entry nor voted.
#[must_use]
pub fn first_raft_state() -> RaftLocalState {
    RaftLocalState {
        hard_state: Some(HardState {
            term: BOOTSTRAP_TERM,
            vote: 0,
            commit: BOOTSTRAP_INDEX,
        }),
        last_index: BOOTSTRAP_INDEX,
    }
}

/// Returns the apply state of a replica that has applied no entry, with its region clock starting
/// at `region_clock_ms`.
#[must_use]
pub fn first_apply_state(region_clock_ms: u64) -> RaftApplyState {
    RaftApplyState {
        applied_index: BOOTSTRAP_INDEX,
        applied_term: BOOTSTRAP_TERM,
        truncated_index: BOOTSTRAP_INDEX,
        truncated_term: BOOTSTRAP_TERM,
        region_clock_ms,
        is_sealed: false,
    }
}

/// Adds the initial Raft, apply and region states of a replica to the batches.
fn write_first_state(region: &Region, raft: &mut WriteBatch, kv: &mut WriteBatch) {
    let region_state = RegionLocalState {
        state: PeerState::Normal.into(),
        region: Some(region.clone()),
        merge_state: None,
        strata_merge: None,
    };
    write_raft_state(raft, region.id, &first_raft_state());
    write_apply_state(kv, region.id, &first_apply_state(0));
    write_region_state(kv, &region_state);
}
