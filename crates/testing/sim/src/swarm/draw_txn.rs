//! Draws a transactional plan for a seed. The plan is based on the cluster and faults of the same
//! seed's raw (non-transactional) plan, but is shorter and has more splits and leader transfers.
//!
//! Clients contend for a few keys, and locks and versions expire within about a second. Even a
//! short run therefore encounters conflicts, abandoned locks and several rounds of garbage
//! collection.

use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::draw::draw_merges;
use super::{Clients, LARGE, Plan};
use crate::faults::kind::{FaultKind, Strike};
use crate::txn::{FeedSettings, TikvBehaviors, TxnSettings, TxnWorkload};

/// How long the clients run.
const LENGTH_MS: u64 = 8_000;
/// Time allowed for a new cluster to elect its leaders.
const START_MS: u64 = 300;

fn one_of<T: Copy>(rng: &mut ChaCha8Rng, choices: &[T]) -> T {
    *choices.choose(rng).expect("at least one choice")
}

impl Plan {
    /// Like [`Plan::draw_txn`], beside an application that sends whatever its grants allow.
    #[must_use]
    pub fn draw_with_neighbor(seed: u64) -> Self {
        let mut plan = Plan::draw_txn(seed);
        plan.txn = plan.txn.map(|txn| TxnSettings {
            has_neighbor: true,
            ..txn
        });
        plan
    }

    /// Draws a transactional plan in which most clients use conditional writes and locks.
    #[must_use]
    pub fn draw_with_conditions(seed: u64) -> Self {
        let mut plan = Plan::draw_txn(seed);
        plan.clients.plain = 1;
        // An abandoned lock takes five seconds to expire.
        plan.length_ms += LENGTH_MS / 2;
        plan.txn = plan.txn.map(|txn| TxnSettings {
            has_conditions: true,
            ..txn
        });
        plan
    }

    /// Draws a transactional plan in which most clients use keys that expire, and counters. With an odd
    /// seed, consumers also follow the change feed.
    #[must_use]
    pub fn draw_with_expiry(seed: u64) -> Self {
        let mut plan = [Plan::draw_txn, Plan::draw_feed][seed as usize % 2](seed);
        plan.clients.plain = 1;
        plan.txn = plan.txn.map(|txn| TxnSettings {
            has_expiry: true,
            ..txn
        });
        plan
    }

    /// Draws a transactional plan in which consumers follow the change feed.
    #[must_use]
    pub fn draw_feed(seed: u64) -> Self {
        let (mut plan, rng) = (
            Plan::draw_txn(seed),
            &mut ChaCha8Rng::seed_from_u64(seed ^ 0x4645_4544),
        );
        if let Some(txn) = &mut plan.txn {
            // Consumers hold no safe point, and with a shorter life time they would rarely keep up.
            txn.life_time_ms = one_of(rng, &[2_000, 5_000, 10_000]);
            txn.feed = Some(FeedSettings {
                interval_ms: one_of(rng, &[20, 100, 500]),
                page_records: one_of(rng, &[0, 3, 20]),
                journal_bytes: one_of(rng, &[400, 4_000, 1 << 20]),
                journal_ms: one_of(rng, &[0, 300, 60_000, 60_000]),
                has_watches: rng.random(),
                has_writer: rng.random_ratio(3, 4),
                has_crashes: rng.random(),
                has_undo: rng.random_ratio(1, 3),
                has_gateways: false,
            });
        }
        plan
    }

    /// Draws a transactional plan in which callers watch and wait through the HTTP API.
    #[must_use]
    pub fn draw_with_gateways(seed: u64) -> Self {
        let mut plan = Plan::draw_feed(seed);
        plan.clients.plain = 2;
        if let Some(txn) = &mut plan.txn {
            // The gateways serve API v1, and the other consumers would only add to the cost.
            (txn.v1, txn.v2) = (txn.v1.or(txn.v2), None);
            txn.feed = txn.feed.map(|feed| FeedSettings {
                interval_ms: 500,
                has_watches: false,
                has_writer: false,
                has_undo: false,
                has_gateways: true,
                ..feed
            });
        }
        plan
    }

    /// Draws the transactional plan for a seed.
    #[must_use]
    pub fn draw_txn(seed: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed ^ 0x0054_584e);
        let mut plan = Plan::draw(seed);
        for strike in &mut plan.strikes {
            if matches!(
                strike.kind,
                FaultKind::Join
                    | FaultKind::Drain
                    | FaultKind::SetReplicas
                    | FaultKind::Upgrade
                    | FaultKind::Corrupt
            ) {
                strike.at_ms = strike.at_ms * LENGTH_MS / plan.length_ms;
            }
        }
        plan.strikes
            .retain(|strike| strike.at_ms < LENGTH_MS && strike.kind != FaultKind::Merge);
        let mut txn = draw_settings(&mut rng);
        let splits = rng.random_range(1..=6);
        let transfers = one_of(&mut rng, &[0, 3, 10, 25]);
        // Use slow readers rarely: they delay a quarter of all commands, so few transactions
        // commit.
        plan.settings.slow_readers &= rng.random_ratio(1, 4);
        // Half of the seeds target one specific race, which needs several rare delays at once.
        // These seeds have fewer other faults, so that transactions still commit.
        let race = rng.random_range(0..8);
        if race < 4 {
            plan.strikes.retain(|_| rng.random_ratio(1, 3));
        }
        match race {
            // Race: a store regains leadership while it is still processing a command from its
            // earlier term.
            0 => txn.stalled_permille = 25,
            // Race: callers time out while their Raft entries are in flight.
            1 => (txn.slow_syncs, plan.clients.short_deadlines_percent) = (true, 40),
            // Race: the safe point passes the start timestamp of a transaction whose locks are
            // still being written.
            2 => {
                (txn.stalled_permille, txn.stopped_percent) = (60, 25);
                (txn.life_time_ms, txn.lock_ttl_ms) = (100, 1_000);
            }
            // Race: a prewrite arrives after the transaction's other locks have expired.
            3 => (txn.stragglers_permille, txn.lock_ttl_ms) = (30, 30),
            _ => {}
        }
        for (kind, count) in [(FaultKind::Split, splits), (FaultKind::Transfer, transfers)] {
            plan.strikes.extend((0..count).map(|number| Strike {
                // Schedule the first split early, because the API v2 key space starts as a single
                // region.
                at_ms: rng.random_range(START_MS..if number == 0 { 1_500 } else { LENGTH_MS }),
                kind,
                salt: rng.random(),
            }));
        }
        plan.strikes
            .extend(draw_merges(seed, &plan.strikes, LENGTH_MS));
        plan.strikes.sort_by_key(|strike| strike.at_ms);
        let plain = rng.random_range(3..=8);
        Plan {
            stores: plan.stores.min(5),
            regions: 6,
            length_ms: LENGTH_MS,
            clients: Clients {
                plain,
                clerks: 0,
                pause_ms_max: plain * one_of(&mut rng, &[4, 12, 20]),
                groups: rng.random_range(1..=3),
                group_keys: rng.random_range(2..=4),
                ..plan.clients
            },
            txn: Some(TxnSettings {
                tikv: draw_behaviors(&mut rng),
                ..txn
            }),
            ..plan
        }
    }
}

fn draw_settings(rng: &mut ChaCha8Rng) -> TxnSettings {
    let workloads = [
        TxnWorkload::Bank,
        TxnWorkload::Append,
        TxnWorkload::Register,
    ];
    let (has_v1, has_v2) = one_of(rng, &[(true, false), (false, true), (true, true)]);
    TxnSettings {
        v1: has_v1.then(|| one_of(rng, &workloads)),
        v2: has_v2.then(|| one_of(rng, &workloads)),
        life_time_ms: one_of(rng, &[100, 400, 1_000, 2_000]),
        lock_ttl_ms: one_of(rng, &[30, 100, 300, 1_000]),
        region_split_bytes: one_of(rng, &[2_000, LARGE, LARGE, LARGE]),
        slow_syncs: false,
        hides_locks: false,
        has_neighbor: false,
        has_aborts: false,
        has_conditions: false,
        has_expiry: false,
        feed: None,
        pessimistic_percent: one_of(rng, &[0, 30, 30, 100]),
        two_phase_percent: one_of(rng, &[0, 30, 30, 100]),
        stopped_percent: one_of(rng, &[0, 3, 10, 25]),
        long_permille: one_of(rng, &[0, 3, 15]),
        lost_permille: one_of(rng, &[0, 0, 5, 20]),
        stragglers_permille: one_of(rng, &[0, 2, 10]),
        duplicated_permille: one_of(rng, &[0, 20, 100]),
        stalled_permille: one_of(rng, &[0, 0, 3]),
        has_services: rng.random_ratio(1, 3),
        tikv: TikvBehaviors::default(),
    }
}

/// Draws the behaviors that the simulated clients copy from the published TiKV clients. Half of the
/// seeds enable no such behavior, because these behaviors remove locks early and thereby hide some
/// races.
fn draw_behaviors(rng: &mut ChaCha8Rng) -> TikvBehaviors {
    if rng.random() {
        return TikvBehaviors::default();
    }
    TikvBehaviors {
        rolls_back_unknown: rng.random(),
        resolves_regions: rng.random(),
        abandons_waits: rng.random(),
        // `writes_unlocked` is enabled more often than the other behaviors, because it rarely takes
        // effect: it applies only to the pessimistic transactions of one workload.
        writes_unlocked: rng.random_ratio(3, 4),
        collects_garbage: rng.random(),
    }
}
