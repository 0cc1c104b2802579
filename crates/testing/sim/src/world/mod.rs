//! The simulated environment: time, disks, the network, the event queue and its trace.

pub(crate) mod clock;
pub(crate) mod disk;
pub(crate) mod link;
pub(crate) mod network;
pub(crate) mod queue;
pub(crate) mod trace;
