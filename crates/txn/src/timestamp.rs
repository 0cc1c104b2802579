//! Timestamps of transactions.

use std::fmt;

/// Number of bits in the logical part, which counts timestamps within one millisecond.
const LOGICAL_BITS: u32 = 18;

/// Milliseconds since 1970, shifted left by 18 bits, plus a counter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// A timestamp before all commits. In most requests it means "not set".
    pub const ZERO: Timestamp = Timestamp(0);
    /// A timestamp after all commits. Reading at it returns the latest version.
    pub const MAX: Timestamp = Timestamp(u64::MAX);

    /// Creates a timestamp from its physical and logical parts.
    #[must_use]
    pub fn compose(physical_ms: u64, logical: u64) -> Self {
        Timestamp(
            physical_ms
                .saturating_mul(1 << LOGICAL_BITS)
                .saturating_add(logical),
        )
    }

    /// Returns the physical part, in milliseconds since 1970.
    #[must_use]
    pub fn physical_ms(self) -> u64 {
        self.0 >> LOGICAL_BITS
    }

    pub(crate) fn next(self) -> Self {
        Timestamp(self.0.saturating_add(1))
    }

    pub(crate) fn previous(self) -> Self {
        Timestamp(self.0.saturating_sub(1))
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The safe points of garbage collection, as a store knows them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SafePoints {
    /// The transaction safe point. A transaction that started at or before this point can no longer
    /// acquire locks, so it can be rolled back without a rollback record.
    pub txn: Timestamp,
    /// The GC safe point, which is never greater than `txn`. GC may delete versions that are
    /// visible only to reads before this timestamp.
    pub gc: Timestamp,
}
