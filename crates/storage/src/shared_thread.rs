//! Asserts that no sync, flush or ingestion runs on a thread that all regions share.
//!
//! Such a call can wait minutes for a compaction, and would stop every region of the store. The
//! Raft, apply and network threads are marked as shared, and the engines check the mark. The check
//! is in every build, because it costs nothing beside a sync, and tests have no debug assertions.
//!
//! | thread | engine calls that block |
//! |---|---|
//! | network, Raft shards, store FSM | a few reads |
//! | apply | reads, and unsynced writes. These wait during a write stall or while a table is ingested. A column family's first write waits for a running flush |
//! | readers | reads |
//! | log writers | syncs of the Raft engine |
//! | log GC worker | log deletion, and flushes for it, merges, tombstones, the state `Applying` and skipped commands |
//! | region worker | scans, range deletions, ingestion and flushes |
//! | reclaim | scans, flushes and compactions |
//! | blocking pool | verification and full-disk compactions. Flushes for startup, shutdown and the control plane, which wait for compactions only if all writes do |

use std::cell::Cell;
use std::mem::DropGuard;

thread_local! {
    static IS_SHARED: Cell<bool> = const { Cell::new(false) };
}

/// Marks the calling thread as shared for the rest of its life.
pub fn mark_shared_thread() {
    IS_SHARED.set(true);
}

/// Runs `work` with the calling thread marked as shared.
pub fn on_shared_thread<T>(work: impl FnOnce() -> T) -> T {
    let _restore = mark(true);
    work()
}

/// Runs `work` without the mark. For the simulator, whose only thread also stands for the threads
/// that may block.
pub fn may_block<T>(work: impl FnOnce() -> T) -> T {
    let _restore = mark(false);
    work()
}

/// Sets the mark until the guard is dropped. That restores it even after a panic, which the
/// simulator catches.
fn mark(is_shared: bool) -> impl Drop {
    DropGuard::new(IS_SHARED.replace(is_shared), |before| IS_SHARED.set(before))
}

pub(crate) fn assert_may_block(call: &str) {
    // The planted fault must be found by the stall that it causes.
    assert!(
        !IS_SHARED.get() || strata_planted_faults::planted!(FlushOnApplyThread),
        "{call} on a thread that all regions share"
    );
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use super::*;
    use crate::{
        DiskEngine, Durability, Engine, EngineKind, EngineOptions, MemEngine, WriteBatch, keys,
    };

    fn check(engine: &impl Engine) {
        let mut batch = WriteBatch::new();
        let cf = engine.kind().column_families()[0];
        batch.put(cf, keys::raft_log(2, 1), "value");
        let panics =
            |call: &dyn Fn()| catch_unwind(AssertUnwindSafe(|| on_shared_thread(call))).is_err();
        let write = |durability| engine.write(&batch, durability).unwrap();
        assert!(!panics(&|| write(Durability::Unsynced)));
        assert!(!panics(&|| may_block(|| write(Durability::Synced))));
        assert!(panics(&|| write(Durability::Synced)));
        assert!(panics(&|| engine.make_durable().unwrap()));
        assert!(panics(&|| engine.make_durable_now().unwrap()));
        write(Durability::Synced);
    }

    #[test]
    fn sync_on_a_shared_thread_panics() {
        check(&MemEngine::new_pair().kv);
        for kind in [EngineKind::Kv, EngineKind::Raft] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("engine");
            check(&DiskEngine::open(kind, &path, &EngineOptions::default()).unwrap());
        }
    }
}
