//! Long-running background work: operations on whole regions (`region`), deletion of compacted
//! entries (`log_gc`), and writing log batches (`log_write`). `snapshot_throttle` slows snapshots
//! down while they delay writes.

pub(crate) mod log_gc;
pub(crate) mod log_write;
pub(crate) mod region;
pub(crate) mod snapshot_throttle;
