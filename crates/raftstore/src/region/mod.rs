//! Operations on a region as a whole: on its replicas, range and data. Each module contains all
//! steps of one operation, whether they run in the peer, the apply shard, the store FSM or a
//! worker. The steps are methods of `Peer`, `Shard` and `StoreFsm`, and are called from the event
//! handlers of these types.

pub(crate) mod create;
pub(crate) mod destroy;
pub(crate) mod snapshot;
pub(crate) mod stale_peer;
