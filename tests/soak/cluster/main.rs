//! Membership, crashes, overload, slow links, splits and snapshots.

mod browser;
mod clerk;
mod crash;
mod membership;
mod overload;
mod overload_spike;
mod revert;
mod slow_network;
mod snapshot_broken;
mod snapshot_rejoin;
mod split;
