//! The faults and mistakes that an operator must repair.

use std::time::Duration;

use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};
use strata_control::membership::mark_new_cluster;
use strata_proto::metapb::NodeState;
use strata_proto::stratapb::change_cluster_request::Change;
use strata_raftstore::SYSTEM_REGION_ID;

use crate::clients::operation::ClientOperation;
use crate::cluster::Cluster;
use crate::control::addresses::Addresses;
use crate::faults::reverts::DirectoryCopy;
use crate::scenario::{spread_keys, suffixed};
use crate::world::disk::Crash;
use crate::world::link::Link;

/// A duration that is longer than any run.
pub(super) const FOREVER: Duration = Duration::from_secs(86_400);
/// Time limit for a step that prepares a mishap, such as a join.
pub(super) const STEP_MAX: Duration = Duration::from_secs(120);
/// The upper limit of the random time for which the cluster runs before each mishap.
///
/// The mishap `Reverted` also uses this duration. It lets the cluster run this long after copying a
/// node's directory, so that the other nodes can recognize the copy as outdated.
const PAUSE_MAX: Duration = Duration::from_secs(8);
/// The duration of each sync or read on a slow disk.
const SLOW_DISK: (Duration, Duration) =
    (Duration::from_millis(1_100), Duration::from_millis(1_600));
/// The number and the size of the values that the mishap `NoRoomForSnapshots` writes, so that the
/// regions become larger than the stores' free space.
const LARGE_VALUES: usize = 24;
const LARGE_BYTES: usize = 8 << 10;
/// The round trip of a slow link.
const SLOW_LINK_MS: u64 = 150;

/// Declares the enum `MishapKind`, and the list of all its variants.
macro_rules! kinds {
    ($($(#[$doc:meta])+ $kind:ident,)+) => {
        /// The kind of a mishap. The order of the variants matters. The first two happen before the
        /// bootstrap, and can be combined only with each other. The following ones, up to
        /// `LaterRemoval`, can only be the first mishap of a run.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(rename_all = "kebab-case")]
        pub enum MishapKind {
            $($(#[$doc])+ $kind,)+
        }

        impl MishapKind {
            /// All kinds.
            pub const ALL: &[MishapKind] = &[$(MishapKind::$kind),+];
        }
    };
}

kinds! {
    /// A node of a new cluster has another `--cluster-token`.
    WrongToken,
    /// A node of a new cluster is not started.
    NeverStarted,
    /// A disk is lost, and a new store joins at the same address. Nobody drains the old one.
    ReplacedInPlace,
    /// A machine is lost, and a new store joins at another address. Nobody drains the old one.
    ReplacedElsewhere,
    /// A store is being drained, but scheduling is paused.
    PausedDrain,
    /// A store is being drained, and the machine that has joined to take its replicas is lost.
    DrainWithoutTarget,
    /// A node restarts on an older copy of its directory, and the newest one is lost.
    Reverted,
    /// A second process runs on a copy of a node's directory.
    Cloned,
    /// All disks are full, no space can be freed, and the regions are larger than the free space.
    NoRoomForSnapshots,
    /// A node is drained while it is stopped, and most or all of the other nodes that it knew are
    /// replaced too. It then starts again.
    LaterRemoval,
    /// A node is killed.
    Stopped,
    /// A node's process is paused.
    Frozen,
    /// A machine is permanently lost.
    LostMachine,
    /// A node restarts with its usual command after the loss of its disk.
    LostDisk,
    /// A node restarts without its `--cluster-token` after the loss of its disk.
    LostDiskAndToken,
    /// A node restarts with its usual command while its disk is not mounted.
    Unmounted,
    /// A node restarts with another election timeout.
    WrongTimeout,
    /// A node's links to all other nodes are cut.
    Isolated,
    /// The link between two nodes is cut.
    CutLink,
    /// A node's links are slow.
    SlowLinks,
    /// A disk is full, and space can be freed.
    FullDisk,
    /// A disk is full, and no space can be freed.
    FullSmallDisk,
    /// The disks of all nodes are full.
    AllDisksFull,
    /// Each sync of a disk takes over a second.
    SlowSyncs,
    /// Each read from a disk takes over a second.
    SlowReads,
    /// A disk hangs.
    HungDisk,
    /// A wall clock is five minutes off.
    WrongClock,
}

impl MishapKind {
    /// Returns whether the mishap precedes the bootstrap.
    #[must_use]
    pub fn is_at_bootstrap(self) -> bool {
        self <= MishapKind::NeverStarted
    }

    /// Returns whether the mishap can follow one of the kind `first`.
    #[must_use]
    pub fn can_follow(self, first: MishapKind) -> bool {
        match first.is_at_bootstrap() {
            true => self.is_at_bootstrap(),
            // In this mishap, all stores are so full that they pause their replicas. The cluster
            // would not survive a second fault, so none may follow.
            false if first == MishapKind::NoRoomForSnapshots => false,
            false => self > MishapKind::LaterRemoval,
        }
    }
}

/// A fault or mistake that lasts until the operator repairs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Mishap {
    /// The fault or mistake that the simulator causes.
    pub kind: MishapKind,
    /// The seed from which the affected store, and the other details of the mishap, are drawn.
    pub salt: u64,
}

impl Cluster {
    pub(super) fn cause(&mut self, Mishap { kind, salt }: Mishap) -> Result<(), String> {
        use MishapKind::*;
        let rng = &mut ChaCha8Rng::seed_from_u64(salt);
        if !kind.is_at_bootstrap() {
            if self.world.diary.is_empty() {
                self.await_step("the bootstrap", |cluster| {
                    cluster.why_not_upgraded().is_none()
                })?;
                // Region 1 records a store's incarnation only at that store's first report. Wait
                // for those reports, so that the cluster can recognize a lost data directory.
                self.run_for(PAUSE_MAX / 2);
            }
            self.run_for(PAUSE_MAX.mul_f64(rng.random::<f64>().powi(2)));
        }
        let mut intact = self.members();
        intact.retain(|id| self.is_intact(*id));
        let scheduler = self
            .leader_of(SYSTEM_REGION_ID)
            .filter(|id| intact.contains(id));
        let any = *intact.choose(rng).ok_or("no store is intact")?;
        let id = scheduler.filter(|_| rng.random_bool(0.3)).unwrap_or(any);
        let others = Vec::from_iter(self.members().into_iter().filter(|other| *other != id));
        self.note(format!("{kind:?} of store {id}"));
        self.trace
            .note(self.queue.now(), "mishap", [kind as u64, id, 0, 0]);
        self.counters.faults += 1;
        match kind {
            WrongToken => {
                self.crash_store(id, Crash::Kill);
                self.bootstrap_again(id, &format!("wrong-{id}"));
            }
            NeverStarted | Stopped => self.crash_store(id, Crash::Kill),
            ReplacedInPlace => {
                self.lose_machine(id, false);
                self.join_at(Some(self.address(id)), None)?;
            }
            ReplacedElsewhere => {
                self.lose_machine(id, rng.random());
                self.join_at(None, None)?;
            }
            PausedDrain => {
                self.join_at(None, None)?;
                self.request_change(Change::Paused(true))?;
                self.request_change(Change::Drain(id))?;
            }
            DrainWithoutTarget => {
                let target = self.join_at(None, None)?;
                self.request_change(Change::Drain(id))?;
                self.lose_machine(target, rng.random());
            }
            Reverted => {
                let copy = DirectoryCopy::take(self, id);
                self.run_for(PAUSE_MAX);
                copy.revert(self);
                self.store_mut(id).original = None;
                self.world.lost.insert(id);
                self.start_node_of(id);
            }
            Cloned => {
                Addresses::start_clone(self, id);
                self.world.clone_at = Some(self.now());
            }
            NoRoomForSnapshots => {
                for (number, key) in spread_keys(self, usize::MAX)
                    .iter()
                    .cycle()
                    .take(LARGE_VALUES)
                    .enumerate()
                {
                    let key = suffixed(key, &format!("large{number}"));
                    self.must(ClientOperation::Put(
                        key,
                        vec![number as u8; LARGE_BYTES].into(),
                    ));
                }
                for id in self.members() {
                    self.set_free_space(id, LARGE_BYTES as u64);
                    self.world.fixed_disks.insert(id);
                }
            }
            LaterRemoval => {
                self.crash_store(id, Crash::Kill);
                for old in [id]
                    .into_iter()
                    .chain(others.into_iter().filter(|_| rng.random_bool(0.8)))
                {
                    self.join_at(None, None)?;
                    self.request_change(Change::Drain(old))?;
                    self.await_step("a drain", |cluster| {
                        cluster.store_state(old) == Some(NodeState::Removed)
                    })?;
                }
                self.start_node_of(id);
            }
            Frozen => self.pause_store(id, FOREVER),
            LostMachine => self.lose_machine(id, rng.random()),
            LostDiskAndToken if id <= self.options.stores => {
                self.crash_store(id, Crash::Power);
                self.wipe_store(id);
                self.world.lost.insert(id);
                self.bootstrap_again(id, "default");
            }
            LostDisk | LostDiskAndToken | Unmounted => {
                self.crash_store(id, Crash::Power);
                let original = (self.store(id).engines.clone(), self.store(id).files.clone());
                self.wipe_store(id);
                mark_new_cluster(&self.store(id).engines).expect("new engines work");
                match kind {
                    Unmounted => self.store_mut(id).original = Some(original),
                    _ => drop(self.world.lost.insert(id)),
                }
                // A node that was started with `--join` and `--id` does not start on an empty directory.
                if id <= self.options.stores {
                    self.start_node_of(id);
                }
            }
            WrongTimeout => {
                self.crash_store(id, Crash::Kill);
                self.store_mut(id).options.election_ticks += 2;
                self.start_node_of(id);
            }
            Isolated => self.network.isolate(id, &self.store_ids()),
            CutLink => self
                .network
                .cut_both(id, *others.choose(rng).expect("another store")),
            SlowLinks => {
                self.world.slow_links.insert(id);
                for other in others {
                    self.network.set_link(id, other, Link::new(SLOW_LINK_MS));
                }
            }
            FullDisk | FullSmallDisk => {
                // If no space can be freed on the disk, leave it at least three quarters of the
                // reserve. With much less, the store would pause its replicas. A second mishap
                // could then leave a region without a working majority, and no advice could repair
                // that.
                let reserve = self.options.reserve_bytes;
                let least = if kind == FullDisk { 0 } else { reserve / 4 * 3 };
                self.set_free_space(id, rng.random_range(least..reserve));
                self.world
                    .fixed_disks
                    .extend((kind == FullSmallDisk).then_some(id));
            }
            AllDisksFull => self.members().into_iter().for_each(|id| self.fill_disk(id)),
            SlowSyncs => self.store_mut(id).disk.sync = SLOW_DISK,
            SlowReads => self.store_mut(id).disk.read = SLOW_DISK,
            HungDisk => {
                let (disk, never) = (&mut self.store_mut(id).disk, (FOREVER, FOREVER));
                (disk.sync, disk.read, disk.worker) = (never, never, never);
            }
            WrongClock => {
                self.world.wrong_clocks.insert(id);
                self.store_mut(id)
                    .clock
                    .step_wall(if rng.random() { 300_000 } else { -300_000 });
            }
        }
        Ok(())
    }

    /// Loses a machine with its disk. If it `vanishes`, connections to it time out instead of being refused.
    fn lose_machine(&mut self, id: u64, vanishes: bool) {
        self.world.lost.insert(id);
        match vanishes {
            true => self.pause_store(id, FOREVER),
            false => self.crash_store(id, Crash::Power),
        }
    }

    pub(super) fn await_step(
        &mut self,
        what: &str,
        is_done: impl FnMut(&Cluster) -> bool,
    ) -> Result<(), String> {
        (self.run_until(STEP_MAX, is_done).then_some(())).ok_or(format!("{what} does not finish"))
    }

    /// Prepares the simulator's final checks, which start every store, even one that is no longer a
    /// member. Each such store gets an empty directory and an unused address, because its data may
    /// be lost, and a new store may have taken its address.
    pub(super) fn retire_lost_machines(&mut self) {
        let members = self.members();
        for id in self
            .store_ids()
            .into_iter()
            .filter(|id| !members.contains(id))
        {
            if self.store(id).is_up() {
                self.crash_store(id, Crash::Kill);
            }
            self.wipe_store(id);
            self.set_address(id, format!("retired-{id}"));
        }
    }
}
