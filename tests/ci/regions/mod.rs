//! Splits, snapshots and the placement of regions.

mod placement;
mod scheduler;
mod sleep;
mod snapshot_broken;
mod split;
