//! Draws the delays of threads and disks, and the choices between a fast and a slow path.
//!
//! These draws decide the order of concurrent events. A script that prints its events would
//! therefore change whenever unrelated code consumed one more random number. With
//! [`fixed_timing`](crate::ClusterOptions::fixed_timing), each draw has only one result.

use std::time::Duration;

use rand::RngExt;

use crate::cluster::Cluster;
use crate::world::network::between;

impl Cluster {
    /// Draws a duration within the inclusive bounds. With fixed timing, it is the lower bound.
    pub(crate) fn draw_time(&mut self, bounds: (Duration, Duration)) -> Duration {
        match self.options.fixed_timing {
            true => bounds.0,
            false => between(&mut self.rng, bounds),
        }
    }

    /// Returns true with this probability. With fixed timing, it returns false.
    pub(crate) fn draw_chance(&mut self, probability: f64) -> bool {
        !self.options.fixed_timing && self.rng.random_bool(probability)
    }
}
