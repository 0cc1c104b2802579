//! Nodes that fail, join, leave or run out of resources.

mod advice;
mod connection_leak;
mod crash;
mod forget;
mod health;
mod joins;
mod membership;
mod memory_limit;
mod names;
mod quorum;
mod revert;
mod slow_network;
mod strangers;
mod wall_clock;
mod wildcard;
