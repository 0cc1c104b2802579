//! Checks that a cluster survives any single fault, however long it lasts.
//!
//! The safety checks run after all faults are healed, so they pass even if a cluster serves nothing
//! while a fault lasts. A liveness run goes further: after its usual faults, it lets the cluster
//! recover, and injects one [`LastingFault`] that is never repaired. It then checks three promises
//! in simulated time, under a [`SteadyLoad`].
//!
//! 1. Service continues: reads, writes and calls to the scheduler work again within a few seconds,
//!    and keep working (`probes`).
//! 2. The fault is explained: every store in the majority reports this fault and no other.
//! 3. Redundancy returns, if there are enough other stores.
//!
//! Some runs first cause an `outage`, during which no store may call the cluster healthy, and those
//! that cut a link first make several `quick_cuts`. Every run
//! also checks the opposite: a recovered cluster stays `calm`.

mod calm;
mod fault;
mod outage;
mod probes;
mod quick_cuts;

use std::collections::BTreeMap;
use std::time::Duration;

use strata_control::Condition;
use strata_proto::metapb::{NodeState, PeerRole};
use strata_proto::stratapb::CutLink;
use strata_raftstore::{SYSTEM_REGION_ID, WALL_SKEW_REPORTED};

use crate::checks::violation::Violation;
use crate::clients::steady::SteadyLoad;
use crate::cluster::Cluster;
use calm::Calm;
use fault::Injected;
use outage::Outage;
use probes::PROBE_TIME;

pub use fault::{LastingFault, LastingKind};

/// Time limit for recovering from the earlier faults.
const RECOVERY_MAX: Duration = Duration::from_secs(90);
/// Time limits for service to resume, for the fault to be diagnosed, and for redundancy to return.
/// All are measured from the start of the fault.
const SERVICE_MAX: Duration = Duration::from_secs(5);
const SERVICE_AFTER_DISK_FAULT_MAX: Duration = Duration::from_secs(10);
const EXPLANATION_MAX: Duration = Duration::from_secs(15);
const REDUNDANCY_MAX: Duration = Duration::from_secs(90);
/// Number of probe rounds in which an affected store is allowed to lead a region. Such a store can
/// win the election after a membership change. It then leads briefly, until it transfers the
/// leadership away again.
const LEADER_RETURNS_MAX: u32 = 2;
/// For this long, the earlier faults' cuts make a store blame only one end of a new one.
const CUT_MEMORY: Duration = Duration::from_secs(60);
/// How long the steady load runs before the lasting fault is injected.
const LOAD_TIME: Duration = Duration::from_secs(2);
/// Pause between two rounds of probes.
const PROBE_PAUSE: Duration = Duration::from_millis(250);

impl Cluster {
    /// Heals the cluster, injects a lasting fault, and checks the three promises. The fault lasts
    /// until the next [`Cluster::heal`].
    pub fn check_liveness(&mut self, fault: LastingFault) {
        let result = self.recover().and_then(|()| {
            if let Some(outage) = Outage::draw(fault).filter(|_| self.txn.is_none()) {
                outage
                    .check(self)
                    .map_err(|problem| format!("with {outage:?}, {problem}"))?;
                self.recover()?;
            }
            if fault.kind.is_cut() {
                let load = SteadyLoad::start(self);
                quick_cuts::check(self, fault)?;
                load.stop(self);
                self.recover()?;
                self.run_for(CUT_MEMORY);
            }
            Calm::check(self).map_err(|problem| format!("without a fault, {problem}"))?;
            let idle = self.start_idle_clients(SERVICE_MAX)?;
            let load = SteadyLoad::start(self);
            self.run_for(LOAD_TIME);
            let injected = self.inject_lasting(fault)?;
            // Finish with reads by the idle clients. Unlike the probes, these clients still use the
            // routes that they cached before the fault.
            let result = (self.observe(injected)).and_then(|()| self.read_with(&idle, SERVICE_MAX));
            load.stop(self);
            self.end_hang(injected);
            result.map_err(|problem| format!("with {injected}, {problem}"))
        });
        (self.checker).report_all(result.err().map(Violation::Liveness));
    }

    /// Ends the workload and its faults, and waits until the cluster has fully recovered.
    fn recover(&mut self) -> Result<(), String> {
        self.stop_clients();
        self.stop_transactions();
        self.heal();
        for id in self.store_ids() {
            self.store_mut(id).clock.set_wall_offset(0);
        }
        let unsettled = self.finish_control().map(|problem| problem.to_string());
        if let Some(problem) = unsettled.or_else(|| self.finish_scheduling()) {
            return Err(format!("before the lasting fault, {problem}"));
        }
        let end = self.now() + RECOVERY_MAX;
        let mut previous = None;
        loop {
            let members = self.members();
            let result = self
                .probe(&members)
                .and_then(|()| (members.iter()).try_for_each(|id| self.check_diagnosis(*id, None)));
            // As in `observe`, a quiet leader may announce its last commit only after the pause.
            let latest = self.last_indexes();
            let written = previous.replace(latest.clone()).unwrap_or(latest);
            self.run_for(PROBE_PAUSE);
            match result.and_then(|()| self.check_redundancy(None, &written)) {
                Err(_) if self.now() < end => {}
                result => return result.map_err(|why| format!("before the lasting fault, {why}")),
            }
        }
    }

    fn observe(&mut self, fault: Injected) -> Result<(), String> {
        let (began, mut serving) = (self.now(), self.members());
        let is_replaced = fault.kind == LastingKind::Corruption;
        serving.retain(|id| *id != fault.store || !(fault.kind.is_silent() || is_replaced));
        let service_max = match fault.kind {
            LastingKind::HungDisk | LastingKind::SlowDisk | LastingKind::StuckApply => {
                SERVICE_AFTER_DISK_FAULT_MAX
            }
            _ => SERVICE_MAX,
        };
        self.allow_recovery(&serving, service_max);
        let (mut returns, mut latest) = (0, self.last_indexes());
        loop {
            let age = self.now() - began;
            let late = |problem| format!("after {:.1} s, {problem}", age.as_secs_f64());
            self.probe(&serving).map_err(late)?;
            if let Err(problem) = self.check_leaders_left(fault) {
                returns += 1;
                if returns > LEADER_RETURNS_MAX {
                    return Err(late(problem));
                }
            }
            // Require the followers to have applied only the previous round's writes. A follower
            // may not learn that this round's last entry is committed until the next append
            // arrives.
            let written = std::mem::replace(&mut latest, self.last_indexes());
            self.run_for(PROBE_PAUSE);
            if self.now() + PROBE_TIME < began + EXPLANATION_MAX {
                continue;
            }
            // Once a damaged store has been removed, skip the check of the stores' diagnoses. The
            // removal already proves that the damage was reported. The check could also fail
            // wrongly, because the other stores receive nothing from the replacement store just
            // after it joins.
            if !is_replaced || self.members().contains(&fault.store) {
                let explains = |id: &u64| self.check_diagnosis(*id, Some(fault));
                self.members().iter().try_for_each(explains).map_err(late)?;
            }
            match self.check_redundancy(Some(fault), &written) {
                Err(_) if age < REDUNDANCY_MAX => {}
                result => return result.map_err(late),
            }
        }
    }

    /// Waits until the next round of probes must succeed, if service is to resume within `limit`.
    /// Earlier probes may fail. They are still sent, because a store needs writes to notice that its
    /// disk is faulty.
    fn allow_recovery(&mut self, serving: &[u64], limit: Duration) {
        let strict_from = self.now() + limit - PROBE_TIME;
        while self.now() + PROBE_TIME + PROBE_PAUSE <= strict_from {
            self.probe_during_recovery(serving);
            self.run_for(PROBE_PAUSE);
        }
        self.run_for(strict_from - self.now());
    }

    /// Checks that the affected stores lead no region. Unlike the probes, this check covers every
    /// region.
    fn check_leaders_left(&self, fault: Injected) -> Result<(), String> {
        let affected = match fault.kind {
            LastingKind::WrongClock => return Ok(()),
            _ => [Some(fault.store), fault.other],
        };
        let mut regions = self.regions.iter().map(|region| region.id);
        let kept = regions.find_map(|id| {
            let leader = self.leader_of(id)?;
            (affected.contains(&Some(leader))).then(|| format!("store {leader} leads region {id}"))
        });
        kept.map_or(Ok(()), Err)
    }

    /// Checks that a store's diagnosis reports the injected fault, and no other problem.
    fn check_diagnosis(&self, id: u64, fault: Option<Injected>) -> Result<(), String> {
        let own_kind = fault.filter(|fault| fault.store == id).map(|own| own.kind);
        let (Some(control), false) = (self.control_of(id), own_kind == Some(LastingKind::Freeze))
        else {
            return Ok(());
        };
        let found = control.diagnosis();
        if control.connectivity().is_none() {
            return Err(format!("store {id} exchanges no pulses"));
        }
        if matches!(
            own_kind,
            Some(LastingKind::Isolation | LastingKind::Unreachable)
        ) {
            let knows = found.stores[&id].condition() == Condition::CutOff;
            return knows
                .then_some(())
                .ok_or(format!("store {id} does not know that it is cut off"));
        }
        let link = fault.and_then(|fault| {
            let (store, other) = (fault.store, fault.other?);
            Some(CutLink {
                one: store.min(other),
                other: store.max(other),
            })
        });
        if found.cut_links != link.as_slice() {
            return Err(format!("store {id} reports {:?}", found.cut_links));
        }
        for (&member, verdict) in &found.stores {
            let own = fault.filter(|fault| fault.store == member || fault.other == Some(member));
            if verdict.condition() != own.map_or(Condition::Up, |fault| fault.kind.condition()) {
                return Err(format!(
                    "store {id} reports {:?} for store {member}",
                    verdict.problems
                ));
            }
        }
        self.enter(self.control.nodes[&id].port.process);
        let ahead_ms = control.wall_clock_ahead_ms().unwrap_or(0);
        let is_wrong = u128::from(ahead_ms.unsigned_abs()) > WALL_SKEW_REPORTED.as_millis();
        match is_wrong == (own_kind == Some(LastingKind::WrongClock)) {
            true => Ok(()),
            false => Err(format!(
                "store {id} believes its clock is {ahead_ms} ms ahead"
            )),
        }
    }

    /// Checks that each region has as many up-to-date voters as the usable stores allow. `written`
    /// holds a log index for each region, and a voter is up to date if it has applied that index.
    /// The voter need not have the entries that a later probe, GC or log compaction has written.
    fn check_redundancy(
        &self,
        fault: Option<Injected>,
        written: &BTreeMap<u64, u64>,
    ) -> Result<(), String> {
        let victim = fault.map(|fault| (fault.store, fault.kind));
        let mut usable = self.members();
        usable.retain(|id| {
            self.store_state(*id) == Some(NodeState::Serving)
                && victim.is_none_or(|(store, kind)| store != *id || kind.keeps_replicas())
        });
        for id in self.regions.iter().map(|region| region.id) {
            let leader = (self.leader_entry(id)).ok_or(format!("region {id} has no leader"))?;
            let index = written.get(&id).copied();
            let index = index.unwrap_or(leader.view.numbers().last);
            // A slow or stuck replica keeps the log, but cannot apply it in time.
            let is_current = |store: u64| {
                let peer = self.store(store).entry(id);
                victim == Some((store, LastingKind::SlowDisk))
                    || victim == Some((store, LastingKind::StuckApply))
                    || peer.is_some_and(|peer| peer.view.numbers().applied >= index)
            };
            let voters = (leader.region.peers.iter()).filter(|peer| peer.role() == PeerRole::Voter);
            let stores = voters.map(|peer| peer.store_id);
            let good = Vec::from_iter(stores.filter(|id| usable.contains(id) && is_current(*id)));
            let wanted = match id {
                SYSTEM_REGION_ID => 3,
                _ => self.options.replicas as usize,
            };
            // If the fault is corruption, expect one additional usable store, because the damaged
            // node rejoins as a new store.
            let coming =
                usize::from(victim.is_some_and(|(_, kind)| kind == LastingKind::Corruption));
            if good.len() < wanted.min(usable.len() + coming) {
                return Err(format!(
                    "region {id} is up to date only on stores {good:?} of {usable:?}"
                ));
            }
        }
        Ok(())
    }
}
