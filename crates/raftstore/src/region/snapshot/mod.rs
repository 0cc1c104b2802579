//! Snapshots: a follower that needs compacted entries receives the region's data instead.
//!
//! `send` is the leader's side, and `install` is the follower's. `reservation` keeps other regions
//! out of the snapshot's range until the snapshot is installed.

pub(crate) mod install;
pub(crate) mod reservation;
pub(crate) mod send;
