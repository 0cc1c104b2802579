//! PD's protocol. Every node serves it, and passes the calls to the control plane.
//!
//! `service`, `timestamps` and `query_region` serve `pdpb.PD`, `keyspace` serves
//! `keyspacepb.Keyspace`, and `etcd` serves the two etcd calls that clients make on PD's port.

mod batch_scan;
mod etcd;
mod header;
mod keyspace;
mod query_region;
mod service;
mod timestamps;

pub use service::PdService;

/// The TiKV version whose protocol the nodes implement. Some clients require at least 6.1 for API
/// v2.
pub const TIKV_VERSION: &str = "8.5.0";
