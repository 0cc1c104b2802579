//! Injects random faults while the clients are running.
//!
//! * In a scenario (a hand-written test), a fault of one of the chosen kinds is injected at random
//!   intervals ([`Faults`]). Its effect lasts until a later fault or [`Cluster::heal`] ends it.
//! * In a plan (a run generated from a seed), every fault has its own time and seed ([`Strike`]),
//!   so that removing one fault does not change the others. Its effect is repaired after a random
//!   delay.
//!
//! Crashed stores restart automatically. [`Cluster::heal`] ends all faults, after which the
//! replicas must converge.
//!
//! `kind` lists the kinds of fault, and `combined` implements those that consist of several steps.

pub(crate) mod combined;
pub(crate) mod corruption;
pub(crate) mod kind;
mod maintenance;
pub(crate) mod membership_churn;
mod merge_requests;
pub(crate) mod restarts;
pub(crate) mod reverts;
pub(crate) mod slow_flushes;
pub(crate) mod splits;
pub(crate) mod store_changes;

use std::time::Duration;

use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use strata_raftstore::RequestBody;
use strata_storage::Fault;
use strata_storage::snapshot::FileFault;

use crate::cluster::{Cluster, Event, ProcessEvent};
use crate::control::Sensors;
use crate::control::addresses::Addresses;
use crate::faults::kind::{FaultKind, Strike};
use crate::faults::slow_flushes::FLUSH_WAIT;
use crate::world::clock::RATE_ONE;
use crate::world::disk::{Crash, Disk};
use crate::world::network::{NetworkConditions, between};

/// Time from the injection of a planned fault to its repair.
const REPAIR_DELAY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(4));
/// Downtime of a crashed store.
const SHORT_OUTAGE: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(1_500));
/// Downtime that is long enough for the other stores to elect leaders and make progress.
const LONG_OUTAGE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(8));
/// Duration of a short process pause.
const SHORT_PAUSE: (Duration, Duration) = (Duration::from_millis(5), Duration::from_secs(1));
/// Duration of a long pause, as when a virtual machine is suspended.
const LONG_PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// Duration of a Raft shard stall.
const STALL: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(3));
/// Delay from the start of a snapshot install to the injected power cut. The range matches the
/// duration of a typical install.
const INSTALL_TIME: (Duration, Duration) = (Duration::ZERO, Duration::from_millis(6));
/// Extra network delay that a `HeldRequests` fault adds to a request.
const HOLD: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(6));

/// Faults that are triggered when a snapshot is sent or installed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Armed {
    /// Number of snapshot streams that will break.
    pub streams: u32,
    /// Number of snapshot chunks that will arrive before a stream breaks, or 0 for no such break.
    pub chunks: u32,
    /// Number of upcoming snapshot installs that a power cut will interrupt.
    pub installs: u32,
}

/// What to restore when a plan's fault ends.
#[derive(Clone, Debug)]
pub(crate) enum Repair {
    Links(Vec<(u64, u64)>),
    Disk(u64),
    Weather,
    Requests,
    Clock(u64),
    Directory(u64),
    Space(u64),
    WritePressure(u64),
}

/// Kinds of random faults, and their frequency.
#[derive(Clone, Debug, PartialEq)]
pub struct Faults {
    /// Kinds to choose from.
    pub kinds: Vec<FaultKind>,
    /// Minimum and maximum time between two faults.
    pub interval: (Duration, Duration),
    round: u64,
}

impl Faults {
    /// Creates a schedule that injects faults of these kinds at random intervals.
    #[must_use]
    pub fn new(kinds: &[FaultKind], interval: (Duration, Duration)) -> Self {
        Faults {
            kinds: kinds.to_vec(),
            interval,
            round: 0,
        }
    }
}

impl Cluster {
    /// Starts injecting random faults.
    pub fn start_faults(&mut self, faults: Faults) {
        let delay = self.draw_time(faults.interval);
        let round = faults.round;
        self.faults = Some(faults);
        self.queue.push(delay, Event::Faults { round });
    }

    /// Ends all faults: upgrades outdated stores, starts stopped ones, and restores links, disks and
    /// clock rates.
    pub fn heal(&mut self) {
        self.faults = None;
        self.armed = Armed::default();
        self.healed = true;
        self.options.held_requests = None;
        self.options.short_deadlines = 0.0;
        self.network.heal();
        self.network.wires.clear();
        self.network.uplinks.clear();
        // A store that joins later must not bring a slow disk back.
        self.options.disk = Disk::good();
        self.network.set_conditions(NetworkConditions::reliable());
        self.options.client_loss = 0.0;
        let now = self.queue.now();
        self.finish_maintenance();
        for id in self.store_ids() {
            self.return_directory(id);
            self.free_space(id);
            self.restore_files(id);
            let store = self.store_mut(id);
            store.sensors.lock().write_pressure = 0;
            store.disk = Disk::good();
            store.clock.set_rate(now, RATE_ONE);
            store.stalled_until = now;
            store.flushes_wait_until = now;
            store.paused_until = store.paused_until.min(now);
            store.clock.resume(now);
            store.engines.raft.forget_faults();
            store.engines.kv.forget_faults();
            store.files.forget_faults();
            let generation = store.generation;
            self.on_resume(id, generation);
            if self.store(id).is_up() {
                self.schedule_step(id);
                // Schedule another step now, because the pending step may have been postponed until
                // the end of a stall.
                self.schedule(id, Duration::ZERO, ProcessEvent::Step);
            } else {
                self.start_store(id);
            }
        }
    }

    pub(crate) fn on_faults(&mut self, round: u64) {
        let Some(mut faults) = self.faults.take().filter(|faults| faults.round == round) else {
            return;
        };
        let kind = faults.kinds[self.rng.random_range(0..faults.kinds.len())];
        let now = self.queue.now();
        self.trace.note(now, "fault", [kind as u64, round, 0, 0]);
        self.strike(kind);
        faults.round += 1;
        let delay = self.draw_time(faults.interval);
        self.queue.push(
            delay,
            Event::Faults {
                round: faults.round,
            },
        );
        self.faults = Some(faults);
    }

    /// Injects one random fault of the given kind now. Its effect lasts until a later fault or
    /// [`Cluster::heal`] ends it.
    pub fn strike(&mut self, kind: FaultKind) {
        let mut rng = ChaCha8Rng::seed_from_u64(self.rng.random());
        self.apply_fault(kind, &mut rng);
    }

    /// Schedules the faults of a plan. Faults that are due after [`Cluster::heal`] are ignored.
    pub fn plan_strikes(&mut self, strikes: &[Strike]) {
        let now = self.queue.now();
        self.healed = false;
        for strike in strikes {
            let delay = Duration::from_millis(strike.at_ms).saturating_sub(now);
            self.queue.push(delay, Event::Strike { strike: *strike });
        }
    }

    pub(crate) fn on_strike(&mut self, strike: Strike) {
        if self.healed {
            return;
        }
        let now = self.queue.now();
        self.trace
            .note(now, "fault", [strike.kind as u64, strike.salt, 0, 0]);
        let mut rng = ChaCha8Rng::seed_from_u64(strike.salt);
        if let Some(repair) = self.apply_fault(strike.kind, &mut rng) {
            let delay = between(&mut rng, REPAIR_DELAY);
            let repair = Box::new(repair);
            self.queue.push(delay, Event::Repair { repair });
        }
    }

    pub(crate) fn on_repair(&mut self, repair: Repair) {
        if self.healed {
            return;
        }
        match repair {
            Repair::Links(links) => {
                for (from, to) in links {
                    self.network.heal_link(from, to);
                }
            }
            Repair::Disk(id) => {
                self.store_mut(id).disk = self.options.disk;
            }
            Repair::Weather => {
                self.network.set_conditions(NetworkConditions::reliable());
                self.options.client_loss = 0.0;
            }
            Repair::Directory(id) => self.return_directory(id),
            Repair::Space(id) => self.free_space(id),
            Repair::WritePressure(id) => self.store(id).sensors.lock().write_pressure = 0,
            Repair::Requests => self.options.held_requests = None,
            Repair::Clock(id) => {
                let now = self.queue.now();
                self.store_mut(id).clock.set_wall_offset(0);
                self.trace.note(now, "clock set", [id, 0, 0, 0]);
            }
        }
    }

    fn apply_fault(&mut self, kind: FaultKind, rng: &mut ChaCha8Rng) -> Option<Repair> {
        let stores = self.store_ids();
        let one = stores[rng.random_range(0..stores.len())];
        let has_effect = match kind {
            FaultKind::PowerCut
            | FaultKind::Kill
            | FaultKind::LongOutage
            | FaultKind::Pause
            | FaultKind::LongPause
            | FaultKind::StuckShards
            | FaultKind::CrashLoop => self.store(one).is_up(),
            // Administrative commands do not count as faults.
            FaultKind::Transfer
            | FaultKind::MovePeers
            | FaultKind::Split
            | FaultKind::Merge
            | FaultKind::Join
            | FaultKind::Drain
            | FaultKind::SetReplicas
            | FaultKind::GracefulStop
            | FaultKind::Upgrade => false,
            // `start_on_empty_directory` counts these faults itself, and only if it injects them.
            FaultKind::Wipe | FaultKind::WrongDirectory => false,
            // So does `DirectoryCopy::revert`.
            FaultKind::Revert => false,
            // `draw_network_conditions` counts this fault itself, and only if it makes the network
            // unreliable.
            FaultKind::Weather => false,
            _ => true,
        };
        self.counters.faults += u64::from(has_effect);
        match kind {
            FaultKind::Partition
            | FaultKind::OneWay
            | FaultKind::CutLink
            | FaultKind::IsolateLeader
            | FaultKind::SlowLink => return self.strike_links(kind, one, rng),
            FaultKind::PowerCut => self.draw_outage(one, Crash::Power, SHORT_OUTAGE, rng),
            FaultKind::Kill => self.draw_outage(one, Crash::Kill, SHORT_OUTAGE, rng),
            FaultKind::LongOutage => self.draw_outage(one, Crash::Power, LONG_OUTAGE, rng),
            FaultKind::PowerCutEverywhere => {
                for id in stores {
                    self.draw_outage(id, Crash::Power, SHORT_OUTAGE, rng);
                }
            }
            FaultKind::Pause => self.draw_pause(one, between(rng, SHORT_PAUSE), rng),
            FaultKind::LongPause => self.draw_pause(one, between(rng, LONG_PAUSE), rng),
            FaultKind::StuckShards => self.stall_shards(one, between(rng, STALL)),
            FaultKind::SlowFlushes => {
                slow_flushes::SlowFlushes::start(self, one, between(rng, FLUSH_WAIT))
            }
            FaultKind::WallStep => {
                let by = rng.random_range(-2_000..2_000);
                self.store_mut(one).clock.step_wall(by);
            }
            FaultKind::WallJump => {
                let by = draw_jump(rng);
                self.store_mut(one).clock.step_wall(by);
                return rng.random_bool(0.5).then_some(Repair::Clock(one));
            }
            FaultKind::Drift => self.draw_drift(one, rng),
            FaultKind::Transfer if self.txn.is_some() => self.draw_txn_transfers(rng),
            FaultKind::Transfer => self.draw_transfer(rng),
            FaultKind::SlowDisk => {
                let slow = rng.random();
                let usual = self.options.disk;
                self.store_mut(one).disk = if slow { Disk::slow() } else { usual };
                return Some(Repair::Disk(one));
            }
            FaultKind::LateWorkers => {
                self.store_mut(one).disk = Disk::late_workers();
                return Some(Repair::Disk(one));
            }
            FaultKind::FailedSync
            | FaultKind::FailedWrite
            | FaultKind::FailedDataSync
            | FaultKind::FailedRead
            | FaultKind::FailedFile => self.fail_disk(kind, one, rng),
            FaultKind::Weather => {
                self.draw_network_conditions(rng);
                return Some(Repair::Weather);
            }
            FaultKind::HeldRequests => {
                let share = rng.random_range(0.02..0.2);
                self.options.held_requests = Some((share, HOLD));
                return Some(Repair::Requests);
            }
            FaultKind::BrokenStreams => self.armed.streams += rng.random_range(5..=25),
            FaultKind::CrashInstalling => self.armed.installs += rng.random_range(2..=6),
            FaultKind::Wipe | FaultKind::WrongDirectory => {
                let returns = kind == FaultKind::WrongDirectory;
                // For `WrongDirectory`, restart the store immediately. With a delayed restart, the
                // repair might restore the original directory before the store has run on the empty
                // directory.
                let outage = between(rng, SHORT_OUTAGE) * u32::from(!returns);
                let is_wiped = self.start_on_empty_directory(one, outage, returns);
                return is_wiped.then_some(Repair::Directory(one));
            }
            FaultKind::Revert => reverts::DirectoryCopy::draw_revert(self, one, rng),
            FaultKind::GracefulStop => self.draw_graceful_stop(one, rng),
            FaultKind::Upgrade => self.draw_upgrade(one, rng),
            FaultKind::FullDisk => {
                // In half of the cases, leave less than half of `store.reserve-space` free. The
                // store's replicas then stop accepting log entries that write values.
                let quarters = if rng.random() { 1 } else { 3 };
                self.set_free_space(one, self.options.reserve_bytes * quarters / 4);
                return Some(Repair::Space(one));
            }
            FaultKind::WritePressure => {
                self.set_write_pressure(one, rng.random_range(60..=100));
                return Some(Repair::WritePressure(one));
            }
            FaultKind::Corrupt => self.draw_corruption(one, rng),
            FaultKind::NewAddress => Addresses::draw_moves(self, one, rng),
            FaultKind::CloneDisk => drop(Addresses::start_clone(self, one)),
            FaultKind::SetReplicas => self.draw_replica_count(rng),
            FaultKind::Join => self.draw_join(),
            FaultKind::Drain => self.draw_drain(one, rng),
            FaultKind::MovePeers => self.draw_membership_change(rng),
            FaultKind::Split if self.txn.is_some() => self.draw_txn_split(rng),
            FaultKind::Split => self.draw_split(rng),
            FaultKind::Merge => self.draw_merge(rng),
            FaultKind::RegionTrouble => return self.begin_region_faults(rng),
            FaultKind::CrashLoop => self.begin_crash_loop(one, rng),
        }
        None
    }

    /// Cuts or slows down links, and returns them so that they can be repaired.
    fn strike_links(&mut self, kind: FaultKind, one: u64, rng: &mut ChaCha8Rng) -> Option<Repair> {
        let stores = self.store_ids();
        let others: Vec<u64> = stores.iter().copied().filter(|id| *id != one).collect();
        // Return `None` if the cluster has only one store, because there are no links.
        let other = *others.choose(rng)?;
        let links = match kind {
            FaultKind::Partition => self.draw_partition(rng),
            FaultKind::OneWay => vec![(one, other)],
            FaultKind::CutLink => vec![(one, other), (other, one)],
            FaultKind::SlowLink => {
                let least = Duration::from_millis(rng.random_range(50..300));
                self.network.slow_down(one, other, (least, least * 2));
                return Some(Repair::Links(vec![(one, other)]));
            }
            _ => {
                let region = rng.random_range(0..self.regions.len());
                let leader = self.leader_of(self.regions[region].id)?;
                self.network.heal();
                let others = stores.iter().filter(|store| **store != leader);
                others
                    .flat_map(|other| [(leader, *other), (*other, leader)])
                    .collect()
            }
        };
        for (from, to) in &links {
            self.network.cut(*from, *to);
        }
        Some(Repair::Links(links))
    }

    /// Sets a store's clock to a random rate within the drift that leases tolerate. The slowest
    /// rate is picked often, because it is the worst case. Even if the leader's clock is slow, its
    /// lease must expire before the election timeout of a follower with a fast clock.
    fn draw_drift(&mut self, id: u64, rng: &mut ChaCha8Rng) {
        let percent = u64::from(self.options.store.max_clock_drift_percent);
        let slowest = RATE_ONE * (100 - percent) / 100;
        let rate = match rng.random_range(0..4) {
            0 | 1 => slowest,
            2 => RATE_ONE,
            _ => rng.random_range(slowest..=RATE_ONE),
        };
        let now = self.queue.now();
        self.store_mut(id).clock.set_rate(now, rate);
    }

    fn fail_disk(&mut self, kind: FaultKind, id: u64, rng: &mut ChaCha8Rng) {
        let raft = rng.random::<bool>();
        // If the store is down, skip an injected error for its snapshot files. An injected engine
        // error is kept, and takes effect when the store next starts.
        let store = self.store(id);
        if !store.is_up() && kind == FaultKind::FailedFile {
            return;
        }
        let engine = if raft {
            &store.engines.raft
        } else {
            &store.engines.kv
        };
        match kind {
            FaultKind::FailedSync => store.engines.raft.fail_next(Fault::Sync),
            FaultKind::FailedDataSync => store.engines.kv.fail_next(Fault::Sync),
            FaultKind::FailedWrite => engine.fail_next(Fault::Write),
            FaultKind::FailedRead => engine.fail_next(Fault::Read),
            _ => {
                let faults = [
                    FileFault::DiskFull,
                    FileFault::Sync,
                    FileFault::Read,
                    FileFault::Rename,
                ];
                store
                    .files
                    .fail_next(faults[rng.random_range(0..faults.len())]);
            }
        }
    }

    fn draw_network_conditions(&mut self, rng: &mut ChaCha8Rng) {
        let bad: bool = rng.random();
        self.counters.faults += u64::from(bad);
        // Clients use a separate network, whose loss rate is drawn independently.
        self.options.client_loss = match bad {
            true => rng.random_range(0.0..0.4),
            false => 0.0,
        };
        self.network.set_conditions(if !bad {
            NetworkConditions::reliable()
        } else if rng.random() {
            NetworkConditions::unreliable()
        } else {
            NetworkConditions {
                delay: (
                    Duration::from_micros(100),
                    Duration::from_micros(rng.random_range(1_000..60_000)),
                ),
                lost: rng.random_range(0.0..0.3),
                duplicated: rng.random_range(0.0..0.3),
                reordered: rng.random_range(0.0..0.5),
                reorder_delay_max: Duration::from_millis(rng.random_range(1..400)),
            }
        });
    }

    /// Heals all links, divides the stores into two random groups, and returns the links between
    /// the groups for the caller to cut. Sometimes returns no links, which leaves the network
    /// healed.
    fn draw_partition(&mut self, rng: &mut ChaCha8Rng) -> Vec<(u64, u64)> {
        self.network.heal();
        if rng.random_bool(0.2) {
            return Vec::new();
        }
        let mut groups = [Vec::new(), Vec::new()];
        for id in self.store_ids() {
            groups[usize::from(rng.random::<bool>())].push(id);
        }
        let [ones, others] = &groups;
        let pairs = ones
            .iter()
            .flat_map(|one| others.iter().map(|other| (*one, *other)));
        pairs
            .flat_map(|(one, other)| [(one, other), (other, one)])
            .collect()
    }

    /// Called when a store is about to install a snapshot. If a `CrashInstalling` fault is pending,
    /// schedules a power cut for the store.
    pub(crate) fn on_install_job(&mut self, id: u64) {
        if self.armed.installs == 0 {
            return;
        }
        self.armed.installs -= 1;
        let generation = self.store(id).generation;
        let delay = self.draw_time(INSTALL_TIME);
        self.queue.push(
            delay,
            Event::PowerCut {
                store: id,
                generation,
            },
        );
    }

    /// Cuts the power of a store that is installing a snapshot.
    pub(crate) fn on_power_cut(&mut self, id: u64, generation: u64) {
        if self.is_live(id, generation) && !self.healed {
            let mut rng = ChaCha8Rng::seed_from_u64(self.rng.random());
            self.draw_outage(id, Crash::Power, SHORT_OUTAGE, &mut rng);
        }
    }

    /// Breaks a snapshot stream once this many more chunks have arrived.
    pub fn break_stream_after(&mut self, chunks: u32) {
        self.armed.chunks = chunks;
    }

    /// Decides whether to break the stream that has just delivered a chunk.
    pub(crate) fn breaks_stream(&mut self) -> bool {
        if self.armed.chunks > 0 {
            self.armed.chunks -= 1;
            return self.armed.chunks == 0;
        }
        let breaks = self.armed.streams > 0 && self.rng.random_bool(0.6);
        self.armed.streams -= u32::from(breaks);
        breaks
    }

    /// Crashes a store, if it is up, and restarts it after a random time.
    fn draw_outage(
        &mut self,
        id: u64,
        crash: Crash,
        length: (Duration, Duration),
        rng: &mut ChaCha8Rng,
    ) {
        if self.store(id).is_up() {
            self.crash_and_restart(id, crash, between(rng, length));
        }
    }

    /// Crashes a store, if it is up, and restarts it after `outage`.
    pub(crate) fn crash_and_restart(&mut self, id: u64, crash: Crash, outage: Duration) {
        if self.store(id).is_up() {
            self.crash_store(id, crash);
            self.schedule_restart(id, outage);
        }
    }

    /// Reduces the free space of a store's disk to less than the reserve.
    pub fn fill_disk(&mut self, id: u64) {
        self.set_free_space(id, self.options.reserve_bytes * 3 / 4);
    }

    /// Sets the free space of a store's disk.
    pub fn set_free_space(&mut self, id: u64, bytes: u64) {
        self.store(id).sensors.lock().free_bytes = bytes;
        self.store(id).files.set_capacity(bytes);
        self.has_filled_disk = true;
    }

    fn free_space(&mut self, id: u64) {
        self.store(id).sensors.lock().free_bytes = Sensors::default().free_bytes;
        (self.store(id).files).set_capacity(Sensors::default().free_bytes);
    }

    fn draw_transfer(&mut self, rng: &mut ChaCha8Rng) {
        let region_id = self.regions[rng.random_range(0..self.regions.len())].id;
        let Some(leader) = self.leader_of(region_id) else {
            return;
        };
        let region = self.current_region(region_id);
        let to_store_id = region.peers[rng.random_range(0..region.peers.len())].store_id;
        let body = RequestBody::TransferLeader { to_store_id };
        self.call_and_forget(leader, region_id, None, body);
    }
}

/// Draws the offset of a misconfigured wall clock, in milliseconds.
fn draw_jump(rng: &mut ChaCha8Rng) -> i64 {
    const MINUTE_MS: i64 = 60_000;
    let most = [5, 24 * 60, 366 * 24 * 60, 20 * 366 * 24 * 60][rng.random_range(0..4)];
    let by = rng.random_range(MINUTE_MS..=most * MINUTE_MS);
    if rng.random() { by } else { -by }
}
