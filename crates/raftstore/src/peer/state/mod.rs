//! The types that make up a peer's state. None of them depends on `Peer`.

pub(crate) mod addresses;
pub(crate) mod admin;
pub(crate) mod apply_indexes;
pub(crate) mod install;
pub(crate) mod lag_marks;
pub(crate) mod log_gc;
pub(crate) mod merge;
pub(crate) mod reads;
pub(crate) mod ready;
pub(crate) mod recovery;
pub(crate) mod report;
pub(crate) mod size;
pub(crate) mod sleep;
pub(crate) mod snapshot_sends;
pub(crate) mod stale;
pub(crate) mod writes;
