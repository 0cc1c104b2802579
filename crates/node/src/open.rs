//! Opens the data directory. If the directory is new, the node bootstraps or joins a cluster.
//!
//! An initialised directory holds the store's identity and layout. The store ID and the initial
//! store IDs on the command line must match those in the directory. Only the stores' addresses are
//! taken from the command line.

use std::path::Path;

use std::fs::File;
use std::io::Read;

use parking_lot::Mutex;
use strata_control::membership::{
    BOOTSTRAPPED_RAW, Joined, Records, mark_new_cluster, read_decisions, write_decisions,
};
use strata_proto::metapb::Region;
use strata_proto::stratapb::{ClusterDecisions, RunRecord, StoreIdent};
use strata_raftstore::KNOWN_LEVEL;
use strata_storage::bootstrap::{ClusterSpec, layout_of_ident, token_hash};
use strata_storage::snapshot::{DiskFiles, SNAPSHOT_DIR, SnapshotEngine, SnapshotManager};
use strata_storage::{
    DataDir, DiskEngine, Engines, ExpectedIdentity, RaftEngineKind, ReadView, WalDamage, WriteBatch,
};

use super::superseded;
use strata_server::config::settings::engine_options;
use strata_server::config::{ApiV1, file_limit};
use strata_server::{DEFAULT_CLUSTER_TOKEN, NodeError, NodeOptions};

/// An opened data directory: its engines and its identity.
pub(crate) struct Opened<E: SnapshotEngine> {
    pub(crate) engines: Engines<E>,
    /// The engines that have files to verify.
    pub(crate) on_disk: Vec<DiskEngine>,
    pub(crate) snapshots: SnapshotManager<E::Files>,
    pub(crate) ident: StoreIdent,
    /// The kind of Raft engine in use.
    pub(crate) raft_engine: RaftEngineKind,
    /// The position at which the Raft engine's log was truncated. It is set only if a crash left an
    /// incomplete write at the end of the log.
    pub(crate) truncated_at: Option<WalDamage>,
    /// The cluster's initial regions, including region 1.
    pub(crate) layout: Vec<Region>,
    /// Where the store persists what it learns about its cluster.
    pub(crate) records: Box<dyn Records>,
}

struct DirectoryRecords {
    engines: Engines<DiskEngine>,
    dir: Mutex<DataDir>,
}

impl Records for DirectoryRecords {
    fn view(&self) -> &dyn ReadView {
        self.engines.view()
    }

    fn write(&self, batch: &WriteBatch) -> Result<(), String> {
        self.engines.write(batch)
    }

    fn upgrade_format(&self) -> Result<(), String> {
        let upgraded = self.dir.lock().upgrade_format();
        upgraded.map_err(|error| error.to_string())
    }

    fn read_runs(&self) -> Result<RunRecord, String> {
        self.engines.read_runs()
    }

    fn write_runs(&self, runs: &RunRecord) -> Result<(), String> {
        self.engines.write_runs(runs)
    }

    fn mark_admitted(&self) -> Result<(), String> {
        let marked = self.dir.lock().mark_admitted();
        marked.map_err(|error| error.to_string())
    }
}

/// Completes the `refusal` of a node that has met a member of a release before 0.8.0.
pub(crate) fn with_way_back(refusal: &str, data_dir: &Path) -> NodeError {
    // Release 0.5.0 introduced the format that allows blob files. The directory of an earlier release
    // has it too if the node crashed between upgrading the format and recording the cluster level.
    let condition = match strata_storage::allows_blobs(data_dir) {
        Ok(false) => "which can still open the data directory",
        _ => "if that is 0.5.0 or later: earlier ones refuse the format of the data directory",
    };
    NodeError::Refused(format!(
        "{refusal}, or start this node with its previous binary, {condition}"
    ))
}

/// Reports `error` as the reason why the node cannot run.
pub(super) fn refused(error: impl ToString) -> NodeError {
    NodeError::Refused(error.to_string())
}

/// Opens the data directory, and bootstraps it if it is new. This function blocks. For
/// `small_disk_bytes`, see [`EngineOptions`](strata_storage::EngineOptions).
///
/// With `--join`, the `join` callback is called to contact the cluster. Its arguments are the
/// identity and the cluster decisions that were found in the directory.
///
/// # Errors
/// The directory cannot be used, or the join failed.
pub(crate) fn open(
    options: &NodeOptions,
    small_disk_bytes: Option<u64>,
    is_exposed: bool,
    join: impl FnOnce(Option<&StoreIdent>, &ClusterDecisions) -> Result<Option<Joined>, NodeError>,
) -> Result<Opened<DiskEngine>, NodeError> {
    // Ignore a failure here: the engines may still open, and `file_limit::fit` logs it later.
    let _ = file_limit::raise();
    let mut settings = engine_options(&options.config);
    settings.small_disk_bytes = small_disk_bytes;
    let mut dir = DataDir::open(&options.data_dir, &settings, &expected_identity(options))
        .map_err(|error| error.damage().map_or(refused(&error), NodeError::Damaged))?;
    superseded::check(&options.data_dir)?;
    if !options.join.is_empty() {
        let known = read_decisions(&dir.engines().kv, KNOWN_LEVEL).map_err(unreadable_records)?;
        if let Some(Joined { ident, decisions }) = join(dir.ident(), &known)? {
            dir.upgrade_format().map_err(refused)?;
            if dir.ident().is_none() {
                dir.bootstrap(&ident, &[]).map_err(refused)?;
            }
            write_decisions(dir.engines(), &decisions).map_err(NodeError::Refused)?;
        }
    } else if dir.ident().is_none() {
        // A failed join leaves files behind, so the earlier check has taken the directory for a store.
        if is_exposed {
            crate::closed::check_exposed(options)?;
        }
        let (ident, layout) = new_ident(options)?;
        dir.bootstrap(&ident, &layout).map_err(refused)?;
        mark_new_cluster(dir.engines()).map_err(NodeError::Refused)?;
    }
    let Some(ident) = dir.ident().cloned() else {
        return Err(NodeError::Refused(format!(
            "{}: the store identity is missing after bootstrap",
            options.data_dir.display()
        )));
    };
    let layout = layout_of_ident(&ident).map_err(refused)?;
    let engines = dir.engines().clone();
    let (raft_engine, truncated_at) = (dir.raft_engine(), dir.truncated_at().cloned());
    let snapshot_bytes_max = options.config.snapshot.max_total_size.0;
    let files = DiskFiles::open(&options.data_dir.join(SNAPSHOT_DIR));
    let snapshots = files
        .and_then(|files| SnapshotManager::open(files, snapshot_bytes_max))
        .map_err(refused)?;
    let records = DirectoryRecords {
        engines: engines.clone(),
        dir: Mutex::new(dir),
    };
    Ok(Opened {
        on_disk: vec![engines.kv.clone(), engines.raft.clone()],
        engines,
        snapshots,
        ident,
        raft_engine,
        truncated_at,
        layout,
        records: Box::new(records),
    })
}

/// Returns the identity that the command line specifies.
pub(super) fn expected_identity(options: &NodeOptions) -> ExpectedIdentity {
    let initial = options.initial_cluster.keys().copied().collect();
    ExpectedIdentity {
        store_id: Some(options.id).filter(|id| *id != 0),
        cluster_token_hash: options.cluster_token.as_deref().map(token_hash),
        initial_stores: options.join.is_empty().then_some(initial),
    }
}

/// Converts an error from the store's [`Records`] to a `NodeError`. The error is only available as
/// text, so corruption is recognised by its message.
pub(super) fn unreadable_records(reason: String) -> NodeError {
    match reason.contains("Corruption: ") && !reason.contains("IO error") {
        true => NodeError::Damaged(reason),
        false => NodeError::Refused(reason),
    }
}

/// Returns the identity and layout for a store of a new cluster. Apart from the random incarnation,
/// they depend only on the options.
fn new_ident(options: &NodeOptions) -> Result<(StoreIdent, Vec<Region>), NodeError> {
    let token = options
        .cluster_token
        .as_deref()
        .unwrap_or(DEFAULT_CLUSTER_TOKEN);
    let initial: Vec<u64> = options.initial_cluster.keys().copied().collect();
    let spec = ClusterSpec::new(
        &initial,
        token,
        options.region_count(),
        options.replica_count()?,
    )
    .map_err(|error| NodeError::Usage(error.to_string()))?;
    let mut ident = spec.ident(options.id, random_number()?);
    ident.api_v1 = match options.config.api.v1 {
        ApiV1::Auto => 0,
        ApiV1::Raw => BOOTSTRAPPED_RAW,
    };
    ident.began_closed = crate::closed::begins_closed(&options.config);
    // An initial node that begins open, as one of 0.8.0 does, could come to lead region 1, and would
    // then replace the first policy with an open one. With another ID, the nodes refuse each other.
    if ident.began_closed {
        ident.cluster_id = (!ident.cluster_id).max(1);
    }
    Ok((ident, spec.layout()))
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_numbers_differ() {
        assert_ne!(random_number().unwrap(), random_number().unwrap());
    }
}
