//! Reports to a watch or a backup whether its cluster and keyspace are still the ones that it has read.

use std::time::Duration;

use strata_access::keyspace_ranges;
use strata_proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use strata_proto::stratapb::{
    AccessPolicy, ErasRequest, ErasResponse, HistoryMark, HistoryRequest, HistoryResponse,
};
use strata_raftstore::{KeyRanges, SystemView};
use strata_scheduler::{era_at, list_eras, read_clock_record, read_erasures};
use strata_txn::{SystemHost, Timestamp};

use super::Leader;
use crate::calls::CallError;

impl Leader {
    pub(super) async fn eras(
        &self,
        request: ErasRequest,
        deadline: Duration,
    ) -> Result<ErasResponse, CallError> {
        // This makes an idle cluster reserve the present.
        self.timestamp().await.map_err(CallError::Unavailable)?;
        let view = self.read(deadline).await?;
        if !request.wants_clock {
            return Ok(list_eras(&*view, request)?);
        }
        let mut clock = read_clock_record(&*view)?;
        clock.push(self.oracle.lock().reading(self.clocks()));
        Ok(ErasResponse {
            clock,
            ..ErasResponse::default()
        })
    }

    pub(super) async fn history(
        &self,
        request: HistoryRequest,
        deadline: Duration,
    ) -> Result<HistoryResponse, CallError> {
        // The timestamp comes first, because it may begin an era.
        let now = self.timestamp().await.map_err(CallError::Unavailable)?;
        let view = self.read(deadline).await?;
        let mark_of = |timestamp| {
            let era_id = era_at(&*view, Timestamp(timestamp).physical_ms());
            era_id.map(|era_id| HistoryMark { timestamp, era_id })
        };
        let mut response = HistoryResponse {
            mark: Some(mark_of(now.0)?),
            has_forked: request
                .mark
                .map(|known| mark_of(known.timestamp))
                .transpose()?
                != request.mark,
            ..HistoryResponse::default()
        };
        let policy = self.access.lock().clone();
        if let Some(keyspace) = policy
            .keyspaces
            .iter()
            .find(|known| known.id == request.keyspace_id)
        {
            response.is_keyspace_deleted = keyspace.state() == KeyspaceState::Tombstone;
            if request.mark.is_none() {
                response.keyspace_since_ts = replaced_at(&*view, &policy, keyspace)?;
            }
        }
        Ok(response)
    }
}

/// Returns when a keyspace took the name of a deleted one, or 0. That is the time of the deletion,
/// or once its erasure is forgotten, of the creation.
fn replaced_at(
    view: &dyn SystemView,
    policy: &AccessPolicy,
    keyspace: &KeyspaceMeta,
) -> Result<u64, CallError> {
    let others = policy
        .keyspaces
        .iter()
        .filter(|other| other.name == keyspace.name && other.id != keyspace.id);
    let keys = KeyRanges::new(others.flat_map(|other| keyspace_ranges(other.id)));
    if keys.is_empty() {
        return Ok(0);
    }
    let mut erasures = read_erasures(view)?.erasures;
    erasures.retain(|one| one.is_api_v2 && keys.covers(&one.start_key, &one.end_key));
    let created = Timestamp::compose(keyspace.created_at.unsigned_abs().saturating_mul(1000), 0);
    Ok(erasures
        .iter()
        .map(|one| one.last_ts)
        .max()
        .unwrap_or(created.0))
}
