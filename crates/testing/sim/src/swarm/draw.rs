//! Draws the plan for a seed.
//!
//! Small clusters are drawn more often than large ones. A run of seven stores with forty regions
//! takes as long as ten runs of three stores with six regions, and finds no more bugs.
//!
//! Any change here changes the plan that each seed produces. Previously failing seeds may then no
//! longer reproduce their failures, and the hashes in `tests/clusters/trace_hashes.rs` must be
//! updated.

use std::time::Duration;

use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use strata_raftstore::StoreOptions;

use super::{Clients, PLAN_VERSION, Plan, SNAPSHOT_KEEP_MS, Settings};
use crate::clients::workload::Mix;
use crate::faults::kind::{FaultKind, Strike};
use crate::world::link::Link;

/// How long the clients run. Including the final checks, a run takes thirty simulated seconds.
const LENGTH_MS: u64 = 28_000;
/// Maximum time between two faults.
const STRIKE_GAP_MS_MAX: u64 = 5_000;
/// Maximum number of splits in a run. Each adds up to three regions, which slows the run down.
const SPLITS_MAX: usize = 12;

/// The levels from which a run upgrades: the data of the first release, and the latest release.
const RELEASED_LEVELS: [u64; 2] = [0, strata_raftstore::FLOOR_LEVEL];

impl Plan {
    /// Draws the plan for a seed.
    #[must_use]
    pub fn draw(seed: u64) -> Self {
        // The run itself uses the seed unchanged. Scramble the seed here, so that the plan is drawn
        // from a different random stream.
        let mut rng = ChaCha8Rng::seed_from_u64(seed ^ 0x5354_5241_5441_4b56);
        let stores = *[3, 3, 3, 3, 3, 3, 4, 4, 5, 5, 6, 7]
            .choose(&mut rng)
            .expect("sizes to choose from");
        let regions = match rng.random_range(0..20) {
            0 | 1 => rng.random_range(6..=40),
            2..=6 => rng.random_range(6..=12),
            _ => 6,
        };
        let replicas = if stores >= 5 && rng.random_bool(0.3) {
            5
        } else {
            3
        };
        let settings = draw_settings(&mut rng, seed);
        let clients = draw_clients(&mut rng, regions);
        let mix = draw_mix(&mut rng, seed);
        let mut strikes = draw_strikes(&mut rng);
        strikes.extend(draw_splits(seed));
        // Add joins and drains only if there are no random membership changes. Joins and drains
        // enable scheduling, and the scheduler would undo the random changes.
        let moves_peers = (strikes.iter()).any(|strike| strike.kind == FaultKind::MovePeers);
        if !moves_peers {
            strikes.extend(draw_store_changes(seed));
        }
        let (initial_level, node_faults) = draw_node_faults(seed, stores);
        strikes.extend(node_faults);
        strikes.extend(draw_corruptions(seed));
        strikes.extend(draw_slow_flushes(seed));
        strikes.extend(draw_addresses(seed));
        strikes.extend(draw_reverts(seed, &strikes));
        strikes.extend(draw_replica_counts(seed, &strikes));
        strikes.extend(draw_merges(seed, &strikes, LENGTH_MS));
        strikes.sort_by_key(|strike| strike.at_ms);
        Plan {
            version: PLAN_VERSION,
            seed,
            stores,
            regions,
            replicas,
            length_ms: LENGTH_MS,
            settings,
            clients,
            mix,
            strikes,
            initial_level,
            txn: None,
            lasting: None,
            mishaps: Vec::new(),
            links: draw_links(seed, stores),
        }
    }

    /// Returns the settings of the plan's stores.
    pub(super) fn store_options(&self) -> StoreOptions {
        let settings = &self.settings;
        let ms = Duration::from_millis;
        let defaults = StoreOptions::default();
        let store = StoreOptions {
            region_split_bytes: (self.txn)
                .map_or(defaults.region_split_bytes, |txn| txn.region_split_bytes),
            raft_shards: settings.raft_shards,
            apply_shards: settings.apply_shards,
            max_clock_drift_percent: settings.max_clock_drift_percent,
            lease_reads: settings.lease_reads,
            log_gc_tick_interval: ms(settings.log_gc_tick_ms),
            log_gc_count_limit: settings.log_gc_count_limit,
            log_gc_size_limit: settings.log_gc_size_limit,
            log_gc_threshold: settings.log_gc_threshold,
            snapshot_send_timeout: ms(settings.snapshot_send_timeout_ms),
            snapshot_keep_time: ms(SNAPSHOT_KEEP_MS),
            snapshot_gc_interval: ms(2_000),
            session_ttl: ms(settings.session_ttl_ms),
            max_sessions_per_region: settings.max_sessions_per_region,
            // A peer may have been removed while its store was down. After this time, such a peer
            // asks whether it still belongs to the region.
            peer_stale_time: ms(2_000),
            sleep: self.seed % 8 != 7,
            // The periodic sweep wakes all sleeping leaders, which would hide a lost wake-up. Most
            // runs therefore use a sweep interval that is longer than the run.
            sweep_interval: ms(if self.seed % 4 == 1 { 3_000 } else { 600_000 }),
            ..defaults
        };
        if settings.tight {
            tight(store, self.seed)
        } else {
            store
        }
    }
}

/// Draws limits so low that every queue and batch fills up at times.
fn tight(store: StoreOptions, seed: u64) -> StoreOptions {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    StoreOptions {
        log_credits: rng.random_range(1..3),
        apply_credits: rng.random_range(1..3),
        shared_entry_commands: rng.random_range(1..4),
        shared_entry_bytes: rng.random_range(1..200),
        shared_entry_rewrites: rng.random_range(1..4),
        max_apply_batch_bytes: rng.random_range(1..400),
        max_uncommitted_bytes: rng.random_range(100..2_000),
        max_apply_backlog_bytes: rng.random_range(100..2_000),
        max_message_bytes: rng.random_range(1..300),
        max_inflight_messages: rng.random_range(1..4),
        max_parked_requests: rng.random_range(2..8),
        ..store
    }
}

fn draw_settings(rng: &mut ChaCha8Rng, seed: u64) -> Settings {
    // With short logs, even a run of a few seconds compacts logs and needs snapshots.
    let short = rng.random_bool(0.7);
    let limit = |rng: &mut ChaCha8Rng, short_range, long| {
        if short {
            rng.random_range(short_range)
        } else {
            long
        }
    };
    Settings {
        raft_shards: rng.random_range(1..4),
        apply_shards: rng.random_range(1..3),
        max_clock_drift_percent: *[10, 10, 10, 0, 1, 25].choose(rng).expect("bounds"),
        log_gc_tick_ms: limit(rng, 100..1_000, 3_000),
        log_gc_count_limit: limit(rng, 3..60, 73_728),
        log_gc_size_limit: limit(rng, 1_000..50_000, 72 << 20),
        log_gc_threshold: limit(rng, 3..40, 50),
        snapshot_send_timeout_ms: rng.random_range(1_000..15_000),
        session_ttl_ms: *[1_000, 4_000, 600_000].choose(rng).expect("times"),
        max_sessions_per_region: *[1, 2, 3, 4_096].choose(rng).expect("numbers"),
        tight: rng.random_bool(0.2),
        slow_readers: rng.random_bool(0.4),
        lease_reads: seed % 5 == 3,
    }
}

fn draw_clients(rng: &mut ChaCha8Rng, regions: u32) -> Clients {
    let clerks = rng.random_range(0..=3);
    let plain = rng.random_range(3 - clerks.min(2)..=4);
    // Use shorter pauses if there are fewer clients, so that the total number of operations stays
    // about the same.
    let pause_ms_max = 10 * (clerks + plain);
    let share = |rng: &mut ChaCha8Rng, often: f64, most: u32| {
        if rng.random_bool(often) {
            rng.random_range(1..=most)
        } else {
            0
        }
    };
    Clients {
        plain,
        clerks,
        pause_ms_max,
        groups: rng.random_range(2..=(regions as usize).min(8)),
        group_keys: rng.random_range(2..6),
        replica_reads_percent: share(rng, 0.6, 60),
        cancelled_percent: share(rng, 0.3, 15),
        short_deadlines_percent: share(rng, 0.4, 10),
        operations_max: None,
    }
}

fn draw_mix(rng: &mut ChaCha8Rng, seed: u64) -> Mix {
    let mut weight = |most: u32| rng.random_range(0..=most);
    Mix {
        get: 2 + weight(8),
        put: 1 + weight(6),
        delete: weight(2),
        append: weight(6),
        swap: weight(6),
        scan: weight(3),
        batch_get: weight(3),
        batch_put: weight(2),
        delete_range: weight(1),
        expiring: weight(3),
        system: weight(1),
        add: draw_adds(seed),
    }
}

/// Draws how often clients add to a counter, as a weight relative to their other operations. For
/// most seeds, it is 0.
fn draw_adds(seed: u64) -> u32 {
    let mut rng = ChaCha8Rng::seed_from_u64(seed ^ 0x4144_4453);
    match rng.random_bool(0.3) {
        true => rng.random_range(1..=8),
        false => 0,
    }
}

/// Draws splits for some seeds, independently of all other faults.
fn draw_splits(seed: u64) -> Vec<Strike> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed ^ 0x5350_4c49_5453);
    let mut strikes = Vec::new();
    let mut at_ms = match rng.random_bool(0.4) {
        true => rng.random_range(500..8_000),
        false => LENGTH_MS,
    };
    let pause = rng.random_range(300..6_000);
    while at_ms < LENGTH_MS && strikes.len() < SPLITS_MAX {
        strikes.push(Strike {
            at_ms,
            kind: FaultKind::Split,
            salt: rng.random(),
        });
        at_ms += rng.random_range(50..pause);
    }
    strikes
}

/// Draws merges for most seeds that have splits. Each merge starts within seconds of a split.
/// Merges are so short that the plan's other faults rarely overlap with them. This function
/// therefore often adds a fault that is timed to occur during the merge.
pub(super) fn draw_merges(seed: u64, strikes: &[Strike], length_ms: u64) -> Vec<Strike> {
    use FaultKind::{IsolateLeader, Kill, Merge, Partition, Pause, PowerCut, Split, Transfer};
    let mut rng = ChaCha8Rng::seed_from_u64(seed ^ 0x004d_4552_4745);
    let (has_merges, has_faults) = (rng.random_bool(0.75), rng.random_bool(0.6));
    let mut drawn = Vec::new();
    for split in strikes
        .iter()
        .filter(|strike| has_merges && strike.kind == Split)
    {
        let at_ms = split.at_ms + rng.random_range(100..length_ms / 4);
        drawn.push((at_ms, Merge));
        if has_faults && rng.random() {
            let kinds = [
                PowerCut,
                PowerCut,
                Kill,
                Pause,
                Partition,
                IsolateLeader,
                Transfer,
            ];
            let kind = *kinds.choose(&mut rng).expect("kinds to choose from");
            drawn.push((at_ms + rng.random_range(50..1_000), kind));
        }
    }
    drawn.retain(|(at_ms, _)| *at_ms < length_ms);
    let strike = |(at_ms, kind)| Strike {
        at_ms,
        kind,
        salt: rng.random(),
    };
    drawn.into_iter().map(strike).collect()
}

/// Draws corruption for some seeds, independently of all other faults.
fn draw_corruptions(seed: u64) -> Vec<Strike> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed ^ 0x0044_414d_4147);
    let count = match rng.random_bool(0.15) {
        true => rng.random_range(1..=3),
        false => 0,
    };
    let strike = |_| Strike {
        at_ms: rng.random_range(1_000..LENGTH_MS),
        kind: FaultKind::Corrupt,
        salt: rng.random(),
    };
    (0..count).map(strike).collect()
}

/// Draws slow flushes for some seeds, independently of all other faults.
fn draw_slow_flushes(seed: u64) -> Vec<Strike> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed ^ 0x0046_4c55_5348);
    let count = u32::from(rng.random_bool(0.25)) * rng.random_range(1..=4);
    let strike = |_| Strike {
        at_ms: rng.random_range(0..LENGTH_MS),
        kind: FaultKind::SlowFlushes,
        salt: rng.random(),
    };
    (0..count).map(strike).collect()
}

/// Draws changes of addresses, and clones.
fn draw_addresses(seed: u64) -> Vec<Strike> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed ^ 0x4144_4452);
    let mut kinds = Vec::new();
    for kind in [FaultKind::NewAddress, FaultKind::CloneDisk] {
        if rng.random_bool(0.2) {
            kinds.extend(vec![kind; rng.random_range(1..=3)]);
        }
    }
    let strike = |kind| Strike {
        at_ms: rng.random_range(1_000..LENGTH_MS),
        kind,
        salt: rng.random(),
    };
    kinds.into_iter().map(strike).collect()
}

/// Draws reverts for some seeds. They follow all joins, because a new store has witnessed nothing.
fn draw_reverts(seed: u64, strikes: &[Strike]) -> Vec<Strike> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed ^ 0x5245_5645_5254);
    let joins = strikes
        .iter()
        .filter(|strike| strike.kind == FaultKind::Join);
    let from_ms = joins.map(|strike| strike.at_ms).max().unwrap_or(0);
    let count = if rng.random_bool(0.35) {
        rng.random_range(2..=4)
    } else {
        0
    };
    let strike = |_| Strike {
        at_ms: rng.random_range(from_ms..LENGTH_MS),
        kind: FaultKind::Revert,
        salt: rng.random(),
    };
    (0..count).map(strike).collect()
}

/// Draws changes of the replica count, unless the plan moves peers itself or takes a data directory
/// away, which a single replica cannot survive.
fn draw_replica_counts(seed: u64, strikes: &[Strike]) -> Vec<Strike> {
    use FaultKind::{MovePeers, Revert, SetReplicas, Wipe, WrongDirectory};
    let mut rng = ChaCha8Rng::seed_from_u64(seed ^ 0x0043_4f55_4e54);
    let conflicts =
        |strike: &Strike| matches!(strike.kind, MovePeers | Revert | Wipe | WrongDirectory);
    if strikes.iter().any(conflicts) || rng.random() {
        return Vec::new();
    }
    let count = rng.random_range(2..=4);
    let strike = |_| Strike {
        at_ms: rng.random_range(500..LENGTH_MS),
        kind: SetReplicas,
        salt: rng.random(),
    };
    (0..count).map(strike).collect()
}

/// Draws joins and drains of stores, sometimes mixed with the permanent loss of a store.
fn draw_store_changes(seed: u64) -> Vec<Strike> {
    use FaultKind::{Drain, Join, Wipe};
    let mut rng = ChaCha8Rng::seed_from_u64(seed ^ 0x5354_4f52_4553);
    let count = if rng.random_bool(0.4) {
        rng.random_range(1..=7)
    } else {
        0
    };
    let kinds = [Join, Drain, Drain, Join, Wipe, Drain, Join]
        .into_iter()
        .take(count);
    kinds
        .map(|kind| Strike {
            at_ms: rng.random_range(500..LENGTH_MS),
            kind,
            salt: rng.random(),
        })
        .collect()
}

/// Draws the faults that a node's control plane reacts to. For some seeds, these include a rolling
/// upgrade. Returns the cluster level before the upgrade, if there is one, and the faults.
fn draw_node_faults(seed: u64, stores: u64) -> (Option<u64>, Vec<Strike>) {
    use FaultKind::{FullDisk, GracefulStop, Upgrade, WritePressure, WrongDirectory};
    let mut rng = ChaCha8Rng::seed_from_u64(seed ^ 0x4e4f_4445);
    let level = RELEASED_LEVELS.choose(&mut rng).copied();
    let level = level.filter(|_| rng.random_bool(0.3));
    let mut kinds = vec![Upgrade; level.map_or(0, |_| stores as usize + 3)];
    for kind in [GracefulStop, WrongDirectory, FullDisk, WritePressure] {
        if rng.random_bool(0.3) {
            kinds.extend(vec![kind; rng.random_range(1..=4)]);
        }
    }
    let strike = |kind| Strike {
        // Schedule upgrades in the first half of the run, so that the new cluster level is used
        // while faults are still being injected.
        at_ms: rng.random_range(
            0..if kind == Upgrade {
                LENGTH_MS / 2
            } else {
                LENGTH_MS
            },
        ),
        kind,
        salt: rng.random(),
    };
    (level, kinds.into_iter().map(strike).collect())
}

fn draw_strikes(rng: &mut ChaCha8Rng) -> Vec<Strike> {
    // Each kind appears in this list as many times as its weight.
    let mut weighted: Vec<FaultKind> = Vec::new();
    for kind in FaultKind::ALL.into_iter().chain(FaultKind::EXTENDED) {
        if rng.random_bool(0.5) {
            let often = match kind {
                // Triple the weight, because this fault has an effect only while snapshots are
                // being sent.
                FaultKind::BrokenStreams => 3,
                _ => 1,
            };
            let weight = rng.random_range(1..=6) * often;
            weighted.extend(std::iter::repeat_n(kind, weight));
        }
    }
    if weighted.is_empty() {
        weighted.push(FaultKind::PowerCut);
    }
    let shortest = rng.random_range(50..800);
    let longest = rng.random_range(800..=STRIKE_GAP_MS_MAX).min(shortest * 8);
    let mut strikes = Vec::new();
    let mut at_ms = 0;
    loop {
        at_ms += rng.random_range(shortest..=longest);
        if at_ms >= LENGTH_MS {
            break;
        }
        strikes.push(Strike {
            at_ms,
            kind: *weighted.choose(rng).expect("at least one kind"),
            salt: rng.random(),
        });
    }
    match rng.random_range(0..8) {
        // A wipe is never combined with membership changes, because a new member on a wiped store
        // would never respond.
        0 => strikes.push(Strike {
            at_ms: rng.random_range(1_000..LENGTH_MS),
            kind: FaultKind::Wipe,
            salt: rng.random(),
        }),
        1..=3 => {
            let mut at_ms = 1_000;
            while at_ms < LENGTH_MS {
                strikes.push(Strike {
                    at_ms,
                    kind: FaultKind::MovePeers,
                    salt: rng.random(),
                });
                at_ms += rng.random_range(100..1_500);
            }
        }
        _ => {}
    }
    if rng.random_bool(0.35) {
        // Inject combined faults throughout the run, because bugs that need several well-timed
        // faults take many attempts to trigger.
        let mut at_ms = 1_000;
        while at_ms < LENGTH_MS {
            strikes.push(Strike {
                at_ms,
                kind: FaultKind::RegionTrouble,
                salt: rng.random(),
            });
            at_ms += rng.random_range(500..4_000);
        }
    }
    strikes.sort_by_key(|strike| strike.at_ms);
    strikes
}

/// Gives a third of the plans links. The workloads are small, so their rates and frames are too.
fn draw_links(seed: u64, stores: u64) -> Vec<Link> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed ^ 0x4c49_4e4b);
    let count = if rng.random_ratio(1, 3) {
        stores - 1
    } else {
        0
    };
    let mut pick = |values: &[u64]| *values.choose(&mut rng).expect("values to choose from");
    let draw = |_| Link {
        kbit: pick(&[2_000, 20_000, 1_000_000]),
        buffer_ms: pick(&[0, 5, 100]),
        lost_percent: pick(&[0, 0, 0, 1]) as u32,
        frame_bytes: pick(&[64, 512, 1 << 20]) as usize,
        ..Link::new(pick(&[0, 2, 2, 10, 60]))
    };
    (0..count).map(draw).collect()
}
