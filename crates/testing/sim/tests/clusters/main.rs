//! Tests of simulated clusters: fixed scenarios, random faults, and the guarantees that clients
//! rely on.
//!
//! All of them are in one test binary, because compiling the simulator once for each file would
//! take longer than running the tests.

mod access;
mod addresses;
mod advice;
mod bulk_data;
mod clock_ties;
mod clocks;
#[path = "../common/mod.rs"]
mod common;
mod conditions;
mod control_plane;
mod copies;
mod damage;
mod default_swarm;
mod expiry;
mod feed;
mod gateways;
mod history;
mod idle_watches;
mod isolation;
mod leader_placement;
mod liveness;
mod lock_outages;
mod lock_waits;
mod membership;
mod merge_policy;
mod merge_protocol;
mod partitions;
mod pushed_watches;
mod quotas;
mod raw_client;
mod read_rounds;
mod reads;
mod rebuild;
mod replicas;
mod requests;
mod restarts;
mod reverted_commits;
mod reverts;
mod runners;
mod scheduling;
mod sessions;
mod sleep;
mod slow_elections;
mod slow_flushes;
mod snapshots;
mod space;
mod splits;
mod survival;
mod time_to_live;
mod trace_hashes;
mod walks;
mod whole_clusters;
mod workloads;
mod zones;

// The C library's allocator would take a seventh of a simulation's time.
use strata_allocator as _;
