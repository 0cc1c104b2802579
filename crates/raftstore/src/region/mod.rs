//! Operations on a region as a whole: on its replicas, range and data. Each module contains one
//! operation with all its steps across the peer, apply shard, store FSM and workers. The steps are
//! methods of `Peer`, `Shard` and `StoreFsm`, and are called from the event handlers of these
//! types.

pub(crate) mod create;
pub(crate) mod destroy;
pub(crate) mod snapshot;
pub(crate) mod stale_peer;
