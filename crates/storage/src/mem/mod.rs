//! The in-memory engine for the simulator and tests.
//!
//! Its observable behaviour matches RocksDB. In addition, it can inject faults and simulate a power
//! cut that keeps a random prefix of the unsynced batches.
//!
//! * A write is added to the list of unsynced batches and to the visible maps. A synced write moves
//!   the whole list into the durable maps, as syncing a WAL would.
//! * A read uses the visible maps, or a snapshot's copy of them ([`family`]).
//! * A crash creates a new engine from the durable maps and a prefix of the list. Handles to the
//!   old engine then return `Crashed`.
//!
//! Invariants
//! * Visible state = durable state + all unsynced batches, unless a write has failed.
//! * After a failed write or sync, all further writes are refused (rule
//!   `failed-write-ends-the-process`).

mod corrupt;
mod family;

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::RecursiveRwLock;
use rand::RngExt;
use strata_planted_faults::planted;

use crate::batch::WriteBatch;
use crate::damage::Damage;
use crate::engine::{
    Cf, Direction, Durability, Engine, EngineError, EngineKind, Engines, ReadView, Visitor,
};
use corrupt::CorruptRanges;
use family::Family;

/// Limit on the size of the unsynced batches. Above it, the oldest batches become durable
/// automatically, as if a full memtable were flushed. This bounds the engine's memory.
const UNSYNCED_BYTES_MAX: usize = 64 << 20;

/// A fault to inject once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The next sync fails, whether it is from a synced write or `make_durable`.
    Sync,
    /// The next write fails, synced or not.
    Write,
    /// The next get or scan fails.
    Read,
    /// The next [`Engine::write_at_once`] writes nothing and reports that it would block.
    Busy,
}

/// An in-memory engine. Clones are handles to the same engine.
#[derive(Clone)]
pub struct MemEngine {
    shared: Arc<Shared>,
}

struct Shared {
    kind: EngineKind,
    state: RecursiveRwLock<State>,
    /// Whether each [`Fault`] is armed.
    faults: [AtomicBool; 4],
    damage: Damage,
    corrupt: CorruptRanges,
}

#[derive(Default)]
struct State {
    visible: Arc<[Family]>,
    durable: Vec<Family>,
    unsynced: VecDeque<WriteBatch>,
    unsynced_bytes: usize,
    /// Error message of the first failed write or sync, if any.
    failure: Option<String>,
    crashed: bool,
}

impl MemEngine {
    /// Creates an empty engine.
    #[must_use]
    pub fn new(kind: EngineKind) -> Self {
        let count = kind.column_families().len();
        Self::with_state(kind, vec![Family::new(); count], Default::default())
    }

    /// Creates an empty data engine and an empty Raft engine.
    #[must_use]
    pub fn new_pair() -> Engines<Self> {
        Engines::new(Self::new(EngineKind::Kv), Self::new(EngineKind::Raft))
    }

    /// Injects `fault` once, into the next operation that it applies to.
    pub fn fail_next(&self, fault: Fault) {
        self.shared.faults[fault as usize].store(true, Ordering::Relaxed);
    }

    /// Cancels the faults that have not been triggered yet.
    pub fn forget_faults(&self) {
        for flag in &self.shared.faults {
            flag.store(false, Ordering::Relaxed);
        }
    }

    /// Returns the number of batches that a power cut could lose.
    #[must_use]
    pub fn unsynced_len(&self) -> usize {
        self.shared.state.read().unsynced.len()
    }

    /// Makes the oldest unsynced batches durable, like an automatic memtable flush. `batches` is
    /// their number.
    pub fn sync_oldest(&self, batches: usize) {
        let mut state = self.shared.state.write();
        for _ in 0..batches {
            state.sync_oldest();
        }
    }

    /// Simulates a power cut. Returns a new engine with the synced batches and a random prefix of
    /// the unsynced ones. Afterwards, calls on `self` and its clones return `Crashed`.
    #[must_use]
    pub fn crash(&self, rng: &mut impl RngExt) -> Self {
        let kept = rng.random_range(0..=self.unsynced_len());
        self.crash_keeping(kept)
    }

    /// Simulates killing the process. Nothing is lost, because the operating system still writes
    /// the unsynced data.
    #[must_use]
    pub fn kill(&self) -> Self {
        self.crash_keeping(self.unsynced_len())
    }

    /// Like [`MemEngine::crash`], but keeps the first `kept` unsynced batches. If there are fewer
    /// than `kept`, all of them are kept.
    #[must_use]
    pub fn crash_keeping(&self, kept: usize) -> Self {
        let mut state = self.shared.state.write();
        let mut old = std::mem::take(&mut *state);
        state.crashed = true;
        for batch in old.unsynced.iter().take(kept) {
            family::apply(&mut old.durable, batch.changes());
        }
        if planted!(AppliedAheadOfData) && self.shared.kind == EngineKind::Kv {
            // Planted fault: the column families are not flushed together (violates rule
            // `atomic-flush`).
            let lost = old.unsynced.iter().skip(kept).flat_map(WriteBatch::changes);
            family::apply(
                &mut old.durable,
                lost.filter(|change| change.cf() == Cf::Raft),
            );
        }
        let damaged = (self.damage(), self.shared.corrupt.clone());
        Self::with_state(self.shared.kind, old.durable, damaged)
    }

    /// Returns an independent engine with the synced batches, like a snapshot of the disk. It has
    /// no faults or damage.
    #[must_use]
    pub fn copy(&self) -> Self {
        let durable = self.shared.state.read().durable.clone();
        Self::with_state(self.shared.kind, durable, Default::default())
    }

    fn with_state(
        kind: EngineKind,
        durable: Vec<Family>,
        (damage, corrupt): (Damage, CorruptRanges),
    ) -> Self {
        let visible = durable.clone().into();
        Self {
            shared: Arc::new(Shared {
                kind,
                state: RecursiveRwLock::new(State {
                    visible,
                    durable,
                    ..State::default()
                }),
                faults: Default::default(),
                damage,
                corrupt,
            }),
        }
    }

    /// Returns a view of the durable state. Injected faults do not affect it.
    #[must_use]
    pub fn durable(&self) -> MemDurable<'_> {
        MemDurable { engine: self }
    }
}

impl Shared {
    fn take_fault(&self, fault: Fault) -> bool {
        self.faults[fault as usize].swap(false, Ordering::Relaxed)
    }

    fn check_family(&self, cf: Cf) -> Result<(), EngineError> {
        if cf.engine() == self.kind {
            Ok(())
        } else {
            Err(EngineError::ForeignColumnFamily {
                engine: self.kind,
                cf,
            })
        }
    }

    fn check_writable(&self, state: &State) -> Result<(), EngineError> {
        let engine = self.kind;
        if state.crashed {
            return Err(EngineError::Crashed { engine });
        }
        match &state.failure {
            Some(first) => Err(EngineError::Poisoned {
                engine,
                first: first.clone(),
            }),
            None => Ok(()),
        }
    }

    /// Records the first failure and returns it.
    fn fail(&self, state: &mut State, detail: &str) -> EngineError {
        state.failure = Some(detail.to_owned());
        EngineError::WriteFailed {
            engine: self.kind,
            detail: detail.to_owned(),
        }
    }

    fn sync(&self, state: &mut State) -> Result<(), EngineError> {
        crate::shared_thread::assert_may_block("a sync");
        if self.take_fault(Fault::Sync) {
            return Err(self.fail(state, "injected failure of a sync"));
        }
        while state.sync_oldest() {}
        Ok(())
    }

    fn check_readable(&self, state: &State, cf: Cf) -> Result<(), EngineError> {
        self.check_family(cf)?;
        let engine = self.kind;
        if state.crashed {
            return Err(EngineError::Crashed { engine });
        }
        if self.take_fault(Fault::Read) {
            let detail = "injected failure of a read".to_owned();
            return Err(EngineError::ReadFailed { engine, detail });
        }
        Ok(())
    }

    fn get(
        &self,
        snapshot: Option<&[Family]>,
        cf: Cf,
        key: &[u8],
    ) -> Result<Option<Bytes>, EngineError> {
        let state = self.state.read();
        self.check_readable(&state, cf)?;
        self.check_key(cf, key)?;
        Ok(snapshot.unwrap_or(&state.visible)[cf.position()]
            .get(key)
            .cloned())
    }

    fn scan(
        &self,
        snapshot: Option<&[Family]>,
        cf: Cf,
        range: (&[u8], Option<&[u8]>),
        direction: Direction,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        let state = self.state.read();
        self.check_readable(&state, cf)?;
        let family = &snapshot.unwrap_or(&state.visible)[cf.position()];
        self.scan_to_corruption(cf, range, direction, |range| {
            family::scan(family, range, direction, visit)
        })
    }
}

impl State {
    /// Makes the oldest unsynced batch durable. Returns false if there is none.
    fn sync_oldest(&mut self) -> bool {
        let Some(batch) = self.unsynced.pop_front() else {
            return false;
        };
        self.unsynced_bytes -= batch.approximate_bytes();
        family::apply(&mut self.durable, batch.changes());
        true
    }

    fn remember_unsynced(&mut self, batch: &WriteBatch) {
        if !batch.is_empty() {
            self.unsynced_bytes += batch.approximate_bytes();
            self.unsynced.push_back(batch.clone());
        }
    }
}

impl ReadView for MemEngine {
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.shared.get(None, cf, key)
    }

    fn scan(
        &self,
        cf: Cf,
        start: &[u8],
        end: Option<&[u8]>,
        direction: Direction,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        self.shared.scan(None, cf, (start, end), direction, visit)
    }
}

impl Engine for MemEngine {
    type Snapshot = MemSnapshot;

    fn kind(&self) -> EngineKind {
        self.shared.kind
    }

    fn write(&self, batch: &WriteBatch, durability: Durability) -> Result<(), EngineError> {
        let shared = &self.shared;
        for change in batch.changes() {
            shared.check_family(change.cf())?;
        }
        let mut state = shared.state.write();
        shared.check_writable(&state)?;
        if shared.take_fault(Fault::Write) {
            return Err(shared.fail(&mut state, "injected failure of a write"));
        }
        // From this point the batch may or may not survive a power cut, even if the sync below
        // fails.
        state.remember_unsynced(batch);
        if durability == Durability::Synced {
            shared.sync(&mut state)?;
        }
        while state.unsynced_bytes > UNSYNCED_BYTES_MAX && state.sync_oldest() {}
        family::apply(Arc::make_mut(&mut state.visible), batch.changes());
        Ok(())
    }

    fn write_at_once(&self, batch: &WriteBatch) -> Result<bool, EngineError> {
        if self.shared.take_fault(Fault::Busy) {
            return Ok(false);
        }
        self.write(batch, Durability::Unsynced).map(|()| true)
    }

    fn make_durable(&self) -> Result<(), EngineError> {
        let mut state = self.shared.state.write();
        self.shared.check_writable(&state)?;
        self.shared.sync(&mut state)
    }

    /// Returns true for the data engine. This mirrors the RocksDB data engine, which has no WAL.
    fn is_durable_by_flush(&self) -> bool {
        self.shared.kind == EngineKind::Kv
    }

    fn get_durable(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.durable().get(cf, key)
    }

    fn damage(&self) -> Damage {
        self.shared.damage.clone()
    }

    fn snapshot(&self) -> MemSnapshot {
        MemSnapshot {
            shared: self.shared.clone(),
            families: self.shared.state.read().visible.clone(),
        }
    }
}

impl std::fmt::Debug for MemEngine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "MemEngine({})", self.shared.kind)
    }
}

/// A view of the currently synced state of a [`MemEngine`].
#[derive(Clone, Copy, Debug)]
pub struct MemDurable<'a> {
    engine: &'a MemEngine,
}

impl ReadView for MemDurable<'_> {
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.engine.shared.check_family(cf)?;
        let state = self.engine.shared.state.read();
        Ok(state.durable[cf.position()].get(key).cloned())
    }

    fn scan(
        &self,
        cf: Cf,
        start: &[u8],
        end: Option<&[u8]>,
        direction: Direction,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        self.engine.shared.check_family(cf)?;
        let state = self.engine.shared.state.read();
        let family = &state.durable[cf.position()];
        let _: ControlFlow<()> = family::scan(family, (start, end), direction, visit);
        Ok(())
    }
}

/// A point-in-time view of a [`MemEngine`].
#[derive(Clone)]
pub struct MemSnapshot {
    shared: Arc<Shared>,
    families: Arc<[Family]>,
}

impl ReadView for MemSnapshot {
    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.shared.get(Some(&self.families), cf, key)
    }

    fn scan(
        &self,
        cf: Cf,
        start: &[u8],
        end: Option<&[u8]>,
        direction: Direction,
        visit: Visitor<'_>,
    ) -> Result<(), EngineError> {
        self.shared
            .scan(Some(&self.families), cf, (start, end), direction, visit)
    }
}

#[cfg(test)]
mod tests;
