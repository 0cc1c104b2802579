//! Long-running background work: operations on whole regions (`region`), deletion of compacted
//! entries (`log_gc`), and writing log batches (`log_write`).

pub(crate) mod log_gc;
pub(crate) mod log_write;
pub(crate) mod region;
