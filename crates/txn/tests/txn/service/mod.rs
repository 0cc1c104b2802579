//! Tests of what the service adds to the commands: ordering, lock waits, admission and garbage
//! collection.

mod admission;
mod client_gc;
mod collection;
mod demands;
mod expiry;
mod fairness;
mod fast_clocks;
mod granted;
mod leases;
mod leftovers;
mod lock_waits;
mod many_regions;
mod ordering;
mod planted;
mod ranges;
mod rounds;
mod settling;
mod sweep;
mod timestamps;
mod work;
