//! Tests of complete stores in one process: their guarantees to clients, to the disk and to other
//! stores. The tests share one binary, because compiling and linking one per file takes longer than
//! running them.

mod common;
mod compaction;
mod failed_sync;
mod membership;
mod random_faults;
mod refusals;
mod sessions;
mod snapshots;
mod split;
mod stepped;
mod threads;
mod waiting;
mod wires;
