//! The scheduler's part of a node: leading the scheduler, finding its leader, and serving PD's
//! protocol.
//!
//! * `leader`: while this store leads region 1, a [`SchedulerLeader`] holds the region directory,
//!   the reports and the timestamp oracle. It is reloaded for each term.
//! * `locate`: every node serves unary calls by forwarding them to the leader, for at most
//!   `scheduler.forward-time`. A call is never forwarded twice.
//! * `reporter`: each store reports the regions that it leads to the leader of region 1.
//! * `scheduling`: the leader ticks the scheduler and replicates changes to the store list.
//! * `service`, `timestamps` and `query_region` serve `pdpb.PD`, and `keyspace` serves
//!   `keyspacepb.Keyspace`.
//! * `coordinate`: the leader coordinates transactions. Clients use safe points through
//!   `safe_points` and `etcd`.

mod batch_scan;
mod coordinate;
mod etcd;
mod keyspace;
mod leader;
mod locate;
mod lookup;
mod query_region;
mod reporter;
mod response;
mod restore;
mod safe_points;
mod scatter;
mod scheduling;
mod service;
mod split;
pub(crate) mod splitter;
mod timestamps;

pub(crate) use etcd::EtcdService;
pub(crate) use keyspace::KeyspaceService;
pub(crate) use leader::SchedulerLeader;
pub(crate) use locate::{Locator, forwarding, is_forwarded, marked};
pub(crate) use reporter::{ReportQueue, Reporter};
pub(crate) use service::PdService;

/// The TiKV version whose protocol the nodes implement. Some clients require at least 6.1 for API
/// v2.
pub(crate) const TIKV_VERSION: &str = "8.5.0";
