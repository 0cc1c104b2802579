//! Helpers for tests that measure work with RocksDB's performance counters.

use bytes::Bytes;
use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use rocksdb::{PerfContext, PerfMetric};
use tempfile::TempDir;

use super::*;

/// Returns an engine with default options, and its directory. The directory must outlive the
/// engine.
pub(super) fn default_engine() -> (TempDir, RocksEngine) {
    let directory = tempfile::tempdir().unwrap();
    let engine = RocksEngine::open(directory.path(), &EngineOptions::default()).unwrap();
    (directory, engine)
}

/// Returns a data key between `zjob/` and `zjob0`. The keys sort in the order of `number`.
pub(super) fn key(number: u64) -> Bytes {
    format!("zjob/{number:08}").into()
}

/// Returns incompressible bytes.
pub(super) fn noise(seed: u64, bytes: usize) -> Vec<u8> {
    let mut value = vec![0; bytes];
    ChaCha8Rng::seed_from_u64(seed).fill_bytes(&mut value);
    value
}

pub(super) fn write(engine: &impl Engine, fill: impl FnOnce(&mut WriteBatch)) {
    let mut batch = WriteBatch::new();
    fill(&mut batch);
    engine.write(&batch, Durability::Unsynced).unwrap();
}

/// Runs `work`, and returns how much this thread's performance counter `metric` increased.
pub(super) fn count(metric: PerfMetric, work: impl FnOnce()) -> u64 {
    let mut context = PerfContext::default();
    context.reset();
    work();
    context.metric(metric)
}
