//! Simulated disks: how long writes take, and which data survives a crash.
//!
//! Both engines of a store are in memory.

use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use strata_storage::{Engines, MemEngine};

/// Latencies of a store's disk and of the threads that use it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Disk {
    /// Minimum and maximum duration of a Raft engine sync.
    pub sync: (Duration, Duration),
    /// Minimum and maximum delay of an apply shard. The delay occurs twice: before the shard starts
    /// its work, and before its batch is written.
    pub apply: (Duration, Duration),
    /// Minimum and maximum delay before a reader serves a read.
    pub read: (Duration, Duration),
    /// Minimum and maximum delay between steps of the region worker or the log GC worker.
    pub worker: (Duration, Duration),
}

impl Disk {
    /// Returns a healthy disk, whose syncs take up to 2 ms.
    #[must_use]
    pub fn good() -> Self {
        Disk {
            sync: (Duration::from_micros(100), Duration::from_millis(2)),
            apply: (Duration::from_micros(20), Duration::from_millis(1)),
            read: (Duration::ZERO, Duration::from_millis(2)),
            worker: (Duration::from_micros(20), Duration::from_millis(2)),
        }
    }

    /// Returns a slow disk: syncs take up to 120 ms, and applies and reads up to 60 ms.
    #[must_use]
    pub fn slow() -> Self {
        Disk {
            sync: (Duration::from_millis(1), Duration::from_millis(120)),
            apply: (Duration::from_micros(100), Duration::from_millis(60)),
            read: (Duration::ZERO, Duration::from_millis(60)),
            worker: (Duration::from_micros(100), Duration::from_millis(120)),
        }
    }

    /// Returns a healthy disk on a machine that starves threads: apply shards, readers and workers
    /// start up to a second late.
    #[must_use]
    pub fn late_workers() -> Self {
        Disk {
            apply: (Duration::from_micros(20), Duration::from_millis(300)),
            read: (Duration::ZERO, Duration::from_millis(300)),
            worker: (Duration::from_millis(10), Duration::from_secs(1)),
            ..Disk::good()
        }
    }
}

/// How a store crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    /// The power fails: each engine keeps a random prefix of its unsynced batches.
    Power,
    /// The process is killed: no data is lost, because the operating system still writes unsynced
    /// batches.
    Kill,
}

/// Returns the engines as they are after a crash. Each engine independently keeps a prefix of its
/// unsynced batches. If `lying` is set, the disk has ignored syncs, and a power cut loses all
/// unsynced batches.
pub(crate) fn after_crash(
    engines: &Engines<MemEngine>,
    crash: Crash,
    lying: bool,
    rng: &mut ChaCha8Rng,
) -> Engines<MemEngine> {
    let left = |engine: &MemEngine, rng: &mut ChaCha8Rng| match crash {
        Crash::Kill => engine.kill(),
        Crash::Power if lying => engine.crash_keeping(0),
        Crash::Power => engine.crash(rng),
    };
    let kv = left(&engines.kv, rng);
    let raft = left(&engines.raft, rng);
    Engines::new(kv, raft)
}
