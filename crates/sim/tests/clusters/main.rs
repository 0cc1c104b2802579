//! Tests of simulated clusters: scenarios of well-known courses, random faults, and guarantees to clients.
//!
//! All are in one program, as compiling the simulator for each file would take longer than the tests.

#[path = "../common/mod.rs"]
mod common;
mod default_swarm;
mod kvraft_3a;
mod kvraft_3b;
mod membership;
mod reads;
mod requests;
mod scheduling;
mod splits;
mod swarm;
mod time_to_live;
mod tinykv_2b;
mod tinykv_2c;
mod tinykv_3b;
mod trace_hashes;
mod whole_clusters;
