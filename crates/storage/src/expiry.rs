//! Decides which expired raw values the engine may drop in the background.
//!
//! A value that has expired according to its region's clock reads as absent, so compaction may drop
//! it. But compaction must never drop a value that a reader can still see. This could happen in two
//! ways: RocksDB's compaction filters ignore open snapshots, and an unsynced region clock may move
//! back after a power cut. The store therefore periodically publishes its synced region clocks.
//! Each published set of clocks is a *publication*, and this module decides when compaction may use
//! it.
//!
//! 1. The caller publishes a lookup function from key to region clock. All of its clocks are
//!    already synced in the data engine.
//! 2. While an engine snapshot taken before that publication is open, the previous publication
//!    stays in use.
//! 3. Each compaction takes the newest usable publication and drops the values that have expired
//!    according to it.
//!
//! Invariants
//! * A dropped value reads as absent in every open snapshot: the snapshot was taken after the
//!   clocks in use were published, and clocks never move back, so the value has expired for the
//!   snapshot too.
//! * A value is kept if no clocks were published, if it belongs to no region, or if it cannot be
//!   decoded.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::engine::Cf;
use crate::engine_range::EngineRange;
use crate::keys::DATA_PREFIX;
use crate::raw_value;

/// Maps a column family and engine key to the clock of the region that contains the key. The result
/// is the region clock as last synced in the data engine, in Unix milliseconds. The function
/// returns `None` if the key belongs to no live region, or if its region is installing a snapshot;
/// the key is then kept. The function is called on RocksDB's threads and must not panic.
pub type ExpiryLookup = dyn Fn(Cf, &[u8]) -> Option<u64> + Send + Sync;

/// A key range in which the SST files contain expired values. Expiry is judged by the wall clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpiredRange {
    /// The range.
    pub range: EngineRange,
    /// The values can be dropped once the region clock reaches this time.
    pub expired_at_ms: u64,
    /// Whether enough values have expired to justify a compaction.
    pub is_due: bool,
}

/// Maximum number of publications that wait for older snapshots to close. At the limit, a new
/// publication replaces the newest waiting one.
const WAITING_MAX: usize = 2;

/// Decides which published region clocks compaction may use to drop expired values. Newly published
/// clocks become usable once all engine snapshots taken before them are closed. Clones are handles
/// to the same registry.
#[derive(Clone, Default)]
pub struct ExpiryClocks {
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// The number that the next snapshot will get.
    next: u64,
    open: BTreeSet<u64>,
    in_use: Option<Arc<ExpiryLookup>>,
    /// Publications that are waiting for older snapshots to close, oldest first. Each is paired
    /// with the number of the first snapshot taken after it was published.
    waiting: VecDeque<(u64, Arc<ExpiryLookup>)>,
}

impl State {
    fn promote(&mut self) {
        let oldest_open = self.open.first().copied().unwrap_or(u64::MAX);
        while let Some((_, clocks)) = self
            .waiting
            .pop_front_if(|(fence, _)| *fence <= oldest_open)
        {
            self.in_use = Some(clocks);
        }
    }
}

/// Held by an engine snapshot. While it exists, compaction does not use region clocks that were
/// published after the snapshot was taken.
pub struct SnapshotGuard {
    clocks: ExpiryClocks,
    number: u64,
}

impl Drop for SnapshotGuard {
    fn drop(&mut self) {
        self.clocks.state.lock().open.remove(&self.number);
    }
}

impl ExpiryClocks {
    /// Creates a registry with no publications and no open snapshots.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Registers a snapshot. Call this *before* the engine takes the snapshot, so that any clocks
    /// published between the two steps stay unused until the snapshot closes.
    #[must_use]
    pub fn register_snapshot(&self) -> SnapshotGuard {
        let mut state = self.state.lock();
        let number = state.next;
        state.next += 1;
        state.open.insert(number);
        drop(state);
        SnapshotGuard {
            clocks: self.clone(),
            number,
        }
    }

    /// Publishes newer region clocks, all of which must be synced in the data engine.
    pub fn publish(&self, clocks: Arc<ExpiryLookup>) {
        let mut state = self.state.lock();
        state.promote();
        // If too many publications are waiting, replace the newest one. The oldest must stay: if it
        // were replaced, a series of overlapping snapshots could keep all publications waiting
        // forever.
        if state.waiting.len() >= WAITING_MAX {
            state.waiting.pop_back();
        }
        let fence = state.next;
        state.waiting.push_back((fence, clocks));
        state.promote();
    }

    /// Returns the newest clocks that may be used to drop values.
    #[must_use]
    pub fn usable(&self) -> Option<Arc<ExpiryLookup>> {
        let mut state = self.state.lock();
        state.promote();
        state.in_use.clone()
    }

    /// Returns the number that the next snapshot will get.
    pub(crate) fn next_snapshot(&self) -> u64 {
        self.state.lock().next
    }

    /// Returns whether any open snapshot has a number below `number`.
    pub(crate) fn has_snapshot_below(&self, number: u64) -> bool {
        let state = self.state.lock();
        state.open.first().is_some_and(|oldest| *oldest < number)
    }
}

/// Returns whether compaction may drop `value`, which is stored under `key`. It may do so if the
/// value has expired according to `clocks`.
#[must_use]
pub fn may_drop(clocks: &ExpiryLookup, cf: Cf, key: &[u8], value: &[u8]) -> bool {
    if key.first() != Some(&DATA_PREFIX) {
        return false;
    }
    match raw_value::decode(value) {
        Ok(value) if value.expires_at_ms.is_some() => {
            clocks(cf, key).is_some_and(|clock_ms| value.is_expired(clock_ms))
        }
        Ok(_) | Err(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl ExpiryClocks {
        /// Returns the number of open snapshots.
        pub(crate) fn open_snapshots(&self) -> usize {
            self.state.lock().open.len()
        }
    }

    fn fixed(clock_ms: u64) -> Arc<ExpiryLookup> {
        Arc::new(move |_, _| Some(clock_ms))
    }

    fn in_use(clocks: &ExpiryClocks) -> Option<u64> {
        clocks.usable().and_then(|lookup| lookup(Cf::Raw, b"zk"))
    }

    #[test]
    fn published_clocks_are_not_used_until_older_snapshots_close() {
        let clocks = ExpiryClocks::new();
        assert_eq!(in_use(&clocks), None);
        clocks.publish(fixed(1));
        assert_eq!(in_use(&clocks), Some(1));
        let old = clocks.register_snapshot();
        clocks.publish(fixed(2));
        assert_eq!(
            in_use(&clocks),
            Some(1),
            "the open snapshot predates clock 2"
        );
        let young = clocks.register_snapshot();
        clocks.publish(fixed(3));
        drop(old);
        assert_eq!(in_use(&clocks), Some(2));
        drop(young);
        assert_eq!(in_use(&clocks), Some(3));
        assert_eq!(clocks.open_snapshots(), 0);
    }

    #[test]
    fn new_clocks_become_usable_even_if_some_snapshot_is_always_open() {
        let clocks = ExpiryClocks::new();
        let mut open = clocks.register_snapshot();
        for clock in 1..100 {
            clocks.publish(fixed(clock));
            clocks.publish(fixed(clock));
            // Open the next snapshot before closing the previous one, so that one is always open.
            let next = clocks.register_snapshot();
            drop(std::mem::replace(&mut open, next));
            assert_eq!(in_use(&clocks), Some(clock));
        }
    }

    #[test]
    fn ttl_filter_keeps_values_that_may_be_visible() {
        let lookup = |_: Cf, key: &[u8]| (key == b"zlive").then_some(1000);
        let value = |expiry| raw_value::encode(b"v", expiry);
        let drops = |key: &[u8], value: &[u8]| may_drop(&lookup, Cf::Raw, key, value);
        assert!(drops(b"zlive", &value(Some(1000))));
        assert!(!drops(b"zlive", &value(Some(1001))));
        assert!(!drops(b"zlive", &value(None)));
        assert!(!drops(b"zother", &value(Some(1))), "no live region");
        assert!(!drops(b"zlive", b"\x07damaged"));
        assert!(!drops(b"live", &value(Some(1))));
    }
}
