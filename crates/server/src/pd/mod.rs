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
#[path = "../../../control/src/leader/coordinate.rs"]
mod coordinate;
mod etcd;
mod keyspace;
#[path = "../../../control/src/leader/mod.rs"]
mod leader;
#[path = "../../../control/src/locator.rs"]
mod locate;
mod lookup;
mod query_region;
#[path = "../../../control/src/store/reporter.rs"]
mod reporter;
#[path = "../../../control/src/leader/response.rs"]
mod response;
#[path = "../../../control/src/leader/restore.rs"]
mod restore;
#[path = "../../../control/src/leader/safe_points.rs"]
mod safe_points;
#[path = "../../../control/src/leader/scatter.rs"]
mod scatter;
#[path = "../../../control/src/leader/scheduling.rs"]
mod scheduling;
mod service;
#[path = "../../../control/src/leader/split.rs"]
mod split;
#[path = "../../../control/src/store/splitter.rs"]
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
