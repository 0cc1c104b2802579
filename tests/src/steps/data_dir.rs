//! Measures and alters a node's data directory.

use std::path::Path;
use strata_proto::stratapb::RawSpace;
use strata_storage::{
    Cf, DataDir, Durability, Engine, EngineOptions, ExpectedIdentity, ReadView, WriteBatch, keys,
};

/// Deletes a raw key from the data engine of a stopped node.
pub fn drop_key(dir: &Path, key: &[u8]) {
    let options = EngineOptions::default();
    let dir = DataDir::open(dir, &options, &ExpectedIdentity::default()).unwrap();
    let kv = &dir.engines().kv;
    let stored = keys::raw_key(RawSpace::RawV1, key);
    assert!(kv.get(Cf::Raw, &stored).unwrap().is_some(), "nothing there");
    let mut batch = WriteBatch::new();
    batch.delete(Cf::Raw, stored);
    kv.write(&batch, Durability::Synced).unwrap();
}

/// Returns the size of the data engine's SST and blob files.
pub fn table_bytes(data_directory: &Path) -> u64 {
    let files = std::fs::read_dir(data_directory.join("kv"))
        .unwrap()
        .flatten();
    let tables = files.filter(|file| {
        file.path()
            .extension()
            .is_some_and(|e| e == "sst" || e == "blob")
    });
    tables
        .filter_map(|file| Some(file.metadata().ok()?.len()))
        .sum()
}
