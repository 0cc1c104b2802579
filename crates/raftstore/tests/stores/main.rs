//! Tests of complete stores that run in one process, covering client requests, durability and the
//! interaction between stores. The tests share one binary, because compiling and linking a binary
//! per file takes longer than running them.

mod common;
mod compaction;
mod failed_sync;
mod membership;
mod planted;
mod refusals;
mod sessions;
mod snapshots;
mod split;
mod stepped;
mod threads;
mod waiting;
mod wires;
