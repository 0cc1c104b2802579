//! Tests with limits on elapsed time, or that need the default election timeout. They run one at a
//! time, on an idle machine.

mod aged;
mod connections;
mod overload;
mod overload_spike;
mod snapshot_rejoin;
mod why;
