//! Opens the data directory. A new directory is bootstrapped or joins a cluster.
//!
//! An initialised directory holds the store's identity and layout. The command line must name the
//! same store and the same initial store IDs; only the addresses are taken from it.

use std::fs::File;
use std::io::Read;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use strata_proto::metapb::Region;
use strata_proto::stratapb::{ClusterDecisions, StoreIdent, StoreIncarnation, Version1Use};
use strata_raftstore::KNOWN_LEVEL;
use strata_storage::bootstrap::{ClusterSpec, layout_of_ident, token_hash};
use strata_storage::record::{self, RecordKind};
use strata_storage::snapshot::{DiskFiles, SNAPSHOT_DIR, SnapshotEngine, SnapshotManager};
use strata_storage::{
    Cf, DataDir, Direction, DiskEngine, Durability, Engine, Engines, ExpectedIdentity,
    RaftEngineKind, WalDamage, WriteBatch, keys,
};

use crate::cluster::decisions::{Decisions, merge_decisions};
use crate::config::ApiV1;
use crate::config::file_limit;
use crate::config::options::{DEFAULT_CLUSTER_TOKEN, NodeError, NodeOptions};
use crate::config::settings::engine_options;
use crate::membership::{Joined, superseded};
use crate::transport::Incarnations;

/// An opened data directory: its engines, its identity, and callbacks that update it.
pub(crate) struct Opened<E: SnapshotEngine> {
    pub(crate) engines: Engines<E>,
    pub(crate) snapshots: SnapshotManager<E::Files>,
    pub(crate) ident: StoreIdent,
    /// The kind of Raft engine in use.
    pub(crate) raft_engine: RaftEngineKind,
    /// Where the Raft engine's log was truncated, if a crash left an incomplete write at its end.
    pub(crate) truncated_at: Option<WalDamage>,
    /// The cluster's initial regions, including region 1.
    pub(crate) layout: Vec<Region>,
    /// Durably records that the store is admitted.
    pub(crate) persist_admission: WriteDataDir,
    /// Durably marks the directory's format with a cluster level.
    pub(crate) mark_level: MarkLevel,
}

/// See [`DataDir::mark_level`].
pub(crate) type MarkLevel = Box<dyn Fn(u64) -> Result<(), String> + Send + Sync>;

/// Makes a durable change to the data directory.
pub(crate) type WriteDataDir = Box<dyn Fn() -> Result<(), String> + Send + Sync>;

/// Opens the data directory, and bootstraps it if it is new. Blocks. For `small_disk_bytes`, see
/// [`EngineOptions`](strata_storage::EngineOptions). With `--join`, the `join` callback contacts
/// the cluster, given the identity and decisions found in the directory.
///
/// # Errors
/// The directory cannot be used, or the join failed.
pub(crate) fn open(
    options: &NodeOptions,
    small_disk_bytes: Option<u64>,
    join: impl FnOnce(Option<&StoreIdent>, &ClusterDecisions) -> Result<Option<Joined>, NodeError>,
) -> Result<Opened<DiskEngine>, NodeError> {
    let refuse = |error: &dyn std::fmt::Display| NodeError::Refused(error.to_string());
    // Ignore a failure here: the engines may still open, and `file_limit::fit` logs it later.
    let _ = file_limit::raise();
    let initial: Vec<u64> = options.initial_cluster.keys().copied().collect();
    let expected = ExpectedIdentity {
        store_id: Some(options.id).filter(|id| *id != 0),
        cluster_token_hash: options.cluster_token.as_deref().map(token_hash),
        initial_stores: options.join.is_empty().then(|| initial.clone()),
    };
    let mut settings = engine_options(&options.config);
    settings.small_disk_bytes = small_disk_bytes;
    let mut dir =
        DataDir::open(&options.data_dir, &settings, &expected).map_err(|error| refuse(&error))?;
    superseded::check(&options.data_dir)?;
    if !options.join.is_empty() {
        let known = read_decisions(&dir.engines().kv)?;
        if let Some(Joined { ident, decisions }) = join(dir.ident(), &known)? {
            let decisions = ClusterDecisions {
                // Take this flag from the cluster. The merge would clear it, because a joining
                // store's own decisions are still empty.
                is_new_cluster: decisions.is_new_cluster,
                ..merge_decisions(&known, &decisions).map_err(NodeError::Refused)?
            };
            dir.mark_level(decisions.level)
                .map_err(|error| refuse(&error))?;
            if dir.ident().is_none() {
                dir.bootstrap(&ident, &[]).map_err(|error| refuse(&error))?;
            }
            write_decisions(&dir.engines().kv, &decisions).map_err(NodeError::Refused)?;
        }
    } else if dir.ident().is_none() {
        let (ident, layout) = new_ident(options, &initial)?;
        dir.bootstrap(&ident, &layout)
            .map_err(|error| refuse(&error))?;
        // Mark the cluster as new, so that it chooses a random client-facing ID. If the node
        // crashes before this write, the whole cluster uses the legacy ID, a hash of the bootstrap
        // options, which is also consistent.
        let decisions = ClusterDecisions {
            is_new_cluster: true,
            ..ClusterDecisions::default()
        };
        write_decisions(&dir.engines().kv, &decisions).map_err(NodeError::Refused)?;
    }
    let Some(mut ident) = dir.ident().cloned() else {
        return Err(NodeError::Refused(format!(
            "{}: the store identity is missing after bootstrap",
            options.data_dir.display()
        )));
    };
    if !ident.admitted
        && (ident.initial_stores.len() == 1 || !ident.initial_stores.contains(&ident.store_id))
    {
        // This store needs no admission: either it bootstrapped the cluster alone, or it joined,
        // and region 1 has already recorded its incarnation.
        dir.mark_admitted().map_err(|error| refuse(&error))?;
        ident.admitted = true;
    }
    let layout = layout_of_ident(&ident).map_err(|error| refuse(&error))?;
    let engines = dir.engines().clone();
    let (raft_engine, truncated_at) = (dir.raft_engine(), dir.truncated_at().cloned());
    let snapshot_bytes_max = options.config.snapshot.max_total_size.0;
    let files = DiskFiles::open(&options.data_dir.join(SNAPSHOT_DIR));
    let snapshots = files
        .and_then(|files| SnapshotManager::open(files, snapshot_bytes_max))
        .map_err(|error| refuse(&error))?;
    let dir = Arc::new(Mutex::new(dir));
    let same = dir.clone();
    let persist_admission = move || {
        let mut dir = dir.lock();
        dir.mark_admitted().map_err(|error| error.to_string())
    };
    let mark_level = move |level| {
        let dir = same.lock();
        dir.mark_level(level).map_err(|error| error.to_string())
    };
    Ok(Opened {
        engines,
        snapshots,
        ident,
        raft_engine,
        truncated_at,
        layout,
        persist_admission: Box::new(persist_admission),
        mark_level: Box::new(mark_level),
    })
}

/// Returns the identity and layout for a store of a new cluster. Apart from the random incarnation,
/// they depend only on the options.
fn new_ident(
    options: &NodeOptions,
    initial: &[u64],
) -> Result<(StoreIdent, Vec<Region>), NodeError> {
    let token = options
        .cluster_token
        .as_deref()
        .unwrap_or(DEFAULT_CLUSTER_TOKEN);
    let spec = ClusterSpec::new(
        initial,
        token,
        options.region_count(),
        options.replica_count()?,
    )
    .map_err(|error| NodeError::Usage(error.to_string()))?;
    let mut ident = spec.ident(options.id, random_number()?);
    ident.api_v1 = match options.config.api.v1 {
        ApiV1::Auto | ApiV1::Mixed => 0,
        ApiV1::Raw => BOOTSTRAPPED_RAW,
    };
    Ok((ident, spec.layout()))
}

/// The value of `StoreIdent::api_v1` for a cluster that was bootstrapped with raw API v1 keys.
const BOOTSTRAPPED_RAW: u32 = 1;

/// Returns a nonzero random number from the operating system.
pub(crate) fn random_number() -> Result<u64, NodeError> {
    let mut bytes = [0; 8];
    File::open("/dev/urandom")
        .and_then(|mut file| file.read_exact(&mut bytes))
        .map_err(|error| {
            NodeError::Refused(format!("cannot read randomness from /dev/urandom: {error}"))
        })?;
    Ok(u64::from_ne_bytes(bytes).max(1))
}

/// Reads the recorded incarnations of the other stores.
///
/// # Errors
/// The engine failed, or a record is corrupt.
fn read_incarnations<E: Engine>(kv: &E) -> Result<Vec<StoreIncarnation>, NodeError> {
    let (start, end) = keys::store_incarnation_range();
    let mut records = Vec::new();
    let mut damage = None;
    kv.scan(
        Cf::Raft,
        &start,
        Some(&end),
        Direction::Forward,
        &mut |key, value| {
            let value = Bytes::copy_from_slice(value);
            match record::decode(RecordKind::StoreIncarnation, key, &value) {
                Ok(found) => {
                    records.push(found);
                    ControlFlow::Continue(())
                }
                Err(error) => {
                    damage = Some(error.to_string());
                    ControlFlow::Break(())
                }
            }
        },
    )
    .map_err(|error| NodeError::Refused(error.to_string()))?;
    match damage {
        None => Ok(records),
        Some(damage) => Err(NodeError::Refused(damage)),
    }
}

/// Durably records one incarnation.
fn write_incarnation<E: Engine>(kv: &E, found: &StoreIncarnation) -> Result<(), String> {
    let mut batch = WriteBatch::new();
    let key = keys::store_incarnation(found.store_id);
    record::put(&mut batch, Cf::Raft, key, found);
    kv.write(&batch, Durability::Synced)
        .map_err(|error| error.to_string())
}

/// Reads the cluster-wide decisions that this store has persisted.
///
/// # Errors
/// The engine failed, the record is corrupt, or the cluster needs a newer binary.
fn read_decisions<E: Engine>(kv: &E) -> Result<ClusterDecisions, NodeError> {
    let key = keys::cluster_decisions();
    let found = record::get(kv, Cf::Raft, RecordKind::ClusterDecisions, &key);
    let found: Option<ClusterDecisions> =
        found.map_err(|error| NodeError::Refused(error.to_string()))?;
    let found = found.unwrap_or_default();
    match found.level > KNOWN_LEVEL {
        true => Err(NodeError::Refused(format!(
            "the cluster is at level {}, but this version supports only up to {KNOWN_LEVEL}; \
             start the node with a newer version, like the other nodes",
            found.level
        ))),
        false => Ok(found),
    }
}

/// Durably writes the decisions.
fn write_decisions<E: Engine>(kv: &E, known: &ClusterDecisions) -> Result<(), String> {
    let mut batch = WriteBatch::new();
    record::put(&mut batch, Cf::Raft, keys::cluster_decisions(), known);
    kv.write(&batch, Durability::Synced)
        .map_err(|error| error.to_string())
}

/// Loads the cluster-wide decisions from the data engine. Later changes are persisted there too.
pub(crate) fn load_decisions<E: Engine>(
    kv: &E,
    ident: &StoreIdent,
    mark_level: MarkLevel,
) -> Result<Decisions, NodeError> {
    let mut known = read_decisions(kv)?;
    if known.v1() == Version1Use::Undecided && ident.api_v1 == BOOTSTRAPPED_RAW {
        known.set_v1(Version1Use::Raw);
    }
    let kv = kv.clone();
    let persist = Box::new(move |known: &ClusterDecisions| {
        if known.level > 0 {
            mark_level(known.level)?;
        }
        write_decisions(&kv, known)
    });
    Ok(Decisions::new(known, persist))
}

/// Loads the other stores' incarnations from the data engine. New ones are persisted there too.
pub(crate) fn load_incarnations<E: Engine>(kv: &E) -> Result<Arc<Incarnations>, NodeError> {
    let known = read_incarnations(kv)?;
    let kv = kv.clone();
    let persist = Box::new(move |found: &_| write_incarnation(&kv, found));
    Ok(Arc::new(Incarnations::new(known, persist)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use strata_storage::MemEngine;

    #[test]
    fn incarnations_round_trip_through_the_engine() {
        let engines = MemEngine::new_pair();
        let record = |store_id, incarnation| StoreIncarnation {
            store_id,
            incarnation,
        };
        assert!(read_incarnations(&engines.kv).unwrap().is_empty());
        write_incarnation(&engines.kv, &record(3, 9)).unwrap();
        write_incarnation(&engines.kv, &record(2, 8)).unwrap();
        assert_eq!(
            read_incarnations(&engines.kv).unwrap(),
            [record(2, 8), record(3, 9)]
        );
    }

    #[test]
    fn decisions_round_trip_unless_their_level_is_too_new() {
        let kv = MemEngine::new_pair().kv;
        let decisions = |level| ClusterDecisions {
            level,
            left_out: vec![3],
            in_use: 0,
            ..ClusterDecisions::default()
        };
        assert_eq!(read_decisions(&kv).unwrap(), ClusterDecisions::default());
        write_decisions(&kv, &decisions(KNOWN_LEVEL)).unwrap();
        assert_eq!(read_decisions(&kv).unwrap(), decisions(KNOWN_LEVEL));
        write_decisions(&kv, &decisions(KNOWN_LEVEL + 1)).unwrap();
        let refusal = read_decisions(&kv).unwrap_err().to_string();
        assert!(refusal.contains("newer version"), "{refusal}");
    }

    #[test]
    fn random_numbers_differ() {
        assert_ne!(random_number().unwrap(), random_number().unwrap());
    }
}
