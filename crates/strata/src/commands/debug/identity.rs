//! `strata debug new-identity` and `clear-reverted`: change which cluster accepts a data directory.

use std::path::Path;

use serde_json::json;
use strata_proto::stratapb::RunRecord;
use strata_storage::bootstrap::ClusterSpec;
use strata_storage::{
    Cf, DataDir, Durability, Engine, EngineOptions, RecordKind, WriteBatch, keys, record,
};

use crate::args::Global;
use crate::exit::{Failure, Outcome};
use crate::{confirm, output};

pub fn rename(global: &Global, path: &Path, token: &str, is_confirmed: bool) -> Outcome {
    let (dir, ident) = DataDir::open_existing(path, &EngineOptions::default())?;
    let spec = ClusterSpec::new(&ident.initial_stores, token, ident.regions, ident.replicas)
        .map_err(Failure::error)?;
    let (store_id, cluster_id) = (ident.store_id, spec.cluster_id());
    if cluster_id == ident.cluster_id {
        return Err(Failure::No("the directory already has that token, and is unchanged: a copy needs another token than its original".into()));
    }
    confirm::require(
        is_confirmed,
        &format!(
            "separate store {store_id} in {} from its cluster",
            path.display()
        ),
    )?;
    dir.rename_cluster(&ident, &spec)?;
    output::print(
        global.format,
        &json!({ "store_id": store_id, "cluster_id": cluster_id }),
        || {
            format!(
                "store {store_id} now belongs to cluster {cluster_id}: repeat this for the other copied directories, and start them with the new --cluster-token"
            )
        },
    )
}

pub fn clear_reverted(global: &Global, path: &Path, is_confirmed: bool) -> Outcome {
    let (dir, ident) = DataDir::open_existing(path, &EngineOptions::default())?;
    let (store_id, raft) = (ident.store_id, &dir.engines().raft);
    let runs = record::get(raft, Cf::RaftLog, RecordKind::Runs, &keys::runs());
    let mut runs: RunRecord = runs?.unwrap_or_default();
    let evidence = std::mem::take(&mut runs.reverted);
    if evidence.is_empty() {
        return Err(Failure::No(format!(
            "store {store_id} is not marked as reverted"
        )));
    }
    confirm::require(
        is_confirmed,
        &format!(
            "let store {store_id} vote again and possibly lose acknowledged writes, although {evidence}"
        ),
    )?;
    let mut batch = WriteBatch::new();
    record::put(&mut batch, Cf::RaftLog, keys::runs(), &runs);
    raft.write(&batch, Durability::Synced)?;
    output::print(
        global.format,
        &json!({ "store_id": store_id, "evidence": evidence }),
        || {
            format!(
                "store {store_id} is no longer marked as reverted; the other nodes judge it again when it starts"
            )
        },
    )
}
