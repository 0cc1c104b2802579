//! Scripted sequences, which test single rules without depending on a seed.

mod copies;
mod cut_off;
mod drained;
mod reverted;

use crate::assert_clean;
use crate::world::World;

/// Returns whether the running node `index` has dialed the current process of the node `other`.
fn has_dialed(world: &World, index: usize, other: usize) -> bool {
    let dialed = &world.nodes[index].running.as_ref().unwrap().dialed;
    dialed.contains_key(&world.nodes[other].cluster().unwrap().boot())
}

/// Returns the reasons for which a running node has recently refused strangers.
fn refusals(world: &World, index: usize) -> String {
    let now = world.network.lock().now;
    world.nodes[index]
        .cluster()
        .unwrap()
        .strangers(now)
        .concat()
}
