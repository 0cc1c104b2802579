//! Defines the lasting faults that a cluster must survive, and chooses the stores that such a fault
//! affects.

use std::fmt;
use std::time::Duration;

use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};
use strata_control::Condition;
use strata_raftstore::SYSTEM_REGION_ID;

use crate::cluster::Cluster;
use crate::world::disk::Crash;

/// A duration that is longer than any run.
const FOREVER: Duration = Duration::from_secs(86_400);
/// Duration of a sync on a slow disk. It exceeds the time limit of a probe.
const SLOW_SYNC: (Duration, Duration) =
    (Duration::from_millis(1_100), Duration::from_millis(2_500));
/// Possible offsets of a wrong wall clock, in milliseconds: five minutes, a day and a year.
const CLOCK_ERRORS_MS: [i64; 3] = [300_000, 86_400_000, 365 * 86_400_000];

/// The kind of a lasting fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LastingKind {
    /// The store loses power.
    Crash,
    /// The store's process is paused.
    Freeze,
    /// The store's links to all other stores are cut. Clients can still reach the store.
    Isolation,
    /// The link between the store and one other store is cut.
    CutLink,
    /// The link between the store and one other store is cut in one direction.
    OneWay,
    /// All syncs and reads on the store's disk hang.
    HungDisk,
    /// Each sync on the store's disk takes more than a second.
    SlowDisk,
    /// The store's disk has less free space than `store.reserve-space`.
    FullDisk,
    /// The store's wall clock jumps forwards or backwards.
    WrongClock,
    /// The store's data becomes unreadable, so its node must replace the store with a new one.
    Corruption,
    /// The store's apply threads stop.
    StuckApply,
    /// The store's Raft shards stop.
    StuckShard,
    /// The store reaches the other stores, but none reaches it.
    Unreachable,
}

impl LastingKind {
    /// All kinds.
    pub const ALL: [LastingKind; 13] = [
        LastingKind::Crash,
        LastingKind::Freeze,
        LastingKind::Isolation,
        LastingKind::CutLink,
        LastingKind::OneWay,
        LastingKind::HungDisk,
        LastingKind::SlowDisk,
        LastingKind::FullDisk,
        LastingKind::WrongClock,
        LastingKind::Corruption,
        LastingKind::StuckApply,
        LastingKind::StuckShard,
        LastingKind::Unreachable,
    ];

    /// Returns whether the affected store is silent, which means that no other store receives its
    /// echoes.
    pub(super) fn is_silent(self) -> bool {
        matches!(
            self,
            Self::Crash | Self::Freeze | Self::Isolation | Self::StuckShard | Self::Unreachable
        )
    }

    /// Returns whether the fault cuts a single link.
    pub(super) fn is_cut(self) -> bool {
        matches!(self, Self::CutLink | Self::OneWay)
    }

    /// Returns whether the affected store's replicas still count towards their regions' redundancy.
    pub(super) fn keeps_replicas(self) -> bool {
        !self.is_silent() && !matches!(self, Self::HungDisk | Self::FullDisk | Self::Corruption)
    }

    /// Returns the verdict that the other stores must reach.
    pub(super) fn condition(self) -> Condition {
        match self {
            Self::Crash | Self::Freeze | Self::Isolation => Condition::Silent,
            Self::CutLink | Self::OneWay => Condition::CutLink,
            Self::HungDisk => Condition::DiskHangs,
            Self::SlowDisk => Condition::DiskSlow,
            Self::FullDisk => Condition::DiskFull,
            Self::WrongClock => Condition::Up,
            Self::Corruption => Condition::Damaged,
            Self::StuckApply => Condition::ApplyStuck,
            Self::StuckShard => Condition::ShardStuck,
            Self::Unreachable => Condition::Unreachable,
        }
    }
}

/// One fault that is never repaired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LastingFault {
    /// The kind of fault.
    pub kind: LastingKind,
    /// If true, the fault affects the store that leads region 1. Otherwise it affects the store
    /// that leads one of the clients' regions.
    pub hits_scheduler: bool,
    /// Seed of the random choices that the other fields do not determine.
    pub salt: u64,
}

/// A lasting fault, and the stores that it affects.
#[derive(Clone, Copy)]
pub(super) struct Injected {
    pub kind: LastingKind,
    pub store: u64,
    /// If the fault cuts a link, the store at the other end of that link.
    pub other: Option<u64>,
}

impl fmt::Display for Injected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} of store {}", self.kind, self.store)?;
        (self.other).map_or(Ok(()), |other| write!(f, " and store {other}"))
    }
}

impl Cluster {
    pub(super) fn inject_lasting(&mut self, fault: LastingFault) -> Result<Injected, String> {
        let (kind, mut rng) = (fault.kind, ChaCha8Rng::seed_from_u64(fault.salt));
        let in_use = *(self.probed_regions()?.choose(&mut rng)).ok_or("no region is in use")?;
        let region = [in_use, SYSTEM_REGION_ID][usize::from(fault.hits_scheduler)];
        let store = (self.leader_of(region)).ok_or(format!("region {region} has no leader"))?;
        let mut others = self.members();
        others.retain(|id| *id != store);
        // Prefer the link between the region's leader and the leader of region 1, because
        // transactions depend on it.
        let leaders = [in_use, SYSTEM_REGION_ID].map(|region| self.leader_of(region));
        let leader = leaders.into_iter().flatten().find(|id| *id != store);
        let any = *others.choose(&mut rng).ok_or("there is only one store")?;
        let other = leader.filter(|_| rng.random_bool(0.7)).unwrap_or(any);
        let now = self.now();
        (self.trace).note(now, "lasting fault", [kind as u64, store, other, 0]);
        self.counters.faults += 1;
        match kind {
            LastingKind::Crash => self.crash_store(store, Crash::Power),
            LastingKind::Freeze => self.pause_store(store, FOREVER),
            LastingKind::Isolation => self.network.isolate(store, &self.store_ids()),
            LastingKind::CutLink => self.network.cut_both(store, other),
            LastingKind::OneWay if rng.random() => self.network.cut(store, other),
            LastingKind::OneWay => self.network.cut(other, store),
            LastingKind::HungDisk => {
                let (disk, never) = (&mut self.store_mut(store).disk, (FOREVER, FOREVER));
                (disk.sync, disk.read, disk.worker) = (never, never, never);
            }
            LastingKind::SlowDisk => self.store_mut(store).disk.sync = SLOW_SYNC,
            LastingKind::FullDisk => self.fill_disk(store),
            LastingKind::Corruption => {
                self.corrupt(store);
                if fault.hits_scheduler {
                    self.corrupt_records(store, SYSTEM_REGION_ID);
                }
                self.rebuild_when_damaged(store);
            }
            LastingKind::StuckApply => self.store(store).set_apply_stuck(true),
            LastingKind::StuckShard => self.stall_shards(store, FOREVER),
            LastingKind::Unreachable => others.iter().for_each(|id| self.network.cut(*id, store)),
            LastingKind::WrongClock => {
                let by = *CLOCK_ERRORS_MS.choose(&mut rng).expect("an error");
                let by = if rng.random() { by } else { -by };
                self.store_mut(store).clock.step_wall(by);
            }
        }
        let other = kind.is_cut().then_some(other);
        Ok(Injected { kind, store, other })
    }

    /// Resumes stuck apply threads, and kills the affected store if its disk hangs. Healing the disk
    /// is not enough, because the disk operations that already hang would never complete.
    pub(super) fn end_hang(&mut self, fault: Injected) {
        self.store(fault.store).set_apply_stuck(false);
        if fault.kind == LastingKind::HungDisk && self.store(fault.store).is_up() {
            self.crash_store(fault.store, Crash::Power);
        }
    }
}
