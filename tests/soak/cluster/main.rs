//! Membership, crashes, overload, splits and snapshots.

mod browser;
mod clerk;
mod crash;
mod membership;
mod overload;
mod revert;
mod snapshot_broken;
mod split;
mod uplinks;
