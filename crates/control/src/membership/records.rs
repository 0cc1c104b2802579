//! What a store persists about its cluster: the decisions, the other stores' incarnations, its
//! own admission, and the runs.

use std::collections::BTreeMap;

use strata_proto::stratapb::{ClusterDecisions, RunRecord, StoreIncarnation};
use strata_storage::record::{self, RecordKind};
use strata_storage::{Cf, Durability, Engine, Engines, ReadView, WriteBatch, bootstrap, keys};

/// The value of `StoreIdent::api_v1` for a cluster that was bootstrapped with raw API v1 keys.
pub const BOOTSTRAPPED_RAW: u32 = 1;

/// A store's data directory. Each change is synced before its method returns, and an error is a
/// one-line description of the failure.
pub trait Records: Send + Sync {
    /// Returns the data engine for reading.
    fn view(&self) -> &dyn ReadView;

    /// Writes to the data engine.
    fn write(&self, batch: &WriteBatch) -> Result<(), String>;

    /// Gives the directory the current format, if an older release has created it.
    fn upgrade_format(&self) -> Result<(), String>;

    /// Records in the store's identity that it is admitted.
    fn mark_admitted(&self) -> Result<(), String>;

    /// Reads the runs from the Raft engine. The record is empty if none was written.
    fn read_runs(&self) -> Result<RunRecord, String>;

    /// Writes the runs to the Raft engine.
    fn write_runs(&self, runs: &RunRecord) -> Result<(), String>;
}

/// The implementation for engines without a data directory. They have no format to upgrade.
impl<E: Engine> Records for Engines<E> {
    fn view(&self) -> &dyn ReadView {
        &self.kv
    }

    fn write(&self, batch: &WriteBatch) -> Result<(), String> {
        // Handshakes and reports wait for this write, so it must not wait for a compaction.
        let written = self.kv.write(batch, Durability::Unsynced);
        let written = written.and_then(|()| self.kv.make_durable_now());
        written.map_err(|error| error.to_string())
    }

    fn upgrade_format(&self) -> Result<(), String> {
        Ok(())
    }

    fn read_runs(&self) -> Result<RunRecord, String> {
        let found = record::get(&self.raft, Cf::RaftLog, RecordKind::Runs, &keys::runs());
        Ok(found
            .map_err(|error| error.to_string())?
            .unwrap_or_default())
    }

    fn write_runs(&self, runs: &RunRecord) -> Result<(), String> {
        let mut batch = WriteBatch::new();
        record::put(&mut batch, Cf::RaftLog, keys::runs(), runs);
        let written = self.raft.write(&batch, Durability::Synced);
        written.map_err(|error| error.to_string())
    }

    fn mark_admitted(&self) -> Result<(), String> {
        let marked = bootstrap::mark_admitted(self);
        marked.map(drop).map_err(|error| error.to_string())
    }
}

/// Reads the decisions that a store has persisted.
///
/// # Errors
/// The engine failed, the record is corrupt, or the cluster level exceeds the `supported` one.
pub fn read_decisions(kv: &dyn ReadView, supported: u64) -> Result<ClusterDecisions, String> {
    let key = keys::cluster_decisions();
    let found = record::get(kv, Cf::Raft, RecordKind::ClusterDecisions, &key);
    let found: ClusterDecisions = found
        .map_err(|error| error.to_string())?
        .unwrap_or_default();
    match found.level > supported {
        true => Err(format!(
            "the cluster is at level {}, but this version supports only up to {supported}; start \
             the node with a newer version, like the other nodes",
            found.level
        )),
        false => Ok(found),
    }
}

/// Persists the decisions.
///
/// # Errors
/// The engine failed.
pub fn write_decisions(records: &dyn Records, known: &ClusterDecisions) -> Result<(), String> {
    let mut batch = WriteBatch::new();
    record::put(&mut batch, Cf::Raft, keys::cluster_decisions(), known);
    records.write(&batch)
}

/// Marks a store that has just been bootstrapped, so that its cluster chooses a random
/// client-facing cluster ID. If the node crashes before this write, the whole cluster uses a hash
/// of the bootstrap flags as its ID instead. Either way, all nodes agree on one ID.
///
/// # Errors
/// The engine failed.
pub fn mark_new_cluster(records: &dyn Records) -> Result<(), String> {
    let decisions = ClusterDecisions {
        is_new_cluster: true,
        ..ClusterDecisions::default()
    };
    write_decisions(records, &decisions)
}

/// Reads the recorded incarnations of the other stores, by store ID.
pub(super) fn read_incarnations(kv: &dyn ReadView) -> Result<BTreeMap<u64, u64>, String> {
    let range = keys::store_incarnation_range();
    let records = record::get_all(kv, Cf::Raft, RecordKind::StoreIncarnation, range);
    let records = records.map_err(|error| error.to_string())?;
    let entry = |found: StoreIncarnation| (found.store_id, found.incarnation);
    Ok(records.into_iter().map(entry).collect())
}

pub(super) fn write_incarnation(
    records: &dyn Records,
    store_id: u64,
    incarnation: u64,
) -> Result<(), String> {
    let found = &StoreIncarnation {
        store_id,
        incarnation,
    };
    let mut batch = WriteBatch::new();
    let key = keys::store_incarnation(found.store_id);
    record::put(&mut batch, Cf::Raft, key, found);
    records.write(&batch)
}
