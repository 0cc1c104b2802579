//! Simulated clients: their workloads, operations, requests and retries.

pub(crate) mod calls;
pub(crate) mod clerk;
pub(crate) mod client;
pub(crate) mod client_loop;
pub(crate) mod operation;
pub(crate) mod workload;
