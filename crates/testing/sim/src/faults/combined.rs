//! Combined faults: many bugs need two or three faults at the right moment.
//!
//! * Region faults: links between the members of one region are cut or slowed in one direction. At
//!   the same time, these members undergo leader transfers, short pauses and quick restarts. The
//!   most recently added peer and its region are chosen more often than others.
//! * Crash loop: a process crashes soon after each start, and restarts within milliseconds.
//!
//! The targets and times of all steps are drawn from the seed (`salt`) of the plan's fault.

use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use strata_raftstore::RequestBody;

use crate::cluster::{Cluster, Event};
use crate::faults::Repair;
use crate::world::disk::Crash;
use crate::world::network::between;

/// Time window in which all fault steps against a region start.
const FAULT_WINDOW: (Duration, Duration) = (Duration::ZERO, Duration::from_secs(2));
/// Duration of a member's pause.
const PAUSE: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(900));
/// Downtime of a restarting process.
const RESTART: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(120));
/// Downtime of a process in a crash loop, and its uptime after each restart.
const LOOP_RESTART: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(40));
const LOOP_UPTIME: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(600));

/// One step of a combined fault.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FaultStep {
    /// A leader transfers its leadership.
    Transfer { region_id: u64, to_store_id: u64 },
    /// A process pauses.
    Pause { store_id: u64, length: Duration },
    /// A process crashes and restarts.
    Restart {
        store_id: u64,
        crash: Crash,
        outage: Duration,
    },
    /// The store that holds the region's newest member crashes and restarts. The store is
    /// determined when the step runs.
    RestartNewest {
        region_id: u64,
        crash: Crash,
        outage: Duration,
    },
    /// The region's members change.
    Move { region_id: u64, salt: u64 },
}

impl Cluster {
    /// Starts several faults against the members of one region.
    pub(crate) fn begin_region_faults(&mut self, rng: &mut ChaCha8Rng) -> Option<Repair> {
        let any = self.regions[rng.random_range(0..self.regions.len())].id;
        let youngest = self.regions.iter().map(|region| region.id);
        let youngest = youngest.max_by_key(|id| self.newest_member(*id).0);
        let region_id = if rng.random_bool(0.4) { youngest? } else { any };
        let region = self.current_region(region_id);
        let members: Vec<u64> = region.peers.iter().map(|peer| peer.store_id).collect();
        // Decide whether to add a random membership change. If one is added, the link faults cover
        // all stores, because the new member can be on any store. Never add one if scheduling is
        // enabled: such runs may lose a store, and a random change could then leave the region
        // without a quorum.
        let moves = self.options.membership_changes
            && self.options.scheduling.is_none()
            && rng.random_bool(0.6);
        let stores = if moves {
            self.store_ids()
        } else {
            members.clone()
        };
        let (cut, slow) = (rng.random_range(0.0..0.4), rng.random_range(0.0..0.5));
        let mut links = Vec::new();
        for from in &stores {
            for to in stores.iter().filter(|to| *to != from) {
                if rng.random_bool(cut) {
                    self.network.cut(*from, *to);
                    links.push((*from, *to));
                } else if rng.random_bool(slow) {
                    let least = Duration::from_millis(rng.random_range(20..400));
                    self.network.slow_down(*from, *to, (least, least * 3 / 2));
                    links.push((*from, *to));
                }
            }
        }
        if moves {
            let salt = rng.random();
            let step = FaultStep::Move { region_id, salt };
            self.queue.push(Duration::ZERO, Event::FaultStep { step });
        }
        for _ in 0..rng.random_range(1..=6) {
            let store_id = members[rng.random_range(0..members.len())];
            let step = match rng.random_range(0..6) {
                5 if moves => FaultStep::RestartNewest {
                    region_id,
                    crash: draw_crash(rng),
                    outage: between(rng, RESTART),
                },
                0 | 1 => FaultStep::Transfer {
                    region_id,
                    to_store_id: store_id,
                },
                2 => FaultStep::Pause {
                    store_id,
                    length: between(rng, PAUSE),
                },
                _ => FaultStep::Restart {
                    store_id,
                    crash: draw_crash(rng),
                    outage: between(rng, RESTART),
                },
            };
            let at = between(rng, FAULT_WINDOW);
            self.queue.push(at, Event::FaultStep { step });
        }
        Some(Repair::Links(links))
    }

    /// Returns the peer ID and store ID of a region's newest peer.
    fn newest_member(&self, region_id: u64) -> (u64, u64) {
        let region = self.current_region(region_id);
        let peers = region.peers.iter().map(|peer| (peer.id, peer.store_id));
        peers.max().unwrap_or_default()
    }

    /// Schedules several crashes and restarts of a process.
    pub(crate) fn begin_crash_loop(&mut self, store_id: u64, rng: &mut ChaCha8Rng) {
        let mut at = Duration::ZERO;
        for _ in 0..rng.random_range(3..=10) {
            let outage = between(rng, LOOP_RESTART);
            let step = FaultStep::Restart {
                store_id,
                crash: draw_crash(rng),
                outage,
            };
            self.queue.push(at, Event::FaultStep { step });
            at += outage + between(rng, LOOP_UPTIME);
        }
    }

    pub(crate) fn on_fault_step(&mut self, step: FaultStep) {
        if self.healed {
            return;
        }
        match step {
            FaultStep::Transfer {
                region_id,
                to_store_id,
            } => {
                if let Some(leader) = self.leader_of(region_id) {
                    let body = RequestBody::TransferLeader { to_store_id };
                    self.call_and_forget(leader, region_id, None, body);
                }
            }
            FaultStep::Pause { store_id, length } => self.pause_store(store_id, length),
            FaultStep::Restart {
                store_id,
                crash,
                outage,
            } => self.crash_and_restart(store_id, crash, outage),
            FaultStep::RestartNewest {
                region_id,
                crash,
                outage,
            } => self.crash_and_restart(self.newest_member(region_id).1, crash, outage),
            FaultStep::Move { region_id, salt } => {
                self.change_members(region_id, &mut ChaCha8Rng::seed_from_u64(salt));
            }
        }
    }
}

fn draw_crash(rng: &mut ChaCha8Rng) -> Crash {
    if rng.random() {
        Crash::Power
    } else {
        Crash::Kill
    }
}
