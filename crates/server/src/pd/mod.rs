//! The scheduler's side of a node: leading it, finding its leader, and PD's protocol.
//!
//! Lead     When this store leads region 1, [`SchedulerLeader`] holds directory, reports and
//!          timestamps; it is loaded anew for each term (`leadership`).
//! Locate   Every node answers unary calls by asking the leader, for at most
//!          `scheduler.forward-time`; a forwarded call is never forwarded again (`locate`).
//! Report   Each store reports the regions that it leads to the leader of region 1
//!          (`reporter`).
//! Schedule The leader ticks the scheduler and replicates changes of the store list (`scheduling`).
//! Serve    `pdpb.PD` (`service`), its timestamps (`timestamps`) and streams of lookups
//!          (`query_region`); `keyspacepb.Keyspace` (`keyspace`).
//! GC       The leader coordinates transactions (`coordinate`); clients move safe points (`safe_points`, `etcd`).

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

/// The version of TiKV whose protocol the nodes speak. Clients ask for it: API v2 needs 6.1 with some.
pub(crate) const TIKV_VERSION: &str = "8.5.0";
