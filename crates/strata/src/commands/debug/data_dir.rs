//! `strata debug store` and `convert`: show a data directory's identity, and change its Raft
//! engine.

use std::path::Path;

use serde_json::json;
use strata_storage::{DataDirReader, EngineOptions, RaftEngineKind, change_raft_engine};

use crate::args::{Global, RaftEngine};
use crate::exit::Outcome;
use crate::output;

/// Prints the store's identity and its Raft engine.
pub fn show(global: &Global, reader: &DataDirReader) -> Outcome {
    let (ident, raft_engine) = (reader.ident(), reader.raft_engine().to_string());
    let json = json!({
        "store_id": ident.store_id,
        "cluster_id": ident.cluster_id,
        "initial_stores": ident.initial_stores,
        "admitted": ident.admitted,
        "raft_engine": raft_engine,
    });
    output::print(global.format, &json, || {
        let admitted = if ident.admitted {
            ""
        } else {
            ", not yet admitted"
        };
        format!(
            "store {} of cluster {}{admitted}; initial stores {}; raft engine {raft_engine}",
            ident.store_id,
            ident.cluster_id,
            output::ids(&ident.initial_stores, ", ")
        )
    })
}

/// Converts the data directory to another Raft engine.
pub fn convert(global: &Global, data_dir: &Path, raft_engine: RaftEngine) -> Outcome {
    let to = match raft_engine {
        RaftEngine::Log => RaftEngineKind::Log,
        RaftEngine::Rocksdb => RaftEngineKind::RocksDb,
    };
    let changes = change_raft_engine(data_dir, &EngineOptions::default(), to)?;
    let json = json!({ "raft_engine": to.to_string(), "changed": changes });
    output::print(global.format, &json, || {
        let before = if changes { "now" } else { "already" };
        format!("the raft engine is {before} {to}")
    })
}
