//! Messages between the components of a store. Each component is a separate state machine, and runs
//! on its own thread or task.
//!
//! | from | to | contents |
//! |---|---|---|
//! | driver | shard, and back | events for a shard, and the actions that it requests (`shard`) |
//! | shard | apply shard, and back | committed entries, and the results of applying them (`apply`) |
//! | shard | worker, and back | snapshots, size checks, range clearing, log deletion (`job`) |
//! | shard | store FSM, and back | creation, changes and removal of regions (`store`) |

pub(crate) mod apply;
pub(crate) mod job;
pub(crate) mod shard;
pub(crate) mod split;
pub(crate) mod store;
