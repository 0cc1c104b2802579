//! A snapshot that counts the reads made from it, and can simulate data that is not cached.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use strata_storage::{Cf, Direction, EngineError, MemSnapshot, ReadView, Visitor};

/// Counts of engine reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Work {
    /// The number of gets, plus the number of scans started.
    pub seeks: usize,
    /// Records that scans have visited.
    pub records: usize,
    /// Scans of the write records of either API.
    pub write_scans: usize,
}

pub struct CountingView {
    pub snapshot: MemSnapshot,
    pub work: Arc<Mutex<Work>>,
    pub is_cached: bool,
}

impl CountingView {
    fn check_cached(&self) -> Result<(), EngineError> {
        self.is_cached.then_some(()).ok_or(EngineError::NotCached)
    }
}

impl ReadView for CountingView {
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.work.lock().seeks += 1;
        self.snapshot.get(cf, key)
    }

    fn get_cached(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.check_cached()?;
        self.get(cf, key)
    }

    fn scan(
        &self,
        cf: Cf,
        start: &[u8],
        end: Option<&[u8]>,
        direction: Direction,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        self.work.lock().seeks += 1;
        self.work.lock().write_scans += usize::from(matches!(cf, Cf::Write | Cf::Write2));
        self.snapshot
            .scan(cf, start, end, direction, &mut |key, value| {
                self.work.lock().records += 1;
                visit(key, value)
            })
    }

    fn scan_cached(
        &self,
        cf: Cf,
        start: &[u8],
        end: Option<&[u8]>,
        direction: Direction,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        self.check_cached()?;
        self.scan(cf, start, end, direction, visit)
    }
}
