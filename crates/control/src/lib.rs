//! The control plane of a node. It makes the node's decisions that concern the whole cluster rather
//! than a single region.
//!
//! The code is asynchronous, but has no runtime of its own. It reaches clocks, the local store,
//! disks and other stores only through a [`Host`], which both the server and the simulator
//! implement.
//!
//! Each module depends only on those below it.
//!
//! | module | responsibility |
//! |---|---|
//! | `control` | [`Control`]: the entry points for calls, and the background tasks |
//! | `keyspaces` | creating, loading and deleting keyspaces |
//! | `store` | what every store does: reports, splits, evacuation, and watching its disk and clock |
//! | `locator` | finding the leader of region 1, and forwarding calls to it |
//! | `leader` | what the leader of region 1 does during its term |
//! | `context` | the host, membership and settings that the modules above share |
//! | `usage` | this store's part of the size and load of each prefix and keyspace |
//! | `health` | one [`Verdict`] on each store, from pulses and measurements |
//! | `membership` | [`Cluster`]: the members, the cluster-wide decisions, handshakes and joins |
//! | `host`, `calls`, `sizes` | the [`Host`], estimates of its data, and the calls that the leader of region 1 serves |

pub mod calls;
mod context;
mod control;
mod health;
mod host;
mod keyspaces;
mod leader;
mod locator;
pub mod membership;
pub mod old_words;
mod sizes;
mod store;
mod usage;

pub use calls::{Call, CallError, Origin, Reply, SystemCall};
pub use context::Options;
pub use control::Control;
pub use health::{Condition, Diagnosis, Link, Problem, Verdict};
pub use host::{Caller, Clock, DiskUsage, Host, LogSyncs, Observation, StoreInput, within};
pub use keyspaces::RegionLeaders;
pub use leader::{Leader, SPLIT_KEYS_MAX, response};
pub use locator::LeaderAt;
pub use membership::Cluster;
pub use sizes::DataSizes;
pub use store::{DamagedStore, StoreReports, space_floor};
