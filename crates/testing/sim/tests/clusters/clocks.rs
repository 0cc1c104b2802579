//! Locks and dates, measured in true time, while a clock jumps or is slewed, and region 1 changes its leader.

use std::time::Duration;

use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use strata_client::internal::moment::Moment;
use strata_client::txn::{Check, Conditional, LockError};
use strata_client::{Timestamp, TxnClient};
use strata_mutator::by_tier;
use strata_raftstore::{RequestBody, SYSTEM_REGION_ID};
use strata_sim::{CallOptions, Cluster, SteadyLoad};

use crate::common::feed::{OWN, calm};
use crate::common::{SECOND, ms, seeds_or};

/// Errors just within the tolerance, just beyond the grace period, and far beyond it.
const ERRORS_MS: [i64; 7] = [0, 490, -490, 2_500, 30_000, -30_000, 3_600_000];
const STEPS: usize = 8;
/// The rate at which chrony corrects a clock, in microseconds per second.
const CHRONY_RATE: i64 = 83_333;

struct World {
    cluster: Cluster,
    client: TxnClient,
    rng: ChaCha8Rng,
    _load: SteadyLoad,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut cluster = calm(seed, 0, |txn, feed| {
            (txn.life_time_ms, feed.interval_ms) = (3_600_000, 1_000)
        });
        (1..=3).for_each(|id| cluster.store_mut(id).clock.set_wall_offset(0));
        cluster.run_for(10 * SECOND);
        World {
            client: cluster.feed_client().0,
            _load: SteadyLoad::start(&mut cluster),
            cluster,
            rng: ChaCha8Rng::seed_from_u64(seed),
        }
    }

    /// Sets the clock of store 1, and moves region 1's leader to or from it.
    fn disturb(&mut self, errors_ms: &[i64]) {
        let cluster = &mut self.cluster;
        cluster
            .store_mut(1)
            .clock
            .set_wall_offset(*errors_ms.choose(&mut self.rng).unwrap());
        let leader = cluster.leader_of(SYSTEM_REGION_ID).unwrap();
        let to_store_id = if leader == 1 {
            self.rng.random_range(2..=3)
        } else {
            1
        };
        let body = RequestBody::TransferLeader { to_store_id };
        cluster.call(leader, SYSTEM_REGION_ID, body, &CallOptions::default());
        assert!(cluster.run_until(5 * SECOND, |it| {
            it.leader_of(SYSTEM_REGION_ID)
                .is_some_and(|new| new != leader)
        }));
    }

    /// Slews the clocks of these stores for some time.
    fn slew(&mut self, ids: &[u64], rate: i64, time: Duration) {
        for (rate, time) in [(rate, time), (0, 3 * SECOND)] {
            let now = self.cluster.now();
            for id in ids {
                self.cluster.store_mut(*id).clock.set_slew(now, rate);
            }
            self.cluster.run_for(time);
        }
    }

    /// Makes all clocks fast. The leader then changes, so that no reading shows since when they are.
    fn make_fast(&mut self, error_ms: i64) {
        (1..=3).for_each(|id| self.cluster.store_mut(id).clock.set_wall_offset(error_ms));
        self.cluster.run_for(3 * SECOND);
        self.disturb(&[error_ms]);
        self.cluster.run_for(5 * SECOND);
    }

    fn acquire(&mut self, owner: usize) -> Result<u64, LockError> {
        let client = self.client.clone();
        self.cluster.run_client(async move {
            client
                .acquire_lock(OWN.as_bytes(), &owner.to_string(), 6 * SECOND)
                .await
        })
    }

    fn write(&mut self, token: Option<u64>) -> Option<Timestamp> {
        let checks = Vec::from_iter(token.map(|token| Check::Lock {
            key: OWN.into(),
            token,
        }));
        let (client, writes) = (self.client.clone(), [(format!("{OWN}k").into(), None)]);
        match self
            .cluster
            .run_client(async move { client.write_if(&checks, &writes).await.unwrap() })
        {
            Conditional::Committed(timestamp) => Some(timestamp),
            Conditional::Failed(_) => None,
        }
    }

    /// Notes the true date, between two writes.
    fn note_date(&mut self, offset_ms: i64) -> (Timestamp, i64, Timestamp) {
        let before = self.write(None).unwrap();
        // Corrections of a clock are only as exact as the delay of a ping.
        self.cluster.run_for(ms(50));
        let date_ms = self.cluster.store(2).clock.now(self.cluster.now()).wall_ms as i64;
        self.cluster.run_for(ms(200));
        (before, date_ms - offset_ms, self.write(None).unwrap())
    }

    /// Returns false if the date is refused.
    fn check_date(&mut self, (before, date_ms, after): (Timestamp, i64, Timestamp)) -> bool {
        let client = self.client.clone();
        let Ok(time) = self
            .cluster
            .run_client(async move { Moment::Date(date_ms).convert(&client, None).await })
        else {
            return false;
        };
        let found = time.resolve(after);
        assert!(
            (before..after).contains(&found),
            "seed {}: {date_ms} is {found:?}, not in {before:?}..{after:?}",
            self.cluster.options.seed
        );
        true
    }
}

#[test]
fn one_wrong_clock_of_three_shortens_no_lock() {
    for seed in seeds_or(0..by_tier(3, 100)) {
        let (mut world, mut previous) = (World::new(seed), 0);
        for owner in 0..STEPS {
            let (sent, token) = loop {
                let sent = world.cluster.now();
                match world.acquire(owner) {
                    Ok(token) => break (sent, token),
                    Err(error) => assert!(
                        matches!(error, LockError::Held { .. }) && sent < 300 * SECOND,
                        "{error}"
                    ),
                }
                world.cluster.run_for(SECOND);
            };
            assert!(
                token > previous && world.write(Some(previous)).is_none(),
                "seed {seed}"
            );
            previous = token;
            world.cluster.run_for(ms(world.rng.random_range(0..5_000)));
            world.disturb(&ERRORS_MS);
            world
                .cluster
                .run_for((sent + ms(5_900)).saturating_sub(world.cluster.now()));
            assert!(
                world.acquire(STEPS).is_err() && world.write(Some(token)).is_some(),
                "seed {seed}: holder {owner} lost its lock"
            );
        }
    }
}

#[test]
fn date_separates_writes_after_failovers_and_beside_a_wrong_clock() {
    let mut ahead = 0;
    for seed in seeds_or(0..by_tier(3, 100)) {
        let (mut world, mut dates) = (World::new(seed), Vec::new());
        for _ in 0..STEPS {
            world.disturb(&[0, 2_500, 30_000, -30_000]);
            world.cluster.run_for(ms(world.rng.random_range(0..1_000)));
            dates.push(world.note_date(0));
        }
        for date in dates {
            ahead += u32::from(date.0.physical > date.1);
            assert!(world.check_date(date), "seed {seed}");
        }
    }
    assert!(ahead > 0, "no timestamp was ahead of its date");
}

#[test]
fn date_is_refused_only_while_all_clocks_were_fast() {
    let mut world = World::new(0);
    let dates = [0, 90_000, 0].map(|offset_ms| {
        (1..=3).for_each(|id| world.cluster.store_mut(id).clock.set_wall_offset(offset_ms));
        world.cluster.run_for(5 * SECOND);
        world.note_date(offset_ms)
    });
    assert_eq!(
        dates.map(|date| world.check_date(date)),
        [true, false, true]
    );
}

#[test]
fn date_is_converted_or_refused_after_all_clocks_were_slewed_back() {
    for (error_ms, is_converted) in [(1_500, true), (3_000, false)] {
        let mut world = World::new(0);
        world.make_fast(error_ms);
        let earlier = world.note_date(error_ms);
        world.slew(&[1, 2, 3], -CHRONY_RATE, ms(12 * error_ms as u64));
        // The next leader knows of the slew only from the record.
        world.disturb(&[error_ms]);
        let later = world.note_date(0);
        assert_eq!(world.check_date(earlier), is_converted, "{error_ms}");
        assert!(world.check_date(later), "{error_ms}");
    }
}

/// The leader's monotonic clock is slewed too, so the majority's time seems to move the other way.
#[test]
fn slewing_the_outvoted_clock_of_the_leader_refuses_no_date() {
    for sign in [-1, 1] {
        let mut world = World::new(0);
        world.disturb(&[0]);
        if world.cluster.leader_of(SYSTEM_REGION_ID) != Some(1) {
            world.disturb(&[0]);
        }
        world
            .cluster
            .store_mut(1)
            .clock
            .set_wall_offset(sign * 4_000);
        world.cluster.run_for(5 * SECOND);
        let date = world.note_date(0);
        world.slew(&[1], -sign * CHRONY_RATE, 48 * SECOND);
        assert!(world.check_date(date), "{sign}");
    }
}
