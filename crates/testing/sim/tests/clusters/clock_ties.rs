//! One wrong clock, in a cluster in which no majority of clocks can outvote it.
//!
//! Locks and TTLs expire by the time that a leader uses. They last as long as promised if that time
//! never jumps forward, so these scenarios compare every store's time with the true one.

use std::time::Duration;

use strata_sim::{ClientOperation, Cluster, ClusterOptions, Crash, SteadyLoad};

use crate::common::space::settled;
use crate::common::{SECOND, ms};

const ERRORS_MS: [i64; 4] = [-45_000, -8_000, 8_000, 3_600_000];

struct World {
    cluster: Cluster,
    load: SteadyLoad,
    /// The true wall clock at the start of the simulation.
    epoch_ms: i64,
}

impl World {
    fn new(stores: u64) -> Self {
        let options = ClusterOptions {
            wall_spread_ms: 0,
            replicas: stores as u32,
            ..ClusterOptions::new(stores, 1)
        };
        let mut cluster = settled(options.with_scheduling());
        let load = SteadyLoad::start(&mut cluster);
        cluster.run_for(5 * SECOND);
        let epoch_ms = cluster.store(1).clock.now(Duration::ZERO).wall_ms as i64;
        World {
            cluster,
            load,
            epoch_ms,
        }
    }

    fn join(&mut self, error_ms: i64) {
        let id = self.cluster.join_store();
        let exists = |cluster: &Cluster| cluster.store_ids().contains(&id);
        assert!(self.cluster.run_until(60 * SECOND, exists));
        self.cluster.store_mut(id).clock.set_wall_offset(error_ms);
    }

    fn restart(&mut self, id: u64) {
        self.cluster.crash_store(id, Crash::Kill);
        self.cluster.run_for(SECOND);
        self.cluster.start_store(id);
    }

    /// Lets the stores exchange their clock readings, and then checks for twelve seconds that the
    /// time which each uses is within 500 ms of the true time. `error_ms` is only for the failure
    /// message.
    #[track_caller]
    fn assert_true_time(&mut self, stores: &[u64], error_ms: i64) {
        self.cluster.run_for(8 * SECOND);
        for _ in 0..30 {
            self.cluster.run_for(ms(400));
            let now = self.cluster.now();
            for &id in stores {
                let used_ms = self.cluster.store(id).now(now).wall_ms as i64;
                let off_ms = used_ms - self.epoch_ms - now.as_millis() as i64;
                assert!(
                    off_ms.abs() <= 500,
                    "store {id} is {off_ms} ms off, beside a clock that is {error_ms} ms off"
                );
            }
        }
    }

    fn finish(mut self) {
        self.load.stop(&mut self.cluster);
        self.cluster.finish_clean();
    }
}

#[test]
fn cluster_that_grows_keeps_its_time_and_its_ttls() {
    for error_ms in ERRORS_MS {
        let mut world = World::new(1);
        world.join(error_ms);
        world.assert_true_time(&[1, 2], error_ms);
        let end = world.cluster.now() + 30 * SECOND;
        let put = ClientOperation::PutExpiring("k".into(), "v".into(), 30);
        world.cluster.must(put);
        world.join(0);
        world.assert_true_time(&[1, 2, 3], error_ms);
        let left = end - world.cluster.now();
        world.cluster.run_for(left - SECOND);
        assert!(world.cluster.get("k").is_some(), "{error_ms}");
        world.cluster.run_for(3 * SECOND);
        assert!(world.cluster.get("k").is_none(), "{error_ms}");
        world.finish();
    }
}

#[test]
fn two_stores_keep_their_time_through_a_jump_and_restarts_in_turn() {
    for error_ms in ERRORS_MS {
        let mut world = World::new(1);
        world.join(0);
        world.assert_true_time(&[1, 2], 0);
        world.cluster.store_mut(1).clock.set_wall_offset(error_ms);
        world.assert_true_time(&[1, 2], error_ms);
        for id in [2, 1, 2] {
            world.restart(id);
            world.assert_true_time(&[1, 2], error_ms);
        }
        world.finish();
    }
}

#[test]
fn store_that_restarts_while_the_third_is_down_keeps_the_time() {
    for error_ms in ERRORS_MS {
        let mut world = World::new(3);
        world.cluster.store_mut(2).clock.set_wall_offset(error_ms);
        world.assert_true_time(&[1, 2, 3], error_ms);
        world.cluster.crash_store(3, Crash::Power);
        for id in [1, 2] {
            world.restart(id);
            world.assert_true_time(&[1, 2], error_ms);
        }
        world.finish();
    }
}

#[test]
fn fast_clock_that_is_corrected_after_a_common_restart_is_never_adopted() {
    let mut world = World::new(3);
    (1..=3).for_each(|id| world.cluster.crash_store(id, Crash::Power));
    world.cluster.store_mut(2).clock.set_wall_offset(3_600_000);
    (1..=2).for_each(|id| world.cluster.start_store(id));
    world.assert_true_time(&[1], 3_600_000);
    world.cluster.store_mut(2).clock.set_wall_offset(0);
    let epoch_ms = world.epoch_ms as u64;
    let is_ahead = |cluster: &Cluster| {
        let now = cluster.now();
        cluster.store(1).now(now).wall_ms > epoch_ms + now.as_millis() as u64 + 500
    };
    assert!(!world.cluster.run_until(20 * SECOND, is_ahead));
    world.finish();
}

#[test]
fn clock_that_jumps_ahead_is_not_adopted_although_the_other_has_been_slightly_off() {
    for restarts in [false, true] {
        let mut world = World::new(1);
        world.join(-1_000);
        world.assert_true_time(&[1, 2], -1_000);
        world.cluster.store_mut(1).clock.set_wall_offset(3_600_000);
        if restarts {
            world.restart(1);
        }
        // Now neither wall clock shows the time that the stores remember as the cluster's. They
        // therefore use the earlier clock, which is a second slow.
        world.epoch_ms -= 1_000;
        world.assert_true_time(&[1, 2], 3_600_000);
        world.finish();
    }
}

#[test]
fn two_stores_follow_their_clocks_when_both_are_corrected() {
    let mut world = World::new(1);
    world.join(0);
    for step_ms in [60_000, -60_000] {
        for id in [1, 2] {
            world.cluster.run_for(8 * SECOND);
            world.cluster.store_mut(id).clock.step_wall(step_ms);
        }
        world.epoch_ms += step_ms;
        world.assert_true_time(&[1, 2], 0);
    }
    world.finish();
}
